//! Tests health probes in real containers.
//!
//! The durations in `sleep 4241` to `sleep 4246` only identify processes in the host's process
//! list. The file `slow-exec` makes the fixture's runc wrapper delay `runc exec` by two seconds.

use std::time::Duration;

use skep_host::runtime::ProbeResult;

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
    for (program, reason) in [
        ("/nope", "No such file or directory"),
        ("nope", "executable file not found in $PATH"),
        ("/data/file", "Permission denied"),
    ] {
        let result = fixture.runtime().run_health_check(task(1), &strings(&[program]), TIMEOUT);
        let output = format!("exec {program:?} failed: {reason}\n");
        assert_eq!(result.unwrap(), ProbeResult::Exited { code: 255, output });
    }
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
fn probe_falls_back_to_runc_whose_startup_does_not_count_toward_the_timeout() {
    let mut fixture = RuntimeFixture::new();
    fixture.launch(task(1), &fixture.shell("sleep 1000")).unwrap();
    let check = |fixture: &RuntimeFixture, runc_execs: usize| {
        let argv = strings(&["sh", "-c", "(sleep 4246 >/dev/null 2>&1 &); echo ok"]);
        let result =
            fixture.runtime().run_health_check(task(1), &argv, Duration::from_millis(1_500));
        assert_eq!(result.unwrap(), ProbeResult::Exited { code: 0, output: "ok\n".to_owned() });
        let calls = std::fs::read_to_string(fixture.base.join("runc-calls")).unwrap();
        assert_eq!(calls.matches(" exec ").count(), runc_execs, "{calls}");
        assert_eq!(cgroups(fixture, 1), Vec::<String>::new());
    };
    check(&fixture, 0);

    // The bundle has a setting that the shim does not apply.
    let path = fixture.config.exec_root.join(format!("tasks/{}/bundle/config.json", task(1)));
    let bundle = std::fs::read_to_string(&path).unwrap();
    std::fs::write(&path, bundle.replace(r#""uid":0"#, r#""uid":0,"umask":63"#)).unwrap();
    check(&fixture, 1);
    std::fs::write(&path, bundle).unwrap();

    // The binary on disk is of a release without the probe's shim.
    fixture.config.exe = "/bin/false".into();
    fixture.reopen();
    std::fs::write(fixture.base.join("slow-exec"), "").unwrap();
    check(&fixture, 2);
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

#[test]
fn probes_leave_no_zombies() {
    let fixture = RuntimeFixture::new();
    let init = fixture.launch(task(1), &fixture.inputs(&["sleep", "1000"])).unwrap();
    let exited = ProbeResult::Exited { code: 3, output: String::new() };
    for (script, timeout, expected) in [
        ("(true &); sleep 0.1; exit 3", TIMEOUT, exited.clone()),
        ("(true &); (sleep 30 &); exit 3", TIMEOUT, exited),
        ("(sleep 30 &); sleep 30 | cat", Duration::from_secs(1), ProbeResult::TimedOut),
    ] {
        let argv = strings(&["sh", "-c", script]);
        assert_eq!(fixture.runtime().run_health_check(task(1), &argv, timeout).unwrap(), expected);
        let orphans = std::fs::read_to_string(format!("/proc/{init}/task/{init}/children"));
        assert_eq!(orphans.unwrap(), "", "{script}");
    }
}
