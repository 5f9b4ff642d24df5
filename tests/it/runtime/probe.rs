//! Tests health probes in real containers.
//!
//! The durations in `sleep 4241` to `sleep 4245` only identify processes in the host's process
//! list. The file `slow-exec` makes the fixture's runc wrapper delay `runc exec` by two seconds.

use std::time::Duration;

use skep::host::runtime::ProbeResult;

use super::{RuntimeFixture, TIMEOUT, processes, strings, task, wait_until};

/// Returns the directories of a task's probe cgroup.
fn cgroups(fixture: &RuntimeFixture, n: u128) -> Vec<String> {
    let relative =
        format!("{}/{}/probe", fixture.config.cgroup_parent.trim_start_matches('/'), task(n));
    let all = std::fs::read_dir("/sys/fs/cgroup").unwrap().flatten();
    let all = all.map(|entry| entry.path()).chain(["/sys/fs/cgroup".into()]);
    let dirs = all.map(|root: std::path::PathBuf| root.join(&relative)).filter(|it| it.exists());
    dirs.map(|dir| dir.display().to_string()).collect()
}

fn is_running(cmdline: &str) -> bool {
    processes().iter().any(|(_, args)| args.trim() == cmdline)
}

#[test]
fn probe_uses_the_containers_user_env_and_workdir() {
    let fixture = RuntimeFixture::new();
    let mut inputs = fixture.shell("sleep 1000");
    inputs.container.env = vec!["COLOUR=green".into()];
    inputs.container.user = "12:34".into();
    inputs.container.dir = "/tmp".into();
    fixture.launch(task(1), &inputs).unwrap();
    let script = "echo $COLOUR $(id -u) $(id -g) $(pwd); echo oops >&2; exit 3";
    let result = fixture
        .runtime()
        .run_health_check(task(1), &strings(&["sh", "-c", script]), TIMEOUT)
        .unwrap();
    let output = "green 12 34 /tmp\noops\n".to_owned();
    assert_eq!(result, ProbeResult::Exited { code: 3, output });
    let result = fixture.runtime().run_health_check(task(1), &strings(&["true"]), TIMEOUT).unwrap();
    assert_eq!(result, ProbeResult::Exited { code: 0, output: String::new() });
    let result =
        fixture.runtime().run_health_check(task(1), &strings(&["/nope", "-x"]), TIMEOUT).unwrap();
    let ProbeResult::Exited { code, output } = result else { panic!("{result:?}") };
    assert!(code != 0 && output.contains("/nope"), "{code}: {output}");
    assert_eq!(cgroups(&fixture, 1), Vec::<String>::new());
}

#[test]
fn timed_out_probe_is_killed_with_its_children() {
    let fixture = RuntimeFixture::new();
    fixture.launch(task(1), &fixture.shell("sleep 1000")).unwrap();
    let script = "(sleep 4241 &) ; sleep 4242 & sleep 4243";
    let short = Duration::from_secs(2);
    let result = fixture
        .runtime()
        .run_health_check(task(1), &strings(&["sh", "-c", script]), short)
        .unwrap();
    assert_eq!(result, ProbeResult::TimedOut);
    // Leftover children of a probe that exited in time are killed too.
    let script = "(sleep 4244 >/dev/null 2>&1 &) ; exit 0";
    let result = fixture
        .runtime()
        .run_health_check(task(1), &strings(&["sh", "-c", script]), TIMEOUT)
        .unwrap();
    assert_eq!(result, ProbeResult::Exited { code: 0, output: String::new() });
    for command in ["sleep 4241", "sleep 4242", "sleep 4243", "sleep 4244"] {
        wait_until(command, || !is_running(command));
    }
    assert_eq!(cgroups(&fixture, 1), Vec::<String>::new());
    assert!(is_running("sleep 1000"), "the container must keep running");
}

#[test]
fn runc_startup_does_not_count_toward_the_timeout() {
    let fixture = RuntimeFixture::new();
    fixture.launch(task(1), &fixture.shell("sleep 1000")).unwrap();
    std::fs::write(fixture.base.join("slow-exec"), "").unwrap();
    let limit = Duration::from_millis(1_500);
    let result = fixture.runtime().run_health_check(task(1), &strings(&["true"]), limit).unwrap();
    assert_eq!(result, ProbeResult::Exited { code: 0, output: String::new() });
}

#[test]
fn probe_output_is_truncated() {
    let fixture = RuntimeFixture::new();
    fixture.launch(task(1), &fixture.shell("sleep 1000")).unwrap();
    let script = "yes | head -c 20000; yes | head -c 20000 >&2";
    let result = fixture
        .runtime()
        .run_health_check(task(1), &strings(&["sh", "-c", script]), TIMEOUT)
        .unwrap();
    let ProbeResult::Exited { code: 0, output } = result else { panic!("{result:?}") };
    assert_eq!(output.len(), 4096);
}

#[test]
fn exited_container_is_not_probed() {
    let fixture = RuntimeFixture::new();
    fixture.launch(task(1), &fixture.shell("sleep 1000")).unwrap();
    std::thread::scope(|scope| {
        let result = scope.spawn(|| {
            let argv = strings(&["sh", "-c", "sleep 4245"]);
            fixture.runtime().run_health_check(task(1), &argv, TIMEOUT).unwrap()
        });
        wait_until("the probe", || is_running("sleep 4245"));
        fixture.runtime().kill(task(1)).unwrap();
        assert_eq!(result.join().unwrap(), ProbeResult::ContainerExited);
    });
    fixture.wait(task(1));
    let result = fixture.runtime().run_health_check(task(1), &strings(&["true"]), TIMEOUT).unwrap();
    assert_eq!(result, ProbeResult::ContainerExited);
}
