//! Partial downloads: resuming them after a restart, and removing them.

use std::fs::{self, File};
use std::time::{Duration, SystemTime};

use skep_host::images::{ImageStore, InUse, RegistryConfig, host_platform};

use super::peers::{self, CUT, FakePeer, IMAGE, assert_complete, correct, cut_then_down};
use super::{TempDir, config, open};

/// Returns a store whose pull failed with the small layer complete and the large one cut.
fn interrupted(dir: &TempDir) -> ImageStore {
    let registry = RegistryConfig { parallel_max: 1, attempts_max: 1, ..config() };
    let store = super::open_with(&dir.path("store"), host_platform(), registry);
    peers::pull(&store, &[&FakePeer::new("n", cut_then_down)]).unwrap_err();
    store
}

fn partial_path(dir: &TempDir) -> std::path::PathBuf {
    dir.path("store/partial").join(IMAGE.large.hex())
}

#[test]
fn pull_resumes_after_a_restart_even_if_the_file_is_damaged() {
    let size = IMAGE.blobs[&IMAGE.large].len();
    // What replaces the partial file, and the offsets that the registry must then be asked for.
    let cases: [(Option<Vec<u8>>, &[usize]); 4] = [
        (None, &[CUT]),
        (Some(vec![0; CUT]), &[CUT, 0]),
        (Some(vec![0; size]), &[0]),
        (Some(vec![0; size + 1]), &[0]),
    ];
    for (damaged, expected) in cases {
        let (dir, registry) = (TempDir::new(), peers::registry());
        drop(interrupted(&dir));
        if let Some(bytes) = damaged {
            fs::write(partial_path(&dir), bytes).unwrap();
        }
        let store = open(&dir.path("store"));
        let name = format!("{}/a@{}", registry.address, IMAGE.root);
        super::pull::pull(&store, &name).0.unwrap();
        assert_complete(&store, &store.resolve(&name).unwrap());
        let offsets = |hex: String| -> Vec<usize> {
            let requests = registry.requests().into_iter().filter(|it| it.path.ends_with(&hex));
            requests.map(|request| request.range_start()).collect()
        };
        assert_eq!(offsets(IMAGE.large.hex()), expected);
        assert!(offsets(IMAGE.small.hex()).is_empty(), "a complete layer was fetched again");
        assert_eq!(fs::read_dir(dir.path("store/partial")).unwrap().count(), 0);
    }
}

#[test]
fn partial_downloads_expire_and_are_pruned() {
    let dir = TempDir::new();
    let path = partial_path(&dir);
    let hours = |count: u64| Duration::from_secs(count * 3600);
    let now = SystemTime::now();
    for (modified, is_kept) in
        [(now - hours(23), true), (now - hours(25), false), (now + hours(25), false)]
    {
        drop(interrupted(&dir));
        File::open(&path).unwrap().set_modified(modified).unwrap();
        drop(open(&dir.path("store")));
        assert_eq!(path.exists(), is_kept, "{modified:?}");
    }
    let report = interrupted(&dir).prune(false, &|_| false, &InUse::new).unwrap();
    assert!(report.bytes >= CUT as u64 && !path.exists(), "{report:?}");

    // A running pull keeps its file.
    struct Pruning(ImageStore, FakePeer);
    impl skep_host::images::Peer for Pruning {
        fn name(&self) -> &str {
            "pruning"
        }
        fn open(
            &self,
            blob: &skep_model::image::digest::Digest,
            offset: u64,
        ) -> std::io::Result<Box<dyn std::io::Read + Send>> {
            if *blob == IMAGE.large {
                assert_eq!(self.0.remove_partial_downloads().unwrap(), 0);
            }
            self.1.open(blob, offset)
        }
        fn open_layer(
            &self,
            diff_id: &skep_model::image::digest::Digest,
            bases: &[skep_model::image::digest::Digest],
            offset: u64,
        ) -> std::io::Result<Box<dyn std::io::Read + Send>> {
            self.1.open_layer(diff_id, bases, offset)
        }
    }
    let peer = Pruning(interrupted(&dir), FakePeer::new("n", correct));
    peers::pull(&peer.0, &[&peer]).unwrap();
    assert_eq!(peer.1.offsets(IMAGE.large), [CUT]);
}
