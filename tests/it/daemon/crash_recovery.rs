//! Tests of recovery from daemon crashes, reboots and a full disk.

use std::collections::BTreeMap;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use skep_base::rng::Rng;

use crate::budgets::{rounds, sample, time_budget};
use crate::node::{Node, WAIT_TIMEOUT, run_checked};
use crate::services::lifecycle::task_pid;

/// Time limit for ten tasks to run again after the daemon starts.
const RESTART_MAX: Duration = Duration::from_secs(2);

fn pids(node: &Node, service: &str) -> Vec<i32> {
    let mut pids: Vec<i32> = node.tasks(service, "running").iter().map(task_pid).collect();
    pids.sort_unstable();
    pids
}

fn seed() -> u64 {
    let seed = std::env::var("SEED").ok().and_then(|text| text.parse().ok());
    let seed = seed.unwrap_or(1);
    eprintln!("SEED={seed}");
    seed
}

/// Extra file descriptors of one kind that do not count as a leak. Allows for in-flight
/// connections.
const EXTRA_FDS_MAX: usize = 6;

/// A node's kernel resources, compared before and after a test to detect leaks.
#[derive(Debug, PartialEq, Eq)]
struct NodeResources {
    objects: Vec<String>,
    /// The daemon's descriptors by kind.
    descriptors: BTreeMap<String, usize>,
}

fn descriptors(node: &Node) -> BTreeMap<String, usize> {
    let mut open = BTreeMap::new();
    let fd_dir = format!("/proc/{}/fd", node.daemon_pid());
    for entry in std::fs::read_dir(fd_dir).expect("descriptors").flatten() {
        // The descriptor may have been closed since the listing.
        let Ok(target) = std::fs::read_link(entry.path()) else { continue };
        let target = target.display().to_string();
        let kind = match target.split_once(":[") {
            Some((kind, _)) if !target.starts_with('/') && kind != "anon_inode" => kind.to_owned(),
            _ if target.starts_with('/') => "file".to_owned(),
            _ => target,
        };
        *open.entry(kind).or_default() += 1;
    }
    open
}

fn cgroups(node: &Node) -> Vec<String> {
    let name = format!("skep-{}", skep_host::net::Names::new(&node.data_root()).tag);
    let root = std::path::PathBuf::from("/sys/fs/cgroup");
    let hierarchies = std::fs::read_dir(&root).expect("cgroups").flatten().map(|it| it.path());
    let mut dirs: Vec<_> = hierarchies
        .chain([root])
        .map(|path| path.join(&name))
        .filter(|path| path.is_dir())
        .collect();
    let mut at = 0;
    while at < dirs.len() {
        let children = std::fs::read_dir(&dirs[at]).into_iter().flatten().flatten();
        dirs.extend(children.map(|entry| entry.path()).filter(|path| path.is_dir()));
        at += 1;
    }
    dirs.iter().map(|path| format!("cgroup {}", path.display())).collect()
}

fn node_resources(node: &Node) -> NodeResources {
    let mut all = cgroups(node);
    for entry in std::fs::read_dir(node.exec_root().join("runc")).expect("runc").flatten() {
        all.push(format!("runc {}", entry.file_name().to_string_lossy()));
    }
    let mounts = std::fs::read_to_string("/proc/mounts").expect("mounts");
    let root = node.dir.display().to_string();
    all.extend(
        mounts
            .lines()
            .filter_map(|line| line.split(' ').nth(1))
            .filter(|path| path.starts_with(&root))
            .map(|path| format!("mount {path}")),
    );
    let links = run_checked(Command::new("ip").args(["-n", &node.netns, "-o", "link"]));
    for line in String::from_utf8_lossy(&links.stdout).lines() {
        let name = line.split(": ").nth(1).unwrap_or_default();
        all.push(format!("link {}", name.split('@').next().unwrap_or_default()));
    }
    let sets = run_checked(node.command("nft").args(["list", "ruleset"]));
    let text = String::from_utf8_lossy(&sets.stdout).into_owned();
    all.push(format!("nft {}", text.matches("10.0.").count()));
    for entry in std::fs::read_dir(node.data_root().join("tasks")).expect("tasks").flatten() {
        all.push(format!("task {}", entry.file_name().to_string_lossy()));
    }
    all.sort();
    NodeResources { objects: all, descriptors: descriptors(node) }
}

/// Waits until the node's resources match `before`, with none lost or leaked.
fn wait_for_resources(node: &Node, before: &NodeResources, when: &str) {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    loop {
        let now = node_resources(node);
        let allowed = |kind| before.descriptors.get(kind).copied().unwrap_or(0) + EXTRA_FDS_MAX;
        let open = now.descriptors.iter().all(|(kind, count)| *count <= allowed(kind));
        if now.objects == before.objects && open {
            return;
        }
        if Instant::now() > deadline {
            let leaked: Vec<_> =
                now.objects.iter().filter(|item| !before.objects.contains(item)).collect();
            let lost: Vec<_> =
                before.objects.iter().filter(|item| !now.objects.contains(item)).collect();
            panic!(
                "{when}: leaked {leaked:#?}, lost {lost:#?}, open {:#?} and now {:#?}",
                before.descriptors, now.descriptors
            );
        }
        crate::node::pause();
    }
}

#[test]
fn kills_at_random_moments_lose_and_duplicate_nothing() {
    let mut rng = Rng::new(seed());
    let mut node = Node::swarm();
    node.ok(&[
        "service",
        "create",
        "-q",
        "-d",
        "--name",
        "steady",
        "--replicas",
        "2",
        "-p",
        "8080:80",
        "skep/hello",
    ]);
    node.wait_running("steady", 2);
    let steady = pids(&node, "steady");
    let before = node_resources(&node);
    let mut acknowledged = 1;
    for round in 0..rounds(4, 50) {
        // In some rounds the daemon is killed while a second service is being scaled.
        let target = 1 + rng.below(4);
        if round == 0 {
            node.ok(&["service", "create", "-q", "-d", "--name", "busy", "skep/hello"]);
        }
        let mut scale = node
            .command(crate::node::SKEP)
            .args(["service", "scale", "-d", &format!("busy={target}")])
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .expect("scale");
        std::thread::sleep(Duration::from_micros(rng.below(300_000)));
        node.kill_daemon();
        if scale.wait().expect("scale").success() {
            acknowledged = target;
        }
        assert!(node.get("127.0.0.1:8080").is_some(), "the port must respond without a daemon");
        node.start_daemon();
        assert_eq!(pids(&node, "steady"), steady, "round {round}: tasks were restarted");
        let spec = node.api("/services/busy");
        let replicas = spec["Spec"]["Mode"]["Replicated"]["Replicas"].as_u64();
        assert!(
            replicas == Some(acknowledged) || replicas == Some(target),
            "round {round}: an acknowledged scale to {acknowledged} became {replicas:?}"
        );
        acknowledged = replicas.unwrap_or(0);
    }
    let desired = usize::try_from(acknowledged).expect("small");
    node.wait_running("busy", desired);
    node.ok(&["service", "rm", "busy"]);
    wait_for_resources(&node, &before, "when only the steady tasks are left");
    assert_eq!(pids(&node, "steady"), steady);
}

/// A workload that reaches the fail points. The daemon may crash at any of them. `$1` is the
/// binary, `$2` the daemon's socket, `$3` an archive of the image `tried:1`, `$4` the fail point.
const WORKLOAD_SCRIPT: &str = r#"
until curl -sf --unix-socket "$2" http://localhost/_ping >/dev/null; do sleep 0.02; done
set -e
"$1" image load -q -i "$3"
"$1" service create -q -d --name tried --stop-grace-period 500ms -p 8090:80 --mount type=volume,target=/www tried:1 httpd -f -p 80 -h /www
"$1" service scale -d tried=2
case $4 in
snapshot.* | wal.between_removes)
  # Some MiB of log, twice: then there is something to compact.
  "$1" service scale -d tried=0
  big=$(head -c 100000 /dev/zero | tr '\0' x)
  for i in $(seq 60); do "$1" service update -q -d --label-add "big=$i$big" tried; done
  ;;
*)
  until [ "$("$1" service ls --filter name=tried --format '{{.Replicas}}')" = 2/2 ]; do sleep 0.05; done
  ;;
esac
"$1" service rm tried
until [ -z "$(curl -sf --unix-socket "$2" http://localhost/tasks | grep tried:1)" ]; do sleep 0.05; done
until "$1" image rm tried:1; do sleep 0.05; done
"#;

/// `POINT` selects one fail point.
#[test]
fn fail_points_are_survived() {
    let mut node = Node::swarm();
    node.ok(&["service", "create", "-q", "-d", "--name", "steady", "-p", "8080:80", "skep/hello"]);
    node.wait_running("steady", 1);
    let archive = node.dir.join("tried.tar");
    crate::busybox::busybox_archive(&archive, "tried:1", &node.dir);
    let steady = pids(&node, "steady");
    let before = node_resources(&node);
    let mut unreached = Vec::new();
    let only = std::env::var("POINT").ok();
    let step = if only.is_some() { 1 } else { 7 };
    for point in sample(step, skep_os::failpoint::Point::ALL) {
        if only.as_ref().is_some_and(|only| only != point.name()) {
            continue;
        }
        node.stop_daemon();
        node.spawn_daemon(&[("SKEP_FAILPOINT", point.name())]);
        let mut work = node
            .command("sh")
            .args(["-c", WORKLOAD_SCRIPT, "sh", crate::node::SKEP])
            .args([&node.socket(), &archive])
            .arg(point.name())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .expect("sh");
        // If the workload fails, the daemon has crashed, although its exit may not be visible yet.
        let died = node.wait("the work is done or the daemon dies", || {
            let done = work.try_wait().expect("sh").is_some_and(|status| status.success());
            let died = node.daemon_has_exited();
            (died || done).then_some(died)
        });
        if !died {
            unreached.push(point.name());
        }
        // The workload may still be waiting for the crashed daemon.
        work.kill().expect("kill");
        work.wait().expect("sh");
        node.kill_daemon();
        node.start_daemon();
        assert_eq!(pids(&node, "steady"), steady, "after {}", point.name());
        assert!(node.get("127.0.0.1:8080").is_some(), "after {}", point.name());
        node.skep(&["service", "rm", "tried"]);
        wait_for_resources(&node, &before, &format!("after {}", point.name()));
        node.skep(&["image", "rm", "tried:1"]);
        node.ok(&["volume", "prune", "-f", "--all"]);
    }
    // The proxy is already running here. A separate test covers its startup.
    unreached.retain(|name| *name != "proxy.started");
    assert!(unreached.is_empty(), "the workload does not reach these fail points: {unreached:?}");
}

#[test]
fn daemon_recovers_from_a_crash_during_proxy_startup() {
    let mut node = Node::swarm();
    node.stop_daemon();
    node.spawn_daemon(&[("SKEP_FAILPOINT", "proxy.started")]);
    node.wait_ready();
    node.skep(&["service", "create", "-q", "-d", "--name", "web", "-p", "8080:80", "skep/hello"]);
    node.wait("the daemon dies", || node.daemon_has_exited().then_some(()));
    node.kill_daemon();
    node.start_daemon();
    node.wait("a response", || node.get("127.0.0.1:8080"));
}

#[test]
fn load_sees_no_error_over_kills_and_an_upgrade() {
    let mut node = Node::swarm();
    node.ok(&[
        "service",
        "create",
        "-q",
        "-d",
        "--name",
        "web",
        "--replicas",
        "2",
        "-p",
        "8080:80",
        "skep/hello",
    ]);
    node.wait_running("web", 2);
    node.wait("a response", || node.get("127.0.0.1:8080"));
    let mut load = node
        .command("wrk")
        // By default wrk counts a response slower than two seconds as an error.
        .args(["-c50", "-t2", "-d600s", "--timeout", "20s", "http://127.0.0.1:8080/"])
        .stdout(Stdio::piped())
        .spawn()
        .expect("wrk");
    for _ in 0..rounds(5, 20) {
        node.kill_daemon();
        node.start_daemon();
    }
    // Simulate an upgrade with a copy of the binary. Its new mtime gives it a different build id.
    let upgraded = node.dir.join("skep-upgraded");
    run_checked(node.command("cp").arg(crate::node::SKEP).arg(&upgraded));
    node.stop_daemon();
    node.program = upgraded;
    node.start_daemon();
    node.wait("a new proxy beside the old", || (node.proxy_pids().len() == 2).then_some(()));
    assert!(load.try_wait().expect("wrk").is_none(), "the load ended too early");
    // wrk prints its statistics on SIGINT.
    let pid = nix::unistd::Pid::from_raw(i32::try_from(load.id()).expect("pid"));
    nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGINT).expect("kill");
    let output = load.wait_with_output().expect("wrk");
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(text.contains("requests in"), "{text}");
    assert!(!text.contains("Socket errors") && !text.contains("Non-2xx"), "{text}");
}

#[test]
fn a_clean_stop_is_quick_and_leaves_containers_running() {
    let mut node = Node::swarm();
    node.ok(&["service", "create", "-q", "-d", "--name", "web", "-p", "8080:80", "skep/hello"]);
    node.wait_running("web", 1);
    let before = pids(&node, "web");
    let elapsed = node.stop_daemon();
    time_budget(elapsed, Duration::from_secs(5));
    assert!(node.get("127.0.0.1:8080").is_some());
    node.start_daemon();
    assert_eq!(pids(&node, "web"), before);
}

#[test]
fn container_that_exits_while_the_daemon_is_down_is_replaced() {
    let mut node = Node::swarm();
    node.ok(&[
        "service",
        "create",
        "-q",
        "-d",
        "--name",
        "web",
        "--restart-delay",
        "0s",
        "skep/hello",
    ]);
    let old = node.wait_running("web", 1);
    node.kill_daemon();
    crate::services::lifecycle::kill(task_pid(&old[0]));
    node.start_daemon();
    node.wait("a replacement runs", || {
        let running = node.tasks("web", "running");
        (running.len() == 1 && running[0]["ID"] != old[0]["ID"]).then_some(())
    });
    let failed = node.tasks("web", "failed");
    assert_eq!(failed[0]["Status"]["Err"], "task: non-zero exit (137)");
}

/// Simulates power loss: kills all of the node's processes and removes its exec root.
pub(crate) fn power_cut(node: &mut Node) {
    node.kill_daemon();
    crate::node::kill_leftovers(&node.dir);
    run_checked(Command::new("ip").args(["netns", "del", &node.netns]));
    run_checked(Command::new("ip").args(["netns", "add", &node.netns]));
    run_checked(Command::new("ip").args(["-n", &node.netns, "link", "set", "lo", "up"]));
    std::fs::remove_dir_all(node.exec_root()).expect("exec root");
}

/// Power-cycles the node and returns how long its ten tasks took to run again.
fn reboot(node: &mut Node) -> Duration {
    power_cut(node);
    let start = Instant::now();
    node.start_daemon();
    node.wait("all run again", || {
        let running = node.tasks("web", "running");
        let alive = running
            .iter()
            .filter(|task| std::path::Path::new(&format!("/proc/{}", task_pid(task))).exists());
        (alive.count() == 10).then_some(())
    });
    start.elapsed()
}

#[test]
fn after_a_reboot_the_last_known_set_runs_again() {
    let mut node = Node::swarm();
    let start = Instant::now();
    let create = ["service", "create", "-q", "-d", "--name", "web", "--replicas", "10"];
    node.ok(&[&create[..], &["-p", "8080:80", "skep/hello"]].concat());
    node.wait_running("web", 10);
    // The budget applies to release builds. A debug build on a busy host is measured against the
    // time of the first start.
    let first = start.elapsed();
    let limit = if cfg!(debug_assertions) { RESTART_MAX.max(2 * first) } else { RESTART_MAX };
    let elapsed = reboot(&mut node);
    println!("ten tasks run {elapsed:.2?} after the daemon's start; the first time: {first:.2?}");
    time_budget(elapsed, limit);
    node.wait("a response", || node.get("127.0.0.1:8080"));
}

#[test]
fn a_full_disk_refuses_writes_and_recovers() {
    let mut node = Node::start_on_small_disk(400 << 20);
    node.ok(&["init", "--advertise-addr", "127.0.0.1"]);
    node.ok(&["service", "create", "-q", "-d", "--name", "web", "-p", "8080:80", "skep/hello"]);
    let spare = node.ok(&["service", "create", "-q", "-d", "--name", "spare", "skep/hello"]);
    node.wait_running("web", 1);
    node.wait_running("spare", 1);
    let before = pids(&node, "web");
    let ballast = node.data_root().join("ballast");
    node.fill_disk(&ballast);
    let output = node.wait("a write is refused", || {
        let output = node.skep(&["service", "create", "-q", "-d", "skep/hello"]);
        (output.code != 0).then_some(output)
    });
    assert!(output.err.contains("no space left"), "{output:?}");
    assert_eq!(pids(&node, "web"), before);
    assert!(node.get("127.0.0.1:8080").is_some());
    node.kill_daemon();
    node.start_daemon();
    assert_eq!(pids(&node, "web"), before, "a daemon starts on a full disk");
    node.ok(&["service", "rm", "spare"]);
    node.wait("its task is gone", || {
        let all = node.api("/tasks");
        let of_spare = |task: &serde_json::Value| task["ServiceID"] == spare;
        all.as_array().is_some_and(|tasks| !tasks.iter().any(of_spare)).then_some(())
    });
    node.fill_disk(&ballast);
    std::fs::remove_file(&ballast).expect("ballast");
    // A write fails with the node's own one if that began while the disk was full.
    node.wait("a write is accepted", || {
        (node.skep(&["service", "scale", "-d", "web=2"]).code == 0).then_some(())
    });
    node.wait_running("web", 2);
    node.fill_disk(&ballast);
    node.ok(&["leave", "--force"]);
    assert!(!node.data_root().join("node/identity").exists());
    assert_eq!(std::fs::read_dir(node.data_root().join("tasks")).expect("tasks").count(), 0);
}

#[test]
fn stopped_shim_blocks_neither_daemon_startup_nor_task_removal() {
    let mut node = Node::swarm();
    node.ok(&["service", "create", "-q", "-d", "--name", "web", "-p", "8080:80", "skep/hello"]);
    let create = ["service", "create", "-q", "-d", "--stop-grace-period", "1s", "--name", "stuck"];
    node.ok(&[&create[..], &["skep/hello"]].concat());
    node.wait_running("web", 1);
    let stuck = node.wait_running("stuck", 1);
    let web = pids(&node, "web");
    let dir = format!("/tasks/{} ", stuck[0]["ID"].as_str().expect("id"));
    let shim = crate::node::process_with(&["shim task ", &dir, &node.dir.display().to_string()]);
    let shim = nix::unistd::Pid::from_raw(shim.expect("a shim"));
    node.kill_daemon();
    nix::sys::signal::kill(shim, nix::sys::signal::Signal::SIGSTOP).expect("stop");
    let start = Instant::now();
    node.start_daemon();
    time_budget(start.elapsed(), Duration::from_secs(20));
    assert_eq!(pids(&node, "web"), web);
    node.wait_running("stuck", 1);
    node.ok(&["service", "rm", "stuck"]);
    node.wait("its shim and its task are gone", || {
        let gone = !std::path::Path::new(&format!("/proc/{shim}")).exists();
        let tasks = node.api("/tasks");
        let one_remains = tasks.as_array().is_some_and(|tasks| tasks.len() == 1);
        (gone && one_remains).then_some(())
    });
}

#[test]
fn init_fails_on_a_full_disk_and_succeeds_after_space_is_freed() {
    let node = Node::start_on_small_disk(400 << 20);
    let ballast = node.data_root().join("ballast");
    node.fill_disk(&ballast);
    let init = ["init", "--advertise-addr", "127.0.0.1"];
    let output = node.fails(&init);
    assert!(output.err.contains("o space left on device"), "{output:?}");
    std::fs::remove_file(ballast).expect("ballast");
    node.ok(&init);
    node.ok(&["service", "create", "-q", "-d", "--name", "web", "skep/hello"]);
    node.wait_running("web", 1);
}
