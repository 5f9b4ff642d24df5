//! Driver options and late file systems, through the CLI and a real daemon.

use std::fs;
use std::path::Path;

use nix::mount::{MsFlags, mount, umount};

use crate::cluster::Cluster;
use crate::node::Node;

fn create(node: &Node, name: &str, mount: &str) {
    let script = "trap exit TERM; echo $0 >>/data/starts; sleep 1000 & wait";
    let head = ["service", "create", "-d", "--name", name, "--mount", mount];
    node.ok(&[&head[..], &["bb:1", "sh", "-c", script, name]].concat());
}

fn wait_for_error(node: &Node, service: &str, expected: &str) {
    node.wait(&format!("{service} reports {expected}"), || {
        let errors = node.ok(&["service", "ps", "--no-trunc", "--format", "{{.Error}}", service]);
        errors.contains(expected).then_some(())
    });
}

fn wait_for_starts(node: &Node, directory: &Path, expected: &[&str]) {
    node.wait("the containers write to the mounted file system", || {
        let text = fs::read_to_string(directory.join("starts")).ok()?;
        let mut starts: Vec<_> = text.lines().collect();
        starts.sort_unstable();
        (starts == expected).then_some(())
    });
}

#[test]
fn binds_wait_for_a_mount_point_in_fstab_also_after_a_reboot_or_an_unmount() {
    let mut node = Node::swarm();
    let (disk, fstab) = (node.dir.join("disk"), node.dir.join("fstab"));
    fs::create_dir(&disk).unwrap();
    fs::write(&fstab, format!("/dev/sdx1 {} ext4 nofail 0 0\n", disk.display())).unwrap();
    let env = [("LIBMOUNT_FSTAB", fstab.to_str().unwrap())];
    node.stop_daemon();
    node.spawn_daemon(&env);
    node.wait_ready();
    node.load_busybox("bb:1");
    let path = disk.display();
    create(&node, "bind", &format!("type=bind,src={path},dst=/data"));
    let options = format!("volume-opt=type=none,volume-opt=o=bind,volume-opt=device={path}");
    create(&node, "volume", &format!("src=vol,dst=/data,{options}"));
    node.ok(&["volume", "create", "linked"]);
    let data = node.ok(&["volume", "inspect", "--format", "{{.Mountpoint}}", "linked"]);
    fs::remove_dir(&data).unwrap();
    std::os::unix::fs::symlink(&disk, &data).unwrap();
    create(&node, "link", "src=linked,dst=/data");
    let archive = node.dir.join("linked.tar");
    let export = node.fails(&["volume", "export", "-o", archive.to_str().unwrap(), "linked"]);
    assert!(export.err.contains("to be mounted"), "{export:?}");

    let services = ["bind", "link", "volume"];
    let mount_late = |node: &Node| {
        for service in services {
            wait_for_error(node, service, &format!("waiting for {path} to be mounted"));
        }
        assert_eq!(fs::read_dir(&disk).unwrap().count(), 0);
        mount(Some("tmpfs"), &disk, Some("tmpfs"), MsFlags::empty(), None::<&str>).unwrap();
        wait_for_starts(node, &disk, &services);
        services.map(|service| {
            node.wait("the error is cleared", || {
                let task = node.tasks(service, "running").pop()?;
                task["Status"]["Err"].as_str().is_none_or(str::is_empty).then(|| task["ID"].clone())
            })
        })
    };
    let before = mount_late(&node);

    // This also unmounts the disk.
    crate::daemon::crash_recovery::power_cut(&mut node);
    node.spawn_daemon(&env);
    node.wait_ready();
    assert_eq!(mount_late(&node), before, "the same tasks start again");

    // A new daemon watches the disks of the tasks that it finds running.
    for restarts_daemon in [false, true] {
        if restarts_daemon {
            node.stop_daemon();
            node.spawn_daemon(&env);
            node.wait_ready();
            node.wait("the disk is watched", || {
                let threads = fs::read_dir(format!("/proc/{}/task", node.daemon_pid())).unwrap();
                let mut names = threads.flatten().flat_map(|it| fs::read(it.path().join("comm")));
                names.find(|name| name == b"disk-watch\n")
            });
        }
        umount(&disk).unwrap();
        assert_eq!(mount_late(&node), before, "the tasks start on the new mount");
    }
    umount(&disk).unwrap();
}

#[test]
fn a_linked_volume_keeps_its_link() {
    let node = Node::swarm();
    let (target, archive) = (node.dir.join("target"), node.dir.join("linked.tar"));
    let archive = archive.to_str().unwrap();
    node.ok(&["volume", "create", "linked"]);
    let data = node.ok(&["volume", "inspect", "--format", "{{.Mountpoint}}", "linked"]);
    fs::rename(&data, &target).unwrap();
    std::os::unix::fs::symlink(&target, &data).unwrap();
    node.ok(&["volume", "export", "-o", archive, "linked"]);
    let import = node.fails(&["volume", "import", "--replace", "-i", archive, "linked"]);
    assert!(import.err.contains("symbolic link"), "{import:?}");

    fs::remove_dir(&target).unwrap();
    let create = node.fails(&["volume", "create", "linked"]);
    assert!(create.err.contains(&format!("links to {}", target.display())), "{create:?}");
    assert_eq!(fs::read_link(&data).unwrap(), target);
}

#[test]
fn nodes_report_created_and_removed_volumes() {
    let cluster = Cluster::swarm(&["worker"]);
    let manager = &cluster.nodes[0];
    let wait_for = |expected: &[&str]| {
        manager.wait(&format!("the manager lists {expected:?}"), || {
            let listed = manager.ok(&["volume", "ls", "--cluster", "--format", "{{.Name}}"]);
            listed.lines().eq(expected.iter().copied()).then_some(())
        });
    };
    for (node, name) in cluster.nodes.iter().zip(["on-manager", "on-worker"]) {
        node.ok(&["volume", "create"]);
        node.ok(&["volume", "create", name]);
    }
    wait_for(&["on-manager", "on-worker"]);
    cluster.nodes[1].ok(&["volume", "rm", "on-worker"]);
    wait_for(&["on-manager"]);
    let log = cluster.nodes[1].daemon_log();
    assert_eq!(log.matches("a session with the leader").count(), 1, "one session suffices: {log}");
}

#[test]
fn driver_options_are_read_back_and_a_password_is_not_reported() {
    let node = Node::swarm();
    node.load_busybox("bb:1");
    let refused = node.fails(&["volume", "create", "-o", "type=nfs", "nas"]).err;
    assert!(refused.contains("create nas: missing required option: \"device\""), "{refused}");
    let options = ["type=nosuchfs", "device=//127.0.0.1/share", "o=username=me,password=hunter2"];
    node.ok(&["volume", "create", "-o", options[0], "-o", options[1], "-o", options[2], "nas"]);
    let inspected =
        node.ok(&["volume", "inspect", "-f", "{{.Options.type}} {{.Options.o}}", "nas"]);
    assert_eq!(inspected.trim(), "nosuchfs username=me,password=hunter2");
    create(&node, "db", "src=nas,dst=/data");
    wait_for_error(&node, "db", "the kernel lacks this file system type");
    let reported = node.ok(&["service", "ps", "--no-trunc", "db"]) + &node.daemon_log();
    assert!(!reported.contains("hunter2"), "{reported}");

    node.ok(&["volume", "create", "old"]);
    fs::write(node.data_root().join("volumes/old/_data/file"), "thirteen byte").unwrap();
    let pruned = node.ok(&["volume", "prune", "--all", "--force"]);
    assert!(pruned.contains("Total reclaimed space: 13B"), "{pruned}");
}
