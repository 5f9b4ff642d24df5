//! Tests a container's environment, mounts, limits and privileges.
//!
//! `fixture.output` runs a container and returns its log. The image has the user `web` (33:34) and
//! files under `/data`. Capability mask `a80425fb` is Docker's default, and `200000` is
//! `CAP_SYS_ADMIN`. An exit code of 128 + N means that signal N killed the process.

use skep_host::data::volume::Volumes;
use skep_model::service::{Device, Labels, Mount, MountKind, Propagation, Ulimit};

use super::{RuntimeFixture, strings, task};

fn mount(target: &str, read_only: bool, kind: MountKind) -> Mount {
    Mount::new(target.into(), read_only, kind)
}

fn bind(source: &std::path::Path) -> MountKind {
    MountKind::Bind {
        source: source.to_str().unwrap().into(),
        propagation: Propagation::Rprivate,
        non_recursive: false,
    }
}

fn volume(name: &str) -> MountKind {
    MountKind::Volume {
        name: name.into(),
        labels: Labels::new(),
        no_copy: false,
        subpath: String::new(),
    }
}

#[test]
fn defaults_are_dockers() {
    let fixture = RuntimeFixture::new();
    let script = "grep -E 'Cap(Bnd|Eff|Inh|Amb)|NoNewPrivs|Seccomp:' /proc/self/status; \
        id; pwd; hostname; cat /etc/hostname /etc/resolv.conf; env | sort; \
        cat /proc/self/oom_score_adj; ls /proc/self/fd | wc -l; \
        cat /proc/kcore | wc -c; ls /sys/firmware | wc -l; \
        echo x > /proc/sys/kernel/hostname || echo ro; mount -t tmpfs x /tmp || echo no mount; \
        unshare -m true || echo no unshare; df -k /dev/shm | tail -1; ulimit -c; \
        head -c 1 /dev/zero | wc -c; cat /dev/kmsg || echo no kmsg; \
        echo port $(cat /proc/sys/net/ipv4/ip_unprivileged_port_start)";
    let text = fixture.output(task(1), &fixture.shell(script));
    for expected in [
        "CapBnd:\t00000000a80425fb",
        "CapEff:\t00000000a80425fb",
        "CapInh:\t0000000000000000",
        "CapAmb:\t0000000000000000",
        "NoNewPrivs:\t0",
        "Seccomp:\t2",
        "uid=0(root) gid=0(root) groups=0(root)",
        &format!("\n/\n{0}\n{0}\nnameserver 10.9.8.7\n", task(1).short()),
        &format!("HOME=/root\nHOSTNAME={}\nPATH=/usr/local/sbin:", task(1).short()),
        "SHLVL=1\n0\n4\n",
        "ro\n",
        "no mount\n",
        "no unshare\n",
        "65536",
        "no kmsg\n",
        "\n1\n",
        "port 0\n",
    ] {
        assert!(text.contains(expected), "{expected:?} is not in {text}");
    }
}

#[test]
fn users_groups_and_working_directory() {
    let fixture = RuntimeFixture::new();
    let mut inputs = fixture.shell("id; pwd; grep CapEff /proc/self/status; echo hi > /dev/stderr");
    inputs.container.user = "web".into();
    inputs.container.groups = strings(&["gpio", "5"]);
    inputs.container.dir = "/made/here".into();
    let text = fixture.output(task(1), &inputs);
    assert!(text.contains("uid=33(web) gid=34(web)"), "{text}");
    assert!(text.contains("groups=5,34(web),44(video),997(gpio)"), "{text}");
    assert!(text.contains("\n/made/here\nCapEff:\t0000000000000000\nhi\n"), "{text}");

    let mut inputs = fixture.shell("id");
    inputs.image.user = "1234:5678".into();
    assert!(fixture.output(task(2), &inputs).contains("uid=1234 gid=5678 groups=5678"));
    inputs.container.user = "nobody-here".into();
    let err = fixture.launch(task(3), &inputs).unwrap_err().to_string();
    assert_eq!(err, "unable to find user nobody-here: no matching entries in passwd file");
}

#[test]
fn hostile_image_cannot_escape_its_root() {
    let fixture = RuntimeFixture::new();
    let passwd = fixture.image().join("etc/passwd");
    std::fs::remove_file(&passwd).unwrap();
    std::os::unix::fs::symlink("/../../../../etc/shadow", &passwd).unwrap();
    let mut inputs = fixture.inputs(&["true"]);
    inputs.container.user = "daemon".into();
    assert!(fixture.launch(task(1), &inputs).unwrap_err().to_string().contains("unable to find"));
    std::fs::remove_file(&passwd).unwrap();
    nix::unistd::mkfifo(&passwd, nix::sys::stat::Mode::S_IRWXU).unwrap();
    let err = fixture.launch(task(2), &inputs).unwrap_err().to_string();
    assert!(err.contains("not a regular file"), "{err}");
    std::fs::remove_file(&passwd).unwrap();
    std::os::unix::fs::symlink("/proc/self/fd/7", fixture.image().join("link")).unwrap();
    let mut inputs = fixture.inputs(&["true"]);
    inputs.image.workdir = "/link/../x".into();
    let err = fixture.launch(task(3), &inputs).unwrap_err().to_string();
    assert!(err.contains("leads to /proc"), "{err}");
    // A volume whose target is a symlink out of the image is not populated from the host.
    std::os::unix::fs::symlink("/../../etc", fixture.image().join("out")).unwrap();
    let mut inputs = fixture.shell("ls -A /out | wc -l; ls /etc");
    inputs.container.mounts = vec![mount("/out", false, volume("hostile"))];
    fixture.output(task(4), &inputs);
    let filled = fixture.config.data_root.join("volumes/hostile/_data");
    assert!(!filled.join("shadow").exists());
}

#[test]
fn capabilities_seccomp_and_privileges() {
    let fixture = RuntimeFixture::new();
    let mut inputs = fixture.shell(
        "grep -E 'CapEff|NoNewPrivs' /proc/self/status; mount -t tmpfs x /tmp && echo mounted",
    );
    inputs.container.cap_add = strings(&["SYS_ADMIN"]);
    inputs.container.cap_drop = strings(&["ALL"]);
    inputs.container.no_new_privileges = true;
    inputs.container.oom_score_adj = 321;
    let text = fixture.output(task(1), &inputs);
    assert!(text.contains("CapEff:\t0000000000200000\nNoNewPrivs:\t1\nmounted\n"), "{text}");
    inputs.container.command = strings(&["cat", "/proc/self/oom_score_adj"]);
    assert_eq!(fixture.output(task(2), &inputs), "321\n");
    inputs.container.cap_add = strings(&["NOPE"]);
    assert!(fixture.launch(task(3), &inputs).is_err());
}

#[test]
fn mounts_of_every_kind() {
    let fixture = RuntimeFixture::new();
    let outside = fixture.base.join("outside");
    std::fs::create_dir_all(outside.join("sub")).unwrap();
    std::fs::write(outside.join("there"), "there\n").unwrap();
    let script = "cat /b/there; echo new > /b/new; echo x > /r/no || echo read only; \
        stat -c %a /t; df -k /t | tail -1; echo x > /t/x && cat /v/file /v/sub/deep; \
        stat -c '%u %g %N' /v /v/link; echo changed > /v/file; ls /v2; cat /b2/only";
    std::fs::write(outside.join("sub/only"), "only\n").unwrap();
    let mut inputs = fixture.shell(script);
    // The volume is mounted where the image has files: it gets a copy of them.
    std::fs::create_dir(fixture.image().join("v")).unwrap();
    std::fs::remove_dir(fixture.image().join("v")).unwrap();
    std::fs::rename(fixture.image().join("data"), fixture.image().join("v")).unwrap();
    let tmpfs = MountKind::Tmpfs { size_bytes: 1 << 20, mode: 0o750 };
    inputs.container.mounts = vec![
        mount("/b2", false, bind(&outside.join("sub"))),
        mount("/b", false, bind(&outside)),
        mount("/r", true, bind(&outside)),
        mount("/t", false, tmpfs),
        mount("/v", false, volume("vol")),
        mount("/v2", false, volume("")),
    ];
    let text = fixture.output(task(1), &inputs);
    let expected = "there\n";
    assert!(text.starts_with(expected), "{text}");
    for expected in
        ["read only\n", "750\n", "1024", "from the image\ndeep\n", "33 34 /v\n", "only\n"]
    {
        assert!(text.contains(expected), "{expected:?} is not in {text}");
    }
    assert_eq!(std::fs::read_to_string(outside.join("new")).unwrap(), "new\n");
    let names: Vec<String> =
        fixture.volumes.list().unwrap().into_iter().map(|volume| volume.name).collect();
    let anonymous = Volumes::anonymous_name(task(1), "/v2");
    assert_eq!(names, [anonymous.as_str(), "vol"]);
    fixture.runtime().remove(task(1)).unwrap();
    assert_eq!(fixture.volumes.list().unwrap().len(), 1, "the anonymous volume is removed");
    // The second user sees what the first one wrote, not the image's.
    let mut inputs = fixture.shell("cat /v/file");
    inputs.container.mounts = vec![mount("/v", true, volume("vol"))];
    assert_eq!(fixture.output(task(2), &inputs), "changed\n");
    // An exited container does not block the removal.
    fixture.volumes.remove(&"vol".into(), fixture.runtime()).unwrap();
    assert_eq!(fixture.volumes.list().unwrap(), []);
    fixture.runtime().remove(task(2)).unwrap();
}

#[test]
fn volume_on_a_separate_file_system_is_populated() {
    let fixture = RuntimeFixture::new();
    let mut inputs = fixture.shell("cat /data/file; ls /data");
    inputs.container.mounts = vec![mount("/data", false, volume("own"))];
    let mountpoint =
        fixture.volumes.create(&"own".into(), &Labels::new(), &Labels::new()).unwrap().mountpoint;
    let (tmpfs, flags) = (Some("tmpfs"), nix::mount::MsFlags::empty());
    nix::mount::mount(tmpfs, &mountpoint, tmpfs, flags, None::<&str>).unwrap();
    let text = fixture.output(task(1), &inputs);
    fixture.runtime().remove(task(1)).unwrap();
    nix::mount::umount(&mountpoint).unwrap();
    assert_eq!(text, "from the image\nfile\nlink\nsub\n");
}

#[test]
fn bad_mounts_are_refused_and_change_nothing() {
    let fixture = RuntimeFixture::new();
    let refuse = |mount: Mount| {
        let mut inputs = fixture.inputs(&["true"]);
        inputs.container.mounts = vec![mount];
        fixture.launch(task(1), &inputs).unwrap_err().to_string()
    };
    let missing = fixture.base.join("gone");
    assert_eq!(
        refuse(mount("/x", false, bind(&missing))),
        format!(
            "invalid mount config for type \"bind\": bind source path does not exist: {}",
            missing.display()
        )
    );
    assert!(refuse(mount("/", false, volume("ab"))).contains("destination can't be '/'"));
    assert!(refuse(mount("/a/../..", false, volume("ab"))).contains("destination can't be"));
    assert!(refuse(mount("/x", false, volume("../up"))).contains("invalid characters"));
    assert_eq!(fixture.volumes.list().unwrap(), Vec::new());
}

#[test]
fn read_only_root() {
    let fixture = RuntimeFixture::new();
    let script = "exec 2> /dev/null; echo x > /file || echo ro; echo x > /etc/hosts || echo ro; \
        echo x > /dev/shm/x && cat /dev/shm/x; echo x > /t/x && echo tmp";
    let mut inputs = fixture.shell(script);
    inputs.container.read_only = true;
    inputs.container.mounts = vec![mount("/t", false, MountKind::Tmpfs { size_bytes: 0, mode: 0 })];
    std::fs::create_dir(fixture.image().join("t")).unwrap();
    let text = fixture.output(task(1), &inputs);
    assert!(text.contains("ro\nro\nx\ntmp\n"), "{text}");
}

#[test]
fn limits_of_the_cgroup_and_of_processes() {
    let fixture = RuntimeFixture::new();
    let script = "ulimit -n; ulimit -Hn; cat /proc/sys/net/ipv4/ip_forward; cat /proc/sys/kernel/msgmax; \
        i=0; while [ $i -lt 20 ]; do sleep 5 & i=$((i+1)); done 2>/dev/null; sleep 0.2; jobs | wc -l";
    let mut inputs = fixture.shell(script);
    inputs.container.ulimits = vec![Ulimit { name: "nofile".into(), soft: 99, hard: 100 }];
    inputs.container.sysctls.insert("net.ipv4.ip_forward".into(), "1".into());
    inputs.container.sysctls.insert("kernel.msgmax".into(), "12345".into());
    inputs.resources.limit_pids = 10;
    inputs.resources.limit_nano_cpus = 500_000_000;
    inputs.resources.limit_memory_bytes = 64 << 20;
    fixture.launch(task(1), &inputs).unwrap();
    let exit = fixture.wait(task(1));
    let text = fixture.log(task(1));
    assert!(text.starts_with("99\n100\n1\n12345\n"), "{text}");
    assert_ne!((exit.code, text.lines().last()), (0, Some("20")), "forks must fail: {text}");
    let path = fixture.runtime().cgroups().path(&task(1).to_string());
    let is_v2 = std::fs::exists("/sys/fs/cgroup/cgroup.controllers").unwrap();
    for (controller, v1_file, v2_file, expected) in [
        ("cpu", "cpu.cfs_quota_us", "cpu.max", "50000"),
        ("memory", "memory.limit_in_bytes", "memory.max", "67108864"),
        ("pids", "pids.max", "pids.max", "10"),
    ] {
        let (controller, file) = if is_v2 { ("", v2_file) } else { (controller, v1_file) };
        let path = format!("/sys/fs/cgroup/{controller}{path}/{file}");
        let value = std::fs::read_to_string(&path).expect(&path);
        assert_eq!(value.split_whitespace().next(), Some(expected), "{path}");
    }
}

#[test]
fn devices() {
    let fixture = RuntimeFixture::new();
    let mut inputs = fixture
        .shell("ls -l /dev/mine; head -c 3 /dev/mine | wc -c; echo x > /dev/mine || echo no");
    inputs.container.devices = vec![Device {
        path_on_host: "/dev/zero".into(),
        path_in_container: "/dev/mine".into(),
        permissions: "rwm".into(),
    }];
    let text = fixture.output(task(1), &inputs);
    assert!(text.contains("1,   5") && text.contains("3\n"), "{text}");
    // A device that was not granted is unusable, even if the container can create its node.
    let mut inputs = fixture.shell("mknod /x c 10 229; cat /x || echo forbidden");
    assert!(fixture.output(task(2), &inputs).contains("forbidden"));
    inputs.container.devices = vec![Device {
        path_on_host: "/dev/nope".into(),
        path_in_container: String::new(),
        permissions: String::new(),
    }];
    let err = fixture.launch(task(3), &inputs).unwrap_err().to_string();
    assert!(err.contains("adding custom device \"/dev/nope\": no such file"), "{err}");
}

#[test]
fn init_reaps_zombies_and_forwards_signals() {
    let fixture = RuntimeFixture::new();
    let script = "trap 'echo term; exit 4' TERM; (sh -c 'sleep 0.1 & exit' &); sleep 0.5; \
        ps -o pid,stat,args; echo ready; while :; do sleep 0.05; done";
    let mut inputs = fixture.shell(script);
    inputs.container.init = Some(true);
    fixture.launch(task(1), &inputs).unwrap();
    super::wait_until("the script", || fixture.log(task(1)).contains("ready"));
    let text = fixture.log(task(1));
    assert!(text.contains("/sbin/docker-init -- sh -c"), "{text}");
    assert!(!text.contains("Z"), "a zombie is left: {text}");
    fixture.runtime().stop(task(1)).unwrap();
    assert_eq!(fixture.wait(task(1)).code, 4);
    assert!(fixture.log(task(1)).ends_with("term\n"));
    let mut inputs = fixture.shell("kill -9 $$");
    inputs.container.init = Some(true);
    assert_eq!(fixture.run(task(2), &inputs).code, 137);
}

#[test]
fn init_forwards_and_reports_real_time_signals() {
    let fixture = RuntimeFixture::new();
    let script = "trap 'echo got; exit 5' 34; echo ready; while :; do sleep 0.05; done";
    let mut inputs = fixture.shell(script);
    inputs.container.init = Some(true);
    fixture.launch(task(1), &inputs).unwrap();
    super::wait_until("the trap", || fixture.log(task(1)).contains("ready"));
    assert!(fixture.runtime().signal(task(1), 34).unwrap());
    assert_eq!(fixture.wait(task(1)).code, 5);
    assert!(fixture.log(task(1)).ends_with("got\n"));
    let mut inputs = fixture.shell("kill -40 $$");
    inputs.container.init = Some(true);
    assert_eq!(fixture.run(task(2), &inputs).code, 168);
}

#[test]
fn init_reports_exec_errors() {
    let fixture = RuntimeFixture::new();
    let cases =
        [("nope", "No such file or directory", 127), ("/etc/passwd", "Permission denied", 126)];
    for (n, (program, reason, code)) in (1..).zip(cases) {
        let mut inputs = fixture.inputs(&[program]);
        inputs.container.init = Some(true);
        assert_eq!(fixture.run(task(n), &inputs).code, code);
        assert_eq!(fixture.log(task(n)), format!("exec {program} failed: {reason}\n"));
    }
}

#[test]
fn terminals() {
    let fixture = RuntimeFixture::new();
    let mut inputs = fixture.shell("tty; echo err >&2; echo $TERM");
    inputs.container.tty = true;
    assert_eq!(fixture.output(task(1), &inputs), "/dev/pts/0\r\nerr\r\nxterm\r\n");
}
