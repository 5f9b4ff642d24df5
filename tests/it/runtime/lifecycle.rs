//! Tests the container lifecycle.
//!
//! Scripts print `ready` once their signal trap is set, and wait for the test to create `/go`.
//! `fixture.runtime = None` simulates a stopped daemon. Exit code 137 is SIGKILL.

use std::collections::BTreeSet;

use skep_base::id::TaskId;
use skep_host::runtime::DiscoveredState;

use super::{RuntimeFixture, task, wait_until};

#[test]
fn exit_codes_output_and_times() {
    let fixture = RuntimeFixture::new();
    let exit = fixture.run(task(1), &fixture.shell("echo out; sleep 0.1; echo err >&2; exit 42"));
    assert_eq!((exit.code, exit.oom, exit.shim_lost), (42, false, false));
    assert!(exit.started.0 > 0 && exit.started <= exit.finished);
    assert_eq!(fixture.log(task(1)), "out\nerr\n");
    let raw = std::fs::read_to_string(fixture.runtime().task_dir(task(1)).join("log/json.log"));
    let raw = raw.unwrap();
    assert!(raw.contains(r#"{"log":"out\n","stream":"stdout","time":"20"#), "{raw}");
    assert!(raw.contains(r#"{"log":"err\n","stream":"stderr","time":"20"#), "{raw}");
    assert_eq!(fixture.run(task(2), &fixture.inputs(&["true"])).code, 0);
    fixture.runtime().remove(task(1)).unwrap();
    fixture.runtime().remove(task(1)).unwrap();
    assert!(!fixture.runtime().task_dir(task(1)).exists());
}

#[test]
fn signals_reach_the_process_and_kill_ends_it() {
    let fixture = RuntimeFixture::new();
    let script = "trap 'echo got; exit 7' TERM; echo ready; while :; do sleep 0.05; done";
    fixture.launch(task(1), &fixture.shell(script)).unwrap();
    wait_until("the trap", || fixture.log(task(1)).contains("ready"));
    assert!(fixture.runtime().stop(task(1)).unwrap());
    assert_eq!(fixture.wait(task(1)).code, 7);
    assert!(!fixture.runtime().stop(task(1)).unwrap(), "the container has already exited");

    let mut inputs = fixture.shell("trap 'exit 9' USR1; echo ready; while :; do sleep 0.05; done");
    inputs.image.stop_signal = "SIGUSR1".into();
    fixture.launch(task(2), &inputs).unwrap();
    wait_until("the trap", || fixture.log(task(2)).contains("ready"));
    fixture.runtime().stop(task(2)).unwrap();
    assert_eq!(fixture.wait(task(2)).code, 9);

    fixture.launch(task(3), &fixture.shell("trap '' TERM; sleep 1000")).unwrap();
    assert!(fixture.runtime().kill(task(3)).unwrap());
    assert_eq!(fixture.wait(task(3)).code, 137);
    assert!(fixture.runtime().signal(task(9), 15).is_ok_and(|sent| !sent));
}

/// Freezes a container as `runc pause` does.
fn pause(fixture: &RuntimeFixture, n: u128) {
    let id = format!("{}/{}", fixture.config.cgroup_parent.trim_start_matches('/'), task(n));
    let (v1_path, v2_path) =
        (format!("/sys/fs/cgroup/freezer/{id}"), format!("/sys/fs/cgroup/{id}"));
    if std::path::Path::new(&v1_path).exists() {
        // A process that forks meanwhile can escape the freezer or wait on a frozen child. Like
        // runc, repeat the freeze and thaw occasionally.
        let mut tries = 0;
        wait_until("the freeze", || {
            let state = format!("{v1_path}/freezer.state");
            tries += 1;
            if tries % 20 == 0 {
                std::fs::write(&state, "THAWED").unwrap();
                return false;
            }
            std::fs::write(&state, "FROZEN").unwrap();
            std::fs::read_to_string(&state).unwrap().trim() == "FROZEN"
        });
    } else {
        std::fs::write(format!("{v2_path}/cgroup.freeze"), "1").unwrap();
        wait_until("the freeze", || {
            std::fs::read_to_string(format!("{v2_path}/cgroup.events"))
                .unwrap()
                .contains("frozen 1")
        });
    }
}

#[test]
fn a_paused_container_acts_on_its_signals() {
    let fixture = RuntimeFixture::new();
    let script = "trap 'echo got; exit 7' TERM; echo ready; while :; do sleep 0.05; done";
    fixture.launch(task(1), &fixture.shell(script)).unwrap();
    wait_until("the trap", || fixture.log(task(1)).contains("ready"));
    pause(&fixture, 1);
    assert!(fixture.runtime().stop(task(1)).unwrap());
    assert_eq!(fixture.wait(task(1)).code, 7);

    fixture.launch(task(2), &fixture.shell("trap '' TERM; sleep 1000")).unwrap();
    pause(&fixture, 2);
    assert!(fixture.runtime().kill(task(2)).unwrap());
    assert_eq!(fixture.wait(task(2)).code, 137);

    // Removal also works on a paused container.
    fixture.launch(task(3), &fixture.shell("sleep 1000")).unwrap();
    pause(&fixture, 3);
    fixture.runtime().remove(task(3)).unwrap();
}

#[test]
fn errors_are_runcs_and_dockers() {
    let fixture = RuntimeFixture::new();
    let text = |inputs| {
        let err = fixture.launch(task(1), &inputs).unwrap_err();
        fixture.runtime().remove(task(1)).unwrap();
        err.full_text()
    };
    let err = text(fixture.inputs(&["/nope"]));
    assert!(err.starts_with("runc create failed: ") && err.contains("/nope"), "{err}");
    assert_eq!(err.matches("runc create failed").count(), 1, "{err}");
    assert!(err.contains("no such file or directory"), "{err}");
    let err = text(fixture.inputs(&["nope"]));
    assert!(err.contains("exec: \"nope\": executable file not found in $PATH"), "{err}");
    let err = text(fixture.inputs(&["/etc/passwd"]));
    assert!(err.contains("permission denied"), "{err}");
    assert!(text(fixture.inputs(&[])).contains("no command specified"));
    let mut inputs = fixture.inputs(&["true"]);
    inputs.image.lowerdirs.push(fixture.base.join("gone"));
    assert!(text(inputs).contains("gone\": No such file"));
    assert!(fixture.runtime().start(task(5)).unwrap_err().to_string().contains("not started"));
}

#[test]
fn oom_kill_is_reported() {
    let fixture = RuntimeFixture::new();
    let mut inputs = fixture.shell("x=a; while :; do x=$x$x; done");
    inputs.resources.limit_memory_bytes = 16 << 20;
    let exit = fixture.run(task(1), &inputs);
    assert_eq!((exit.code, exit.oom), (137, true));
    let exit = fixture.runtime().exit_record(task(1)).unwrap().unwrap();
    assert!(exit.oom);
    fixture.launch(task(2), &fixture.shell("sleep 1000")).unwrap();
    fixture.runtime().kill(task(2)).unwrap();
    assert!(!fixture.wait(task(2)).oom);
    let mut inputs = fixture.shell("sh -c 'x=a; while :; do x=$x$x; done'; exit 3");
    inputs.resources.limit_memory_bytes = 16 << 20;
    let exit = fixture.run(task(3), &inputs);
    assert_eq!((exit.code, exit.oom), (3, true), "any of its processes counts");
}

#[test]
fn adoption_after_a_restart() {
    let mut fixture = RuntimeFixture::new();
    fixture.launch(task(1), &fixture.shell("sleep 1000")).unwrap();
    let inputs = fixture.shell("exit 3");
    fixture.runtime().prepare(task(2), &inputs).unwrap();
    fixture.runtime().create(task(2)).unwrap();
    fixture.runtime().prepare(task(3), &inputs).unwrap();
    fixture.run(task(4), &inputs);
    let found = fixture.recover_containers();
    assert_eq!(found.len(), 4);
    let DiscoveredState::Running { pid, started } = found[0].state else { panic!("{found:?}") };
    assert!(std::path::Path::new(&format!("/proc/{pid}")).exists() && started.0 > 0);
    assert_eq!(found[1].state, DiscoveredState::Created);
    assert_eq!(found[2].state, DiscoveredState::Incomplete);
    let DiscoveredState::Exited(exit) = found[3].state else { panic!("{found:?}") };
    assert_eq!((exit.code, exit.shim_lost), (3, false));
    // Each container resumes from its state.
    fixture.runtime().start(task(2)).unwrap();
    assert_eq!(fixture.wait(task(2)).code, 3);
    fixture.runtime().kill(task(1)).unwrap();
    assert_eq!(fixture.wait(task(1)).code, 137);
    fixture.runtime().create(task(3)).unwrap();
    fixture.runtime().start(task(3)).unwrap();
    assert_eq!(fixture.wait(task(3)).code, 3);
}

#[test]
fn exit_while_the_daemon_is_down_is_found() {
    let mut fixture = RuntimeFixture::new();
    let script = "while [ ! -e /go ]; do sleep 0.05; done; exit 5";
    fixture.launch(task(1), &fixture.shell(script)).unwrap();
    fixture.runtime = None;
    let root = fixture.config.exec_root.join(format!("tasks/{}/rootfs", task(1)));
    std::fs::write(root.join("go"), "").unwrap();
    let record = fixture.config.data_root.join(format!("tasks/{}/exit", task(1)));
    wait_until("the record", || record.exists());
    let found = fixture.recover_containers();
    let DiscoveredState::Exited(exit) = found[0].state else { panic!("{found:?}") };
    assert_eq!(exit.code, 5);
}

#[test]
fn every_call_is_idempotent() {
    let fixture = RuntimeFixture::new();
    let inputs = fixture.shell("sleep 1000");
    for _ in 0..2 {
        fixture.runtime().prepare(task(1), &inputs).unwrap();
    }
    for _ in 0..2 {
        fixture.runtime().create(task(1)).unwrap();
        fixture.runtime().prepare(task(1), &inputs).unwrap();
    }
    let first = fixture.runtime().start(task(1)).unwrap();
    assert_eq!(fixture.runtime().start(task(1)).unwrap(), first);
    assert!(first > 0);
    for _ in 0..2 {
        fixture.runtime().clean(task(1)).unwrap();
    }
    let exit = fixture.runtime().exit_record(task(1)).unwrap().unwrap();
    assert_eq!(exit.code, 137);
    assert!(fixture.runtime().task_dir(task(1)).join("log").exists());
}

#[test]
fn many_at_once() {
    let fixture = RuntimeFixture::new();
    let fixture = &fixture;
    std::thread::scope(|scope| {
        for n in 1..=8 {
            scope.spawn(move || {
                let inputs = fixture.shell(&format!("echo I am {n}; exit {n}"));
                fixture.launch(task(n), &inputs).unwrap();
            });
        }
    });
    let mut pending: BTreeSet<u128> = (1..=8).collect();
    while !pending.is_empty() {
        let event = fixture.runtime().events().recv_blocking().unwrap();
        let n = event.task.0.0;
        assert_eq!(event.exit.code, i32::try_from(n).unwrap());
        assert_eq!(fixture.log(event.task), format!("I am {n}\n"));
        pending.remove(&n);
    }
}

/// Simulates a reboot: no processes, no mounts and a new boot ID, with the disk unchanged.
fn reboot(fixture: &mut RuntimeFixture, task: TaskId) {
    let id = task.to_string();
    let shim_arg = format!("dir {}/tasks/{id} ", fixture.config.exec_root.display());
    for (shim, _) in super::processes().iter().filter(|(_, args)| args.contains(&shim_arg)) {
        let shim = nix::unistd::Pid::from_raw(*shim);
        let killed = nix::sys::signal::kill(shim, nix::sys::signal::Signal::SIGKILL);
        // The shim of an exited container exits by itself.
        assert!(matches!(killed, Ok(()) | Err(nix::errno::Errno::ESRCH)), "{killed:?}");
    }
    let runc = fixture.config.exec_root.join("runc");
    let root = fixture.config.exec_root.join(format!("tasks/{id}/rootfs"));
    let deleted = std::process::Command::new("runc")
        .args(["--root", runc.to_str().unwrap(), "delete", "--force", &id])
        .status()
        .unwrap();
    assert!(deleted.success());
    fixture.runtime = None;
    nix::mount::umount(&root).unwrap();
    std::fs::create_dir_all(runc.join(&id)).unwrap();
    std::fs::write(fixture.config.exec_root.join("boot-id"), "another\n").unwrap();
}

#[test]
fn container_must_be_recreated_after_a_reboot() {
    let mut fixture = RuntimeFixture::new();
    let inputs = fixture.shell("echo $((1+1)) >> /kept; cat /kept; sleep 1000");
    fixture.launch(task(1), &inputs).unwrap();
    wait_until("the output", || fixture.log(task(1)).contains('2'));
    reboot(&mut fixture, task(1));
    let found = fixture.reopen().discover().unwrap();
    assert_eq!(found[0].state, DiscoveredState::Incomplete);
    fixture.launch(task(1), &inputs).unwrap();
    wait_until("the output", || fixture.log(task(1)).ends_with("2\n2\n2\n"));
}

#[test]
fn container_stopped_by_host_shutdown_is_not_recorded_as_exited() {
    let mut fixture = RuntimeFixture::new();
    let inputs = fixture.shell("trap 'exit 0' TERM; echo ready; while :; do sleep 0.05; done");
    for (round, down, after) in [(1, true, false), (2, false, true)] {
        fixture.launch(task(1), &inputs).unwrap();
        wait_until("the trap", || fixture.log(task(1)).matches("ready").count() == round);
        if down {
            fixture.runtime().stop_for_shutdown(task(1)).unwrap();
        } else {
            fixture.runtime().stop(task(1)).unwrap();
        }
        assert_eq!(fixture.wait(task(1)).code, 0);
        reboot(&mut fixture, task(1));
        let found = fixture.reopen().discover().unwrap();
        assert_eq!(matches!(found[0].state, DiscoveredState::Exited(_)), after, "{found:?}");
    }
}

#[test]
fn no_signal_comes_blocked_or_ignored() {
    let fixture = RuntimeFixture::new();
    let text = fixture
        .output(task(1), &fixture.inputs(&["grep", "-E", "Sig(Blk|Ign)", "/proc/self/status"]));
    assert_eq!(text, "SigBlk:\t0000000000000000\nSigIgn:\t0000000000000000\n");
}
