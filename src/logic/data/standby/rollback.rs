//! Decides whether a switchover whose publication has failed can return to the old holder.
//!
//! No task starts during `Publishing`, and the old holder keeps its files until that phase ends, so
//! they have every write. The standby's node may have published a part of the group. The rollback
//! therefore gives the old holder's copies a higher generation. It also gives the standby a new ID,
//! so that a late request to publish cannot take the files of a later round.

use skep_model::data_name::DataName;
use skep_model::standby::Standby;
use skep_model::volume_move::EPOCH_SHIFT;

use crate::data::Catalog;
use crate::restore_state::latest_restore;

/// Whether the old holder still has the current data. The caller checks that it is connected.
pub(crate) fn is_possible(catalog: &Catalog<'_>, record: &Standby) -> bool {
    let (store, holder) = (catalog.store, record.copied.holder);
    // A store that has gone back may have lost the end of the switchover, and later writes with it.
    let is_recovered = store.cluster().is_some_and(|it| it.epoch != record.step >> EPOCH_SHIFT)
        || latest_restore(store).is_some_and(|it| it.index >= record.step % (1 << EPOCH_SHIFT));
    let is_intact = |name: &DataName| {
        let claimed = catalog.record(name).copies.get(&holder).copied();
        let found = catalog.reported(holder, name).map(|it| it.stamp);
        claimed.is_none_or(|it| it.check(found, &[]).is_ok())
    };
    record.may_roll_back_to(holder) && !is_recovered && record.copied.data.iter().all(is_intact)
}
