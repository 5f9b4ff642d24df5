//! A power cut can keep a write that `fdatasync` has flushed, and lose its file's new times.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;

use crate::node::{Node, run_checked};
use crate::site::{PI1, PI2, Site};

const BLOCK_BYTES: u64 = 4096;

fn mount(dir: &Path) {
    let paths = [dir.join("data.img"), dir.join("data")];
    run_checked(Command::new("mount").args(["-o", "loop,noinit_itable"]).args(paths));
}

/// Changes the start of a file in the node's disk image, so that its inode stays as it is.
fn overwrite_on_disk(dir: &Path, file: &Path, content: &[u8]) {
    let (image, point) = (dir.join("data.img"), dir.join("data"));
    run_checked(Command::new("umount").arg(&point));
    let request = format!("bmap /{} 0", file.strip_prefix(&point).unwrap().display());
    let output = Command::new("debugfs").args(["-R", &request]).arg(&image).output().unwrap();
    let block: u64 = str::from_utf8(&output.stdout).unwrap().trim().parse().unwrap();
    let disk = File::options().write(true).open(image).unwrap();
    disk.write_all_at(content, block * BLOCK_BYTES).unwrap();
    mount(dir);
}

#[test]
fn a_restore_undoes_a_write_whose_time_a_power_cut_has_lost() {
    let holder = Node::start_prepared(&[], |dir| {
        let image = dir.join("data.img");
        File::create(&image).unwrap().set_len(1 << 30).unwrap();
        fs::create_dir(dir.join("data")).unwrap();
        let options = ["-qF", "-J", "size=4", "-b", &BLOCK_BYTES.to_string()];
        run_checked(Command::new("mkfs.ext4").args(options).arg(image));
        mount(dir);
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

    site.lose(PI2);
    overwrite_on_disk(&site.cluster.nodes[PI2].dir, &log, b"DROP");
    site.boot(PI2);
    site.cluster.wait_state(PI1, PI2, "ready");
    site.wait_on("db", PI2);
    assert_eq!(fs::read_to_string(&log).unwrap(), "DROP\n");
    site.run(&format!("volume restore -f --at {} app_data", point.lines().last().unwrap()));
    assert_eq!(fs::read_to_string(&log).unwrap(), "KEEP\n");
}
