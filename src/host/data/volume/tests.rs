//! Tests of the volume store.

use skep_base::hex;
use skep_model::data_name::DataName;

use super::*;
use crate::data::tasks::{Mounts, VolumeUser};

impl Volumes {
    /// A store in `root` that mounts nothing.
    pub(crate) fn for_test(root: PathBuf) -> Self {
        let mounter = Mounter { data_root: root.join("-data"), exec_root: root.join("-exec") };
        Self::open(root, mounter).unwrap()
    }
}

/// Tasks that are being prepared: they have listed their volumes, but have no containers.
#[derive(Default)]
pub(in crate::data) struct FakeTasks {
    users: Vec<VolumeUser>,
}

impl FakeTasks {
    fn using(task: TaskId, volumes: &[&str]) -> Self {
        let volumes = volumes.iter().map(|name| DataName::new(*name)).collect();
        Self { users: vec![VolumeUser { task, volumes }] }
    }
}

impl Tasks for FakeTasks {
    fn all(&self) -> Result<Vec<TaskId>, DataError> {
        Ok(self.users.iter().map(|user| user.task).collect())
    }

    fn volume_users(&self) -> Result<Vec<VolumeUser>, DataError> {
        Ok(self.users.clone())
    }

    fn live_volume_users(&self) -> Result<Vec<VolumeUser>, DataError> {
        self.volume_users()
    }

    fn mounting(&self, _data: &[DataName], _counted: Mounts) -> Result<Vec<TaskId>, DataError> {
        Ok(Vec::new())
    }

    fn running_with(&self, _name: &DataName) -> Result<Option<TaskId>, DataError> {
        Ok(None)
    }

    fn while_paused(&self, _data: &[DataName], work: &mut dyn FnMut()) -> Result<(), String> {
        work();
        Ok(())
    }
}

#[test]
#[allow(clippy::disallowed_methods, reason = "the golden bytes are a file")]
fn metadata_encoding_is_frozen_and_corruption_keeps_the_volume() {
    let root = std::env::temp_dir().join(format!("skep-volume-file-{}", std::process::id()));
    let volumes = Volumes::for_test(root.clone());
    let metadata =
        VolumeMetadata { labels: Labels::from([("k".into(), "v".into())]), created_us: 300 };
    let bytes =
        skep_base::encoding::wire::encode(Kind::VOLUME, METADATA_VERSION, &metadata, 1 << 10)
            .unwrap();
    let hex = hex::encode(&bytes);
    expect_test::expect_file!["../../../../tests/data/wire/volume-1.hex"]
        .assert_eq(&format!("{hex}\n"));
    let created = volumes.create(&"data".into(), &metadata.labels, &Labels::new()).unwrap();
    let path = root.join("data").join(METADATA_FILE);
    let good = std::fs::read(&path).unwrap();
    for bad in [&good[..good.len() - 1], b"", b"{}"] {
        std::fs::write(&path, bad).unwrap();
        assert!(state_file::read::<VolumeMetadata>(&path, Kind::VOLUME, METADATA_VERSION).is_err());
        let found = volumes.list().unwrap();
        assert_eq!((found.len(), &found[0].name[..]), (1, "data"));
        assert!(found[0].labels.is_empty());
    }
    std::fs::write(&path, good).unwrap();
    assert_eq!(volumes.list().unwrap(), [created]);
    std::fs::remove_dir_all(root).unwrap();
}

#[test]
fn leftovers_are_cleared() {
    let root = std::env::temp_dir().join(format!("skep-volume-left-{}", std::process::id()));
    for name in [".data", ".-7", "kept"] {
        std::fs::create_dir_all(root.join(name).join(DATA_DIR).join("much")).unwrap();
    }
    let volumes = Volumes::for_test(root.clone());
    volumes.create(&"data".into(), &Labels::new(), &Labels::new()).unwrap();
    let names = || {
        let entries = std::fs::read_dir(&root).unwrap();
        let mut names: Vec<_> = entries.map(|e| e.unwrap().file_name()).collect();
        names.sort();
        names
    };
    let deadline = std::time::Instant::now() + std::time::Duration::from_secs(60);
    while names() != ["data", "kept"] {
        assert!(std::time::Instant::now() < deadline, "{:?}", names());
        std::thread::yield_now();
    }
    std::fs::remove_dir_all(root).unwrap();
}

/// Runs itself once more with so few descriptors that none can be held for each level.
#[test]
fn a_deep_volume_is_removed_with_few_descriptors() {
    const CHILD_VARIABLE: &str = "SKEP_TEST_FEW_DESCRIPTORS";
    if std::env::var_os(CHILD_VARIABLE).is_none() {
        let name = "data::volume::tests::a_deep_volume_is_removed_with_few_descriptors";
        let child = std::process::Command::new("sh")
            .args(["-c", "ulimit -n 64 && exec \"$0\" --exact \"$1\""])
            .arg(std::env::current_exe().unwrap())
            .arg(name)
            .env(CHILD_VARIABLE, "1")
            .output()
            .unwrap();
        let stdout = String::from_utf8_lossy(&child.stdout);
        assert!(child.status.success() && stdout.contains("1 passed"), "{stdout}");
        return;
    }
    let root = std::env::temp_dir().join(format!("skep-volume-deep-{}", std::process::id()));
    let volumes = Volumes::for_test(root.clone());
    let data = volumes.ensure(&"deep".into(), &Labels::new(), &Labels::new()).unwrap();
    std::fs::create_dir_all(data.join("d/".repeat(1_500))).unwrap();
    volumes.remove(&"deep".into(), &FakeTasks::default()).unwrap();
    assert_eq!(std::fs::read_dir(&root).unwrap().count(), 0);
    std::fs::remove_dir(root).unwrap();
}

#[test]
fn create_list_and_remove() {
    let root = std::env::temp_dir().join(format!("skep-volumes-{}", std::process::id()));
    let volumes = Volumes::for_test(root.clone());
    let labels = Labels::from([("a".to_owned(), "b".to_owned())]);
    let created = volumes.create(&"data".into(), &labels, &Labels::new()).unwrap();
    assert_eq!(created.labels, labels);
    assert_eq!(volumes.create(&"data".into(), &Labels::new(), &Labels::new()).unwrap(), created);
    let task = TaskId::new(7);
    volumes.ensure(&Volumes::anonymous_name(task, "/x"), &Labels::new(), &Labels::new()).unwrap();
    assert_eq!(volumes.list().unwrap().len(), 2);
    volumes.remove_anonymous(TaskId::new(8)).unwrap();
    volumes.remove_anonymous(task).unwrap();
    assert_eq!(volumes.list().unwrap(), vec![created]);
    let users = &FakeTasks::using(task, &["data"]);
    let err = volumes.remove(&"data".into(), users).unwrap_err().to_string();
    assert_eq!(err, format!("remove data: volume is in use - [{task}]"));
    let unlisted = Volumes::anonymous_name(task, "/of/image");
    volumes.ensure(&unlisted, &Labels::new(), &Labels::new()).unwrap();
    let err = volumes.remove(&unlisted, users).unwrap_err().to_string();
    assert_eq!(err, format!("remove {unlisted}: volume is in use - [{task}]"));
    volumes.remove(&unlisted, &FakeTasks::using(TaskId::new(8), &[])).unwrap();
    volumes.remove(&"data".into(), &FakeTasks::default()).unwrap();
    let err = volumes.remove(&"data".into(), &FakeTasks::default()).unwrap_err().to_string();
    assert_eq!(err, "get data: no such volume");
    for bad in [".", "", "../x", "a/b", ".hidden", "a b"] {
        assert!(volumes.create(&bad.into(), &labels, &Labels::new()).is_err(), "{bad}");
    }
    std::fs::remove_dir_all(root).unwrap();
}

#[test]
fn removal_reports_the_size_of_the_files() {
    let root = std::env::temp_dir().join(format!("skep-volume-size-{}", std::process::id()));
    let volumes = Volumes::for_test(root.clone());
    let data = volumes.ensure(&"data".into(), &Labels::new(), &Labels::new()).unwrap();
    std::fs::create_dir(data.join("sub")).unwrap();
    std::fs::write(data.join("sub/file"), [0; 1_000]).unwrap();
    std::fs::hard_link(data.join("sub/file"), data.join("same")).unwrap();
    std::os::unix::fs::symlink("sub", data.join("link")).unwrap();
    assert_eq!(volumes.remove(&"data".into(), &FakeTasks::default()).unwrap(), 1_003);
    std::fs::remove_dir_all(root).unwrap();
}

#[test]
#[allow(clippy::disallowed_methods, reason = "the volumes' content is a file")]
fn adoption_after_a_rollback_keeps_both_volumes() {
    let root = std::env::temp_dir().join(format!("skep-volume-adopt-{}", std::process::id()));
    let (volumes, none) = (Volumes::for_test(root.clone()), Labels::new());
    let tasks = [1, 2].map(|id| TaskId(skep_base::id::Id(id << 120)));
    for (task, content) in tasks.into_iter().zip(["first", "second"]) {
        let data = volumes.ensure(&Volumes::anonymous_name(task, "/data"), &none, &none).unwrap();
        std::fs::write(data.join("file"), content).unwrap();
        let successor = || FakeTasks::using(TaskId::new(3), &["db"]).live_volume_users();
        volumes
            .adopt(task, "/data", (&"db".into(), &none), &root.join("-list"), successor)
            .unwrap_err();
        // Each start of the daemon adopts again.
        for _ in 0..2 {
            volumes
                .adopt(task, "/data", (&"db".into(), &none), &root.join("-list"), || Ok(vec![]))
                .unwrap();
        }
    }
    let content = |it: Volume| (it.name, std::fs::read(it.mountpoint.join("file")).unwrap());
    let found: Vec<_> = volumes.list().unwrap().into_iter().map(content).collect();
    let earlier = format!("db_before_{}", tasks[1].short());
    assert_eq!(found, [("db".into(), b"second".into()), (earlier, b"first".into())]);
    std::fs::remove_dir_all(root).unwrap();
}

#[test]
fn an_existing_volume_becomes_an_image_volume_but_gets_no_other_labels() {
    let root = std::env::temp_dir().join(format!("skep-volume-label-{}", std::process::id()));
    let (volumes, none) = (Volumes::for_test(root.clone()), Labels::new());
    volumes.create(&"db".into(), &none, &none).unwrap();
    for (key, is_added) in [("team", false), ("skep.image-volume", true)] {
        volumes.ensure(&"db".into(), &Labels::from([(key.into(), "/data".into())]), &none).unwrap();
        assert_eq!(volumes.get(&"db".into()).unwrap().labels.contains_key(key), is_added, "{key}");
    }
    std::fs::remove_dir_all(root).unwrap();
}
