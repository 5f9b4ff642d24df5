//! Moves a volume between two data roots, with restarts between the steps.

mod binds;

use std::fs;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;

use skep_base::encoding::wire::{self, Kind};
use skep_base::hex;
use skep_base::id::{ClusterId, TaskId};
use skep_model::data_name::DataName;
use skep_model::service::Labels;
use skep_os::tree::remove_tree;
use skep_transfer::{FrameReader, Message, Operation, Request, write_frame};

use super::state::{Phase, State};
use crate::data::DataStore;
use crate::data::error::DataError;
use crate::data::tasks::{Mounts, Tasks, VolumeUser};
use crate::data::volume::Volumes;
use crate::data::volume::tests::FakeTasks;

const CLUSTER: ClusterId = ClusterId::new(1);
const OLD_TASK: TaskId = TaskId::new(1);
const NEW_TASK: TaskId = TaskId::new(2);

/// A data root that knows `OLD_TASK`.
struct Node {
    root: PathBuf,
    store: DataStore,
    is_running: bool,
    /// The volume or bind source that moves.
    name: DataName,
}

impl Tasks for Node {
    fn all(&self) -> Result<Vec<TaskId>, DataError> {
        Ok(vec![OLD_TASK])
    }

    fn volume_users(&self) -> Result<Vec<VolumeUser>, DataError> {
        unreachable!("moves and imports of bind sources do not list volumes")
    }

    fn live_volume_users(&self) -> Result<Vec<VolumeUser>, DataError> {
        self.volume_users()
    }

    fn mounting(&self, _data: &[DataName], _counted: Mounts) -> Result<Vec<TaskId>, DataError> {
        Ok(Vec::from_iter(self.is_running.then_some(OLD_TASK)))
    }

    fn while_paused(&self, _data: &[DataName], _work: &mut dyn FnMut()) -> Result<(), String> {
        unreachable!("a move pauses no task")
    }

    fn running_with(&self, _volume: &DataName) -> Result<Option<TaskId>, DataError> {
        Ok(self.is_running.then_some(OLD_TASK))
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        remove_tree(&self.root).unwrap();
    }
}

impl Node {
    /// A source with the volume `db`, and a target.
    fn pair(name: &str) -> [Self; 2] {
        let nodes = ["source", "target"].map(|role| {
            let name = format!("skep-move-{name}-{role}-{}", std::process::id());
            let root = std::env::temp_dir().join(name);
            Self {
                store: DataStore::new(Volumes::for_test(root.clone())),
                root,
                is_running: false,
                name: "db".into(),
            }
        });
        nodes[0].create(&Labels::from([("tier".into(), "gold".into())]));
        nodes[0].write("one");
        nodes
    }

    fn create(&self, labels: &Labels) {
        self.store.volumes.create(&"db".into(), labels, &Labels::new()).unwrap();
    }

    fn write(&self, text: &str) {
        fs::write(self.root.join("db/_data/file"), text).unwrap();
    }

    fn read(&self) -> String {
        fs::read_to_string(self.root.join("db/_data/file")).unwrap()
    }

    fn restart(&mut self) {
        self.store = DataStore::new(Volumes::for_test(self.root.clone()));
    }

    fn staging(&self) -> PathBuf {
        self.root.join("_transfers/db/volume")
    }

    /// Whether the task may start, or else whether it should be retried.
    fn admits(&self, task: TaskId) -> Result<(), bool> {
        self.store
            .volumes
            .transfers
            .admit_task(task, &["db".into()])
            .map_err(|err| err.is_temporary())
    }

    /// Sends a request, and calls `work` with the manager's end of the connection.
    fn open<T>(&self, id: u64, operation: Operation, work: impl FnOnce(&UnixStream) -> T) -> T {
        let (ours, theirs) = UnixStream::pair().unwrap();
        let request = Message::Request(Request { id, volume: self.name.clone(), operation });
        write_frame(&mut &ours, &request, &[]).unwrap();
        std::thread::scope(|scope| {
            scope.spawn(move || self.store.serve_transfer(&theirs, CLUSTER, self));
            let result = work(&ours);
            drop(ours);
            result
        })
    }

    fn request(&self, id: u64, operation: Operation) -> Result<(), String> {
        self.open(id, operation, |socket| forward(socket, socket))
    }
}

/// Forwards messages up to the last one, and returns its result.
fn forward(mut from: &UnixStream, mut to: &UnixStream) -> Result<(), String> {
    let mut reader = FrameReader::new(&mut from);
    loop {
        let message = reader.read().unwrap_or_else(|error| Message::Busy(error.to_string()));
        let result = write_frame(&mut to, &message, reader.data());
        log_err!(trace, result, "the other node has already responded");
        match message {
            Message::Done => return Ok(()),
            Message::Failed { text, .. } | Message::Busy(text) => return Err(text),
            _ => {}
        }
    }
}

fn copy(source: &Node, target: &Node, id: u64, is_final: bool) -> Result<(), String> {
    target.open(id, Operation::Receive { is_final }, |to| {
        source.open(id, Operation::Send { is_final }, |from| {
            std::thread::scope(|scope| {
                let sent = scope.spawn(|| forward(from, to));
                let received = forward(to, from);
                received.and(sent.join().unwrap())
            })
        })
    })
}

#[track_caller]
fn assert_refused(result: Result<(), String>, expected: &str) {
    let reason = result.unwrap_err();
    assert!(reason.contains(expected), "{reason}");
}

#[test]
fn every_step_survives_a_restart_and_a_repetition() {
    let [mut source, mut target] = Node::pair("steps");
    let original = source.store.volumes.get(&"db".into()).unwrap();
    source.is_running = true;
    copy(&source, &target, 5, false).unwrap();
    target.restart();
    assert!(target.staging().exists() && target.store.volumes.list().unwrap().is_empty());
    assert_eq!(source.admits(OLD_TASK), Ok(()));
    assert_refused(target.request(5, Operation::Publish), "no verified copy");
    assert_refused(source.request(5, Operation::RemoveSource), "the volume was kept");
    assert_refused(copy(&source, &target, 5, true), "uses the volume");
    assert_refused(target.request(4, Operation::Abort), "a later move");

    source.write("two");
    source.is_running = false;
    copy(&source, &target, 5, true).unwrap();
    for is_final in [true, false] {
        source.restart();
        target.restart();
        copy(&source, &target, 5, is_final).unwrap();
        assert_eq!((source.admits(OLD_TASK), target.admits(NEW_TASK)), (Err(false), Err(true)));
    }
    target.create(&Labels::new());
    for _ in 0..2 {
        target.request(5, Operation::Publish).unwrap();
        assert_eq!(target.store.volumes.index().named().len(), 1);
        source.request(5, Operation::RemoveSource).unwrap();
        source.restart();
        target.restart();
    }
    let moved = target.store.volumes.get(&"db".into()).unwrap();
    assert_eq!((moved.labels, moved.created), (original.labels, original.created));
    assert_eq!((target.read().as_str(), source.store.volumes.get(&"db".into())), ("two", None));
    assert_eq!((source.admits(OLD_TASK), target.admits(NEW_TASK)), (Err(false), Ok(())));
    assert_refused(target.request(5, Operation::Abort), "already complete");

    // The volume moves back, and a late request of the first move cannot remove it.
    copy(&target, &source, 6, true).unwrap();
    // The daemon dies between the rename and the change of state.
    fs::rename(source.staging(), source.root.join("db")).unwrap();
    source.restart();
    assert_eq!(source.admits(NEW_TASK), Ok(()));
    source.request(6, Operation::Publish).unwrap();
    assert_refused(source.request(5, Operation::RemoveSource), "a later move");
    assert_eq!(source.read(), "two");
}

#[test]
fn a_failed_move_leaves_the_source_usable() {
    let [source, target] = Node::pair("failed");
    copy(&source, &target, 1, true).unwrap();
    let is_removable = || {
        source.store.volumes.transfers.check_not_frozen(&"db".into()).map_err(|err| err.full_text())
    };
    assert_refused(is_removable(), "use --force");
    for node in [&source, &target, &target] {
        node.request(1, Operation::Abort).unwrap();
    }
    is_removable().unwrap();
    assert!(!target.staging().exists());
    assert_eq!((source.admits(OLD_TASK), target.admits(NEW_TASK)), (Ok(()), Ok(())));
    assert_refused(copy(&source, &target, 1, false), "already ended");

    // No abort arrives, but the leader assigns a new task.
    copy(&source, &target, 2, true).unwrap();
    assert_eq!(source.admits(NEW_TASK), Ok(()));
    source.write("two");
    assert_refused(source.request(2, Operation::RemoveSource), "the volume was kept");
    copy(&source, &target, 2, true).unwrap();
    assert_eq!(fs::read(target.staging().join("_data/file")).unwrap(), b"two");
    target.store.moves.remove_staging_copy(&"db".into()).unwrap();
    assert_refused(target.request(2, Operation::Publish), "no verified copy");

    target.create(&Labels::new());
    target.write("other data");
    assert_refused(copy(&source, &target, 3, false), "already exists and is not empty");
    assert_eq!((source.read().as_str(), target.read().as_str()), ("two", "other data"));

    source.store.volumes.remove(&"db".into(), &FakeTasks::default()).unwrap();
    assert_refused(copy(&source, &target, 4, false), "no such volume");
    let options = [("type", "tmpfs"), ("device", "tmpfs")].map(|(k, v)| (k.into(), v.into()));
    source.store.volumes.create(&"db".into(), &Labels::new(), &options.into()).unwrap();
    assert_refused(copy(&source, &target, 4, false), "driver options");
}

#[test]
fn a_target_does_not_replace_a_link_to_another_disk() {
    for linked in ["db", "db/_data"] {
        let [source, target] = Node::pair("linked");
        target.create(&Labels::new());
        let (link, disk) = (target.root.join(linked), target.root.join("_disk"));
        fs::rename(&link, &disk).unwrap();
        std::os::unix::fs::symlink(&disk, &link).unwrap();
        assert_refused(copy(&source, &target, 1, false), "a mount point or a symbolic link");
    }
}

#[test]
fn a_request_replaces_a_stalled_one() {
    let [source, target] = Node::pair("stalled");
    source.open(1, Operation::Send { is_final: true }, |mut stalled| {
        assert!(matches!(FrameReader::new(&mut stalled).read(), Ok(Message::Offer(_))));
        assert_eq!(source.admits(NEW_TASK), Err(true), "no task starts during the final pass");
        let removed = source.store.volumes.remove(&"db".into(), &FakeTasks::default());
        assert_refused(removed.map(drop).map_err(|err| err.full_text()), "in use by a move");
        copy(&source, &target, 1, true).unwrap();
        assert!(FrameReader::new(&mut stalled).read().is_err());
    });
}

#[test]
fn only_abandoned_incomplete_copies_expire() {
    let [source, target] = Node::pair("expiry");
    let transfers = &target.store.volumes.transfers;
    let backdate = || {
        let mut table = transfers.lock();
        let state = table.states["db"].clone().backdated();
        table.states.insert("db".into(), state);
    };
    copy(&source, &target, 9, false).unwrap();
    assert!(transfers.expire() && target.staging().exists());
    backdate();
    assert!(!transfers.expire() && !target.staging().exists());
    copy(&source, &target, 9, true).unwrap();
    backdate();
    assert!(!transfers.expire() && target.staging().exists());
    // A restored cluster uses lower IDs again.
    target.request(3, Operation::Abort).unwrap();
}

#[test]
fn the_state_has_golden_bytes() {
    let phases = [
        Phase::Sending,
        Phase::Frozen { token: 3, fenced: vec![OLD_TASK] },
        Phase::Removed { fenced: vec![OLD_TASK] },
        Phase::Receiving,
        Phase::Verified { token: 3 },
        Phase::Published,
        Phase::Aborted,
    ];
    let lines = phases.map(|phase| {
        let state = State::new(CLUSTER, 300, phase).backdated();
        let bytes = wire::encode(Kind::VOLUME_TRANSFER, 1, &state, 1 << 10).unwrap();
        hex::encode(&bytes) + "\n"
    });
    expect_test::expect_file!["../../../../../tests/data/wire/volume-transfer-1.hex"]
        .assert_eq(&lines.concat());
}

#[test]
fn a_target_reports_the_moved_copy_from_its_final_pass_until_its_removal() {
    let [source, mut target] = Node::pair("report");
    let reported = |node: &Node| Vec::from_iter(node.store.moves.moved_copies());
    let expected = [("db".into(), skep_model::volume_copy::Stamp::of_move(5, &"db".into()).id)];
    copy(&source, &target, 5, false).unwrap();
    assert_eq!(reported(&target), []);
    copy(&source, &target, 5, true).unwrap();
    target.restart();
    assert_eq!(reported(&target), expected);
    assert_eq!(reported(&source), []);
    target.request(5, Operation::Publish).unwrap();
    assert_eq!(reported(&target), expected);
    remove_tree(&target.root.join("db")).unwrap();
    target.restart();
    assert_eq!(reported(&target), []);
}
