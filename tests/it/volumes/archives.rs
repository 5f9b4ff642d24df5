//! Tests `volume export` and `volume import`, with GNU tar and bsdtar as references.

use std::fs;
use std::io::Read;
use std::path::PathBuf;
use std::process::{Child, Stdio};

use crate::cluster::Cluster;
use crate::node::{CommandOutput, Node, SKEP, process_with};
use crate::services::lifecycle::task_pid;

/// Fills the current directory with every kind of file and metadata.
const FILL: &str = r#"
import os, struct
def write(name, *extents, size=None):
    with open(name, 'wb') as file:
        for offset, data in extents:
            file.seek(offset)
            file.write(data)
        file.truncate(size)
entries = [(1, 7, -1), (2, 5, 4242), (4, 4, -1), (16, 5, -1), (32, 0, -1)]
acl = struct.pack('<I', 2) + b''.join(struct.pack('<HHi', *entry) for entry in entries)
deep = b'/'.join([b'd' * 90] * 4)
os.makedirs(deep)
os.makedirs('acl/sub')
write(deep + b'/caf\xe9', (0, b'not UTF-8'))
write(b'sparse\xff', (1 << 20, b'x'))
write('text', (0, b'MARKER' * 50000))
write('empty')
write('hole', size=1 << 30)
write('sparse', *[(n << 28, b'data') for n in range(1, 31)], size=10 << 30)
write('acl/without')
write('acl/with')
os.link('text', b'acl/link')
os.link(deep + b'/caf\xe9', 'link')
os.symlink('/etc/' + 'l' * 120, 'symlink')
os.mkfifo('fifo')
os.mknod('null', 0o20640, os.makedev(1, 3))
for name in ['.', 'text', 'symlink', 'fifo']:
    os.lchown(name, 3000000, 999)
os.chmod('.', 0o2750)
os.chmod('text', 0o4755)
os.setxattr('text', 'security.capability', struct.pack('<5I', 0x2000001, 1 << 10, 0, 0, 0))
os.setxattr('acl/with', 'system.posix_acl_access', acl)
os.setxattr('acl', 'system.posix_acl_default', acl)
os.setxattr('.', 'user.root', b'\0\n')
os.utime('acl', ns=(0, 1234567890123456789))
"#;

/// Prints the metadata and the data of every file in the current directory.
const DESCRIBE: &str = r#"
import os, stat, zlib
def blocks(name):
    file, offset = os.open(name, os.O_RDONLY), 0
    while True:
        try:
            offset = os.lseek(file, offset, os.SEEK_DATA)
        except OSError:
            return
        data = os.read(file, 4096)
        if data.strip(b'\0'):
            yield offset, zlib.crc32(data)
        offset += 4096
def describe(name):
    it = os.lstat(name)
    names = sorted(os.listxattr(name, follow_symlinks=False))
    print(name, oct(it.st_mode), it.st_uid, it.st_gid, it.st_mtime_ns, it.st_nlink, it.st_rdev,
          [(key, os.getxattr(name, key)) for key in names])
    if stat.S_ISREG(it.st_mode):
        assert it.st_blocks < 8192, name
        print(it.st_size, zlib.crc32(repr(list(blocks(name))).encode()))
    elif stat.S_ISLNK(it.st_mode):
        print(os.readlink(name))
    elif stat.S_ISDIR(it.st_mode):
        for child in sorted(os.listdir(name)):
            describe(name + b'/' + child)
describe(b'.')
"#;

/// Runs a script in the node's directory, with the commands `skep` and `describe DIRECTORY`.
fn shell(node: &Node, script: &str) -> CommandOutput {
    let prelude =
        r#"skep() { "$SKEP" "$@"; }; describe() { (cd "$1" && python3 -c "$DESCRIBE"); }"#;
    let mut command = node.command("bash");
    command.args(["-eo", "pipefail", "-c", &format!("{prelude}; {script}")]);
    command.envs([("SKEP", SKEP), ("FILL", FILL), ("DESCRIBE", DESCRIBE)]).current_dir(&node.dir);
    CommandOutput::from_output(command.stdin(Stdio::null()).output().expect("bash"))
}

fn ok(node: &Node, script: &str) -> CommandOutput {
    let output = shell(node, script);
    assert_eq!(output.code, 0, "{script}: {output:?}");
    output
}

fn fails(node: &Node, script: &str, expected: &str) {
    let output = shell(node, script);
    assert!(output.code != 0 && output.err.contains(expected), "{script}: {output:?}");
}

fn data_dir(node: &Node, volume: &str) -> PathBuf {
    node.data_root().join("volumes").join(volume).join("_data")
}

#[test]
fn archives_keep_everything_and_agree_with_other_programs() {
    let node = Node::start();
    let source = data_dir(&node, "source").display().to_string();
    ok(&node, &format!("skep volume create source; cd {source}; python3 -c \"$FILL\""));
    let expected = ok(&node, &format!("describe {source}")).out;
    let stat = ok(&node, "skep volume export -o a.tar source; stat -c '%a %s' a.tar").out;
    let size = stat.trim().strip_prefix("600 ").expect("a private file");
    assert!(size.parse::<u64>().unwrap() < 1 << 20, "{size} bytes");

    let gnu = "tar --numeric-owner --xattrs --xattrs-include='*'";
    for extract in [&format!("{gnu} -xpf a.tar"), &format!("{gnu} --acls -xpf a.tar")] {
        let script = format!("rm -rf out; mkdir out; {extract} -C out; describe out");
        let output = ok(&node, &script);
        assert_eq!(output.err, "", "{extract}");
        // GNU tar lets files inherit the default ACL of their directory.
        let lines = |text: &str| -> Vec<String> {
            text.lines().filter(|it| !it.contains("./acl/")).map(str::to_owned).collect()
        };
        assert_eq!(lines(&output.out), lines(&expected), "{extract}");
    }
    ok(&node, "mkdir bsd; bsdtar -C bsd -xpf a.tar; cmp bsd/text out/text; test -s bsd/sparse");
    for create in [
        "cat a.tar",
        "zstd -c a.tar",
        &format!("{gnu} -C {source} -czS ."),
        &format!("{gnu} -C {source} -cS --sparse-version=0.0 ."),
        &format!("{gnu} -C {source} -cS --sparse-version=0.1 ."),
        &format!("bsdtar -C {source} --format pax -cf - ."),
    ] {
        let import = format!("{create} | skep volume import --replace copy >&2");
        let script = format!("{import}; describe data/volumes/copy/_data");
        assert_eq!(ok(&node, &script).out, expected, "{create}");
    }
    // This format has no attributes and no fractions of seconds.
    let script = format!("tar -C {source} -cS --format gnu . | skep volume import old >&2");
    let old = ok(&node, &format!("{script}; describe data/volumes/old/_data")).out;
    let contents =
        |text: &str| text.lines().filter(|it| !it.starts_with("b'.")).collect::<String>();
    assert_eq!(contents(&old), contents(&expected));
}

#[test]
fn a_failed_import_leaves_the_volume_unchanged() {
    let mut node = Node::start_on_small_disk(16 << 20);
    ok(
        &node,
        "mkdir in outside; yes MARKER | head -c 100000 >in/new || :; ln -s ../../../../outside in/up
         tar -C in -c . | skep volume import source; skep volume export -o a.tar source
         skep volume create kept; echo old >data/volumes/kept/_data/old
         skep volume create -o type=tmpfs -o device=tmpfs mounted; head -c 20M /dev/zero >big",
    );
    let state = "describe data/volumes/kept/_data; ls -A data/volumes outside";
    let before = ok(&node, state).out;
    fails(&node, "skep volume import -i a.tar kept", "not empty: add --replace");
    fails(&node, "skep volume import -i a.tar mounted", "has driver options");
    fails(&node, "skep volume export mounted", "has driver options");
    fails(&node, "skep volume export -o b.tar typo", "no such volume");
    fails(&node, "skep volume export -o /dev/full source", "No space left");
    for (create, expected) in [
        ("head -c 50000 a.tar", "ends in the middle"),
        ("head -c -1536 a.tar", "end marker is missing"),
        ("gzip -c a.tar | head -c -4", "nothing was imported"),
        ("sed 0,/MARKER/s//marker/ a.tar", "checksum does not match"),
        ("head -c -512 a.tar", "checksum is missing"),
        ("{ head -c 4096 a.tar; head -c 200000 /dev/zero; }", "checksum is missing"),
        ("{ head -c 4096 /dev/zero; tail -c +4097 a.tar; }", "it is damaged"),
        ("cat a.tar a.tar", "concatenated"),
        ("true", "it is empty"),
        ("tar -c big", "No space left"),
        ("tar -cP --transform s,in/,../, in/new", "leaves the destination"),
        ("tar -C in -c --transform s,new,up/new, up new", "symbolic link"),
    ] {
        for volume in ["kept", "fresh"] {
            fails(&node, &format!("{create} | skep volume import --replace {volume}"), expected);
        }
    }
    assert_eq!(ok(&node, state).out, before);

    let mut import = node.command(SKEP);
    import.args(["volume", "import", "--replace", "kept"]).stderr(Stdio::null());
    let mut import = import.stdin(Stdio::piped()).spawn().unwrap();
    let archive = fs::read(node.dir.join("a.tar")).unwrap();
    std::io::Write::write_all(import.stdin.as_mut().unwrap(), &archive[..50_000]).unwrap();
    node.wait("a staging directory", || (shell(&node, state).out != before).then_some(()));
    node.kill_daemon();
    assert!(!import.wait().unwrap().success());
    node.start_daemon();
    node.wait("the staging directory to go", || (shell(&node, state).out == before).then_some(()));
}

#[test]
fn an_archive_of_release_0_6_imports_unless_it_is_damaged() {
    let node = Node::start();
    let archive = include_bytes!("../../data/released/volume-0.6.0.tar");
    let import =
        |bytes: &[u8]| node.skep_with_input(&["volume", "import", "--replace", "old"], bytes);
    assert_eq!(import(archive).code, 0);
    let state = "cd data/volumes/old/_data; stat -c '%u:%g %a' .; cat version base/table";
    let expected = "999:998 700\nwritten by 0.6.0\nrows\n";
    assert_eq!(ok(&node, state).out, expected);
    // Without its first two blocks, nothing shows that skep wrote the archive.
    for offset in (1024..archive.len()).step_by(512) {
        let (mut zeroed_end, mut zeroed_start, mut flipped) = (*archive, *archive, *archive);
        zeroed_end[offset..].fill(0);
        zeroed_start[..offset].fill(0);
        flipped[offset] ^= 1;
        for damaged in [zeroed_end, zeroed_start, flipped] {
            assert!(import(&damaged).err.contains("nothing was imported"), "at {offset}");
        }
    }
    assert_eq!(ok(&node, state).out, expected);
}

#[test]
fn an_imported_root_without_an_entry_takes_after_the_image() {
    let node = Node::swarm();
    let www = node.dir.join("busybox-root/www");
    ok(&node, &format!("install -d -o 999 -g 998 -m 700 {}", www.display()));
    node.load_busybox("box");
    ok(
        &node,
        "mkdir in; touch in/f; chown 999 in/f; skep volume create existing
         for name in new existing chosen; do tar -C in -c f | skep volume import $name; done
         tar -C in -c . | skep volume import described; chown 5:5 data/volumes/chosen/_data",
    );
    let mut roots = Vec::new();
    for name in ["new", "existing", "chosen", "described"] {
        let options = format!("--name {name} --stop-signal KILL --mount src={name},dst=/www");
        ok(&node, &format!("skep service create -d --no-resolve-image {options} box sleep 600"));
        node.wait_running(name, 1);
        let script = format!("cd data/volumes/{name}/_data; echo $(stat -c '%u:%g %a' .) *");
        roots.push(ok(&node, &script).out);
    }
    assert_eq!(roots, ["999:998 700 f\n", "999:998 700 f\n", "5:5 755 f\n", "0:0 755 f\n"]);
}

/// Starts an export that blocks, because only the start of its output is read.
fn stalled_export(node: &Node) -> (Child, Vec<u8>) {
    let mut command = node.command(SKEP);
    command
        .args(["volume", "export", "--no-copy", "data"])
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let (mut child, mut start) = (command.spawn().unwrap(), vec![0; 512]);
    child.stdout.as_mut().unwrap().read_exact(&mut start).unwrap();
    (child, start)
}

/// Reads the rest of a stalled export. Both the export and tar must report a failure.
fn assert_export_fails(node: &Node, (child, start): (Child, Vec<u8>), expected: &str) {
    let output = child.wait_with_output().unwrap();
    fs::write(node.dir.join("failed.tar"), [start, output.stdout.clone()].concat()).unwrap();
    let CommandOutput { code, err, .. } = CommandOutput::from_output(output);
    assert!(code == 1 && err.contains(expected), "{code}: {err}");
    // A listing that seeks misses the cut if the entry would end at a multiple of 10 KiB.
    fails(node, "tar --no-seek -tf failed.tar", "Unexpected EOF");
}

/// The freezer file of the process's cgroup.
fn freezer(pid: i32) -> PathBuf {
    let cgroups = fs::read_to_string(format!("/proc/{pid}/cgroup")).unwrap();
    let find = |prefix| cgroups.lines().find_map(|line| Some(line.split_once(prefix)?.1));
    match find(":freezer:").filter(|_| fs::exists("/sys/fs/cgroup/freezer").unwrap()) {
        Some(path) => format!("/sys/fs/cgroup/freezer{path}/freezer.state").into(),
        None => format!("/sys/fs/cgroup{}/cgroup.freeze", find("0::").unwrap()).into(),
    }
}

fn is_frozen(pid: i32) -> bool {
    matches!(fs::read_to_string(freezer(pid)).unwrap().trim(), "FROZEN" | "1")
}

/// A manager, and a worker with the volume `data`, its writer `db` and its reader `viewer`.
fn writer_on_a_worker() -> (Cluster, i32, i32) {
    let cluster = Cluster::swarm(&["worker"]);
    let [manager, worker] = &cluster.nodes[..] else { panic!("two nodes") };
    worker.load_busybox("box");
    let create = "skep service create -d --no-resolve-image --constraint node.role==worker \
                  --stop-signal KILL --mount src=data,dst=/data";
    let health = "--health-cmd true --health-interval 100ms --health-timeout 2s --health-retries 1";
    ok(manager, &format!("{create} --name db {health} box sleep 600"));
    ok(manager, &format!("{create},readonly --name viewer box sleep 600"));
    let [db, viewer] = ["db", "viewer"].map(|name| task_pid(&manager.wait_running(name, 1)[0]));
    fs::write(data_dir(worker, "data").join("big"), vec![7; 24 << 20]).unwrap();
    (cluster, db, viewer)
}

#[test]
fn writers_are_paused_during_an_export_and_always_resume() {
    let (mut cluster, db, viewer) = writer_on_a_worker();
    let wait_thawed = |node: &Node| node.wait("a thaw", || (!is_frozen(db)).then_some(()));
    let [manager, worker] = &mut cluster.nodes[..] else { panic!("two nodes") };

    let (mut first, second) = (stalled_export(manager).0, stalled_export(worker).0);
    assert!(is_frozen(db) && !is_frozen(viewer));
    fails(manager, "skep exec db.1 true >&2", "paused for a volume export");
    fails(manager, "skep volume import --replace data", "in use by task");
    let output = CommandOutput::from_output(second.wait_with_output().unwrap());
    assert!(output.code == 0 && output.err.starts_with("Paused task db.1."), "{}", output.err);
    assert!(is_frozen(db), "the first export still runs");
    first.kill().unwrap();
    first.wait().unwrap();
    wait_thawed(worker);

    let export = stalled_export(manager);
    worker.kill_daemon();
    wait_thawed(worker);
    assert_export_fails(manager, export, "lost the connection");
    worker.start_daemon();

    let export = stalled_export(worker);
    let watchdog = process_with(&["thaw", freezer(db).to_str().unwrap()]).expect("a watchdog");
    ok(worker, &format!("kill -9 {watchdog}"));
    worker.kill_daemon();
    assert_export_fails(worker, export, "lost the connection");
    assert!(is_frozen(db));
    worker.start_daemon();
    assert!(!is_frozen(db));
    assert_eq!(task_pid(&manager.wait_running("db", 1)[0]), db, "it was not found unhealthy");

    let export = stalled_export(worker);
    let mount = "--constraint node.role==worker --mount src=data,dst=/data";
    ok(manager, &format!("skep service create -d --name late {mount} skep/hello"));
    manager.wait_running("late", 1);
    assert_export_fails(worker, export, "started and may have written");

    let export = stalled_export(worker);
    ok(worker, "skep stop db.1");
    assert_export_fails(worker, export, "was resumed early");
}

#[test]
fn a_manager_finds_the_node_of_a_volume() {
    let cluster = Cluster::swarm(&["worker"]);
    let [manager, worker] = &cluster.nodes[..] else { panic!("two nodes") };
    let (manager_id, worker_id) = (cluster.id(0), cluster.id(1));
    let wait_copies = |count: usize| {
        let listed = || manager.ok(&["volume", "ls", "--cluster"]).lines().count() - 1;
        manager.wait("the nodes to report their volumes", || (listed() == count).then_some(()));
    };
    let import = |text: &str, node: &str| {
        ok(manager, &format!("echo {text} >f; tar -c f | skep volume import --replace {node} data"))
    };
    let content = "skep volume export data | tar -xO";
    assert_eq!(import("first", &format!("--node {worker_id}")).err, "");
    wait_copies(1);
    assert_eq!(ok(manager, content).out, "first\n");
    assert!(import("second", &format!("--node {manager_id}")).err.contains("also exists on"));
    wait_copies(2);
    fails(manager, content, "choose one with --node");
    fails(worker, &format!("skep volume export --node {manager_id} data"), "on a manager");

    let options = "--constraint node.role==worker --mount src=data,dst=/data";
    ok(manager, &format!("skep service create -d --name db {options} skep/hello"));
    manager.wait_running("db", 1);
    assert!(import("third", &format!("--node {manager_id}")).err.contains("is claimed on"));
    let unpaused = ok(manager, "skep volume export --no-pause data | tar -xO");
    assert_eq!((unpaused.out.as_str(), unpaused.err.as_str()), ("first\n", ""));
    ok(manager, "skep service scale -d db=0");
    manager.wait("the task to stop", || {
        (shell(manager, "echo last >f; tar -c f | skep volume import --replace data").code == 0)
            .then_some(())
    });
    assert_eq!(ok(worker, content).out, "last\n");
}

#[test]
fn the_watchdog_thaws_after_its_timeout() {
    let file = std::env::temp_dir().join(format!("skep-thaw-{}", std::process::id()));
    let mut command = std::process::Command::new(SKEP);
    command.args(["shim", "thaw", "1"]).arg(&file).arg("THAWED").stdin(Stdio::piped());
    let mut watchdog = command.spawn().unwrap();
    let open_input = watchdog.stdin.take();
    assert!(watchdog.wait().unwrap().success());
    drop(open_input);
    assert_eq!(fs::read_to_string(&file).unwrap(), "THAWED");
    fs::remove_file(file).unwrap();
}

#[test]
fn a_slow_export_shows_one_instant_while_its_writer_runs() {
    let node = Node::swarm();
    node.load_busybox("box");
    ok(
        &node,
        r#"skep volume create data; cd data/volumes/data/_data; head -c 9M /dev/urandom >m; touch a z
         skep service create -d --no-resolve-image --name db --stop-signal KILL \
           --mount src=data,dst=/d box sh -c 'while usleep 2000; do echo >>/d/a; echo >>/d/z; done'"#,
    );
    node.wait_running("db", 1);
    let script = r#"mkdir out; skep volume export data | {
           dd bs=512 count=1 status=none; skep exec "$(skep ps -q)" sleep 0.2 </dev/null; cat
         } | tar -xC out; echo $(($(wc -c <out/a) - $(wc -c <out/z))) $(ls -A data/volumes)"#;
    let output = ok(&node, script);
    assert!(["0 data\n", "1 data\n"].contains(&&*output.out), "{output:?}");
}

#[test]
fn host_paths_are_exported_and_imported_on_another_node() {
    let cluster = Cluster::swarm(&["worker"]);
    let (node, other) = (&cluster.nodes[0], cluster.id(1));
    ok(
        node,
        &format!(
            r#"mkdir files; (cd files; python3 -c "$FILL")
        skep volume export --node {other} -o all.tar ./files
        skep volume import --node {other} -i all.tar new/parent/copy
        diff <(describe files) <(describe new/parent/copy)
        skep volume export files/text | skep volume import new/file
        cmp files/text new/file; test $(stat -c %u:%a new/file) = 3000000:4755"#
        ),
    );
    fails(node, "skep volume import -i all.tar new/file", "add --replace");
    fails(
        node,
        "head -c 9999 all.tar | skep volume import --replace new/file",
        "nothing was imported",
    );
    fails(node, "skep volume export ./missing", "does not exist");
    fails(node, "skep volume export .", "data root");
    ok(
        node,
        "skep volume import --replace -i all.tar new/file
        cmp files/text new/file.replaced-*; test $(ls -A new | wc -l) = 3",
    );

    ok(
        node,
        "mkdir disk small; echo row >small/file; chmod 750 small; mount -t tmpfs none disk
        trap 'umount disk' EXIT
        skep volume export ./small | skep volume import ./disk
        skep volume export ./disk | skep volume import ./back
        diff -r small back; test $(stat -c %a back) = 750
        (skep volume import --replace -i all.tar ./disk 2>&1 || true) | grep 'mount point'",
    );
}
