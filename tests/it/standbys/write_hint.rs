//! A standby shows its method and its daily writes, and the trace of the write hint never stays.

use std::fs;
use std::os::unix::fs::FileExt;

use crate::node::{Node, run_checked};
use crate::volumes::moves::{file, run, writer_on_a_worker};

/// The name of the trace instance that the daemon has open.
fn open_instance(node: &Node) -> Option<String> {
    fs::read_dir(format!("/proc/{}/fd", node.daemon_pid())).unwrap().find_map(|entry| {
        let path =
            fs::read_link(entry.ok()?.path()).ok().filter(|it| it.ends_with("free_buffer"))?;
        Some(path.parent()?.file_name()?.to_str()?.to_owned())
    })
}

fn exists(instance: &str) -> bool {
    let script = "mount -t tracefs none /mnt && ls /mnt/instances";
    let output =
        run_checked(std::process::Command::new("unshare").args(["-m", "sh", "-c", script]));
    String::from_utf8_lossy(&output.stdout).contains(instance)
}

#[test]
fn a_standby_reports_its_method_and_wear_and_leaves_no_trace_instance() {
    let mut cluster = writer_on_a_worker();
    let add =
        format!("volume standby add --node {} --interval 1s --max-pause 20s data", cluster.id(2));
    let [manager, holder, _] = &mut cluster.nodes[..] else { panic!("three nodes") };
    let (db, mut value) = (fs::File::create(file(holder, "data", "db")).unwrap(), 0u8);
    db.set_len(16 << 20).unwrap();
    assert_eq!(open_instance(holder), None);
    run(manager, &add);
    let listing = manager.wait("a warning about wear", || {
        value = value.wrapping_add(1);
        db.write_all_at(&vec![value; 2 << 20], 0).unwrap();
        let listing =
            run(manager, "volume standby ls --format {{.DailyWrites}}:{{.Method}}:{{.ScanReason}}");
        let has_warning = listing.err.contains("GB a day, which would wear out an SD card");
        // Other tests may flood the disk with writes.
        (has_warning && !listing.out.contains("were lost")).then_some(listing.out)
    });
    // The data root is on a file system that the test cannot choose.
    if listing.contains("GB:scan:the file system is not") {
        return assert_eq!(open_instance(holder), None);
    }
    assert!(listing.ends_with("GB:hint:\n"), "{listing}");

    let crashed = open_instance(holder).unwrap();
    assert!(exists(&crashed));
    holder.kill_daemon();
    holder.start_daemon();
    let current = holder.wait("a new trace", || open_instance(holder));
    assert!(!exists(&crashed));
    run(manager, "volume standby rm -f data");
    holder.wait("the trace ends", || (!exists(&current)).then_some(()));
}
