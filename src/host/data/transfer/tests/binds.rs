//! Stamps, moves and supersedes a bind source. Its path leads through a symbolic link, which the
//! tests point at the disk of the node that acts.

use std::os::unix::fs::{MetadataExt, symlink};

use skep_base::id::NodeId;
use skep_model::data_name::DataName;
use skep_model::problem::Problem;
use skep_model::service::{Mount, MountKind};
use skep_model::volume_copy::{ClaimedCopy, Claims, Stamp};

use super::*;
use crate::data::archive::ImportMode;
use crate::data::version;

/// Two nodes, of which the first has `file` on its disk.
fn pair(test: &str, file: &str) -> [Node; 2] {
    let mut nodes = Node::pair(test);
    let name: DataName = nodes[0].root.join("-link/data").display().to_string().into();
    for node in &mut nodes {
        node.name.clone_from(&name);
        fs::create_dir_all(node.root.join("-data/node")).unwrap();
        node.boot();
    }
    nodes[0].enter().put(file, "one");
    nodes
}

impl Node {
    fn boot(&mut self) {
        self.restart();
        self.store.volumes.load_claims(NodeId::new(1), &self.root.join("-data/node"));
    }

    fn disk(&self, file: &str) -> PathBuf {
        self.root.join("-disk").join(file)
    }

    fn enter(&self) -> &Self {
        let link = self.name.bind_path().unwrap().parent().unwrap();
        remove_tree(link).and_then(|()| symlink(self.disk(""), link)).unwrap();
        self
    }

    fn put(&self, file: &str, text: &str) {
        fs::create_dir_all(self.disk(file).parent().unwrap()).unwrap();
        fs::write(self.disk(file), text).unwrap();
    }

    /// Each entry of the disk without its date, and its own text or that of `file` in it.
    fn listing(&self) -> Vec<String> {
        let describe = |entry: fs::DirEntry| {
            let (path, name) = (entry.path(), entry.file_name().into_string().unwrap());
            let text = fs::read_to_string(if path.is_dir() { path.join("file") } else { path });
            format!("{}={}", name.split('-').next().unwrap(), text.unwrap_or_default())
        };
        let mut entries = Vec::from_iter(self.disk("").read_dir().unwrap().flatten().map(describe));
        entries.sort();
        entries
    }

    fn claim(&self, claim: ClaimedCopy) {
        self.store.volumes.set_claims([(self.name.clone(), claim)].into());
        self.store.volumes.persist_claims();
    }

    fn stamp(&self) -> Option<Stamp> {
        self.store.volumes.index.stamp(&self.name)
    }

    fn start(&self, task: TaskId, is_claimed: bool) -> Result<(), String> {
        let kind = MountKind::Bind {
            source: self.name.to_string(),
            propagation: <_>::default(),
            non_recursive: false,
        };
        let claimed = Vec::from_iter(is_claimed.then(|| self.name.clone()));
        let mounts = [Mount::new("/data".to_owned(), false, kind)];
        self.enter()
            .store
            .volumes
            .check_binds(task, &mounts, &claimed)
            .map_err(|err| err.full_text())
    }
}

/// The source resolves the path before its offer, and the target afterwards.
fn copy(source: &Node, target: &Node, is_final: bool) -> Result<(), String> {
    target.open(1, Operation::Receive { is_final }, |mut to| {
        source.enter().open(1, Operation::Send { is_final }, |from| {
            let mut input = from;
            let mut reader = FrameReader::new(&mut input);
            let offer = reader.read().unwrap();
            target.enter();
            write_frame(&mut to, &offer, reader.data()).unwrap();
            std::thread::scope(|scope| {
                let sent = scope.spawn(|| forward(from, to));
                forward(to, from).and(sent.join().unwrap())
            })
        })
    })
}

#[test]
fn a_stamp_belongs_to_the_path_and_is_checked_for_its_claimants() {
    let [mut node, _other] = pair("bind-stamp", "data/file");
    node.claim(ClaimedCopy::default());
    let stamp = node.stamp().unwrap();
    let claim = ClaimedCopy { stamp, generation: 3, ..<_>::default() };
    node.claim(claim);
    let file = node.root.join("-data/node/bind-stamps");
    let written = fs::File::open(&file).unwrap();
    node.boot();
    node.claim(claim);
    node.start(NEW_TASK, true).unwrap();
    assert_eq!(node.stamp(), Some(Stamp { generation: 3, ..stamp }));
    assert_eq!(written.metadata().unwrap().nlink(), 1, "the file was replaced");

    remove_tree(&node.disk("data")).unwrap();
    node.claim(claim);
    assert_refused(node.start(NEW_TASK, false), "is no longer on");
    node.put("data/file", "new");
    node.start(NEW_TASK, true).unwrap();
    fs::write(file, "damaged").unwrap();
    assert_refused(node.start(NEW_TASK, true), "is not the copy");
    node.start(NEW_TASK, false).unwrap();
    for exists in [true, false] {
        assert!(node.store.volumes.set_claims(Claims::new()));
        node.store.volumes.persist_claims();
        assert_eq!(node.stamp().is_some(), exists);
        remove_tree(&node.disk("data")).unwrap();
    }
}

#[test]
fn a_move_survives_restarts_and_keeps_what_is_in_the_way() {
    for (file, restarts) in
        [("data/file", true), ("data/file", false), ("data", true), ("data", false)]
    {
        for (old, expected) in [
            (None, &["data=two"][..]),
            (Some("two"), &["data=two"]),
            (Some("old"), &["data.replaced=old", "data=two"]),
        ] {
            let [mut source, mut target] = pair("bind-move", file);
            old.iter().for_each(|text| target.put(file, text));
            for is_final in [false, true] {
                copy(&source, &target, is_final).unwrap();
                source.put(file, "two");
                if restarts {
                    source.boot();
                    target.boot();
                }
            }
            assert_refused(source.start(OLD_TASK, true), "handed over");
            assert_refused(target.start(NEW_TASK, true), "being moved");
            for _ in 0..2 {
                target.enter().request(1, Operation::Publish).unwrap();
                source.enter().request(1, Operation::RemoveSource).unwrap();
            }
            target.start(NEW_TASK, true).unwrap();
            assert_refused(target.request(1, Operation::Abort), "already complete");
            assert_eq!(target.stamp(), Some(Stamp::of_move(1, &target.name)));
            assert_eq!([target.listing(), source.listing()], [expected, &["data=two"]]);
        }
    }
}

#[test]
fn an_aborted_move_leaves_the_targets_own_files_in_place() {
    for (old, is_published, expected) in [
        ("old", false, &["data=old"][..]),
        ("one", true, &["data=one"]),
        ("old", true, &["data.replaced=one", "data=old"]),
    ] {
        let [source, target] = pair("bind-abort", "data/file");
        target.put("data/file", old);
        copy(&source, &target, true).unwrap();
        if is_published {
            target.request(1, Operation::Publish).unwrap();
        }
        target.request(1, Operation::Abort).unwrap();
        assert_eq!(target.listing(), expected);
        assert_eq!(target.stamp(), None);
    }
}

#[test]
fn the_first_copy_refuses_an_impossible_destination() {
    let [source, mut target] = pair("bind-refused", "data/file");
    target.is_running = true;
    assert_refused(copy(&source, &target, false), "uses the volume");
    target.put("other", "");
    symlink(&target.root, target.disk("data")).unwrap();
    assert_refused(copy(&source, &target, false), "data root");
}

#[test]
fn only_an_unused_superseded_copy_is_set_aside() {
    let [mut node, _other] = pair("bind-superseded", "data/file");
    let supersede = |node: &Node, id_change: u64, inode| {
        node.claim(ClaimedCopy::default());
        let stamp = Stamp { id: node.stamp().unwrap().id ^ id_change, generation: 0 };
        node.claim(ClaimedCopy { stamp, superseded_by: Some(inode), ..<_>::default() });
    };
    let warnings =
        |node: &Node| Problem::join(node.store.volumes.set_superseded_aside(node), "").to_string();
    supersede(&node, 1, 0);
    assert_eq!(warnings(&node), "", "another copy");
    supersede(&node, 0, node.disk("data").metadata().unwrap().ino());
    assert_eq!((&*warnings(&node), node.stamp()), ("", None), "a shared file system");
    supersede(&node, 0, 0);
    node.boot();
    assert_eq!(warnings(&node), "", "no leader has confirmed it");
    assert_eq!(node.listing(), ["data=one"]);

    supersede(&node, 0, 0);
    node.is_running = true;
    assert!(warnings(&node).contains("uses it"));
    assert_refused(node.start(NEW_TASK, true), "is not the copy");
    node.is_running = false;
    assert_eq!((&*warnings(&node), node.stamp()), ("", None));
    assert_eq!(node.listing(), ["data.replaced=one"]);

    node.put("data/compose.yaml", "");
    supersede(&node, 0, 0);
    assert_eq!(warnings(&node), "", "a project folder");
    assert!(
        node.store.volumes.open_content(&node.name).unwrap_err().to_string().contains("outdated")
    );
    fs::remove_file(node.disk("data/compose.yaml")).unwrap();
    assert_eq!((&*warnings(&node), node.stamp()), ("", None));
}

#[test]
fn the_warning_about_an_outdated_copy_names_a_command_that_ends_it() {
    for file in ["data/file", "data"] {
        let [mut node, _other] = pair("bind-outdated", file);
        node.claim(ClaimedCopy::default());
        let stamp = node.stamp().unwrap();
        node.claim(ClaimedCopy { stamp, superseded_by: Some(0), ..<_>::default() });
        node.is_running = true;
        let warning = node.store.volumes.set_superseded_aside(&node).remove(0);
        assert_eq!(warning.names, [node.name.as_str()]);
        let command = warning.commands().next().unwrap();
        let status = std::process::Command::new("sh").args(["-c", command]).status().unwrap();
        assert!(status.success(), "{warning}");
        assert_eq!(node.store.volumes.set_superseded_aside(&node), []);
        assert!(node.listing()[0].ends_with("=one"), "the files stay");
    }
}

#[test]
fn an_update_keeps_the_stamp_and_the_users_edits() {
    for (file, entry) in [("data/file", "."), ("data", "data")] {
        let [source, mut target] = pair("bind-update", file);
        let import = |target: &Node, text, mode| {
            let baseline = version::read(&source.disk("data")).map(|it| it.fingerprint());
            source.put(file, text);
            let root = fs::File::open(source.disk("data")).unwrap();
            let (mut backup, mut bytes) = (
                skep_archive::Backup::new(root, entry.as_bytes(), Vec::new()).unwrap(),
                Vec::new(),
            );
            std::io::copy(&mut backup, &mut bytes).unwrap();
            bytes.extend(backup.trailer());
            target
                .enter()
                .store
                .importer(target)
                .import_bind(&target.name, &mut &*bytes, mode, baseline.as_ref())
                .map(drop)
                .map_err(|err| err.to_string())
        };
        let version = |node: &Node| version::read(&node.disk("data"));
        target.is_running = true;
        import(&target, "a", ImportMode::Update).unwrap();
        target.claim(ClaimedCopy::default());
        let (stamp, first) = (target.stamp().unwrap(), version(&target).unwrap());
        target.claim(ClaimedCopy { stamp, ..<_>::default() });
        target.put(file, "edited");
        ["b", "c"].into_iter().for_each(|it| import(&target, it, ImportMode::Update).unwrap());
        assert_eq!(target.listing(), ["data.replaced=edited", "data=c"]);
        let [copy, original] =
            [&target, &source].map(|node| version(node).map(|found| found.digest));
        assert_eq!((target.stamp(), copy), (Some(stamp), original));
        assert_ne!(version(&target).unwrap().digest, first.digest);

        fs::File::create(target.disk(file)).unwrap().set_len((16 << 20) + 1).unwrap();
        assert_refused(import(&target, "d", ImportMode::Update), "too large");
        assert_refused(import(&target, "d", ImportMode::Replace), "in use");
        target.is_running = false;
        import(&target, "d", ImportMode::Replace).unwrap();
        assert_ne!(target.stamp(), Some(stamp));
        target.start(NEW_TASK, true).unwrap();
    }
}

#[test]
fn an_empty_copy_displaces_only_data_that_services_write() {
    for (is_unwritten, expected) in
        [(true, &["data=films"][..]), (false, &["data.replaced=films", "data="])]
    {
        let [source, target] = pair("bind-empty", "data/file");
        fs::remove_file(source.disk("data/file")).unwrap();
        target.enter().put("data/file", "films");
        target.claim(ClaimedCopy::default());
        [false, true].into_iter().for_each(|is_final| copy(&source, &target, is_final).unwrap());
        let stamp = Stamp::of_move(1, &target.name);
        target.enter().claim(ClaimedCopy { stamp, is_unwritten, ..<_>::default() });
        target.request(1, Operation::Publish).unwrap();
        assert_eq!(target.listing(), expected);
        target.start(NEW_TASK, true).unwrap();
    }
}

#[test]
fn a_project_folder_keeps_its_name_and_its_compose_file() {
    let [source, target] = pair("bind-project", "data/file");
    source.put("data/compose.yaml", "old");
    for file in ["compose.yaml", "file", "file-wal"] {
        target.put(&format!("data/{file}"), "own");
    }
    let inode = target.disk("data").metadata().unwrap().ino();
    [false, true].into_iter().for_each(|is_final| copy(&source, &target, is_final).unwrap());
    target.enter().request(1, Operation::Publish).unwrap();
    assert_eq!(target.listing(), ["data.replaced=own", "data=one"]);
    assert_eq!(target.disk("data").metadata().unwrap().ino(), inode);
    assert_eq!(fs::read_to_string(target.disk("data/compose.yaml")).unwrap(), "own");
    assert!(!target.disk("data/file-wal").exists());
}
