//! The named volumes and bind sources of a node, kept in memory so that the event loop can report
//! them without reading the disk.

use std::collections::BTreeMap;

use async_channel::{Receiver, Sender};
use skep_base::sync::Mutex;
use skep_model::data_name::DataName;
use skep_model::volume::NodeVolume;
use skep_model::volume_copy::Stamp;

/// All volumes that are not anonymous.
#[derive(Debug)]
pub struct Index {
    volumes: Mutex<BTreeMap<DataName, NodeVolume>>,
    binds: Mutex<Vec<NodeVolume>>,
    /// Holds one notification, which stands for all changes since the last one was received.
    changes: (Sender<()>, Receiver<()>),
    /// The same, for the changes that must not wait for a batch.
    urgent_changes: (Sender<()>, Receiver<()>),
}

impl Index {
    pub(super) fn new() -> Self {
        let (changes, urgent_changes) = (async_channel::bounded(1), async_channel::bounded(1));
        Self { volumes: Mutex::default(), binds: Mutex::default(), changes, urgent_changes }
    }

    /// The named volumes, sorted by name.
    #[must_use]
    pub fn named(&self) -> Vec<NodeVolume> {
        self.volumes.lock().values().cloned().collect()
    }

    /// The bind sources that have a stamp, sorted by path.
    #[must_use]
    pub fn binds(&self) -> Vec<NodeVolume> {
        self.binds.lock().clone()
    }

    pub(in crate::data) fn set_binds(&self, binds: Vec<NodeVolume>) {
        if std::mem::replace(&mut *self.binds.lock(), binds.clone()) != binds {
            self.notify();
            self.notify_urgent();
        }
    }

    pub(in crate::data) fn stamp(&self, name: &DataName) -> Option<Stamp> {
        let of_bind = self.binds.lock().iter().find(|it| it.name == *name).map(|it| it.stamp);
        of_bind.or_else(|| self.volumes.lock().get(name).map(|volume| volume.stamp))
    }

    /// Waits until a named volume is created, changed or removed. Supports one waiter.
    pub async fn changed(&self) {
        let received = self.changes.1.recv().await;
        debug_assert!(received.is_ok(), "the index owns the sender");
    }

    /// Waits for a change that the leader's next decision may depend on: a user has created or
    /// imported a volume, or a volume now keeps an image's path. Supports one waiter.
    pub async fn changed_urgently(&self) {
        let received = self.urgent_changes.1.recv().await;
        debug_assert!(received.is_ok(), "the index owns the sender");
    }

    pub(super) fn notify_urgent(&self) {
        let sent = self.urgent_changes.0.force_send(());
        debug_assert!(sent.is_ok(), "the index owns the receiver");
    }

    /// Sets all volumes before a session reports them, without a notification.
    pub(super) fn load(&self, volumes: Vec<NodeVolume>) {
        *self.volumes.lock() =
            volumes.into_iter().map(|volume| (volume.name.clone(), volume)).collect();
    }

    pub(super) fn insert(&self, volume: &NodeVolume) {
        let old = self.volumes.lock().insert(volume.name.clone(), volume.clone());
        if old.as_ref() != Some(volume) {
            self.notify();
        }
        // No spec names an image's volume, so a move leaves it behind until the leader knows it.
        if old.unwrap_or_default().image_path != volume.image_path {
            self.notify_urgent();
        }
    }

    pub(super) fn remove(&self, name: &DataName) {
        if self.volumes.lock().remove(name).is_some() {
            self.notify();
        }
    }

    fn notify(&self) {
        let sent = self.changes.0.force_send(());
        debug_assert!(sent.is_ok(), "the index owns the receiver");
    }
}

#[cfg(test)]
mod tests {
    use skep_base::id::TaskId;
    use skep_model::service::Labels;
    use smol::future::{block_on, poll_once};

    use super::{DataName, Index, NodeVolume};
    use crate::data::volume::Volumes;
    use crate::data::volume::tests::FakeTasks;

    #[test]
    fn named_volumes_are_listed_and_their_changes_notify() {
        let root = std::env::temp_dir().join(format!("skep-volume-index-{}", std::process::id()));
        let names = |volumes: &Volumes| -> Vec<DataName> {
            volumes.index().named().into_iter().map(|volume| volume.name).collect()
        };
        let notified = |volumes: &Volumes| block_on(poll_once(volumes.index().changed())).is_some();
        let volumes = Volumes::for_test(root.clone());
        volumes
            .ensure(&Volumes::anonymous_name(TaskId::new(7), "/x"), &Labels::new(), &Labels::new())
            .unwrap();
        assert!(!notified(&volumes));
        for name in ["db", "cache"] {
            volumes.ensure(&name.into(), &Labels::new(), &Labels::new()).unwrap();
        }
        assert!(notified(&volumes));
        volumes.ensure(&"db".into(), &Labels::new(), &Labels::new()).unwrap();
        assert!(!notified(&volumes));

        let volumes = Volumes::for_test(root.clone());
        assert_eq!(names(&volumes), ["cache", "db"]);
        assert!(!notified(&volumes));
        volumes.remove(&"cache".into(), &FakeTasks::default()).unwrap();
        assert!(notified(&volumes));
        assert_eq!(names(&volumes), ["db"]);
        std::fs::remove_dir_all(root).unwrap();
    }

    #[test]
    fn only_a_new_image_path_is_urgent() {
        let index = Index::new();
        for (name, path, generation, is_urgent) in [
            ("named", "", 0, false),
            ("created", "/db", 0, true),
            ("created", "/db", 1, false),
            ("imported", "", 0, false),
            ("imported", "/db", 0, true),
        ] {
            let mut volume =
                NodeVolume { name: name.into(), image_path: path.into(), ..NodeVolume::default() };
            volume.stamp.generation = generation;
            index.insert(&volume);
            assert!(block_on(poll_once(index.changed())).is_some(), "{volume:?}");
            let notified = block_on(poll_once(index.changed_urgently())).is_some();
            assert_eq!(notified, is_urgent, "{volume:?}");
        }
    }
}
