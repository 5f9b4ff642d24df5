//! Checks the effect of `service create` flags on the running container.

use std::process::Command;

use crate::node::Node;

/// Prints the container's settings from the inside.
const SCRIPT: &str = "id; echo host $(hostname); echo A=$A; pwd; echo files $(ulimit -n); \
    echo ports $(cat /proc/sys/net/ipv4/ip_unprivileged_port_start); \
    echo shell $$; busybox touch /x 2>&1; touch /scratch/x && echo scratch; \
    busybox grep CapBnd /proc/self/status; cat /etc/hosts /etc/resolv.conf; \
    busybox head -c 3 /dev/mine | busybox wc -c; echo end; sleep 1000";

#[test]
fn flags_are_applied_to_the_container() {
    let node = Node::swarm();
    node.load_busybox("busybox:1");
    let flags = "--name all --hostname h{{.Task.Slot}} --user app --group video --env A=b \
        --workdir /tmp --read-only --init --ulimit nofile=99:100 \
        --sysctl net.ipv4.ip_unprivileged_port_start=7 --cap-add NET_ADMIN --cap-drop CHOWN \
        --mount type=tmpfs,target=/scratch --host db:192.0.2.7 --dns 192.0.2.9 \
        --device /dev/zero:/dev/mine --restart-condition none";
    let args = ["service", "create", "-q", "-d"].into_iter().chain(flags.split_whitespace());
    let args: Vec<&str> = args.chain(["busybox:1", "sh", "-c", SCRIPT]).collect();
    node.ok(&args);
    let text = node.wait("the script finishes", || {
        let text = node.ok(&["service", "logs", "--raw", "all"]);
        text.ends_with("\nend").then_some(text)
    });
    for line in [
        "uid=1000(app) gid=1000(app) groups=44(video),1000(app)",
        "host h1",
        "A=b",
        "/tmp",
        "files 99",
        "ports 7",
        "touch: /x: Read-only file system",
        "scratch",
        // Docker's default capabilities, plus NET_ADMIN, minus CHOWN.
        "CapBnd:\t00000000a80435fa",
        "192.0.2.7\tdb",
        "nameserver 192.0.2.9",
        "3",
    ] {
        assert!(text.lines().any(|it| it == line), "{line:?} is not in\n{text}");
    }
    assert!(!text.contains("shell 1\n"), "the first process is the reaper: {text}");
}

#[test]
fn the_options_of_docker_run_are_set_shown_and_removed() {
    let node = Node::swarm();
    node.load_busybox("busybox:1");
    let run = |args: &str, tail: &[&str]| {
        node.ok(&args.split_whitespace().chain(tail.iter().copied()).collect::<Vec<_>>())
    };
    let env = node.dir.join("saved.env");
    std::fs::write(&env, "\u{feff}# für\rexport A=b\r").unwrap();
    let script = "echo $V $A $(ls /sys/class/net | busybox grep -E '^(eth|lo)') \
        $(busybox grep Seccomp: /proc/self/status); exec sleep 1000";
    run(
        "service create -qd --name all --init -e V=1 --network none --privileged --pid host \
         --ipc host --shm-size 1m --cpu-shares 512 --tmpfs /t:exec,uid=7 \
         --security-opt seccomp:unconfined --security-opt no-new-privileges --device-cgroup-rule",
        &["c 60:* r", "--env-file", env.to_str().unwrap(), "busybox:1", "sh", "-c", script],
    );
    std::fs::write(&env, "A='b'").unwrap();
    let create = ["service", "create", "-d", "--replicas", "0", "--env-file"];
    let output = node.skep(&[&create[..], &[env.to_str().unwrap(), "skep/hello"]].concat());
    assert!(output.code == 0 && output.err.contains("\"A\" includes its quotes"), "{output:?}");
    let wait_for = |line: &str| {
        node.wait(line, || run("service logs --raw all", &[]).contains(line).then_some(()));
    };
    wait_for("1 b lo Seccomp: 0");
    let expected = [
        " Privileged:\ttrue\n",
        " SecurityOpt:\tno-new-privileges, seccomp=unconfined\n",
        " PidMode:\thost\n",
        " IpcMode:\thost\n",
        " ShmSize:\t1MiB\n",
        " CpuShares:\t512\n",
        " DeviceCgroupRules:\tc 60:* r\n",
        "  Options:\texec,uid=7\n",
        "Networks: none\n",
    ];
    let pretty = run("service inspect --pretty all", &[]);
    assert!(expected.iter().all(|line| pretty.contains(line)), "{pretty}");

    run(
        "service update -qd --env-add V=2 --network-rm none --network-add bridge \
         --privileged=false --pid private --ipc private --shm-size 0 --cpu-shares 0 --tmpfs-rm /t \
         --security-opt-rm seccomp --security-opt-rm no-new-privileges --device-cgroup-rule-rm",
        &["c 60:* r", "all"],
    );
    wait_for("2 b eth0 lo Seccomp: 2");
    let pretty = run("service inspect --pretty all", &[]);
    let mut names = expected[..8].iter().filter_map(|line| line.split('\t').next());
    assert!(
        !names.any(|it| pretty.contains(it)) && pretty.contains("Networks: bridge"),
        "{pretty}"
    );
}

#[test]
fn unspecified_published_port_is_assigned_and_listed() {
    let node = Node::swarm();
    let create = ["service", "create", "-q", "-d", "--name"];
    node.ok(&[&create[..], &["every", "--publish", "80", "skep/hello"]].concat());
    node.ok(&[&create[..], &["own", "--publish", "mode=host,target=80", "skep/hello"]].concat());
    node.wait_running("own", 1);
    for (command, name, range) in [("ls", "every", 30_000..=32_767), ("ps", "own", 32_768..=65_535)]
    {
        let filter = format!("name={name}");
        let args = if command == "ls" { vec!["-f", &filter] } else { vec![name] };
        let table = [&["service", command, "--format", "{{.Ports}}"], &args[..]].concat();
        let table = node.ok(&table);
        let port = table.strip_prefix("*:").and_then(|text| text.strip_suffix("->80/tcp"));
        let port: u16 = port.and_then(|it| it.parse().ok()).unwrap_or_else(|| panic!("{table:?}"));
        assert!(range.contains(&port), "{name}: {port}");
        node.wait("a response", || node.get(&format!("127.0.0.1:{port}")));
    }
}

#[test]
fn generic_resource_is_assigned_to_one_task_at_a_time() {
    let flags = ["--node-generic-resource", "cam=front", "--node-generic-resource=ssd=2"];
    let node = Node::start_with(&flags);
    node.ok(&["init", "--advertise-addr", "127.0.0.1"]);
    node.load_busybox("busybox:1");
    let create = |name: &str, reserved: &str| {
        let args =
            ["service", "create", "-q", "-d", "--name", name, "--generic-resource", reserved];
        let device = ["--device", "/dev/null", "busybox:1", "sh", "-c"];
        let script = "echo $DOCKER_RESOURCE_CAM $DOCKER_RESOURCE_SSD; sleep 1000";
        node.ok(&[&args[..], &device, &[script]].concat());
    };
    create("one", "cam=1");
    create("disks", "ssd=2");
    let read_log = |name: &str| {
        node.wait("the task logs its resources", || {
            let text = node.ok(&["service", "logs", "--raw", name]);
            (!text.is_empty()).then_some(text)
        })
    };
    assert_eq!((read_log("one").as_str(), read_log("disks").as_str()), ("front", "2"));
    create("two", "cam=1");
    node.wait("the second task is pending", || {
        let table = node.ok(&["service", "ps", "--no-trunc", "two"]);
        table.contains("insufficient resources on 1 node").then_some(())
    });
    node.ok(&["service", "update", "-q", "-d", "--generic-resource-rm", "cam", "one"]);
    assert_eq!(read_log("two"), "front");
}

/// A device node on the host, removed on drop.
struct TestDevice(String);

impl TestDevice {
    fn new() -> Self {
        let path = format!("/dev/skep-test-{}", std::process::id());
        let status = Command::new("mknod").args([&path, "c", "1", "3"]).status();
        assert!(status.expect("mknod").success());
        Self(path)
    }
}

impl Drop for TestDevice {
    fn drop(&mut self) {
        std::fs::remove_file(&self.0).expect("the device");
    }
}

#[test]
fn scheduling_follows_device_hotplug() {
    let node = Node::swarm();
    let path = format!("/dev/skep-test-{}", std::process::id());
    let create = ["service", "create", "-q", "-d", "--name", "cam", "--device", &path];
    node.ok(&[&create[..], &["skep/hello"]].concat());
    let wait_for_error = |error: &str| {
        node.wait("the missing device is reported", || {
            let table = node.ok(&["service", "ps", "--no-trunc", "cam"]);
            table.contains(error).then_some(())
        });
    };
    wait_for_error("device not available on 1 node");
    let device = TestDevice::new();
    node.wait_running("cam", 1);
    drop(device);
    wait_for_error("waiting for device");
    assert_eq!(node.ok(&["service", "ls", "--format={{.Replicas}}"]), "0/1");
}

#[test]
fn create_and_update_refuse_a_setting_that_would_reject_every_task() {
    let node = Node::swarm();
    node.ok(&["service", "create", "-d", "--name=web", "--replicas=0", "skep/hello"]);
    for (verb, target) in [("create", "skep/hello"), ("update", "web")] {
        let args = ["service", verb, "-d", "--log-driver=local", "--log-opt=max-size=x", target];
        let error = node.fails(&args).err;
        assert!(error.contains("invalid value for max-size: x"), "{error}");
    }
}
