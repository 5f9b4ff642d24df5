//! A power cut can keep a write that `fdatasync` has flushed, and lose its file's new times.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;

use crate::node::{Node, run_checked};
use crate::site::{PI1, PI2, Site};

const BLOCK_BYTES: u64 = 4096;

fn mount(image: &Path) {
    let paths = [image, &image.with_file_name("data")];
    run_checked(Command::new("mount").args(["-o", "loop,noinit_itable"]).args(paths));
}

/// Gives the node a copy of its disk, in which a file has another start but the same inode. Other
/// mount namespaces still have the original mounted.
fn overwrite_on_disk(dir: &Path, file: &Path, content: &[u8]) {
    let (original, copy) = (dir.join("data.img"), dir.join("copy.img"));
    run_checked(Command::new("cp").arg("--sparse=always").args([&original, &copy]));
    run_checked(Command::new("e2fsck").args(["-pE", "journal_only"]).arg(&copy));
    let request = format!("bmap /{} 0", file.strip_prefix(dir.join("data")).unwrap().display());
    let output = run_checked(Command::new("debugfs").args(["-R", &request]).arg(&copy));
    let block: u64 = str::from_utf8(&output.stdout).unwrap().trim().parse().unwrap();
    let disk = File::options().write(true).open(&copy).unwrap();
    disk.write_all_at(content, block * BLOCK_BYTES).unwrap();
    mount(&copy);
}

/// The file `log` has KEEP in the only restore point, and DROP after the cut. Also returns the command
/// that restores the point.
fn site_after_power_cut(prepare_copy: impl FnOnce(&Site)) -> (Site, String) {
    let holder = Node::start_prepared(&[], |dir| {
        let image = dir.join("data.img");
        File::create(&image).unwrap().set_len(1 << 30).unwrap();
        fs::create_dir(dir.join("data")).unwrap();
        let options = ["-qF", "-J", "size=4", "-b", &BLOCK_BYTES.to_string()];
        run_checked(Command::new("mkfs.ext4").args(options).arg(&image));
        mount(&image);
    });
    let mut site = Site::from_nodes(vec![Node::start(), holder]);
    site.run("node update --availability pause pi1");
    site.compose_file(&["db: image: plain, volumes: [data:/data]"]);
    site.run("compose up -d");
    site.run("node update --availability active pi1");
    // A round trusts the times only of a file that is clearly older than the round before it.
    site.run("compose exec -T db sh -c 'echo KEEP >/data/log; sleep 3'");
    site.run("volume standby add --interval 1h --max-pause 20s app_data");
    let point = site.run("volume history -q app_data").out;
    let log = site.path(PI2, "app_data").join("log");

    site.cluster.nodes[PI2].kill_daemon();
    prepare_copy(&site);
    run_checked(Command::new("sync").arg("-f").arg(&log));
    site.lose(PI2);
    overwrite_on_disk(&site.cluster.nodes[PI2].dir, &log, b"DROP");
    site.boot(PI2);
    site.cluster.wait_state(PI1, PI2, "ready");
    site.wait_on("db", PI2);
    assert_eq!(read_log(&site), "DROP\n");
    let restore = format!("volume restore -f --at {} app_data", point.lines().last().unwrap());
    (site, restore)
}

fn read_log(site: &Site) -> String {
    fs::read_to_string(site.path(PI2, "app_data").join("log")).unwrap()
}

#[test]
fn a_restore_undoes_a_write_whose_time_a_power_cut_has_lost() {
    let (site, restore) = site_after_power_cut(|_| {});
    site.run(&restore);
    assert_eq!(read_log(&site), "KEEP\n");
}

#[test]
fn the_restore_also_works_after_the_difference_has_stopped_the_rounds() {
    let (site, restore) = site_after_power_cut(|_| {});
    site.run("volume standby add --interval 1s --max-pause 20s app_data");
    let problem = || site.run("volume standby ls --format {{.Problem}}").out;
    site.node().wait("the alarm", || problem().contains("differs from its copy").then_some(()));
    site.run(&restore);
    assert_eq!(read_log(&site), "KEEP\n");
}

#[test]
fn a_damaged_copy_does_not_replace_such_a_file() {
    let (site, restore) = site_after_power_cut(|site| {
        let copies = site.cluster.nodes[PI1].data_root().join("volumes/_standby");
        let found = run_checked(Command::new("find").arg(copies).args(["-name", "log"])).stdout;
        let copy =
            File::options().write(true).open(str::from_utf8(&found).unwrap().trim()).unwrap();
        let modified = copy.metadata().unwrap().modified().unwrap();
        copy.write_all_at(b"ROT!", 0).and_then(|()| copy.set_modified(modified)).unwrap();
    });
    assert!(site.fails(&restore).contains("differs from its copy"));
    assert_eq!(read_log(&site), "DROP\n");
}
