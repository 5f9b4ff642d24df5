//! A standby is Current only if the disk of its bind could take the copy, and a switchover that
//! fails all the same returns to the old node.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::process::Command;

use crate::node::run_checked;
use crate::site::{PI1, PI2, Site};

const SERVICE: &str = "db: image: db, volumes: [~/usb/data:/data, logs:/logs]";
const FAST: &str = "--interval 1s --max-pause 20s";

/// Mount `$1` at `$2`. Blocks of 1 KiB limit the size of extended attributes.
const EXT4: &str = r#"mkfs.ext4 -qF -b 1024 -m 0 "$1" && mount -o loop "$1" "$2""#;
const NTFS: &str = r#"mkntfs -qFQ "$1" && mount -t ntfs-3g -o loop,uid=1000,gid=1000 "$1" "$2""#;

/// A disk at `~/usb` that only one node's daemon sees. A container that mounts it keeps its FUSE
/// driver running.
struct Disk {
    daemon: String,
    path: String,
    /// Where the test finds its files.
    files: PathBuf,
}

impl Disk {
    fn mount(site: &Site, n: usize, script: &str, mebibytes: u64) -> Self {
        let node = &site.cluster.nodes[n];
        let (daemon, path) = (node.daemon_pid().to_string(), site.expand("~/usb"));
        // A mount would reuse the loop device of an image that was unmounted lazily.
        let mut images = (0..).map(|number| node.dir.join(format!("usb-{number}.img")));
        let image = images.find(|path| !path.exists()).unwrap();
        File::create(&image).unwrap().set_len(mebibytes << 20).unwrap();
        fs::create_dir_all(site.path(n, "~/usb")).unwrap();
        let mut command = Command::new("nsenter");
        command.args(["-t", &daemon, "-m", "sh", "-c", script, "sh"]).arg(image).arg(&path);
        run_checked(&mut command);
        Self { files: format!("/proc/{daemon}/root{path}").into(), daemon, path }
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        let unmount = ["-t", &self.daemon, "-m", "umount", "-l", &self.path];
        let status = Command::new("nsenter").args(unmount).status();
        assert!(std::thread::panicking() || status.unwrap().success());
    }
}

/// Keeps a directory from being renamed, which no check of its disk predicts.
struct Immutable(PathBuf);

impl Immutable {
    fn new(path: PathBuf) -> Self {
        fs::create_dir_all(&path).and_then(|()| fs::write(path.join("own"), "own")).unwrap();
        run_checked(Command::new("chattr").arg("+i").arg(&path));
        Self(path)
    }
}

impl Drop for Immutable {
    fn drop(&mut self) {
        let status = Command::new("chattr").arg("-i").arg(&self.0).status();
        assert!(std::thread::panicking() || status.unwrap().success());
    }
}

/// Starts `db` on pi1, and writes a row.
fn start(site: &Site, service: &str) {
    site.run("node update --availability pause pi2");
    site.compose_file(&[service]);
    site.run("compose up -d");
    site.run("node update --availability active pi2");
    write(site, "first");
}

fn write(site: &Site, row: &str) {
    site.run(&format!("compose exec -T db sh -c 'echo {row} >/data/rows; echo {row} >/logs/rows'"));
}

fn assert_serves(site: &Site, n: usize, row: &str) {
    site.wait_on("db", n);
    assert_eq!(site.read("db", "/data/rows /logs/rows"), format!("{row}\n{row}\n"));
}

fn wait_for_state(site: &Site, state: &str) {
    site.wait_for_output("volume standby ls --format {{.State}}", &format!("{state}\n"));
}

fn wait_for_rounds(site: &Site) {
    let number = || site.node().api("/skep/standbys")[0]["LastRound"]["Number"].as_u64();
    let before = number().unwrap_or(0);
    site.node().wait("three rounds", || number().filter(|it| *it >= before + 3));
}

/// Checks that a command fails with this cause, and leaves the service's task running.
#[track_caller]
fn assert_refused_before_the_stop(site: &Site, line: &str, cause: &str) {
    let tasks = || site.run("service ps --format {{.ID}}:{{.DesiredState}} app_db").out;
    let (before, refusal) = (tasks(), site.fails(line));
    assert!(refusal.contains(cause), "{line}: {refusal}");
    assert_eq!(tasks(), before, "{line}");
}

#[test]
fn a_copy_that_outgrows_the_disk_of_its_bind_is_not_current() {
    let site = Site::new(2);
    let disk = Disk::mount(&site, PI2, EXT4, 8);
    start(&site, SERVICE);
    let (large, content) = ("~/usb/data/large", "x".repeat(10 << 20));
    site.put(PI1, large, &content);
    assert_refused_before_the_stop(&site, "compose standby add --detach", "mount a larger disk");
    fs::remove_file(site.path(PI1, large)).unwrap();
    let added = site.run(&format!("compose standby add {FAST}"));
    assert!(added.out == "app\n" && added.err.contains("copy on pi2 is complete"), "{added:?}");
    assert_eq!(site.problems(), "");

    site.put(PI1, large, &content);
    wait_for_state(&site, "Behind");
    wait_for_rounds(&site);
    for report in [site.problems(), site.run("volume standby ls").out] {
        assert!(report.contains("needs 10.5MB") && report.contains("free some"), "{report}");
    }
    for line in ["compose standby add", "compose move pi2", "volume promote -f app_logs"] {
        assert_refused_before_the_stop(&site, line, "mount a larger disk");
    }

    drop(disk);
    let _disk = Disk::mount(&site, PI2, EXT4, 32);
    wait_for_state(&site, "Current");
    site.run("compose move pi2");
    assert_serves(&site, PI2, "first");
}

#[test]
fn a_disk_that_loses_metadata_is_found_with_default_settings() {
    let mut site = Site::new(2);
    start(&site, SERVICE);
    let (disk, cause) = (Disk::mount(&site, PI2, NTFS, 8), "does not keep the owners, modes");
    assert_refused_before_the_stop(&site, "compose standby add", cause);
    drop(disk);
    site.run("compose standby add");
    let disk = Disk::mount(&site, PI2, NTFS, 8);
    assert_refused_before_the_stop(&site, "compose move pi2", cause);
    wait_for_state(&site, "Behind");
    assert!(site.problems().contains(cause), "{}", site.problems());

    // The power cut would also end the FUSE driver, because its mount point is in pi1's directory.
    drop(disk);
    site.promote_second();
    site.lose(PI1);
    let disk = Disk::mount(&site, PI2, NTFS, 8);
    let refusal = site.fails("takeover");
    assert!(refusal.contains(cause), "{refusal}");
    drop(disk);
    let _disk = Disk::mount(&site, PI2, EXT4, 9);
    site.follow(&refusal, "takeover");
    site.wait_on("db", PI2);
    assert_eq!(site.run("compose -p app exec -T db cat /data/rows").out, "first\n");
}

#[test]
fn data_from_ntfs_fits_on_ntfs_and_an_idle_standby_probes_it_once() {
    let site = Site::new(2);
    let disks = [PI1, PI2].map(|n| Disk::mount(&site, n, NTFS, 80));
    start(&site, SERVICE);
    site.run(&format!("compose standby add {FAST}"));
    let changed = || disks[PI2].files.metadata().map(|it| (it.mtime(), it.mtime_nsec())).unwrap();
    let probed = changed();
    wait_for_rounds(&site);
    assert_eq!((changed(), site.problems()), (probed, String::new()));
    site.run("compose move pi2");
    assert_serves(&site, PI2, "first");
    site.run("compose down");
}

#[test]
fn a_move_onto_a_disk_with_a_fixed_owner_works_or_stops_nothing() {
    let site = Site::new(2);
    let _target = Disk::mount(&site, PI2, NTFS, 80);
    start(&site, SERVICE);
    assert_refused_before_the_stop(&site, "compose move pi2", "does not store its metadata");
    site.run("compose down");
    let source = Disk::mount(&site, PI1, NTFS, 80);
    fs::create_dir(source.files.join("data")).unwrap();
    site.run("volume accept-disk ~/usb/data");
    start(&site, SERVICE);
    site.run("compose move pi2");
    assert_serves(&site, PI2, "first");
    site.run("compose down");
}

#[test]
fn a_switchover_whose_copy_fails_returns_with_the_history() {
    let site = Site::new(2);
    let disk = Disk::mount(&site, PI2, EXT4, 8);
    start(&site, SERVICE);
    let (rows, flags) = (site.path(PI1, "~/usb/data/rows"), rustix::fs::XattrFlags::empty());
    rustix::fs::setxattr(&rows, "user.large", &[1; 2_000], flags).unwrap();
    site.run("compose standby add");
    let oldest = || site.run("volume history -q app_logs").out.lines().last().map(str::to_owned);
    let point = oldest();
    write(&site, "second");

    let failure = site.fails("volume promote -f app_logs");
    assert!(failure.contains("No space left") && failure.contains("continue on pi1"), "{failure}");
    assert_serves(&site, PI1, "second");
    wait_for_state(&site, "Current");
    assert_eq!(oldest(), point);
    assert_eq!(fs::read_dir(&disk.files).unwrap().count(), 1, "only lost+found");
}

#[test]
fn a_switchover_returns_after_a_part_of_the_group_is_published() {
    let site = Site::new(2);
    start(&site, "db: image: db, volumes: [./data:/data, ./logs:/logs, cache:/cache]");
    site.run("compose standby add");
    write(&site, "second");
    let obstacle = Immutable::new(site.path(PI2, "~/app/logs"));
    let failure = site.fails("compose move pi2");
    assert!(failure.contains("not permitted") && failure.contains("continue on pi1"), "{failure}");
    assert_serves(&site, PI1, "second");
    let is_set_aside = || (!site.path(PI2, "~/app/data").exists()).then_some(());
    site.node().wait("pi2 sets the published bind aside", is_set_aside);

    write(&site, "third");
    wait_for_state(&site, "Current");
    drop(obstacle);
    site.run("compose move pi2");
    assert_serves(&site, PI2, "third");
}

#[test]
fn a_promotion_without_the_holder_continues_once_its_cause_is_removed() {
    let mut site = Site::new(2);
    start(&site, "db: image: db, volumes: [./data:/data, ./logs:/logs]");
    site.run("compose move pi2");
    site.run("compose standby add");
    site.switch_off(PI2);
    let obstacle = Immutable::new(site.path(PI1, "~/app/logs"));
    let failure = site.fails("volume promote -f ./data");
    assert!(failure.contains("not permitted") && failure.contains("by itself"), "{failure}");
    drop(obstacle);
    assert_serves(&site, PI1, "first");
}
