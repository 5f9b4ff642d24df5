//! Detects a store that is older than a node, from the fence that the node has accepted.
//!
//! A leader knows the highest fence that its predecessors can have sent: the end of the log that it
//! has inherited. A node with a higher one has followed entries that this log lacks. That happens
//! after `init --force-new-cluster` on a manager that was behind, and when a manager starts from an
//! old disk image.
//!
//! The log keeps growing while a node is away, so a sole manager stores that limit for each absent
//! node. A later leader then still recognizes the node as ahead.
//!
//! A node that returns must leave that record, which may use the log's reserve on a full disk. If
//! the reserve is spent and the manager restarts before it has space, it mistakes itself for an old
//! image and holds services without need.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use skep_base::encoding::schema::Since;
use skep_base::encoding::wire::{self, Kind};
use skep_base::id::{NodeId, ResourceId, ServiceId};
use skep_model::cluster::Fence;
use skep_model::object::Object;
use skep_model::resource::Resource;
use skep_model::restore::FENCES_KIND;

use crate::store::Store;

const RESOURCE_NAME: &str = "cluster";

/// Size limit of the record, which suffices for 10,000 absent nodes. A larger one is not written.
const RECORD_BYTES_MAX: usize = 512 << 10;

const VERSION: u16 = 1;

/// How many removed services the record lists. Each removal writes the whole record.
const REMOVALS_MAX: usize = 100;

/// What the store knows about the fences of its nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FenceRecord {
    /// Added to the Raft term in each fence, so that nodes that were ahead accept this log's leaders.
    pub term_offset: u64,
    /// The highest fence that the store accounts for, for nodes without a session since then.
    pub absent: BTreeMap<NodeId, Fence>,
    /// The services that the user removed while a node was absent, oldest first. A merge would
    /// otherwise rebuild them from that node's tasks.
    #[serde(with = "Since::<11>")]
    pub removed_services: Vec<ServiceId>,
}

impl FenceRecord {
    /// The stored record with one more removed service.
    #[must_use]
    pub(crate) fn with_removal(store: &Store, service: ServiceId) -> Option<Object> {
        let mut record = Self::read(store);
        if record.removed_services.len() >= REMOVALS_MAX {
            record.removed_services.remove(0);
        }
        record.removed_services.push(service);
        record.to_object(store, ResourceId(service.0))
    }

    #[must_use]
    pub(crate) fn read(store: &Store) -> Self {
        let decode = |resource: &Resource| {
            let (frame, _rest) = wire::split(&resource.payload, RECORD_BYTES_MAX).ok()?;
            frame.decode(Kind::FENCE_RECORD, VERSION).ok()
        };
        let resource = store.resource_named(FENCES_KIND, RESOURCE_NAME);
        resource.and_then(|it| decode(it)).unwrap_or_default()
    }

    /// The resource that holds the record. It gets `new_id` if the store has none yet.
    #[must_use]
    pub(crate) fn to_object(&self, store: &Store, new_id: ResourceId) -> Option<Object> {
        let id = store.resource_named(FENCES_KIND, RESOURCE_NAME).map_or(new_id, |it| it.id);
        let payload = wire::encode(Kind::FENCE_RECORD, VERSION, self, RECORD_BYTES_MAX).ok()?;
        Some(super::resource_object(id, FENCES_KIND, RESOURCE_NAME, payload))
    }
}

/// Whether a node with this fence has followed entries beyond `limit`. The lost entries may have a
/// lower term, because both logs have counted terms on their own.
#[must_use]
pub(crate) fn exceeds(fence: Fence, limit: Fence) -> bool {
    fence > limit || (fence.epoch == limit.epoch && fence.index > limit.index)
}

#[cfg(test)]
mod tests {
    use skep_base::hex;

    use super::*;

    fn encoded_record(removed_services: Vec<ServiceId>) -> String {
        let absent = [(NodeId::new(2), Fence { epoch: 1, term: 3, index: 300 })].into();
        let record = FenceRecord { term_offset: 4, absent, removed_services };
        let Some(Object::Resource(resource)) =
            record.to_object(&Store::default(), ResourceId::new(1))
        else {
            panic!("the record fits")
        };
        let text = hex::encode(&resource.payload);
        text + "\n"
    }

    #[test]
    fn record_format_is_stable() {
        expect_test::expect_file!["../../../tests/data/wire/fence-record-1.hex"]
            .assert_eq(&encoded_record(Vec::new()));
        expect_test::expect_file!["../../../tests/data/wire/fence-record-level-11.hex"]
            .assert_eq(&encoded_record(vec![ServiceId::new(5)]));
    }

    #[test]
    fn the_record_keeps_the_latest_removals() {
        let mut store = Store::default();
        for id in 1..=101 {
            let object = FenceRecord::with_removal(&store, ServiceId::new(id)).unwrap();
            crate::restore::apply(&mut store, vec![object], <_>::default());
        }
        let latest: Vec<_> = (2..=101).map(ServiceId::new).collect();
        assert_eq!(FenceRecord::read(&store).removed_services, latest);
    }
}
