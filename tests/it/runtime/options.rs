//! The options of `docker run`, observed from inside containers. The scripts only read the host.

use std::collections::BTreeMap;
use std::process::{Child, Command};

use nix::sys::signal::{Signal, kill};
use nix::sys::stat::{Mode, SFlag, makedev, mknod};
use nix::unistd::Pid;
use skep_host::runtime::ProbeResult;
use skep_model::protocol::peer::ExecRequest;
use skep_model::service::{Confinement, ContainerOptions, Device, Mount, MountKind};

use super::{RuntimeFixture, TIMEOUT, processes, shim_pid, strings, task, wait_until};

/// A script that reports the container's isolation settings. `$HOST` lists the host's namespaces.
/// Prints `NAME=VALUE` lines. Major number 60 has no driver, so an allowed open fails with ENXIO.
const OBSERVE: &str = r#"
    status() { sed -n "s/^$1:\t//p" /proc/self/status; }
    access() { grep " $1 " /proc/mounts | tail -1 | cut -d' ' -f4 | cut -c1-2; }
    open() { mknod /dev/$1 c 60 $2; cat /dev/$1 2>&1 | grep -q permitted && echo no || echo yes; }
    echo caps=$(status CapEff); echo seccomp=$(status Seccomp)
    echo sys=$(access /sys); echo cgroup=$(access '/sys/fs/cgroup[^ ]*')
    echo masked=$(grep -q ' /proc/\(sys\|keys\) ' /proc/mounts && echo yes || echo no)
    echo kmsg=$(test -c /dev/kmsg && echo yes || echo no)
    echo device=$(open a 1) $(open b 2)
    echo shm=$(df -k /dev/shm | awk 'END { print $2 }')
    for ns in pid ipc; do
        echo $ns=$(echo "$HOST" | grep -qF $(readlink /proc/self/ns/$ns) && echo host || echo own)
    done
    echo shares=$(cat /sys/fs/cgroup/cpu/cpu.shares /sys/fs/cgroup/cpu.weight 2>/dev/null)
"#;

fn observe(
    fixture: &RuntimeFixture,
    n: u128,
    options: ContainerOptions,
) -> BTreeMap<String, String> {
    let mut inputs = fixture.shell(OBSERVE);
    let namespace = |name| std::fs::read_link(format!("/proc/self/ns/{name}")).unwrap();
    inputs.container.env = vec![format!("HOST={:?}", ["pid", "ipc"].map(namespace))];
    inputs.container.options = options;
    let text = fixture.output(task(n), &inputs);
    let pairs = text.lines().map(|line| line.split_once('=').unwrap_or_else(|| panic!("{text}")));
    pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
}

/// The capabilities that this host can grant.
fn all_capabilities() -> String {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    status.lines().find_map(|line| line.strip_prefix("CapBnd:\t")).unwrap().to_owned()
}

#[test]
fn each_option_changes_only_what_it_names() {
    let fixture = RuntimeFixture::new();
    let plain = ContainerOptions::default;
    let baseline = observe(&fixture, 1, plain());
    let unconfined = |it| ContainerOptions { unconfined: [it].into(), ..plain() };
    let caps = all_capabilities();
    let privileged =
        format!("caps={caps} cgroup=rw device=yes yes kmsg=yes masked=no seccomp=0 sys=rw");
    let rule = |rule: &str| ContainerOptions { device_rules: vec![rule.into()], ..plain() };
    let shm = nix::sys::statvfs::statvfs("/dev/shm").unwrap();
    let shm = (shm.blocks() * shm.fragment_size() / 1024).to_string();
    let ipc =
        if shm == baseline["shm"] { "ipc=host".into() } else { format!("ipc=host shm={shm}") };
    let shares = if baseline["shares"] == "1024" { "shares=2" } else { "shares=1" };
    let cases = [
        (ContainerOptions { privileged: true, ..plain() }, privileged.as_str()),
        (unconfined(Confinement::Seccomp), "seccomp=0"),
        (unconfined(Confinement::SystemPaths), "masked=no"),
        (rule("c 60:* r"), "device=yes yes"),
        (rule("a 60:2 r"), "device=no yes"),
        (ContainerOptions { shm_bytes: 1 << 20, ..plain() }, "shm=1024"),
        (ContainerOptions { host_pid: true, ..plain() }, "pid=host"),
        (ContainerOptions { host_ipc: true, ..plain() }, &ipc),
        (ContainerOptions { cpu_shares: 2, ..plain() }, shares),
    ];
    for (n, (options, expected)) in (2..).zip(cases) {
        let observed = observe(&fixture, n, options);
        let changed = observed.iter().filter(|(name, value)| baseline[*name] != **value);
        let changed: Vec<_> = changed.map(|(name, value)| format!("{name}={value}")).collect();
        assert_eq!(changed.join(" "), expected, "{baseline:?}");
    }
}

#[test]
fn tmpfs_options_open_stdin_and_device_directories() {
    let fixture = RuntimeFixture::new();
    let dir = fixture.base.join("devices");
    std::fs::create_dir_all(dir.join("bus/001")).unwrap();
    mknod(&dir.join("bus/001/zero"), SFlag::S_IFCHR, Mode::S_IRUSR, makedev(1, 5)).unwrap();
    std::os::unix::fs::symlink("bus/001/zero", dir.join("by-id")).unwrap();
    let mut inputs = fixture.shell(
        "cp /bin/busybox /t/true; /t/true 2>/dev/null; echo exec $?; stat -c '%u %a' /t; \
         timeout 0.2 cat; echo stdin $?; find /dev/all /dev/link -type c 2>/dev/null | sort; true",
    );
    let tmpfs = MountKind::Tmpfs { size_bytes: 0, mode: 0 };
    inputs.container.mounts = vec![Mount::new("/t".into(), false, tmpfs)];
    assert_eq!(fixture.output(task(1), &inputs), "exec 126\n0 1777\nstdin 0\n");

    let device = |source: &str, target: &str| Device {
        path_on_host: dir.join(source).display().to_string(),
        path_in_container: target.into(),
        permissions: "r".into(),
    };
    inputs.container.devices = vec![device("", "/dev/all/"), device("by-id", "/dev/link")];
    inputs.container.mounts[0].tmpfs_options = strings(&["exec", "uid=33", "mode=750"]);
    std::fs::create_dir(fixture.image().join("t")).unwrap();
    inputs.container.open_stdin = true;
    assert_eq!(
        fixture.output(task(2), &inputs).replace("Terminated\n", ""),
        "exec 0\n33 750\nstdin 143\n/dev/all/bus/001/zero\n/dev/all/by-id\n/dev/link\n"
    );
}

/// A process outside any container, which must outlive them.
struct Bystander(Child);

impl Drop for Bystander {
    fn drop(&mut self) {
        self.0.kill().unwrap();
        self.0.wait().unwrap();
    }
}

#[test]
fn in_the_hosts_pid_namespace_all_processes_of_a_task_end_with_it() {
    let fixture = RuntimeFixture::new();
    // The argument identifies the processes of this test.
    let seconds = format!("1000.{}", std::process::id());
    let sleep = format!("sleep {seconds}");
    let count = || processes().iter().filter(|(_, args)| args.trim() == sleep).count();
    let mut bystander = Bystander(Command::new("sleep").arg(&seconds).spawn().unwrap());
    let check = format!("grep -q 'CapEff:.{}' /proc/self/status", all_capabilities());
    for (n, ending) in (1..).zip(["stop", "stop with init", "kill", "shim dies"]) {
        let mut inputs = fixture.shell(&format!("(setsid {sleep} &); exec {sleep}"));
        inputs.container.options =
            ContainerOptions { host_pid: true, privileged: true, ..ContainerOptions::default() };
        inputs.container.init = Some(ending == "stop with init");
        fixture.launch(task(n), &inputs).unwrap();
        let probe = fixture
            .runtime()
            .run_health_check(task(n), &strings(&["sh", "-c", &check]), TIMEOUT)
            .unwrap();
        assert_eq!(probe, ProbeResult::Exited { code: 0, output: String::new() });
        let exec = ExecRequest {
            task: task(n),
            argv: strings(&["sh", "-c", &format!("{check} && exec {sleep}")]),
            env: Vec::new(),
            user: String::new(),
            workdir: String::new(),
            privileged: false,
            tty: false,
            window: None,
            stdin: false,
            detached: false,
        };
        let _exec = fixture.runtime().exec(&exec).unwrap();
        wait_until("three processes of the task", || count() == 4);
        match ending {
            "kill" => fixture.runtime().kill(task(n)).map(drop).unwrap(),
            "shim dies" => {
                kill(Pid::from_raw(shim_pid(&fixture, task(n))), Signal::SIGKILL).unwrap()
            }
            _ => fixture.runtime().stop(task(n)).map(drop).unwrap(),
        }
        fixture.wait(task(n));
        assert_eq!(count(), 1, "{ending}");
    }
    assert_eq!(bystander.0.try_wait().unwrap(), None);
}
