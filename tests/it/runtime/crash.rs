//! Kills the daemon between any two steps and checks that the next daemon can clean up or resume.
//!
//! The daemon is this test program itself, started again with [`helper_process`] as its only
//! test.

use std::process::{Command, ExitStatus, Stdio};

use skep_base::rng::Rng;
use skep_host::runtime::{DiscoveredState, DiscoveredTask, RuntimeConfig};
use skep_os::failpoint;
use skep_os::failpoint::Point;

use super::{RuntimeFixture, task, wait_until};

/// The environment variable that configures the helper. Its four lines are the data root, the exec
/// root, the cgroup parent and the job (see [`helper`]).
const HELPER_ENV: &str = "SKEP_IT_HELPER";

/// Times a daemon is killed at a random moment.
const RANDOM_KILLS: u32 = 12;

/// A helper process, optionally run under a wrapper program.
pub(super) struct Helper {
    job: String,
    wrapper: Vec<String>,
}

/// A helper that uses the data and exec directories of `fixture`. `job` is one of:
///
/// * `run-once`: runs one task without a volume, and does not remove it.
/// * `kill-at=POINT`: runs and removes one task, but is killed at that fail point.
/// * `loop`: runs and removes tasks until it is killed.
pub(super) fn helper(fixture: &RuntimeFixture, job: &str) -> Helper {
    let config = &fixture.config;
    let job = format!(
        "{}\n{}\n{}\n{job}",
        config.data_root.display(),
        config.exec_root.display(),
        config.cgroup_parent
    );
    Helper { job, wrapper: Vec::new() }
}

impl Helper {
    pub(super) fn wrap(mut self, program: &str, args: &[&str]) -> Self {
        self.wrapper = super::strings(&[&[program], args].concat());
        self
    }

    pub(super) fn wrap_arg(mut self, arg: &str) -> Self {
        self.wrapper.push(arg.to_owned());
        self
    }

    fn command(&self) -> Command {
        let test_binary = std::env::current_exe().unwrap();
        let mut argv = self.wrapper.iter().map(Into::into).chain([test_binary.into_os_string()]);
        let mut command = Command::new(argv.next().unwrap());
        command.args(argv);
        command.args(["--exact", "--ignored", "runtime::crash::helper_process"]);
        command.env(HELPER_ENV, &self.job).stdin(Stdio::null()).stdout(Stdio::null());
        command.stderr(Stdio::null());
        command
    }

    /// Runs the helper with this `PATH`.
    pub(super) fn run_with_path(&self, path: &str) -> ExitStatus {
        self.command().env("PATH", path).status().unwrap()
    }

    pub(super) fn run(&self) -> ExitStatus {
        self.command().status().unwrap()
    }
}

#[test]
#[ignore = "the daemon of the other tests; does nothing by itself"]
fn helper_process() {
    let job = std::env::var(HELPER_ENV).unwrap();
    let lines: Vec<&str> = job.lines().collect();
    let config = RuntimeConfig {
        data_root: lines[0].into(),
        exec_root: lines[1].into(),
        api_socket: format!("{}/skep.sock", lines[1]).into(),
        cgroup_parent: lines[2].into(),
        runc: "runc".into(),
        exe: env!("CARGO_BIN_EXE_skep").into(),
    };
    let base = config.data_root.parent().unwrap().to_owned();
    let mut fixture = RuntimeFixture::open(base, config);
    if let Some(point) = lines[3].strip_prefix("kill-at=") {
        failpoint::arm(point.parse().unwrap());
    }
    let mut n = 1;
    loop {
        run_lifecycle(&fixture, task(n));
        n += 1;
        if lines[3] != "loop" {
            break;
        }
    }
    // The roots belong to the parent process, so skip cleanup.
    fixture.runtime = None;
}

fn inputs(fixture: &RuntimeFixture) -> skep_host::runtime::ContainerInputs {
    let mut inputs = fixture.shell("cat /data/file; exit 3");
    if std::env::var(HELPER_ENV).is_ok_and(|job| job.ends_with("\nrun-once")) {
        return inputs;
    }
    inputs.image.volumes = super::strings(&["/data"]);
    inputs
}

fn run_lifecycle(fixture: &RuntimeFixture, task: skep_base::id::TaskId) {
    assert_eq!(fixture.run(task, &inputs(fixture)).code, 3);
    fixture.runtime().clean(task).unwrap();
    if !std::env::var(HELPER_ENV).unwrap().ends_with("run-once") {
        fixture.runtime().remove(task).unwrap();
    }
}

fn container_points() -> impl Iterator<Item = Point> {
    Point::ALL.iter().copied().filter(|point| point.name().starts_with("container."))
}

/// Kills a daemon at `point` and returns what the next daemon finds.
fn killed_at(point: Point) -> (RuntimeFixture, Vec<DiscoveredTask>) {
    let mut fixture = RuntimeFixture::new();
    fixture.runtime = None;
    let status = helper(&fixture, &format!("kill-at={}", point.name())).run();
    assert_eq!(
        std::os::unix::process::ExitStatusExt::signal(&status),
        Some(9),
        "fail point {} was not reached",
        point.name()
    );
    let found = fixture.recover_containers();
    (fixture, found)
}

#[test]
fn cleanup_works_after_a_kill_at_every_step() {
    for point in container_points() {
        let (fixture, found) = killed_at(point);
        assert!(found.len() <= 1, "{} {found:?}", point.name());
        fixture.runtime().remove(task(1)).unwrap();
        assert_eq!(fixture.runtime().discover().unwrap(), []);
        assert_eq!(fixture.volumes.list().unwrap(), [], "{}", point.name());
        // Volume leftovers are removed in the background.
        wait_until("volume cleanup", || {
            std::fs::read_dir(fixture.config.data_root.join("volumes")).unwrap().count() == 0
        });
    }
}

#[test]
fn start_resumes_after_a_kill_at_every_step() {
    for point in container_points() {
        let (fixture, found) = killed_at(point);
        let runtime = fixture.runtime();
        let state = found.first().map_or(DiscoveredState::Incomplete, |found| found.state);
        match state {
            DiscoveredState::Incomplete => {
                runtime.prepare(task(1), &inputs(&fixture)).unwrap();
                runtime.create(task(1)).unwrap();
                runtime.start(task(1)).unwrap();
            }
            DiscoveredState::Created => drop(runtime.start(task(1)).unwrap()),
            DiscoveredState::Running { .. } | DiscoveredState::Exited(_) => {}
            DiscoveredState::Unresponsive => panic!("{}: {found:?}", point.name()),
        }
        wait_until("the exit record", || runtime.exit_record(task(1)).unwrap().is_some());
        let exit = runtime.exit_record(task(1)).unwrap().unwrap();
        assert_eq!((exit.code, exit.shim_lost), (3, false), "{}", point.name());
        // The output appears once, or twice if the container had already been cleaned up.
        assert!(fixture.log(task(1)).starts_with("from the image\n"), "{}", point.name());
    }
}

#[test]
fn random_kills_leak_nothing() {
    let seed = u64::from(std::process::id());
    println!("seed {seed}");
    let mut rng = Rng::new(seed);
    for _ in 0..RANDOM_KILLS {
        let mut fixture = RuntimeFixture::new();
        fixture.runtime = None;
        let mut daemon = helper(&fixture, "loop").command().spawn().unwrap();
        let pause = std::time::Duration::from_millis(rng.below(1_500));
        smol::block_on(smol::Timer::after(pause));
        daemon.kill().unwrap();
        daemon.wait().unwrap();
        fixture.reopen();
        for found in fixture.runtime().discover().unwrap() {
            fixture.runtime().remove(found.task).unwrap();
        }
        assert_eq!(fixture.volumes.list().unwrap(), [], "seed {seed}");
        fixture.runtime().purge();
        assert_eq!(fixture.leaks(), Vec::<String>::new(), "seed {seed}");
    }
}
