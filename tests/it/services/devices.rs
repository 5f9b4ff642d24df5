//! A task follows its device. The devices are copies of `/dev/null` (minor 3), `/dev/zero` (5) and
//! `/dev/full` (7), and each start of a task appends the minor numbers that it sees to a file.

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::PathBuf;

use nix::sys::stat::{Mode, SFlag, makedev, mknod};

use crate::cluster::Cluster;
use crate::compose::projects::Project;
use crate::node::Node;

/// Records the start, and fails once the file `SERVICE.exit` exists.
const SCRIPT: &str = "echo $(busybox find /dev/mine -type c | busybox xargs busybox stat -c %T | \
    busybox sort) >>/out/$0; until busybox rm /out/$0.exit 2>/dev/null; do sleep 0.1; done; exit 1";

/// A directory in `/dev`, and one for the files of the tasks.
struct Devices {
    directory: PathBuf,
    output: PathBuf,
}

impl Devices {
    fn new(node: &Node) -> Self {
        node.load_busybox("busybox:1");
        let directory = PathBuf::from("/dev").join(&node.netns);
        let devices = Self { directory, output: node.dir.join("out") };
        fs::create_dir(&devices.directory).unwrap();
        fs::create_dir(&devices.output).unwrap();
        devices
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.join(name)
    }

    fn plug(&self, name: &str, minor: u64) {
        fs::create_dir_all(self.path(name).parent().unwrap()).unwrap();
        mknod(&self.path(name), SFlag::S_IFCHR, Mode::S_IRUSR, makedev(1, minor)).unwrap();
    }

    fn unplug(&self, name: &str) {
        fs::remove_file(self.path(name)).unwrap();
    }

    fn replace(&self, name: &str, minor: u64) {
        self.unplug(name);
        self.plug(name, minor);
    }

    fn link(&self, name: &str, target: &str) {
        symlink(target, self.path(name)).unwrap();
    }

    fn create_service(&self, manager: &Node, service: &str, device: &str, flags: &[&str]) {
        let device = format!("--device={}:/dev/mine", self.path(device).display());
        let mount = format!("--mount=type=bind,src={},dst=/out", self.output.display());
        let create = ["service", "create", "-qd", "--stop-signal=SIGKILL", "--name", service];
        let command = [&device, &mount, "busybox:1", "sh", "-c", SCRIPT, service];
        manager.ok(&[&create, flags, &command].concat());
    }

    fn make_fail(&self, service: &str) {
        fs::write(self.output.join(format!("{service}.exit")), "").unwrap();
    }

    /// Waits for as many starts as `expected` has, and compares them.
    #[track_caller]
    fn assert_starts(&self, node: &Node, service: &str, expected: &[&str]) {
        let starts = node.wait(&format!("{service} has started with {expected:?}"), || {
            let text = fs::read_to_string(self.output.join(service)).ok()?;
            (text.matches('\n').count() >= expected.len()).then_some(text)
        });
        assert_eq!(Vec::from_iter(starts.lines()), expected, "{service}");
    }
}

impl Drop for Devices {
    fn drop(&mut self) {
        fs::remove_dir_all(&self.directory).unwrap();
    }
}

fn task_ids(manager: &Node, service: &str) -> String {
    manager.ok(&["service", "ps", "-q", service])
}

fn wait_for_error(manager: &Node, service: &str, text: &str) {
    manager.wait(&format!("{service} reports {text:?}"), || {
        manager.ok(&["service", "ps", "--no-trunc", service]).contains(text).then_some(())
    });
}

#[test]
fn a_task_restarts_when_its_path_names_another_device() {
    let mut node = Node::swarm();
    let devices = Devices::new(&node);
    devices.plug("ttyUSB0", 3);
    devices.link("meter", "ttyUSB0");
    devices.create_service(&node, "meter", "meter", &[]);
    devices.assert_starts(&node, "meter", &["3"]);
    let task = task_ids(&node, "meter");

    devices.unplug("meter");
    devices.unplug("ttyUSB0");
    devices.plug("ttyUSB1", 5);
    devices.link("meter", "ttyUSB1");
    devices.assert_starts(&node, "meter", &["3", "5"]);

    devices.replace("ttyUSB1", 5);
    devices.assert_starts(&node, "meter", &["3", "5", "5"]);

    node.stop_daemon();
    devices.replace("ttyUSB1", 7);
    node.start_daemon();
    devices.assert_starts(&node, "meter", &["3", "5", "5", "7"]);

    assert_eq!(task_ids(&node, "meter"), task);
}

#[test]
fn only_a_replaced_device_restarts_a_task() {
    let node = Node::swarm();
    let devices = Devices::new(&node);
    for name in ["ttyUSB0", "snd/timer", "snd/card0", "other"] {
        devices.plug(name, 3);
    }
    devices.link("meter", "ttyUSB0");
    for name in ["meter", "snd", "other"] {
        devices.create_service(&node, name, name, &[]);
    }
    devices.assert_starts(&node, "meter", &["3"]);
    devices.assert_starts(&node, "snd", &["3 3"]);
    let mut other_starts = vec!["3"];
    devices.assert_starts(&node, "other", &other_starts);
    // The restart of `other` shows that the node has examined the earlier changes.
    let mut wait_until_examined = || {
        devices.replace("other", 3);
        other_starts.push("3");
        devices.assert_starts(&node, "other", &other_starts);
    };

    fs::set_permissions(devices.path("ttyUSB0"), fs::Permissions::from_mode(0o660)).unwrap();
    devices.unplug("meter");
    devices.plug("snd/card1", 5);
    wait_until_examined();
    devices.link("meter", "ttyUSB0");
    devices.unplug("snd/card0");
    wait_until_examined();

    devices.plug("snd/card2", 7);
    devices.replace("ttyUSB0", 5);
    devices.assert_starts(&node, "snd", &["3 3", "3 5 7"]);
    devices.assert_starts(&node, "meter", &["3", "5"]);
}

#[test]
fn a_container_that_waits_to_start_gets_the_new_device() {
    let node = Node::swarm();
    let devices = Devices::new(&node);
    devices.plug("meter", 3);
    devices.create_service(&node, "meter", "meter", &["--restart-delay=8s"]);
    devices.assert_starts(&node, "meter", &["3"]);
    devices.make_fail("meter");
    node.wait("the next container is created", || node.tasks("meter", "ready").pop());
    devices.replace("meter", 5);
    devices.assert_starts(&node, "meter", &["3", "5"]);
}

#[test]
fn without_restarts_a_compose_service_follows_its_device_and_another_task_ends() {
    let node = Node::swarm();
    let devices = Devices::new(&node);
    devices.plug("meter", 3);
    devices.create_service(&node, "once", "meter", &["--restart-condition=none"]);
    let service = serde_json::json!({
        "image": "busybox:1", "restart": "no", "stop_signal": "SIGKILL",
        "command": ["sh", "-c", SCRIPT.replace('$', "$$"), "compose"],
        "devices": [format!("{}:/dev/mine", devices.path("meter").display())],
        "volumes": [format!("{}:/out", devices.output.display())],
    });
    devices.assert_starts(&node, "once", &["3"]);
    Project::new(&node, &format!("\n  meter: {service}")).ok("up -d");
    devices.assert_starts(&node, "compose", &["3"]);

    devices.replace("meter", 5);
    devices.assert_starts(&node, "compose", &["3", "5"]);
    wait_for_error(&node, "once", "a device that it uses was unplugged or replaced");
    devices.assert_starts(&node, "once", &["3"]);
}

#[test]
fn a_task_follows_its_device_without_a_manager() {
    let mut cluster = Cluster::swarm(&["worker"]);
    let [manager, worker] = &mut cluster.nodes[..] else { unreachable!() };
    let devices = Devices::new(manager);
    devices.plug("meter", 3);
    let services = [
        ("replicated", "--replicas=1"),
        ("global", "--mode=global"),
        ("failing", "--restart-delay=1h"),
    ];
    for (service, flag) in services {
        let flags = ["--constraint=node.role==worker", flag];
        devices.create_service(manager, service, "meter", &flags);
        devices.assert_starts(manager, service, &["3"]);
    }

    devices.unplug("meter");
    devices.make_fail("failing");
    for (service, _) in services {
        wait_for_error(manager, service, "waiting for device");
    }
    // This shows that the leader knows of the missing device. The bind must not pin the new task.
    manager.wait("a new task has no node", || {
        devices.create_service(manager, "new", "meter", &["--label=skep.shared-binds=true"]);
        let tasks = manager.ok(&["service", "ps", "--no-trunc", "new"]);
        manager.ok(&["service", "rm", "new"]);
        tasks.contains("device not available on 2 nodes").then_some(())
    });
    manager.stop_daemon();
    // The node may have stopped the task before it read the file.
    let exit_file = devices.output.join("failing.exit");
    if exit_file.exists() {
        fs::remove_file(exit_file).unwrap();
    }

    devices.plug("meter", 5);
    for (service, _) in services {
        devices.assert_starts(worker, service, &["3", "5"]);
    }
    devices.replace("meter", 7);
    for (service, _) in services {
        devices.assert_starts(worker, service, &["3", "5", "7"]);
    }
}
