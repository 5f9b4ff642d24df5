//! Tests that a health probe, which enters its container without runc, has exactly the container's
//! restrictions and exposes nothing of the host.
//!
//! The durations in `sleep 4251` and `sleep 4252` only identify processes.

#![expect(unsafe_code, reason = "nix wraps neither file leases nor reading a seccomp filter")]

use std::fs::{self, File};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, PermissionsExt, symlink};
use std::path::PathBuf;
use std::process::{Command, Stdio};

use nix::libc;
use nix::sys::signal::{Signal, kill};
use nix::sys::statvfs::{FsFlags, statvfs};
use nix::sys::wait::{WaitPidFlag, waitpid};
use nix::unistd::Pid;
use skep_host::runtime::{ContainerInputs, ProbeResult};
use skep_model::service::{Confinement, Mount, MountKind, Propagation, Ulimit};

use super::{RuntimeFixture, TIMEOUT, processes, strings, task, wait_until};

/// Prints the state of the shell's process, with the probe's child cgroup as its parent.
const DESCRIBE: &str = r#"
    grep -E '^(Umask|Uid|Gid|Groups|Cap|NoNewPrivs|Seccomp|.*_allowed:)' /proc/self/status
    cat /proc/$$/oom_score_adj
    sed 's,/probe$,,; s,:/$,:,' /proc/$$/cgroup
    for ns in /proc/$$/ns/*; do readlink $ns; done
    tr '\0' '\n' </proc/$$/environ
    pwd -P; ls /; ls /proc/self/fd; cat; grep -o -m1 _ses.TASK /proc/keys
    [ "$(cut -d' ' -f6 /proc/$$/stat)" = $$ ] && echo session leader
    unshare -U true 2>/dev/null; echo unshare $?
"#;

fn probe(fixture: &RuntimeFixture, n: u128, argv: &[&str]) -> (i32, String) {
    match fixture.runtime().run_health_check(task(n), &strings(argv), TIMEOUT).unwrap() {
        ProbeResult::Exited { code, output } => (code, output),
        other => panic!("{other:?}"),
    }
}

/// Runs a script with `runc exec`, bypassing the fixture's log of runc calls.
fn runc_exec(fixture: &RuntimeFixture, n: u128, script: &str) -> String {
    let mut runc = Command::new("/usr/sbin/runc");
    runc.arg("--root").arg(fixture.config.exec_root.join("runc"));
    runc.args(["exec", &task(n).to_string(), "sh", "-c", script]).stdin(Stdio::null());
    let output = runc.output().unwrap();
    String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
}

fn runc_calls(fixture: &RuntimeFixture, text: &str) -> usize {
    fs::read_to_string(fixture.base.join("runc-calls")).unwrap().matches(text).count()
}

fn rootfs(fixture: &RuntimeFixture, n: u128) -> PathBuf {
    fixture.config.exec_root.join(format!("tasks/{}/rootfs", task(n)))
}

/// Waits for a process whose command line contains `text`, in the PID namespace of `init`.
fn find_process(init: u32, text: &str) -> Pid {
    let namespace = |pid: i64| fs::read_link(format!("/proc/{pid}/ns/pid")).ok();
    let mut found = None;
    wait_until(text, || {
        found = processes().into_iter().find(|(pid, args)| {
            args.contains(text) && namespace((*pid).into()) == namespace(init.into())
        });
        found.is_some()
    });
    Pid::from_raw(found.unwrap().0)
}

pub(super) fn seccomp_filter(pid: Pid) -> Vec<u64> {
    const SEIZE: libc::c_long = 0x4206;
    const INTERRUPT: libc::c_long = 0x4207;
    const GET_FILTER: libc::c_long = 0x420c;
    const DETACH: libc::c_long = 17;
    let ptrace = |request: libc::c_long, data: *mut u64| {
        let pid = libc::c_long::from(pid.as_raw());
        // SAFETY: only GET_FILTER uses `data`, and gets room for the longest filter.
        let result = unsafe { libc::syscall(libc::SYS_ptrace, request, pid, 0usize, data) };
        usize::try_from(nix::errno::Errno::result(result).unwrap()).unwrap()
    };
    let mut filter = vec![0; 4_096];
    ptrace(SEIZE, std::ptr::null_mut());
    ptrace(INTERRUPT, std::ptr::null_mut());
    waitpid(pid, Some(WaitPidFlag::__WALL)).unwrap();
    let count = ptrace(GET_FILTER, filter.as_mut_ptr());
    ptrace(DETACH, std::ptr::null_mut());
    filter.truncate(count);
    filter
}

/// Runs a classic BPF filter on `input`, the words of a `struct seccomp_data`.
pub(super) fn evaluate(filter: &[u64], input: [u32; 16]) -> u32 {
    let (mut next, mut value) = (0, 0);
    loop {
        let [code, _, if_true, if_false, constant @ ..] = filter[next].to_le_bytes();
        let constant = u32::from_le_bytes(constant);
        let jump = |condition| usize::from(if condition { if_true } else { if_false });
        next += 1;
        match code {
            0x20 => value = input[usize::try_from(constant / 4).unwrap()],
            0x54 => value &= constant,
            0x05 => next += usize::try_from(constant).unwrap(),
            0x15 => next += jump(value == constant),
            0x25 => next += jump(value > constant),
            0x35 => next += jump(value >= constant),
            0x45 => next += jump(value & constant != 0),
            0x06 => return constant,
            _ => panic!("unknown BPF instruction {code:#x}"),
        }
    }
}

/// The action of a process's filter for every system call of every ABI, with a few first arguments.
/// The filters themselves cannot be compared, because runc emits the ABIs in random order.
fn seccomp_actions(pid: Pid) -> Vec<u32> {
    const X86_64_I386_AARCH64_ARM: [u32; 4] = [0xc000_003e, 0x4000_0003, 0xc000_00b7, 0x4000_0028];
    const X32_BIT: u32 = 0x4000_0000;
    let filter = seccomp_filter(pid);
    let mut actions = Vec::new();
    for arch in X86_64_I386_AARCH64_ARM {
        for number in (0..600).flat_map(|number| [number, number | X32_BIT]) {
            for argument in [0, libc::AF_VSOCK, libc::CLONE_NEWUSER] {
                let mut input = [0; 16];
                (input[0], input[1], input[4]) = (number, arch, argument.cast_unsigned());
                actions.push(evaluate(&filter, input));
            }
        }
    }
    actions
}

/// Containers that differ in every setting that a probe must reproduce.
fn variants(fixture: &RuntimeFixture) -> [ContainerInputs; 5] {
    let mut all = [(); 5].map(|()| fixture.inputs(&["sleep", "1000"]));
    let [_, restricted, admin, privileged, unconfined] = &mut all;
    restricted.resources.limit_memory_bytes = 64 << 20;
    restricted.resources.limit_pids = 20;
    let spec = &mut restricted.container;
    (spec.user, spec.groups, spec.dir) = ("web".into(), strings(&["gpio"]), "/data/sub".into());
    (spec.no_new_privileges, spec.oom_score_adj, spec.init) = (true, 321, Some(true));
    spec.env = strings(&["HOME=", "COLOUR=dark green"]);
    let limit = |name: &str, soft, hard| Ulimit { name: name.into(), soft, hard };
    spec.ulimits = vec![limit("nofile", 100, 200), limit("core", 0, 5), limit("cpu", 60, -1)];
    let spec = &mut admin.container;
    (spec.cap_add, spec.cap_drop) = (strings(&["SYS_ADMIN", "BPF"]), strings(&["CHOWN"]));
    spec.env = strings(&["HOME=/tmp"]);
    let options = &mut privileged.container.options;
    (options.privileged, options.host_pid, options.host_ipc) = (true, true, true);
    unconfined.container.user = "12:34".into();
    unconfined.container.options.unconfined =
        [Confinement::Seccomp, Confinement::SystemPaths].into();
    all
}

#[test]
fn probe_has_the_same_state_as_runc_exec() {
    let fixture = RuntimeFixture::new();
    for (n, inputs) in (1..).zip(variants(&fixture)) {
        let init = fixture.launch(task(n), &inputs).unwrap();
        let script = DESCRIBE.replace("TASK", &task(n).to_string());
        let expected = runc_exec(&fixture, n, &script);
        assert!(expected.contains("CapBnd") && expected.contains("session leader"), "{expected}");
        assert_eq!(probe(&fixture, n, &["sh", "-c", &script]), (0, expected), "container {n}");
        // `runc exec` is no reference for these two. Some versions sometimes raise the limit of
        // open files, and all pass on the signals that this process ignores.
        let limits = fs::read_to_string(format!("/proc/{init}/limits")).unwrap();
        assert_eq!(probe(&fixture, n, &["cat", "/proc/self/limits"]), (0, limits), "container {n}");
        let signals =
            probe(&fixture, n, &["grep", "-Ec", "^Sig(Blk|Ign):.0+$", "/proc/self/status"]);
        assert_eq!(signals, (0, "2\n".to_owned()), "container {n}");
        let reopen = ["sh", "-c", "cat /dev/stdin && echo 1 >/dev/stdout && echo 2 >/dev/stderr"];
        assert_eq!(probe(&fixture, n, &reopen), (0, "1\n2\n".to_owned()), "container {n}");
        if inputs.container.options.privileged || !inputs.container.options.unconfined.is_empty() {
            continue;
        }
        std::thread::scope(|scope| {
            let result = scope.spawn(|| probe(&fixture, n, &["sleep", "4251"]));
            let pid = find_process(init, "sleep 4251");
            let actions = seccomp_actions(pid);
            kill(pid, Signal::SIGTERM).unwrap();
            assert_eq!(result.join().unwrap().0, 143);
            let allowed = actions.iter().filter(|it| **it == libc::SECCOMP_RET_ALLOW).count();
            assert!((600..actions.len() / 2).contains(&allowed), "{allowed} calls are allowed");
            assert!(actions == seccomp_actions(Pid::from_raw(init.cast_signed())), "container {n}");
        });
    }
    assert_eq!(runc_calls(&fixture, " exec "), 0, "no probe may fall back to runc");
    assert_eq!(runc_calls(&fixture, "seccomp/pid"), 2, "one scratch container for each profile");
    assert!(!fixture.config.exec_root.join("runc/seccomp").exists());
}

#[test]
fn probe_and_its_reaper_count_as_processes_of_the_container() {
    let fixture = RuntimeFixture::new();
    let mut inputs = fixture.inputs(&["sleep", "1000"]);
    inputs.resources.limit_pids = 20;
    fixture.launch(task(1), &inputs).unwrap();
    let script = "sleep 0.2; for i in $(seq 30); do sleep 4252 & echo $i; done";
    let (code, output) = probe(&fixture, 1, &["sh", "-c", script]);
    // The container's first process, the reaper and the shell are the other three.
    assert!(code != 0 && output.contains("\n17\nsh: can't fork"), "{output}");
    assert_eq!(runc_calls(&fixture, " exec "), 0, "no probe may fall back to runc");
}

#[test]
fn probe_cannot_run_the_hosts_binary_or_leave_the_root() {
    let fixture = RuntimeFixture::new();
    let mut inputs = fixture.inputs(&["sleep", "1000"]);
    inputs.container.dir = "/data/sub".into();
    inputs.container.options.host_pid = true;
    fixture.launch(task(1), &inputs).unwrap();
    let root = rootfs(&fixture, 1);
    // Written in the container, so that no thread of this process holds it open (ETXTBSY).
    runc_exec(&fixture, 1, "echo '#!/proc/self/exe --version' >/bin/check; chmod +x /bin/check");
    for program in ["/proc/self/exe", "check"] {
        let denied = format!("exec {program:?} failed: Permission denied\n");
        assert_eq!(probe(&fixture, 1, &[program, "--version"]), (255, denied));
    }

    // In the host's PID namespace, a link through /proc leads to the host's files.
    let host_dir = format!("/proc/{}/root{}", std::process::id(), fixture.base.display());
    fs::write(fixture.base.join("passwd"), "root:x:0:0::/from-the-host:\n").unwrap();
    fs::remove_file(root.join("etc/passwd")).unwrap();
    symlink(format!("{host_dir}/passwd"), root.join("etc/passwd")).unwrap();
    assert_eq!(probe(&fixture, 1, &["sh", "-c", "echo $HOME"]), (0, "/\n".to_owned()));
    fs::remove_dir_all(root.join("data/sub")).unwrap();
    symlink(host_dir, root.join("data/sub")).unwrap();
    let (code, output) = probe(&fixture, 1, &["ls"]);
    assert!(code == 255 && output.ends_with("it is outside the container's root\n"), "{output}");
    assert_eq!(runc_calls(&fixture, " exec "), 0, "no probe may fall back to runc");
}

/// Takes a write lease, which blocks every other open of the file until it is closed.
fn take_lease(path: &std::path::Path) -> File {
    const F_SETSIG: libc::c_int = 10;
    let file = File::open(path).unwrap();
    // SAFETY: these commands take only integers.
    let fcntl =
        |command, value: libc::c_int| unsafe { libc::fcntl(file.as_raw_fd(), command, value) };
    // The default signal for a blocked open would terminate this process.
    assert_eq!(fcntl(F_SETSIG, libc::SIGURG), 0);
    wait_until("the lease", || fcntl(libc::F_SETLEASE, libc::F_WRLCK) == 0);
    file
}

/// Whether the writable memory of a process contains `text`.
fn memory_contains(pid: Pid, text: &str) -> bool {
    let memory = File::open(format!("/proc/{pid}/mem")).unwrap();
    let maps = fs::read_to_string(format!("/proc/{pid}/maps")).unwrap();
    maps.lines().filter(|line| line.contains(" rw")).any(|line| {
        let mut bounds = line.split(['-', ' ']).map(|hex| u64::from_str_radix(hex, 16).unwrap());
        let (start, end) = (bounds.next().unwrap(), bounds.next().unwrap());
        let mut bytes = vec![0; usize::try_from(end - start).unwrap()];
        memory.read_exact_at(&mut bytes, start).unwrap();
        bytes.windows(text.len()).any(|window| window == text.as_bytes())
    })
}

/// A lease on the probe's program holds the process inside `execve`, while it still runs skep.
#[test]
fn entering_process_exposes_nothing_of_the_host() {
    let fixture = RuntimeFixture::new();
    let program = fixture.base.join("check");
    fs::write(&program, "#!/bin/sh\necho done\n").unwrap();
    fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
    let mut inputs = fixture.inputs(&["sleep", "1000"]);
    inputs.container.env = strings(&["COLOUR=dark green"]);
    let source = program.display().to_string();
    let bind =
        MountKind::Bind { source, propagation: Propagation::default(), non_recursive: false };
    inputs.container.mounts = vec![Mount::new("/check".into(), true, bind)];
    let init = fixture.launch(task(1), &inputs).unwrap();
    // This process has the role of the daemon.
    let secret = format!("secret of the daemon {init}");
    std::thread::scope(|scope| {
        let lease = take_lease(&program);
        let result = scope.spawn(|| probe(&fixture, 1, &["/check"]));
        let first = find_process(init, "shim probe");
        let children =
            || fs::read_to_string(format!("/proc/{first}/task/{first}/children")).unwrap();
        wait_until("the reaper forks the probe", || !children().is_empty());
        let pid = Pid::from_raw(children().trim().parse().unwrap());

        let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
        let inner_pid = status.lines().find(|line| line.starts_with("NSpid")).unwrap();
        let inner_pid = inner_pid.split_whitespace().last().unwrap();
        let script = format!(
            "cd /proc/{inner_pid} && for f in exe mem environ fd/0 root/bin/sh; do head -c1 $f; done"
        );
        let output = runc_exec(&fixture, 1, &script);
        assert_eq!(output.matches("Permission denied").count(), 5, "{output}");

        // A container with CAP_SYS_PTRACE could see what follows.
        let flags = statvfs(format!("/proc/{pid}/exe").as_str()).unwrap().flags();
        assert!(flags.contains(FsFlags::ST_RDONLY | FsFlags::ST_NOEXEC), "{flags:?}");
        let fds = fs::read_dir(format!("/proc/{pid}/fd")).unwrap();
        let fds: Vec<_> = fds.map(|fd| fs::read_link(fd.unwrap().path()).unwrap()).collect();
        let is_pipe = |target: &PathBuf| target.to_string_lossy().starts_with("pipe:");
        assert!(fds.len() == 3 && fds.iter().all(is_pipe), "{fds:?}");
        assert_eq!(fs::read(format!("/proc/{pid}/environ")).unwrap(), b"");
        assert!(memory_contains(pid, "dark green") && !memory_contains(pid, &secret));
        let init_status = fs::read_to_string(format!("/proc/{init}/status")).unwrap();
        for line in init_status.lines().filter(|it| it.starts_with("Cap") || it.contains("Seccomp"))
        {
            assert!(status.contains(line), "{line} is not in {status}");
        }
        drop(lease);
        assert_eq!(result.join().unwrap(), (0, "done\n".to_owned()));
    });
}
