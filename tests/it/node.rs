//! A test node: a daemon in its own network namespace, with its own data and exec roots.
//!
//! Dropping a node removes everything it created and fails the test if skep left anything behind.
//! Several nodes can run concurrently.

use std::fs;
use std::io::{self, Write as _};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

/// The program under test.
pub(crate) const SKEP: &str = env!("CARGO_BIN_EXE_skep");

/// Timeout for every wait in a test. It is long because test hosts are slow and busy.
pub(crate) const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// Bounds of the delay between two polls of a condition.
const POLL_MIN: Duration = Duration::from_millis(20);
const POLL_MAX: Duration = Duration::from_millis(250);

static NEXT_NODE: AtomicU32 = AtomicU32::new(0);

/// A running node.
#[derive(Debug)]
pub(crate) struct Node {
    pub(crate) dir: PathBuf,
    pub(crate) netns: String,
    daemon: Option<Child>,
    pub(crate) daemon_args: Vec<String>,
    /// The program that the daemon is started from.
    pub(crate) program: PathBuf,
}

/// A command's output and exit code.
#[derive(Clone, Debug)]
pub(crate) struct CommandOutput {
    pub(crate) out: String,
    pub(crate) err: String,
    pub(crate) code: i32,
}

impl CommandOutput {
    /// The code is -1 if the process was killed by a signal.
    pub(crate) fn from_output(output: Output) -> Self {
        Self {
            out: String::from_utf8_lossy(&output.stdout).into_owned(),
            err: String::from_utf8_lossy(&output.stderr).into_owned(),
            code: output.status.code().unwrap_or(-1),
        }
    }
}

impl Node {
    /// Starts a node that is not in a swarm.
    pub(crate) fn start() -> Self {
        Self::start_with(&[])
    }

    /// Like `start`, with extra daemon arguments.
    pub(crate) fn start_with(extra: &[&str]) -> Self {
        Self::start_prepared(extra, |_| {})
    }

    pub(crate) fn start_prepared(extra: &[&str], prepare: impl FnOnce(&Path)) -> Self {
        let mut node = Self::without_daemon(extra, prepare);
        node.start_daemon();
        node
    }

    /// Creates the node's directory and network namespace.
    pub(crate) fn without_daemon(extra: &[&str], prepare: impl FnOnce(&Path)) -> Self {
        assert!(nix::unistd::geteuid().is_root(), "these tests need root: sudo tests/run.sh --all");
        let n = NEXT_NODE.fetch_add(1, Ordering::Relaxed);
        // Fixed width, so that no test's path is a prefix of another's.
        let netns = format!("skt{}n{n:04}", std::process::id());
        let dir = std::env::temp_dir().join(&netns);
        fs::create_dir_all(&dir).expect("test directory");
        run_checked(Command::new("ip").args(["netns", "add", &netns]));
        run_checked(Command::new("ip").args(["-n", &netns, "link", "set", "lo", "up"]));
        prepare(&dir);
        Self {
            dir,
            netns,
            daemon: None,
            daemon_args: extra.iter().map(|arg| (*arg).to_owned()).collect(),
            program: PathBuf::from(SKEP),
        }
    }

    /// Starts a node whose data root is a tmpfs of `bytes`.
    pub(crate) fn start_on_small_disk(bytes: u64) -> Self {
        Self::start_prepared(&[], |dir| {
            let data = dir.join("data");
            fs::create_dir_all(&data).expect("data root");
            let options = format!("size={bytes},mode=0700");
            nix::mount::mount(
                Some("tmpfs"),
                &data,
                Some("tmpfs"),
                nix::mount::MsFlags::empty(),
                Some(options.as_str()),
            )
            .expect("tmpfs");
        })
    }

    /// Fills the file system by writing to `ballast`.
    pub(crate) fn fill_disk(&self, ballast: &Path) {
        let mut file = fs::File::create(ballast).expect("ballast");
        for chunk in [1 << 20, 4096, 1] {
            let zeros = vec![0_u8; chunk];
            while file.write_all(&zeros).is_ok() {}
        }
    }

    /// Starts a single-node swarm.
    pub(crate) fn swarm() -> Self {
        let node = Self::start();
        node.ok(&["init", "--advertise-addr", "127.0.0.1"]);
        node
    }

    pub(crate) fn data_root(&self) -> PathBuf {
        self.dir.join("data")
    }

    pub(crate) fn exec_root(&self) -> PathBuf {
        self.dir.join("exec")
    }

    pub(crate) fn socket(&self) -> PathBuf {
        self.exec_root().join("skep.sock")
    }

    /// Returns a command that runs in the node's network namespace.
    pub(crate) fn command(&self, program: impl AsRef<std::ffi::OsStr>) -> Command {
        let mut command = Command::new("nsenter");
        command.arg(format!("--net=/run/netns/{}", self.netns)).arg("--").arg(program.as_ref());
        command.env("SKEP_HOST", format!("unix://{}", self.socket().display()));
        command.env("SKEP_CONFIG_FILE", "/dev/null").env_remove("SUDO_USER");
        // Only for skep: buildah fails if this variable names a directory without the file.
        if program.as_ref() == SKEP {
            command.env("DOCKER_CONFIG", self.dir.join(".docker"));
        }
        command
    }

    /// Starts the daemon and waits until it responds.
    pub(crate) fn start_daemon(&mut self) {
        self.spawn_daemon(&[]);
        self.wait_ready();
    }

    /// Starts the daemon with more environment, without waiting.
    pub(crate) fn spawn_daemon(&mut self, env: &[(&str, &str)]) {
        let log = fs::OpenOptions::new()
            .create(true)
            .append(true)
            .open(self.dir.join("daemon.log"))
            .expect("daemon log");
        // Use a strict umask. Files that containers read must not depend on it.
        let mut command = self.command("sh");
        command
            .args(["-c", "umask 077; exec \"$0\" \"$@\""])
            .arg(&self.program)
            .arg("daemon")
            .arg("--data-root")
            .arg(self.data_root())
            .arg("--exec-root")
            .arg(self.exec_root())
            .args(&self.daemon_args)
            .envs(env.iter().copied())
            .stdin(Stdio::null())
            .stdout(log.try_clone().expect("daemon log"))
            .stderr(log);
        self.daemon = Some(command.spawn().expect("daemon"));
    }

    /// Waits until the daemon responds.
    pub(crate) fn wait_ready(&mut self) {
        let deadline = Instant::now() + WAIT_TIMEOUT;
        loop {
            if self.api_get("/_ping").is_ok_and(|body| body == "OK") {
                return;
            }
            if let Some(daemon) = &mut self.daemon
                && let Some(status) = daemon.try_wait().expect("daemon")
            {
                panic!("the daemon exited with {status}:\n{}", self.daemon_log());
            }
            assert!(Instant::now() < deadline, "not ready:\n{}", self.daemon_log());
            pause();
        }
    }

    pub(crate) fn daemon_log(&self) -> String {
        fs::read_to_string(self.dir.join("daemon.log")).unwrap_or_default()
    }

    /// Waits until the log contains `text`, because the event loop's lines are written later.
    pub(crate) fn wait_for_log(&self, text: &str) -> String {
        self.wait(text, || Some(self.daemon_log()).filter(|log| log.contains(text)))
    }

    /// Process id of the daemon (`nsenter` becomes the program it runs).
    pub(crate) fn daemon_pid(&self) -> i32 {
        i32::try_from(self.daemon.as_ref().expect("the daemon was started").id()).expect("pid")
    }

    /// Process id of the node's proxy.
    pub(crate) fn proxy_pid(&self) -> i32 {
        *self.proxy_pids().first().expect("the node has a proxy")
    }

    /// PIDs of the node's proxies. A replaced proxy keeps running until its connections drain.
    pub(crate) fn proxy_pids(&self) -> Vec<i32> {
        let control = self.exec_root().join("proxy.sock").display().to_string();
        let all = fs::read_dir("/proc").expect("/proc").flatten();
        let pids = all.filter_map(|entry| entry.file_name().to_str()?.parse::<i32>().ok());
        let is_proxy = |pid: &i32| {
            let line = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
            let args: Vec<_> = line.split(|byte| *byte == 0).collect();
            args.get(1) == Some(&&b"proxy"[..]) && args.contains(&control.as_bytes())
        };
        pids.filter(is_proxy).collect()
    }

    /// Sends SIGKILL to the daemon only.
    pub(crate) fn kill_daemon(&mut self) {
        if let Some(mut daemon) = self.daemon.take() {
            daemon.kill().expect("kill");
            daemon.wait().expect("wait");
        }
    }

    /// Whether the daemon has exited.
    pub(crate) fn daemon_has_exited(&self) -> bool {
        let pid = nix::unistd::Pid::from_raw(self.daemon_pid());
        let flags = nix::sys::wait::WaitPidFlag::WEXITED
            | nix::sys::wait::WaitPidFlag::WNOHANG
            | nix::sys::wait::WaitPidFlag::WNOWAIT;
        let status = nix::sys::wait::waitid(nix::sys::wait::Id::Pid(pid), flags);
        status.expect("waitid") != nix::sys::wait::WaitStatus::StillAlive
    }

    /// Starts the daemon again after it has exited.
    pub(crate) fn restart_after_exit(&mut self) {
        if let Some(mut daemon) = self.daemon.take() {
            let status = daemon.wait().expect("wait");
            assert!(status.success(), "exited with {status}:\n{}", self.daemon_log());
        }
        self.start_daemon();
    }

    /// Sends SIGTERM to the daemon and returns how long it took to exit.
    pub(crate) fn stop_daemon(&mut self) -> Duration {
        let start = Instant::now();
        if let Some(mut daemon) = self.daemon.take() {
            let pid = nix::unistd::Pid::from_raw(i32::try_from(daemon.id()).expect("pid"));
            nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGTERM).expect("kill");
            let status = self.wait("the daemon exits", || daemon.try_wait().expect("wait"));
            assert!(status.success(), "the daemon exited with {status}:\n{}", self.daemon_log());
        }
        start.elapsed()
    }

    /// Runs `skep ARGS`.
    pub(crate) fn skep(&self, args: &[&str]) -> CommandOutput {
        CommandOutput::from_output(
            self.command(SKEP).args(args).stdin(Stdio::null()).output().expect("skep"),
        )
    }

    /// Runs `skep ARGS` with `input` on its standard input.
    pub(crate) fn skep_with_input(&self, args: &[&str], input: &[u8]) -> CommandOutput {
        CommandOutput::from_output(
            self.command(SKEP).args(args).stdin(self.input(input)).output().expect("skep"),
        )
    }

    /// A standard input that contains `bytes`.
    pub(crate) fn input(&self, bytes: &[u8]) -> fs::File {
        let path = self.dir.join("input");
        fs::write(&path, bytes).expect("input");
        fs::File::open(path).expect("input")
    }

    /// Runs `skep ARGS`, asserts success and returns stdout.
    pub(crate) fn ok(&self, args: &[&str]) -> String {
        let output = self.skep(args);
        assert_eq!(output.code, 0, "skep {args:?}: {output:?}\n{}", self.daemon_log());
        output.out.trim_end().to_owned()
    }

    /// Runs `skep ARGS`, asserts failure and returns the output.
    pub(crate) fn fails(&self, args: &[&str]) -> CommandOutput {
        let output = self.skep(args);
        assert_ne!(output.code, 0, "skep {args:?} must fail: {output:?}");
        output
    }

    /// Fetches `http://ADDRESS/` from the node. Returns `None` if the request fails.
    pub(crate) fn get(&self, address: &str) -> Option<String> {
        // Tests poll with this, and starting curl costs more CPU than the request.
        crate::net::in_netns(&Path::new("/run/netns").join(&self.netns), || {
            let request = ureq::get(format!("http://{address}/")).config();
            let request = request.proxy(None).max_redirects(0);
            let response = request.timeout_global(Some(Duration::from_secs(5))).build().call();
            response.ok()?.body_mut().read_to_string().ok()
        })
    }

    /// A GET on the daemon's socket, as JSON.
    pub(crate) fn api(&self, path: &str) -> serde_json::Value {
        let body = self.api_get(path).unwrap_or_else(|err| panic!("{path}: {err}"));
        serde_json::from_str(&body).unwrap_or_else(|err| panic!("{path}: {err}: {body}"))
    }

    /// The node's `/info` without its warnings, for which the daemon would run nft twice.
    pub(crate) fn info(&self) -> serde_json::Value {
        self.api("/info?skipNodeWarnings=1")
    }

    /// Updates a service through the API, with the spec that `change` makes of the current one.
    pub(crate) fn edit_service(&self, name: &str, change: impl FnOnce(&mut serde_json::Value)) {
        let mut service = self.api(&format!("/services/{name}"));
        change(&mut service["Spec"]);
        let version = &service["Version"]["Index"];
        let url = format!("http://skep/services/{name}/update?version={version}");
        let mut curl = self.command("curl");
        curl.args(["-fsS", "--json", &service["Spec"].to_string(), &url, "--unix-socket"]);
        run_checked(curl.arg(self.socket()));
    }

    /// The response body of a GET. Tests poll with this, and a curl process per poll would use more
    /// CPU than the daemon. HTTP/1.0 rules out chunked responses.
    pub(crate) fn api_get(&self, path: &str) -> io::Result<String> {
        let mut stream = UnixStream::connect(self.socket())?;
        stream.set_read_timeout(Some(WAIT_TIMEOUT))?;
        stream.write_all(format!("GET {path} HTTP/1.0\r\nHost: localhost\r\n\r\n").as_bytes())?;
        let response = io::read_to_string(stream)?;
        let (_, body) = response.split_once("\r\n\r\n").ok_or(io::ErrorKind::UnexpectedEof)?;
        Ok(body.to_owned())
    }

    /// Returns the service's tasks that are currently in `state`.
    pub(crate) fn tasks(&self, service: &str, state: &str) -> Vec<serde_json::Value> {
        let filter = format!("%7B%22service%22%3A%5B%22{service}%22%5D%7D");
        let all = self.api(&format!("/tasks?filters={filter}"));
        let all = all.as_array().cloned().unwrap_or_default();
        all.into_iter().filter(|task| task["Status"]["State"] == state).collect()
    }

    /// Waits until a service has exactly `count` running tasks and returns them.
    pub(crate) fn wait_running(&self, service: &str, count: usize) -> Vec<serde_json::Value> {
        self.wait(&format!("{service} has {count} running tasks"), || {
            let running = self.tasks(service, "running");
            (running.len() == count).then_some(running)
        })
    }

    fn describe_services(&self) -> String {
        let ids = self.skep(&["service", "ls", "-q"]).out;
        let ps: Vec<_> = ["service", "ps", "--no-trunc"].into_iter().chain(ids.lines()).collect();
        self.skep(&["service", "ls"]).out + &self.skep(&ps).out
    }

    /// Polls until `probe` returns `Some`.
    pub(crate) fn wait<T>(&self, description: &str, mut probe: impl FnMut() -> Option<T>) -> T {
        let start = Instant::now();
        let deadline = start + WAIT_TIMEOUT;
        loop {
            let probe_start = Instant::now();
            if let Some(found) = probe() {
                return found;
            }
            assert!(
                Instant::now() < deadline,
                "timed out waiting for: {description}\n{}",
                self.describe_services()
            );
            // Expensive probes and long waits poll less often, which leaves CPU for the daemons.
            let delay = (3 * probe_start.elapsed()).max(start.elapsed() / 10);
            std::thread::sleep(delay.clamp(POLL_MIN, POLL_MAX));
        }
    }

    /// Loads a static busybox image into the node's store.
    pub(crate) fn load_busybox(&self, name: &str) {
        let tarball = self.dir.join("busybox.tar");
        crate::busybox::busybox_archive(&tarball, name, &self.dir);
        self.ok(&["image", "load", "-q", "-i", tarball.to_str().expect("path")]);
    }

    fn leave(&mut self) {
        if self.daemon.is_some() && self.daemon_has_exited() {
            self.kill_daemon();
        }
        if self.daemon.is_none() && self.data_root().join("node/identity").exists() {
            self.program = PathBuf::from(SKEP);
            self.start_daemon();
        }
        if self.daemon.is_some() {
            let output = self.skep(&["leave", "--force"]);
            if output.code != 0 && !output.err.contains("not part of a swarm") {
                eprintln!("leave: {output:?}\n{}", self.daemon_log());
            }
            self.stop_daemon();
        }
    }
}

/// The directories of a node on which a test may mount a file system.
const TEST_MOUNTS: [&str; 3] = ["data", "disk", "layers"];

impl Drop for Node {
    fn drop(&mut self) {
        if std::thread::panicking() {
            // A report that is cut short must still show the end of the log.
            let log = self.daemon_log();
            let start = log.rmatch_indices('\n').nth(60).map_or(0, |(at, _)| at + 1);
            eprintln!("--- end of the daemon log of {}\n{}", self.netns, &log[start..]);
        }
        if !std::thread::panicking() {
            self.leave();
        }
        self.kill_daemon();
        for point in TEST_MOUNTS.map(|name| self.dir.join(name)) {
            match nix::mount::umount(&point) {
                Ok(()) | Err(nix::errno::Errno::EINVAL | nix::errno::Errno::ENOENT) => {}
                Err(err) => eprintln!("umount {}: {err}", point.display()),
            }
        }
        let mut leftovers = kill_leftovers(&self.dir);
        let tables = self.command("nft").args(["list", "tables"]).output();
        let tables = tables.map(|output| String::from_utf8_lossy(&output.stdout).into_owned());
        leftovers.extend(tables.unwrap_or_default().lines().map(|line| format!("nft {line}")));
        let netns_deleted = Command::new("ip").args(["netns", "del", &self.netns]).status();
        if let Err(err) = fs::remove_dir_all(&self.dir) {
            eprintln!("cannot remove {}: {err}", self.dir.display());
        }
        if !std::thread::panicking() {
            assert!(leftovers.is_empty(), "left behind by the node: {leftovers:#?}");
            assert!(
                netns_deleted.is_ok_and(|status| status.success()),
                "cannot delete netns {}",
                self.netns
            );
        }
    }
}

/// Finds a process whose command line contains all of `args`.
pub(crate) fn process_with(args: &[&str]) -> Option<i32> {
    fs::read_dir("/proc").expect("/proc").flatten().find_map(|entry| {
        let pid = entry.file_name().to_str()?.parse().ok()?;
        let line = fs::read(entry.path().join("cmdline")).unwrap_or_default();
        let line = String::from_utf8_lossy(&line).replace('\0', " ");
        args.iter().all(|arg| line.contains(arg)).then_some(pid)
    })
}

/// Kills and unmounts everything that uses `dir` and returns a list of it. The list is empty if
/// skep cleaned up.
pub(crate) fn kill_leftovers(dir: &Path) -> Vec<String> {
    let mut leftovers = Vec::new();
    let needle = dir.display().to_string();
    for entry in fs::read_dir("/proc").expect("/proc").flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        let Ok(pid) = name.parse::<i32>() else { continue };
        let line = fs::read(entry.path().join("cmdline")).unwrap_or_default();
        let line = String::from_utf8_lossy(&line).replace('\0', " ");
        if line.contains(&format!("{needle}/"))
            && pid != i32::try_from(std::process::id()).unwrap_or(0)
        {
            leftovers.push(format!("process {pid}: {line}"));
            if let Err(err) = nix::sys::signal::kill(
                nix::unistd::Pid::from_raw(pid),
                nix::sys::signal::Signal::SIGKILL,
            ) {
                eprintln!("kill {pid}: {err}");
            }
        }
    }
    remove_cgroups(dir, &mut leftovers);
    let mounts = fs::read_to_string("/proc/mounts").expect("/proc/mounts");
    for target in mounts.lines().filter_map(|line| line.split(' ').nth(1)).rev() {
        if target.starts_with(&format!("{needle}/")) {
            leftovers.push(format!("mount {target}"));
            if let Err(err) = nix::mount::umount2(target, nix::mount::MntFlags::MNT_DETACH) {
                eprintln!("umount {target}: {err}");
            }
        }
    }
    leftovers
}

/// Kills the node's containers, whose command lines do not mention `dir`, and removes their
/// cgroups, as a power loss would.
fn remove_cgroups(dir: &Path, leftovers: &mut Vec<String>) {
    let name = format!("skep-{}", skep_host::net::Names::new(&dir.join("data")).tag);
    let roots =
        fs::read_dir("/sys/fs/cgroup").expect("cgroups").flatten().map(|entry| entry.path());
    for root in roots.chain([PathBuf::from("/sys/fs/cgroup")]) {
        let mut cgroups = vec![root.join(&name)];
        let mut at = 0;
        while at < cgroups.len() {
            let children = fs::read_dir(&cgroups[at]).into_iter().flatten().flatten();
            cgroups.extend(children.map(|entry| entry.path()).filter(|path| path.is_dir()));
            at += 1;
        }
        for cgroup in cgroups.iter().rev().filter(|cgroup| cgroup.exists()) {
            // On cgroup v2, a daemon's own cgroups stay until `skep uninstall`.
            let home = Path::new("/sys/fs/cgroup").join(&name);
            if ![home.join("daemon"), home.join("tasks"), home].contains(cgroup) {
                leftovers.push(format!("cgroup {}", cgroup.display()));
            }
            let deadline = Instant::now() + WAIT_TIMEOUT;
            while fs::remove_dir(cgroup).is_err() {
                let pids = fs::read_to_string(cgroup.join("cgroup.procs")).unwrap_or_default();
                for pid in pids.lines().filter_map(|line| line.parse().ok()) {
                    let pid = nix::unistd::Pid::from_raw(pid);
                    if let Err(err) = nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGKILL)
                    {
                        eprintln!("kill {pid}: {err}");
                    }
                }
                assert!(Instant::now() < deadline, "{} cannot be removed", cgroup.display());
                pause();
            }
        }
    }
}

/// [`SKEP`] as one word of a shell script.
pub(crate) fn quoted_skep() -> String {
    format!("'{}'", SKEP.replace('\'', r"'\''"))
}

/// Runs a command that must succeed.
pub(crate) fn run_checked(command: &mut Command) -> Output {
    let output = command.output().unwrap_or_else(|err| panic!("{command:?}: {err}"));
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    output
}

/// Sleeps between two polls of a condition.
pub(crate) fn pause() {
    std::thread::sleep(POLL_MIN);
}

/// The commands that a message recommends, in quotes or on lines of their own, without `skep `.
pub(crate) fn remedies(message: &str) -> impl Iterator<Item = &str> {
    message.lines().flat_map(|line| {
        let quoted = line.split("'skep ").skip(1).filter_map(|it| it.split('\'').next());
        quoted.chain(line.strip_prefix("  skep "))
    })
}

/// The errors of Docker's CLI without the gRPC prefix, which skep's CLI leaves out.
pub(crate) fn without_rpc_prefix(errors: &str) -> String {
    let mut parts = errors.split("rpc error: code = ");
    let first = parts.next();
    String::from_iter(first.into_iter().chain(parts.map(|it| it.split_once(" desc = ").unwrap().1)))
}
