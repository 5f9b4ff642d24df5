//! Tests containers with real runc, on a root file system built from busybox.
//!
//! A shim is the per-container process that calls runc, stores logs and records the exit. Setting
//! `fixture.runtime = None` simulates a stopped daemon: shims and containers keep running.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use skep_base::id::TaskId;
use skep_base::time::Span;
use skep_host::data::DataStore;
use skep_host::data::volume::Volumes;
use skep_host::runtime::{
    ContainerInputs, DiscoveredState, DiscoveredTask, ExitRecord, ImageView, Runtime,
    RuntimeConfig, RuntimeError,
};
use skep_model::service::ContainerSpec;

mod bundle;
mod crash;
mod environment;
mod exec;
mod lease;
mod lifecycle;
mod logs;
mod options;
mod probe;
mod probe_isolation;
mod shim;
mod socket_families;
mod stuck;
mod volumes;

/// A timeout that only a hang reaches.
const TIMEOUT: Duration = Duration::from_secs(60);

static COUNT: AtomicU32 = AtomicU32::new(0);

/// A daemon's roots, an image and a runtime. Dropping it cleans up and checks for leaks.
struct RuntimeFixture {
    base: PathBuf,
    config: RuntimeConfig,
    volumes: Arc<Volumes>,
    runtime: Option<Runtime>,
}

fn open_volumes(config: &RuntimeConfig) -> Arc<Volumes> {
    Arc::clone(DataStore::open(&config.data_root, &config.exec_root).unwrap().volumes())
}

impl RuntimeFixture {
    fn new() -> Self {
        let n = COUNT.fetch_add(1, Ordering::Relaxed);
        // Fixed width, so that no test's path is a prefix of another's.
        let name = format!("skep-it-rt-{}-{n:04}", std::process::id());
        let base = std::env::temp_dir().join(&name);
        build_image(&base.join("image"));
        let config = RuntimeConfig {
            data_root: base.join("data"),
            exec_root: base.join("exec"),
            api_socket: base.join("exec/skep.sock"),
            cgroup_parent: format!("/{name}"),
            runc: write_runc_wrapper(&base),
            exe: env!("CARGO_BIN_EXE_skep").into(),
        };
        Self::open(base, config)
    }

    fn open(base: PathBuf, config: RuntimeConfig) -> Self {
        let volumes = open_volumes(&config);
        let runtime = Some(Runtime::open(config.clone(), Arc::clone(&volumes)).unwrap());
        Self { base, config, volumes, runtime }
    }

    /// Sets whether runc hangs when `arg` is among its arguments.
    fn hang_runc(&self, arg: &str, hang: bool) {
        let path = self.base.join(format!("hang-{arg}"));
        if hang {
            std::fs::write(path, "").unwrap();
        } else {
            std::fs::remove_file(path).unwrap();
        }
    }

    /// Returns the hung runc processes, found by the marker that [`write_runc_wrapper`] adds.
    fn hung_runcs(&self) -> Vec<(i32, String)> {
        let base = format!("hangs for {}", self.base.display());
        processes().into_iter().filter(|(_, args)| args.contains(&base)).collect()
    }

    fn runtime(&self) -> &Runtime {
        self.runtime.as_ref().unwrap()
    }

    /// Reopens the runtime to simulate a daemon restart.
    fn reopen(&mut self) -> &Runtime {
        self.runtime = None;
        self.volumes = open_volumes(&self.config);
        self.runtime = Some(Runtime::open(self.config.clone(), Arc::clone(&self.volumes)).unwrap());
        self.runtime()
    }

    /// Returns what a restarted daemon finds. The daemon gives all shims one second to report their
    /// state. A slow disk or CPU can exceed that, so this restarts until every shim has responded.
    fn recover_containers(&mut self) -> Vec<DiscoveredTask> {
        let mut all = Vec::new();
        wait_until("a response from every shim", || {
            all = self.reopen().discover().unwrap();
            all.iter().all(|found| found.state != DiscoveredState::Unresponsive)
        });
        all
    }

    fn image(&self) -> PathBuf {
        self.base.join("image")
    }

    fn inputs(&self, command: &[&str]) -> ContainerInputs {
        ContainerInputs {
            container: ContainerSpec {
                command: strings(command),
                stop_grace: Some(Span::from_millis(100)),
                ..ContainerSpec::default()
            },
            image: ImageView { lowerdirs: vec![self.image()], ..ImageView::default() },
            etc_hosts: "127.0.0.1\tlocalhost\n".into(),
            etc_resolv_conf: "nameserver 10.9.8.7\n".into(),
            ..ContainerInputs::default()
        }
    }

    fn shell(&self, script: &str) -> ContainerInputs {
        self.inputs(&["sh", "-c", script])
    }

    fn launch(&self, task: TaskId, inputs: &ContainerInputs) -> Result<u32, RuntimeError> {
        self.runtime().prepare(task, inputs)?;
        self.runtime().create(task)?;
        self.runtime().start(task)
    }

    /// Runs a container until it exits.
    fn run(&self, task: TaskId, inputs: &ContainerInputs) -> ExitRecord {
        self.launch(task, inputs).unwrap_or_else(|err| panic!("{}", err.full_text()));
        self.wait(task)
    }

    fn wait(&self, task: TaskId) -> ExitRecord {
        let events = self.runtime().events();
        let deadline = std::time::Instant::now() + TIMEOUT;
        loop {
            let remaining = deadline.saturating_duration_since(std::time::Instant::now());
            let event =
                smol::block_on(smol::future::or(async { events.recv().await.ok() }, async {
                    smol::Timer::after(remaining).await;
                    None
                }));
            let event = event.unwrap_or_else(|| panic!("{task} did not exit"));
            if event.task == task {
                return event.exit;
            }
        }
    }

    /// Runs a script and returns what it printed.
    fn output(&self, task: TaskId, inputs: &ContainerInputs) -> String {
        let exit = self.run(task, inputs);
        let log = self.log(task);
        assert_eq!(exit.code, 0, "{log}");
        log
    }

    /// The text of all that a task printed on either stream.
    fn log(&self, task: TaskId) -> String {
        let log_dir = self.runtime().task_dir(task).join("log");
        let mut text = String::new();
        for name in ["json.log.2", "json.log.1", "json.log"] {
            let Ok(lines) = std::fs::read_to_string(log_dir.join(name)) else { continue };
            for line in lines.lines() {
                let entry: serde_json::Value = serde_json::from_str(line).unwrap();
                text += entry["log"].as_str().unwrap();
            }
        }
        text
    }

    /// Lists the mounts, cgroups and shims that still belong to this fixture.
    fn leaks(&self) -> Vec<String> {
        let base = self.base.to_str().unwrap();
        let mounts = std::fs::read_to_string("/proc/self/mountinfo").unwrap();
        let mut leaks: Vec<String> =
            mounts.lines().filter(|line| line.contains(base)).map(str::to_owned).collect();
        let parent = self.config.cgroup_parent.trim_start_matches('/');
        let hierarchies = std::fs::read_dir("/sys/fs/cgroup").unwrap().map(|it| it.unwrap().path());
        for hierarchy in hierarchies.chain(["/sys/fs/cgroup".into()]) {
            let path = hierarchy.join(parent);
            if path.exists() {
                leaks.push(path.display().to_string());
            }
        }
        for (pid, args) in processes() {
            if args.contains(base) && args.contains("shim") {
                leaks.push(format!("process {pid}: {args}"));
            }
        }
        leaks
    }
}

impl Drop for RuntimeFixture {
    fn drop(&mut self) {
        let Some(runtime) = &self.runtime else { return };
        for found in runtime.discover().unwrap_or_default() {
            if let Err(err) = runtime.remove(found.task) {
                panic_unless_panicking(&format!(
                    "cannot remove {}: {}",
                    found.task,
                    err.full_text()
                ));
            }
        }
        runtime.purge();
        let leaks = self.leaks();
        if !std::thread::panicking() {
            assert_eq!(leaks, Vec::<String>::new());
            let leftovers: Vec<_> =
                std::fs::read_dir(self.base.join("exec/tasks")).unwrap().collect();
            assert!(leftovers.is_empty(), "{leftovers:?}");
            let leftovers: Vec<_> =
                std::fs::read_dir(self.base.join("data/tasks")).unwrap().collect();
            assert!(leftovers.is_empty(), "{leftovers:?}");
        }
        self.runtime = None;
        if let Err(err) = std::fs::remove_dir_all(&self.base) {
            panic_unless_panicking(&err.to_string());
        }
    }
}

/// Writes a runc wrapper that logs its arguments and, on request, delays for two seconds or hangs
/// in a child process. The files `slow-ARG` and `hang-ARG` in `base` request this for calls that
/// have the argument `ARG`. The log is `runc-calls`.
fn write_runc_wrapper(base: &Path) -> PathBuf {
    let path = base.join("bin/runc");
    let base = base.display();
    let script = format!(
        "#!/bin/sh\n\
         echo \"$*\" >> {base}/runc-calls\n\
         for word in \"$@\"; do\n\
           [ -e \"{base}/slow-$word\" ] && sleep 2\n\
           [ -e \"{base}/hang-$word\" ] && sh -c 'while sleep 0.2; do :; done; : hangs for {base}'\n\
         done\n\
         exec /usr/sbin/runc \"$@\"\n"
    );
    // Write it from a separate process, so that no other thread can hold it open for writing
    // (ETXTBSY).
    let status = std::process::Command::new("sh")
        .args(["-c", "mkdir -p ${0%/*} && printf %s \"$1\" > $0 && chmod +x $0"])
        .arg(&path)
        .arg(script)
        .status();
    assert!(status.unwrap().success());
    path
}

/// A second panic would abort the process without reporting the first.
fn panic_unless_panicking(text: &str) {
    assert!(std::thread::panicking(), "{text}");
}

fn strings(args: &[&str]) -> Vec<String> {
    args.iter().map(|arg| (*arg).to_owned()).collect()
}

const fn task(n: u128) -> TaskId {
    TaskId::new(n)
}

/// A root file system with busybox, a few users and some files.
fn build_image(root: &Path) {
    for dir in ["bin", "etc", "tmp", "proc", "sys", "dev", "data/sub", "root"] {
        std::fs::create_dir_all(root.join(dir)).unwrap();
    }
    let busybox = root.join("bin/busybox");
    std::fs::copy("/bin/busybox", &busybox).expect("busybox-static is needed");
    // Not the copy: another thread may fork while it is still open for writing (ETXTBSY).
    let list = std::process::Command::new("/bin/busybox").arg("--list").output().unwrap();
    for name in String::from_utf8(list.stdout).unwrap().lines() {
        if name != "busybox" {
            std::os::unix::fs::symlink("busybox", root.join("bin").join(name)).unwrap();
        }
    }
    let write = |path: &str, text: &str| std::fs::write(root.join(path), text).unwrap();
    write("etc/passwd", "root:x:0:0:root:/root:/bin/sh\nweb:x:33:34::/data:/bin/sh\n");
    write("etc/group", "root:x:0:\nweb:x:34:\nvideo:x:44:web\ngpio:x:997:\n");
    write("data/file", "from the image\n");
    write("data/sub/deep", "deep\n");
    std::os::unix::fs::symlink("file", root.join("data/link")).unwrap();
    std::os::unix::fs::lchown(root.join("data"), Some(33), Some(34)).unwrap();
}

/// Every process and its command line.
fn processes() -> Vec<(i32, String)> {
    let mut all = Vec::new();
    for entry in std::fs::read_dir("/proc").unwrap().flatten() {
        let Some(pid) = entry.file_name().to_str().and_then(|name| name.parse().ok()) else {
            continue;
        };
        if let Ok(args) = std::fs::read(entry.path().join("cmdline")) {
            all.push((pid, String::from_utf8_lossy(&args).replace('\0', " ")));
        }
    }
    all
}

/// Returns the PID of the task's shim.
fn shim_pid(fixture: &RuntimeFixture, task: TaskId) -> i32 {
    let dir = format!("dir {}/tasks/{task} ", fixture.config.exec_root.display());
    let found = processes().into_iter().find(|(_, args)| args.contains(&dir));
    found.expect("there is a shim").0
}

/// Polls until `done`, a condition outside this process, returns true.
fn wait_until(description: &str, mut done: impl FnMut() -> bool) {
    let deadline = std::time::Instant::now() + TIMEOUT;
    while !done() {
        assert!(std::time::Instant::now() < deadline, "timed out waiting for: {description}");
        std::thread::yield_now();
        smol::block_on(smol::Timer::after(Duration::from_millis(5)));
    }
}
