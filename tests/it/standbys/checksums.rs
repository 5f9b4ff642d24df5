//! A promotion verifies the content of the standby's copy, before or after the services start.

#![expect(unsafe_code, reason = "nix does not wrap file leases")]

use std::fs::{self, File};
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use nix::libc;

use super::project_commands::assert_has;
use crate::data_kinds::KINDS;
use crate::node::{Node, run_checked};
use crate::site::{PI1, PI2, Site};
use crate::volumes::read_only::node_on_card;

const BACKUP: &str = "compose backup ../backup";

/// Changes four bytes of a file, but neither its length nor its modification time.
fn damage(path: &Path) {
    let file = File::options().write(true).open(path).unwrap();
    let modified = file.metadata().unwrap().modified().unwrap();
    file.write_all_at(b"XXXX", 0).and_then(|()| file.set_modified(modified)).unwrap();
}

/// The project's data is on pi2, and pi1 has its standby and a backup. `script` writes the files.
fn site_with_standby(script: &str) -> Site {
    with_standby(Site::new(2), script)
}

fn with_standby(site: Site, script: &str) -> Site {
    site.compose_file(&["db: image: db, volumes: [data:/data]"]);
    site.run("compose up -d");
    site.run("volume move app_data pi2");
    site.wait_on("db", PI2);
    site.run(&format!("compose exec -T db sh -c 'cd /data; {script}'"));
    site.run("volume standby add --interval 1h app_data");
    site.run(BACKUP);
    site
}

/// Stands for a slow disk: another process that opens the file waits until the result is dropped.
fn hold_back(path: &Path) -> File {
    const F_SETSIG: libc::c_int = 10;
    let file = File::open(path).unwrap();
    // The kernel announces a waiting process with a signal. SIGURG is ignored by default.
    for (command, argument) in [(F_SETSIG, libc::SIGURG), (libc::F_SETLEASE, libc::F_WRLCK)] {
        // SAFETY: both commands take an integer, and the descriptor is open.
        assert_eq!(unsafe { libc::fcntl(file.as_raw_fd(), command, argument) }, 0);
    }
    file
}

fn wait_until_opened(site: &Site, held: &File) {
    // SAFETY: the command takes no argument, and the descriptor is open.
    let lease = || unsafe { libc::fcntl(held.as_raw_fd(), libc::F_GETLEASE) };
    site.node().wait("the daemon opens the file", || (lease() != libc::F_WRLCK).then_some(()));
}

#[test]
fn a_takeover_refuses_damaged_content_of_every_kind() {
    let mut site = Site::with_all_kinds(2);
    site.run_for_all("volume standby add --interval 1h --max-pause 20s DATA");
    site.promote_second();
    site.lose(PI1);
    site.copies(PI2, "rows").iter().for_each(|path| damage(path));
    let refusal = site.fails("takeover");
    for kind in &KINDS {
        let file = format!("\"{}/rows\" does not match its checksums", site.expand(kind.name));
        assert_has(&refusal, &[&file]);
    }
    assert_has(&refusal, &["--allow-damaged", "volume restore --at TIME --into", "a backup"]);
    site.run("takeover --allow-damaged");
    for kind in &KINDS {
        site.wait_on(kind.service, PI2);
        let rows = fs::read_to_string(site.path(PI2, kind.name).join("rows")).unwrap();
        assert!(rows.starts_with("XXXX"), "{rows}");
    }
    assert_eq!(site.node_problems(), "", "the user has accepted this damage");
}

#[test]
fn damaged_content_leaves_an_intact_restore_point_and_the_backup() {
    let site = site_with_standby("echo an older version >rows");
    let older = site.run("volume history -q app_data").out.lines().next().unwrap().to_owned();
    site.run("compose exec -T db sh -c 'echo the newest version >/data/rows'");
    site.shut_down(PI2);
    damage(&site.copies(PI1, "rows")[0]);
    for command in ["volume promote -f app_data", "volume restore --into newest app_data"] {
        assert_has(&site.fails(command), &["\"app_data/rows\" does not match its checksums"]);
    }
    site.run(&format!("volume restore --at {older} --into older app_data"));
    let restored = fs::read_to_string(site.path(PI1, "older").join("rows")).unwrap();
    assert_eq!(restored, "an older version\n");

    site.run("volume promote -f --allow-damaged app_data");
    site.wait_on("db", PI1);
    assert_has(&site.fails(BACKUP), &["which now comes from a damaged standby copy"]);
}

#[test]
fn a_slow_copy_starts_first_and_its_damage_raises_an_alarm_that_outlasts_the_daemon() {
    // The verification reads the most recently modified file first.
    let mut site = site_with_standby(
        "for name in photo rows second first; do echo the original >$name; sleep 0.05; done",
    );
    site.shut_down(PI2);
    damage(&site.copies(PI1, "photo")[0]);
    let [first, second] = ["first", "second"].map(|name| hold_back(&site.copies(PI1, name)[0]));
    // Keeping the restore points would wait for the held files too.
    site.begin_promotion("discard");
    wait_until_opened(&site, &first);
    // The services wait for the verification for 10 s.
    std::thread::sleep(Duration::from_millis(10_100));
    drop(first);
    site.wait_on("db", PI1);
    wait_until_opened(&site, &second);
    site.run("compose exec -T db sh -c 'echo a new write >/data/rows'");
    assert_eq!(site.node_problems(), "");

    site.cluster.nodes[PI1].kill_daemon();
    drop(second);
    site.cluster.nodes[PI1].start_daemon();
    site.cluster.wait_state(PI1, PI1, "ready");
    assert_has(&site.fails(BACKUP), &["which now comes from a damaged standby copy"]);

    site.cluster.nodes[PI1].kill_daemon();
    site.cluster.nodes[PI1].start_daemon();
    let alarm = site.node_problems();
    assert_has(&alarm, &["standby copy: \"app_data/photo\" does not match its checksums. "]);
    site.run(&site.remedy(&alarm, "volume clear-alarm", "app_data"));
    assert_eq!(site.node_problems(), "");
    assert_has(&site.fails("volume clear-alarm app_data"), &["has no alarm on this node"]);
}

#[test]
fn a_slow_copy_is_read_whole_on_a_file_system_that_may_not_report_writes() {
    let on_overlay = Node::start_prepared(&[], |dir| {
        let script = "mkdir -p lower upper work data/volumes && \
            mount -t overlay -o lowerdir=lower,upperdir=$PWD/upper,workdir=work none data/volumes";
        run_checked(Command::new("sh").args(["-c", script]).current_dir(dir));
    });
    let script = "for name in photo second first; do echo the original >$name; sleep 0.05; done";
    let site = with_standby(Site::from_nodes(vec![on_overlay, Node::start()]), script);
    site.shut_down(PI2);
    damage(&site.copies(PI1, "photo")[0]);
    let first = hold_back(&site.copies(PI1, "first")[0]);
    site.begin_promotion("discard");
    wait_until_opened(&site, &first);
    // On ext4, the services would start after 10 s.
    std::thread::sleep(Duration::from_millis(10_100));
    drop(first);
    site.node().wait("the promotion is refused", || {
        let standbys = site.node().api("/skep/standbys").to_string();
        standbys.contains("does not match its checksums").then_some(())
    });
    run_checked(Command::new("umount").arg("-l").arg(site.node().data_root().join("volumes")));
}

#[test]
fn a_busy_database_is_verified_after_its_start_wherever_it_has_not_written() {
    let script = "for name in damaged intact; do head -c 1000000 /dev/urandom >$name; done; \
        sleep 0.05; echo the original >second; sleep 0.05; echo the original >first";
    let site = with_standby(Site::from_nodes(vec![node_on_card(), Node::start()]), script);
    site.shut_down(PI2);
    damage(&site.copies(PI1, "damaged")[0]);
    let [first, second] = ["first", "second"].map(|name| hold_back(&site.copies(PI1, name)[0]));
    site.begin_promotion("discard");
    wait_until_opened(&site, &first);
    // The services wait for the verification for 10 s.
    std::thread::sleep(Duration::from_millis(10_100));
    drop(first);
    site.wait_on("db", PI1);
    wait_until_opened(&site, &second);
    for name in ["damaged", "intact"] {
        let write = format!("echo row | dd of=/data/{name} bs=1 seek=500000 conv=notrunc");
        site.run(&format!("compose exec -T db sh -c '{write}'"));
    }
    drop(second);

    assert_has(&site.fails(BACKUP), &["which now comes from a damaged standby copy"]);
    let alarm = site.node_problems();
    assert_has(&alarm, &["standby copy: \"app_data/damaged\" does not match its checksums. "]);
}
