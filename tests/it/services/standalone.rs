//! `skep run` and the other commands for single containers.

use std::path::Path;

use crate::daemon::crash_recovery::power_cut;
use crate::node::{Node, SKEP};
use crate::terminal::Terminal;

/// The text after ` $ ` becomes the arguments `sh -c TEXT`.
pub(crate) fn words(line: &str) -> Vec<&str> {
    let mut parts = line.splitn(2, " $ ");
    parts.next().unwrap().split(' ').chain(parts.flat_map(|script| ["sh", "-c", script])).collect()
}

#[test]
fn run_has_dockers_streams_and_exit_codes() {
    let node = Node::swarm();
    node.load_busybox("box:1");
    let output = node.skep(&words(
        "run --rm -e A=$b{{c}} -u 7 -v /x box:1 $ echo $A $(id -u); echo e >&2; exit 9",
    ));
    assert_eq!((output.code, output.out.trim(), output.err.trim()), (9, "$b{{c}} 7", "e"));
    let input: Vec<u8> = (0..=255).cycle().take(1 << 20).collect();
    let mut cat = node.command(SKEP);
    cat.args(words("run --rm -i box:1 cat /dev/stdin")).stdin(node.input(&input));
    assert!(cat.output().unwrap().stdout == input);
    for (line, code, text) in [
        ("run --rm box:1 nothing", 127, "not found"),
        ("run box:1 /bin", 126, "/bin"),
        ("run -m much box:1", 125, "a size"),
        ("run --net typo box:1", 125, "typo"),
        ("run --pull never other:1", 125, "other:1"),
    ] {
        let output = node.skep(&words(line));
        assert!(output.code == code && output.err.contains(text), "{line}: {output:?}");
    }
    assert_eq!(node.ok(&words("run -d --rm box:1 true")).len(), 25);
    for line in ["service ls -q", "ps -aq", "volume ls -q"] {
        node.wait(line, || node.ok(&words(line)).is_empty().then_some(()));
    }
}

#[test]
fn a_container_is_created_started_attached_and_removed() {
    let node = Node::swarm();
    node.load_busybox("box:1");
    let ok = |line: &str| node.ok(&words(line));
    let id = ok("create --name My.job box:1 $ echo >>/runs; wc -l </runs");
    assert_eq!(ok("ps -a --format {{.Names}}={{.State}}"), "My.job=created");
    assert_eq!(ok("logs My.job"), "");
    assert!(node.fails(&words("create --name My.job box:1")).err.contains("skep rm -f My.job"));
    assert_eq!([ok(&format!("start -a {id}")), ok("wait My.job")], ["1", "0"]);
    assert_eq!([ok("start -a My.job"), ok("wait My.job")], ["2", "0"]);
    assert_eq!([ok("logs My.job"), ok("ps -aq --no-trunc")], ["1\n2", &id]);

    let args = words("run -it --name shell -p 8080:80 box:1 sh");
    let mut terminal = Terminal::new(&node, Path::new(SKEP), &args);
    terminal.wait_for("#");
    terminal.send_keys("A=4; stty size\n");
    terminal.wait_for("31 97");
    terminal.send_keys("\x10\x11");
    assert_eq!(terminal.wait_exit_code(), 0);
    assert!(ok("port shell").starts_with("80/tcp -> 0.0.0.0:8080"));
    assert!(node.fails(&words("rm shell")).err.contains("is running"));
    let terminal = Terminal::new(&node, Path::new(SKEP), &["attach", "shell"]);
    terminal.send_keys("exit $A\n");
    assert_eq!(terminal.wait_exit_code(), 4);
    assert_eq!(ok("wait shell"), "4");
    ok("start shell");
    ok("pause shell");
    assert_eq!(ok("ps --filter status=paused --format {{.Names}}"), "shell");
    assert_eq!(ok("rm -f shell My.job missing"), "shell\nMy.job");
    let containers = node.data_root().join("containers");
    node.wait("the removal", || containers.read_dir().unwrap().next().is_none().then_some(()));
}

#[test]
fn an_upgrade_script_finds_and_replaces_its_own_container() {
    let node = Node::swarm();
    node.load_busybox("box:1");
    let ok = |line: &str| node.ok(&words(line));
    let run = |name| {
        ok(&format!("run -d --name {name} --stop-signal KILL -v data:/data box:1 sleep 1000"))
    };
    let id = run("app");
    run("worker");
    assert_eq!(ok(&format!("ps -qf name={id:.4}")), "");
    for verb in ["restart", "stop", "rm"] {
        ok(&format!("{verb} {id}"));
    }
    assert_ne!(run("app"), id);
    let id = ok("run -d --rm --stop-signal KILL box:1 sleep 1000");
    ok(&format!("stop {id}"));
    let error = node.skep(&["rm", &id]).err;
    assert!(error.is_empty() || error.contains("No such container"), "{error}");
    ok("stop app worker");
    assert!(node.fails(&words("volume rm data")).err.contains("in use by service run-"));
}

#[test]
fn ps_shows_a_crash_loop_until_it_is_stopped() {
    let node = Node::swarm();
    node.load_busybox("box:1");
    node.ok(&words("run -d --name loop --restart always box:1 false"));
    let status = || node.ok(&words("ps --format {{.Status}}"));
    node.wait("the restart delay", || status().find("Restarting (1)"));
    node.ok(&words("stop loop"));
    assert_eq!(status(), "");
}

#[test]
fn a_power_cut_removes_only_a_container_with_rm() {
    let mut node = Node::swarm();
    node.load_busybox("box:1");
    node.ok(&words("run -d --name kept box:1 sleep 1000"));
    node.ok(&words("run -d --rm box:1 sleep 1000"));
    power_cut(&mut node);
    node.start_daemon();
    let services = || node.ok(&words("service ls --format {{.Name}}"));
    node.wait("the removal", || (services() == "run-kept_container").then_some(()));
}

#[test]
fn cp_reaches_the_layer_and_the_mounts_of_a_container_that_does_not_run() {
    let mut node = Node::swarm();
    node.load_busybox("box:1");
    let dir = node.dir.join("files").display().to_string();
    std::fs::create_dir(&dir).unwrap();
    std::fs::write(format!("{dir}/in"), "a").unwrap();
    let ok = |line: &str| node.ok(&words(line));
    let mounts = format!("-v data:/data -v {dir}:/data/host:ro --tmpfs /run");
    let id =
        ok(&format!("create --name c {mounts} box:1 $ cat /in /data/in >>/data/out; echo ran"));
    ok(&format!("cp {dir}/in c:/"));
    ok(&format!("cp {dir}/in c:/data"));
    assert!(node.fails(&words(&format!("cp {dir}/in c:/data/host/b"))).err.contains("read-only"));
    assert_eq!(ok("ps -a --no-trunc --format {{.ID}}={{.State}}"), format!("{id}=created"));
    assert_eq!([ok("logs c"), ok("start -a c"), ok("wait c")], ["", "ran", "0"]);

    ok("run -d --name loop --restart on-failure box:1 cat /in");
    node.wait("the restart delay", || ok("ps --format {{.Status}}").find("Restarting"));
    ok(&format!("cp {dir}/in loop:/"));
    node.wait("the repair", || (ok("logs loop") == "a").then_some(()));

    power_cut(&mut node);
    node.start_daemon();
    node.ok(&words(&format!("cp c:/data {dir}-copy")));
    let read = |name| std::fs::read_to_string(format!("{dir}-copy/{name}")).unwrap();
    assert_eq!([read("out"), read("host/in")], ["aa", "a"]);
}

#[test]
fn only_a_running_container_holds_its_port() {
    let node = Node::swarm();
    node.load_busybox("box:1");
    let ok = |line: &str| node.ok(&words(line));
    let serve = |name: &str| {
        let script = format!("echo {name} >/index.html; exec busybox httpd -f");
        node.skep(&words(&format!(
            "run -d --name {name} --stop-signal KILL -p 8080:80 box:1 $ {script}"
        )))
    };
    let expect = |name| node.wait(name, || node.get("127.0.0.1:8080")?.find(name));
    ok("run -p 8080:80 box:1 true");
    assert_eq!(serve("old").code, 0);
    expect("old");
    assert!(serve("new").err.starts_with("port 8080/tcp is also published"));
    ok("stop old");
    assert_eq!(serve("new").code, 0);
    expect("new");
    assert!(node.fails(&words("start old")).err.contains("already in use"));
    ok("kill new");
    ok("start old");
    expect("old");
    assert_eq!(ok("container prune -f --filter until=1h"), "");
    assert_eq!(ok("container prune -f").lines().count(), 2);
    assert_eq!(ok("ps -a --format {{.Names}}"), "old");
}

#[test]
fn an_interrupt_cancels_a_run_that_has_not_started() {
    let node = Node::swarm();
    node.load_busybox("box:1");
    let mut run =
        node.command(SKEP).args(words("run --device /dev/absent box:1 true")).spawn().unwrap();
    let (status, pid) = (format!("/proc/{}/status", run.id()), run.id().to_string());
    node.wait("the wait for the start", || {
        std::fs::read_to_string(&status).ok()?.find("SigBlk:\t0000000000004002")
    });
    crate::node::run_checked(node.command("kill").arg(pid));
    assert_eq!((run.wait().unwrap().code(), &*node.ok(&words("service ls -q"))), (Some(130), ""));
}

#[test]
fn stop_works_on_a_full_disk() {
    let node = Node::start_on_small_disk(100 << 20);
    node.ok(&words("init --advertise-addr 127.0.0.1"));
    node.load_busybox("box:1");
    node.ok(&words("run -d --name app --restart always --stop-signal KILL box:1 sleep 1000"));
    node.fill_disk(&node.data_root().join("ballast"));
    let create = words("service create -d --replicas 0 skep/hello");
    node.wait("a refused write", || node.skep(&create).err.find("no space left"));
    node.ok(&words("stop app"));
    assert_eq!(node.ok(&words("ps -q")), "");
}

#[test]
fn containers_on_a_bridge_network_find_each_other() {
    let node = Node::swarm();
    node.load_busybox("box:1");
    node.ok(&words("network create -d bridge --subnet 10.77.0.0/24 net"));
    node.ok(&words("run -d --name db --net net --ip 10.77.0.9 --stop-signal KILL box:1 sleep 999"));
    assert!(
        node.ok(&words("run --rm --net net box:1 busybox nslookup -type=a db."))
            .contains("10.77.0.9")
    );
    assert_eq!(
        node.ok(&words("inspect -f {{.NetworkSettings.Networks.net.IPAMConfig.IPv4Address}} db")),
        "10.77.0.9"
    );
}

#[test]
fn a_volume_name_may_have_one_letter() {
    let node = Node::swarm();
    let file =
        "\n  db: {<<: *box, volumes: ['d:/d:ro', 'e:/e']}\nvolumes: {d: {external: true}, e: }";
    let project = crate::compose::projects::Project::new(&node, file);
    node.ok(&["run", "--rm", "-v", "d:/data", "busybox:1", "touch", "/data/file"]);
    assert_eq!(project.ok("run --rm db ls /d"), "file");
    node.ok(&["volume", "create", "c"]);
    assert_eq!(node.ok(&["volume", "ls", "-q"]), "app_e\nc\nd");
    node.ok(&["volume", "rm", "c"]);
}
