//! Takes the store of a sole manager back: by `skep restore` on a new host, or by an older image of
//! the manager's disk. [`super::quorum_loss`] does so with a manager that lags.

use skep_base::time::{Span, Time};
use skep_logic::restore::{ReturningNode, takeover};
use skep_logic::store::Store;
use skep_raft::io::{Members, Snapshot};

use super::World;
use super::accidents::DiskImage;
use super::certificates::Credentials;
use super::reference::ReferenceState;
use crate::disk::Disk;
use crate::random::Stream;
use crate::trace::trace;

/// The host of the sole manager.
const MANAGER: usize = 0;

/// The term of a restored snapshot.
const RESTORED_TERM: u64 = 1;

/// A late node returns within this many seconds. A leader waits for it for 120.
const LATE_SECONDS_MAX: u64 = 170;

#[derive(Clone, Copy, Debug)]
pub(super) enum StoreAccident {
    Restore,
    OldImage,
}

/// The state that the store goes back to, and when.
pub(super) struct Backup {
    used_at: Time,
    content: BackupContent,
}

enum BackupContent {
    Store(Box<Store>),
    Image(Box<(Disk, DiskImage)>),
}

impl World {
    /// Takes the backup, or goes back to it if that is due.
    pub(super) fn step_store_accident(&mut self) {
        let Some(accident) = self.accidents.store_accident else { return };
        if !self.machines[MANAGER].is_up() {
            return;
        }
        let Some(backup) = &self.accidents.backup else {
            if self.machines.iter().all(|it| it.has_joined())
                && self.random.one_in(Stream::StaleStore, 40)
            {
                self.take_backup(accident);
            }
            return;
        };
        if self.now < backup.used_at {
            return;
        }
        self.power_off(MANAGER);
        let mut backup = self.accidents.backup.take().unwrap();
        match backup.content {
            BackupContent::Store(store) => self.restore(*store),
            BackupContent::Image(image)
                if self.has_only_identified_data(self.machines[MANAGER].id) =>
            {
                self.start_from_image(image.0, image.1);
            }
            BackupContent::Image(_) => {
                backup.used_at = self.now + Span::from_secs(15);
                self.accidents.backup = Some(backup);
                return;
            }
        }
        self.accidents.store_accident = None;
    }

    fn take_backup(&mut self, accident: StoreAccident) {
        trace!(self.now, "the backup has {} entries", self.reference.len());
        let content = match accident {
            StoreAccident::Restore => BackupContent::Store(Box::new(self.reference.store.clone())),
            StoreAccident::OldImage => {
                self.power_off(MANAGER);
                let disk = self.machines[MANAGER].disk.image();
                BackupContent::Image(Box::new((disk, self.take_image(MANAGER))))
            }
        };
        let used_at = self.now + Span::from_secs(5 + self.random.below(Stream::StaleStore, 80));
        self.accidents.backup = Some(Backup { used_at, content });
    }

    /// Replaces the manager's host, and writes what `daemon::lifecycle::restore` does.
    pub(super) fn restore(&mut self, mut store: Store) {
        self.count("restores");
        self.replace_machine(MANAGER);
        let root = self.committed_trust().expect("nodes have joined").roots.remove(0);
        let it = &mut self.machines[MANAGER];
        let (now, address) = (it.clock.now(self.now).wall, it.address());
        let (id, address, description) = (it.id, address.to_string(), it.description());
        let node = ReturningNode { id, address, description, state: None, fence: <_>::default() };
        takeover::restore_on(&mut store, &node, now).unwrap();
        it.credentials = Some(Credentials::for_first_manager(&root, now));
        let (index, data) = (store.index(), store.snapshot().unwrap().into());
        it.disk.format(Snapshot {
            index,
            term: RESTORED_TERM,
            members: Members::sole(it.id),
            data,
        });
        let restored = ReferenceState::from_snapshot(store, RESTORED_TERM);
        let lost = self.reference.replace_with(restored);
        self.leaders.clear();
        self.discard_responses(index - 1, &lost);
        self.on_store_went_back(&lost.store);
    }

    fn start_from_image(&mut self, disk: Disk, image: DiskImage) {
        self.count("managers from an old image");
        // A sole voter commits its whole log.
        let retained = disk.last_index().min(self.reference.len());
        self.machines[MANAGER].disk.roll_back(disk);
        self.apply_image(MANAGER, image);
        let lost = self.reference.fork(retained);
        self.discard_responses(retained, &lost);
        self.on_store_went_back(&lost.store);
    }

    /// Handles the loss of the newer store `lost`. Some workers miss what follows.
    pub(super) fn on_store_went_back(&mut self, lost: &Store) {
        trace!(self.now, "the store goes back from {} to {}", lost.index(), self.reference.len());
        self.check_trust();
        self.record_stale_store(lost);
        self.forget_lost_moves();
        for machine in 0..self.machines.len() {
            if self.machines[machine].can_manage
                || !self.faults_enabled
                || self.random.one_in(Stream::StaleStore, 2)
            {
                continue;
            }
            self.count("late nodes");
            let span = Span::from_secs(1 + self.random.below(Stream::StaleStore, LATE_SECONDS_MAX));
            if self.random.one_in(Stream::StaleStore, 2) {
                self.crash(machine, true, span);
            } else {
                self.disconnect(machine, span);
            }
        }
    }
}
