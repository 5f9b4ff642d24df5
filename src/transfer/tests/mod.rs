//! Runs passes over a socket pair, and compares the trees with an independent walker.

mod checksums;
mod comparison;
mod level_13;
mod mutate;
mod protocol;
mod round_costs;
mod rounds;
mod snapshot;
mod write_hint;

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::net::Shutdown;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, symlink};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use skep_archive::descriptor_path;
use skep_base::rng::Rng;
use skep_model::standby::FailureKind;
use skep_os::tree::remove_tree;

use self::mutate::{XATTRS, mutate, random_bytes};
use self::snapshot::assert_identical;
use super::{Channel, PassError, Space, Usage, receive, send};

const CANARY: &[u8] = b"this file is outside both trees";

/// A source, a target, and a directory that no pass may read or change.
struct Trees {
    base: PathBuf,
    source: PathBuf,
    target: PathBuf,
    outside: PathBuf,
}

/// The sender's end of the connection.
struct Wire<'a> {
    socket: &'a UnixStream,
    bytes: Vec<u8>,
    cut_after: usize,
    on_write: &'a mut (dyn FnMut() + Send),
}

impl Write for Wire<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        (self.on_write)();
        let written =
            self.socket.write(&bytes[..bytes.len().min(self.cut_after - self.bytes.len())])?;
        self.bytes.extend_from_slice(&bytes[..written]);
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Trees {
    fn new(name: &str) -> Self {
        // A pass syncs its file system, which takes long on a disk that other tests write to.
        let parent = Some(PathBuf::from("/dev/shm")).filter(|it| supports_xattrs(it));
        Self::below(&parent.unwrap_or_else(std::env::temp_dir), name)
    }

    fn below(parent: &Path, name: &str) -> Self {
        let base = parent.join(format!("skep-transfer-{name}-{}", std::process::id()));
        let [source, target, outside] = ["source", "target", "outside"].map(|it| base.join(it));
        for directory in [&source, &target, &outside] {
            fs::create_dir_all(directory).unwrap();
        }
        fs::write(outside.join("a"), CANARY).unwrap();
        Self { base, source, target, outside }
    }

    fn receive(
        &self,
        verify: bool,
        reserve: u64,
        channel: &mut Channel<'_>,
    ) -> Result<(), PassError> {
        let root = File::open(&self.target).unwrap();
        receive(
            &root,
            &self.base.join("links"),
            Space::check(&root, None, 0, reserve)?,
            verify,
            channel,
        )
    }

    /// Returns the receiver's result and the bytes that the sender sent.
    fn pass(
        &self,
        verify: bool,
        cut_after: usize,
        on_write: &mut (dyn FnMut() + Send),
    ) -> (Result<(), PassError>, Vec<u8>) {
        let (sending, receiving) = UnixStream::pair().unwrap();
        std::thread::scope(|scope| {
            let sender = scope.spawn(|| {
                let mut wire = Wire { socket: &sending, bytes: Vec::new(), cut_after, on_write };
                let root = File::open(&self.source).unwrap();
                let sent = send(&root, &mut Channel::new(&mut &sending, &mut wire));
                sending.shutdown(Shutdown::Write).unwrap();
                assert!(matches!(sent, Ok(()) | Err(PassError::Connection(_))), "{sent:?}");
                wire.bytes
            });
            let received =
                self.receive(verify, 0, &mut Channel::new(&mut &receiving, &mut &receiving));
            receiving.shutdown(Shutdown::Both).unwrap();
            (received, sender.join().unwrap())
        })
    }

    /// Runs a final pass, compares the trees, and returns the number of bytes sent.
    #[track_caller]
    fn synchronize(&self, context: &str) -> usize {
        let (result, bytes) = self.pass(true, usize::MAX, &mut || {});
        result.unwrap_or_else(|error| panic!("{context}: {error}"));
        assert_identical(&self.source, &self.target, context);
        bytes.len()
    }

    #[track_caller]
    fn assert_outside_is_untouched(&self) {
        assert_eq!(fs::read_dir(&self.outside).unwrap().count(), 1);
        assert_eq!(fs::read(self.outside.join("a")).unwrap(), CANARY);
        assert_eq!(fs::metadata(self.outside.join("a")).unwrap().nlink(), 1);
    }
}

impl Drop for Trees {
    fn drop(&mut self) {
        remove_tree(&self.base).unwrap();
    }
}

fn supports_xattrs(directory: &Path) -> bool {
    rustix::fs::getxattr(directory, "user.skep", &mut [0u8; 1]) == Err(rustix::io::Errno::NODATA)
}

fn check_random_trees(trees: &Trees, seed: u64, rounds: u32) {
    let mut rng = Rng::new(seed);
    mutate(&trees.source, &trees.outside, &mut rng, 60);
    for round in 0..rounds {
        for _ in 0..rng.below(3) {
            let scale = 1 << rng.below(22);
            let cut_after = usize::try_from(rng.below(scale)).unwrap();
            let (result, _) = trees.pass(rng.one_in(2), cut_after, &mut || {});
            assert!(matches!(result, Ok(()) | Err(PassError::Connection(_))), "{seed}: {result:?}");
            mutate(&trees.source, &trees.outside, &mut rng, 5);
        }
        // The target's disk is not trusted to have kept the last pass.
        let damage = u32::try_from(rng.below(3)).unwrap() * 4;
        mutate(&trees.target, &trees.outside, &mut rng, damage);
        trees.synchronize(&format!("seed {seed}, round {round}"));
        mutate(&trees.source, &trees.outside, &mut rng, 20);
    }
    trees.assert_outside_is_untouched();
}

#[test]
fn random_trees_become_identical_after_changes_and_interruptions() {
    let seeds = std::env::var("TRANSFER_SEEDS").map_or(25, |text| text.parse().unwrap());
    for seed in 1..=seeds {
        check_random_trees(&Trees::new("random"), seed, 4);
    }
    check_random_trees(&Trees::below(&std::env::temp_dir(), "random-disk"), 0, 2);
}

#[test]
fn only_missing_and_changed_blocks_are_sent() {
    const SIZE: usize = 8 << 20;
    let trees = Trees::new("blocks");
    let path = trees.source.join("database");
    fs::write(&path, random_bytes(&mut Rng::new(1), SIZE as u64)).unwrap();
    let sparse = File::create(trees.source.join("sparse")).unwrap();
    sparse.write_all_at(b"end", 1 << 40).unwrap();
    fs::hard_link(&path, trees.source.join("second name")).unwrap();
    let usage = Usage::measure(&File::open(&trees.source).unwrap()).unwrap();
    assert!(usage.content_bytes.abs_diff(SIZE as u64) < 64 << 10, "{usage:?}");

    assert!(trees.pass(false, SIZE * 3 / 4, &mut || {}).0.is_err());
    let resumed = trees.synchronize("resumed");
    assert!((SIZE / 4..SIZE / 4 + (64 << 10)).contains(&resumed), "{resumed}");
    let unchanged = trees.synchronize("unchanged");
    assert!(unchanged < 2 << 10, "{unchanged}");

    let file = File::options().write(true).open(&path).unwrap();
    let modified = file.metadata().unwrap().modified().unwrap();
    for page in [0, 500, 1_023] {
        file.write_all_at(&[7; 8 << 10], page << 13).unwrap();
    }
    file.set_modified(modified).unwrap();
    let changed = trees.synchronize("three pages");
    assert!((48 << 10..51 << 10).contains(&changed), "{changed}");
}

#[test]
fn deep_trees_and_privileged_metadata_are_kept() {
    let trees = Trees::new("deep");
    let mut directory = File::open(&trees.source).unwrap();
    for _ in 0..260 {
        let child = descriptor_path(&directory).join("twenty-bytes-of-name");
        fs::create_dir(&child).unwrap();
        directory = File::open(child).unwrap();
    }
    let program = descriptor_path(&directory).join("program");
    fs::write(&program, "old").unwrap();
    let is_root = nix::unistd::geteuid().is_root();
    let decorate = || {
        for (name, value) in XATTRS.iter().filter(|(name, _)| !name.ends_with("default")) {
            let set = rustix::fs::setxattr(&program, *name, value, rustix::fs::XattrFlags::empty());
            assert!(set.is_ok() || !is_root, "{name}: {set:?}");
        }
        fs::set_permissions(&program, fs::Permissions::from_mode(0o6755)).unwrap();
    };
    decorate();
    trees.synchronize("first");
    // Both changes clear the setuid bit and the capabilities on the target.
    fs::write(&program, "new").unwrap();
    assert_eq!(std::os::unix::fs::chown(&program, Some(70), None).is_ok(), is_root);
    decorate();
    trees.synchronize("rewritten");
    fs::remove_dir_all(trees.source.join("twenty-bytes-of-name")).unwrap();
    trees.synchronize("removed");
}

/// Counts how often the sender needs a response.
struct CountingReader<'a>(&'a UnixStream, usize);

impl Read for CountingReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.1 += 1;
        self.0.read(buffer)
    }
}

#[test]
fn small_files_share_round_trips() {
    let trees = Trees::new("small");
    for number in 0..500 {
        fs::write(trees.source.join(number.to_string()), number.to_string()).unwrap();
    }
    let (sending, receiving) = UnixStream::pair().unwrap();
    let mut responses = CountingReader(&sending, 0);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            trees.receive(true, 0, &mut Channel::new(&mut &receiving, &mut &receiving)).unwrap();
        });
        let root = File::open(&trees.source).unwrap();
        send(&root, &mut Channel::new(&mut responses, &mut &sending)).unwrap();
    });
    assert_identical(&trees.source, &trees.target, "small files");
    assert!(responses.1 < 100, "{} reads", responses.1);
    for number in (0..500).step_by(3) {
        fs::rename(trees.source.join(number.to_string()), trees.source.join(format!("{number}x")))
            .unwrap();
    }
    trees.synchronize("renamed");
}

#[test]
fn a_live_pass_tolerates_a_writer_and_never_leaves_the_tree() {
    let trees = Trees::new("live");
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            let mut rng = Rng::new(7);
            let (directory, link) = (trees.source.join("swap-a"), trees.source.join("swap-b"));
            fs::create_dir(&directory).unwrap();
            symlink(&trees.outside, &link).unwrap();
            fs::create_dir(trees.source.join("tree")).unwrap();
            for _ in 0..600 {
                mutate(&trees.source.join("tree"), &trees.outside, &mut rng, 1);
                let (cwd, exchange) = (rustix::fs::CWD, rustix::fs::RenameFlags::EXCHANGE);
                rustix::fs::renameat_with(cwd, &directory, cwd, &link, exchange).unwrap();
            }
        });
        while !writer.is_finished() {
            let (result, bytes) = trees.pass(false, usize::MAX, &mut || {});
            result.unwrap();
            assert!(!String::from_utf8_lossy(&bytes).contains(str::from_utf8(CANARY).unwrap()));
        }
    });
    trees.synchronize("after the writer stopped");
    trees.assert_outside_is_untouched();
}

#[test]
fn a_change_during_a_pass_fails_only_the_verification() {
    for verify in [false, true] {
        let trees = Trees::new("changing");
        let path = trees.source.join("file");
        fs::write(&path, random_bytes(&mut Rng::new(1), 1 << 20)).unwrap();
        // The first write carries the hash of the first chunk.
        let (result, _) = trees.pass(verify, usize::MAX, &mut || fs::write(&path, "cut").unwrap());
        match result {
            Ok(()) => assert!(!verify),
            Err(error) => {
                assert!(verify && error.to_string().contains("\"/file\" differs"), "{error}")
            }
        }
    }
}

#[test]
fn a_copy_stays_out_of_the_reserve() {
    let trees = Trees::new("space");
    fs::write(trees.target.join("staged"), vec![1; 1 << 20]).unwrap();
    let root = File::open(&trees.target).unwrap();
    // With this reserve nothing is free, but what is staged counts.
    Space::check(&root, Some(&root), 1 << 20, u64::MAX).unwrap();
    let error = Space::check(&root, Some(&root), 2_000_000, u64::MAX).unwrap_err().to_string();
    assert!(error.contains("needs 2MB in total, and 0B is free"), "{error}");

    let (_, stream) = {
        let empty = Trees::new("space-stream");
        fs::write(empty.source.join("staged"), vec![2; 1 << 20]).unwrap();
        empty.pass(false, usize::MAX, &mut || {})
    };
    let result =
        trees.receive(false, u64::MAX, &mut Channel::new(&mut &stream[..], &mut io::sink()));
    let error = result.unwrap_err();
    assert!(error.to_string().starts_with("not enough disk space"));
    assert!(matches!(error, PassError::FailedWith(FailureKind::OutOfSpace, _)), "{error:?}");
    assert!(fs::read(trees.target.join("staged")).unwrap() == vec![1; 1 << 20]);
}
