//! `skep cp`, `docker cp` and `/containers/{id}/archive` on real containers.

use std::fs;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::Path;
use std::process::Command;

use crate::client::{Docker, docker_clients};
use crate::node::{Node, quoted_skep, run_checked};

/// Starts a busybox service and returns its container's name.
fn start(node: &Node, service: &str, flags: &[&str], script: &str) -> String {
    let head = ["service", "create", "-d", "--stop-signal", "KILL", "--name", service];
    node.ok(&[&head, flags, &["bb:1", "sh", "-c", script]].concat());
    format!("{service}.1.{}", node.wait_running(service, 1)[0]["ID"].as_str().unwrap())
}

/// Runs a script in the node's directory, with `skep` and `put PATH_AND_QUERY` for the container.
fn shell(node: &Node, container: &str, script: &str) -> String {
    let prelude = format!(
        r#"set -eo pipefail; skep() {{ {} "$@"; }}
        put() {{ curl -s -w '%{{http_code}}' --unix-socket "$SOCKET" -T - "http://x/containers/$C/archive?path=$1"; }}"#,
        quoted_skep()
    );
    let mut command = node.command("bash");
    command.args(["-c", &format!("{prelude}\n{script}")]).current_dir(&node.dir);
    let output = run_checked(command.env("C", container).env("SOCKET", node.socket()));
    String::from_utf8_lossy(&output.stdout).trim_end().to_owned()
}

/// Every file below `directory`, with the metadata that a copy must keep.
fn listing(directory: &Path) -> Vec<String> {
    let mut find = Command::new("find");
    let output = run_checked(find.arg(directory).args(["-printf", "%P %y %m %U:%G %n %T@ %l\\n"]));
    let mut lines: Vec<_> =
        String::from_utf8_lossy(&output.stdout).lines().map(Into::into).collect();
    lines.sort_unstable();
    lines
}

const MAKE_TREE: &str = "mkdir -p tree/sub/$(printf %0120d 0); cd tree; echo one >file
    head -c 300000 /dev/urandom >sub/big; ln file sub/hard; ln -s ../file sub/soft; mkfifo fifo
    mknod zero c 1 5; chown -h 1234:3000000 file sub sub/soft; chmod 4750 file; chmod 550 sub
    touch -h -d '2001-02-03 04:05:06.5' file sub sub/soft";

#[test]
fn copies_keep_metadata_and_follow_dockers_path_rules() {
    let node = Node::swarm();
    node.load_busybox("bb:1");
    let flags = ["--user", "app", "--mount", "src=vol,dst=/data", "--mount", "type=tmpfs,dst=/mem"];
    let name = start(&node, "web", &flags, "sleep 1000");
    let sh = |script: &str| shell(&node, &name, script);
    sh(MAKE_TREE);
    let (tree, back) = (node.dir.join("tree"), node.dir.join("back"));
    rustix::fs::setxattr(tree.join("file"), "user.a", b"b\n", rustix::fs::XattrFlags::empty())
        .unwrap();

    sh("skep cp tree $C:/data; skep cp -a $C:data/tree back; cmp tree/sub/big back/sub/big");
    assert_eq!(listing(&back), listing(&tree));
    let mut value = [0; 2];
    rustix::fs::getxattr(back.join("file"), "user.a", &mut value[..]).unwrap();
    assert_eq!(&value, b"b\n");
    assert!(fs::metadata(back.join("zero")).unwrap().file_type().is_char_device());
    sh("mkdir gnu; skep cp $C:/data/tree - | tar -C gnu -x");
    assert_eq!(listing(&node.dir.join("gnu/tree")), listing(&tree));

    let warning = sh("mkdir own; skep cp $C:/data/tree/. own 2>&1");
    assert_eq!(warning, "WARNING: skipped 1 device files; copy them as root with -a");
    let file = fs::metadata(node.dir.join("own/file")).unwrap();
    assert_eq!((file.uid(), file.mode() & 0o7777), (0, 0o750), "the set-user-ID bit is dropped");

    let script = "skep cp -a tree/file $C:/mem/new; skep cp -L tree/sub/soft $C:/mem
        skep cp tree/sub/. $C:/tmp; tar -C tree -cz file | skep cp - $C:/mem
        skep exec -u root $C busybox stat -c '%n %u %F' /mem/new /mem/soft /mem/file /tmp/soft
        skep cp $C:/data/tree/sub/soft link; readlink link
        skep cp -L $C:/data/tree/sub/soft own; cat own/soft";
    let expected = "/mem/new 1000 regular file\n/mem/soft 1234 regular file\n\
                    /mem/file 1234 regular file\n/tmp/soft 1234 symbolic link\n../file\none";
    assert_eq!(sh(script), expected);

    for (index, client) in docker_clients().into_iter().enumerate() {
        let docker = Docker::new(client, &node.socket(), &node.dir);
        let (remote, local) = (format!("{name}:/mem/{index}"), node.dir.join(index.to_string()));
        docker.ok(&["cp", tree.join("sub").to_str().unwrap(), &remote]);
        docker.ok(&["cp", &format!("{remote}/."), local.to_str().unwrap()]);
        assert!(fs::read(local.join("big")).unwrap() == fs::read(tree.join("sub/big")).unwrap());
        docker.ok(&["cp", "-L", &format!("{name}:/data/tree/sub/soft"), local.to_str().unwrap()]);
        assert_eq!(fs::read_to_string(local.join("soft")).unwrap(), "one\n");
    }

    // Only the API replaces a directory with a file.
    let conflict = "mkdir -p c; echo file >c/tree; tar -C c -c tree";
    let refused = sh(&format!("{conflict} | put '/data&noOverwriteDirNonDir=1'"));
    assert!(
        refused.contains("cannot overwrite a directory") && refused.ends_with("400"),
        "{refused}"
    );
    assert_eq!(sh(&format!("{conflict} | put /data; skep exec $C cat /data/tree")), "200file");
}

#[test]
fn copies_stay_inside_the_container_and_respect_read_only_mounts() {
    let node = Node::swarm();
    node.load_busybox("bb:1");
    let host = node.dir.join("host");
    fs::create_dir(&host).unwrap();
    fs::write(host.join("file"), "host").unwrap();
    let path = host.display();
    let read_only = format!("type=bind,src={path},dst=/ro,readonly");
    let file_mount = format!("type=bind,src={path}/file,dst=/data/mounted,readonly");
    let flags = ["--read-only", "--mount", "src=vol,dst=/data", "--mount", &read_only];
    let script = format!(
        "cd /data; busybox ln -s '{path}' abs; busybox ln -s '../../../../../../../../{path}' up
        busybox ln -s /proc/1/root magic; touch ready; sleep 1000"
    );
    let name = start(&node, "web", &[&flags[..], &["--mount", &file_mount]].concat(), &script);
    let sh = |script: &str| shell(&node, &name, script);
    node.wait("the links exist", || {
        (node.skep(&["cp", &format!("{name}:/data/ready"), "-"]).code == 0).then_some(())
    });
    sh("mkdir -p in/abs; echo new >new; cp new in/abs/file; head -c 3000000 /dev/zero >large");
    for (arguments, expected) in [
        ("$C:/data/abs/file out", "Could not find the file /data/abs/file in container"),
        ("$C:/data/up/file out", "Could not find the file"),
        ("-L $C:/data/abs out", "Could not find the file"),
        ("$C:/data/magic/etc out", "symbolic links"),
        ("$C:/proc/1/environ out", "kernel file systems"),
        ("new $C:/proc/sys/kernel/hostname", "kernel file systems"),
        ("new $C:/data/up/file", "Could not find the file"),
        ("- $C:/data < <(tar -C in -c abs/file)", "cannot extract \"abs/file\""),
        ("- $C:/data < <(tar -cP ../\"${PWD##*/}\"/new)", "leaves the destination"),
        ("- $C:/data <new", "invalid tar archive"),
        ("large $C:/tmp", "container rootfs is marked read-only"),
        ("new $C:/ro/file", "mounted volume is marked read-only"),
        ("new $C:/data/mounted", "cannot replace a mount point"),
        ("new $C:/data/missing/", "no such directory"),
        ("$C:/etc new", "cannot copy a directory to the file new"),
        ("$C:/etc/passwd /dev/null", "must be a directory or a regular file"),
        ("new nothing:/tmp", "No such container: nothing"),
    ] {
        let output = sh(&format!("! skep cp {arguments} 2>&1"));
        assert!(output.contains(expected), "{arguments}: {output}");
    }
    // The container keeps replacing a directory with a link to the host's directory.
    let race = r#"skep exec -d $C sh -c 'cd /data; busybox mkdir real; until test -e done; do
            busybox mv real race; busybox mv race real; busybox mv abs race; busybox mv race abs; done'
        for round in {1..10}; do
            tar -c new | skep cp - $C:/data/race || :; skep cp $C:/data/race/ - || :; done >raced
        skep cp new $C:/data/done; ! grep -qa host raced"#;
    sh(race);
    assert_eq!(sh("ls -A host; cat host/file; skep exec $C cat /data/mounted"), "file\nhosthost");
    let everything = sh("skep cp $C:/ - | tar -tP");
    let has = |prefix: &str| everything.lines().filter(|line| line.starts_with(prefix)).count();
    assert_eq!((has("/proc/"), has("/ro/file"), has("/dev/zero")), (1, 1, 1), "{everything}");

    // An error after the response has started must not look like a complete copy.
    sh("skep exec $C busybox mkdir -p /data/$(printf 'd/%.0s' {0..260})");
    assert!(sh("! skep cp $C:/data/d deep 2>&1").contains("the copy is incomplete"));

    let flags = ["--restart-condition", "none"];
    let exited = start(&node, "once", &flags, "until test -e /stop; do sleep 0.05; done");
    sh(&format!("skep cp new {exited}:/stop"));
    node.wait("the task completes", || node.tasks("once", "complete").pop());
    assert!(node.fails(&["cp", &format!("{exited}:/stop"), "-"]).err.contains("is not running"));
}
