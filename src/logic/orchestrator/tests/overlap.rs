//! Tests of which settings make a task wait for a stopping task of its slot.

use skep_model::network::HOST;
use skep_model::object::Object;
use skep_model::service::{Mount, MountKind, Propagation, PublishMode, Service};
use skep_model::task::TaskState;

use super::{Harness, SERVICE};
use crate::fixture;

/// Creates a service on node `a` and drains that node. Returns whether the successor waits for the
/// old task to stop.
fn successor_waits(options: &str, change: impl FnOnce(&mut Service)) -> bool {
    let mut harness = Harness::new();
    harness.run("nodes a b");
    harness.run("node b pause");
    harness.apply_service(options);
    let mut service = harness.store.service(SERVICE).unwrap().as_ref().clone();
    change(&mut service);
    harness.put(Object::Service(Box::new(service)));
    harness.run(if options.contains("gpu") { "node a gpu" } else { "node a tty" });
    for command in ["run", "node b tty", "node a drain"] {
        harness.run(command);
    }
    let stopping = harness.store.tasks().find(|task| !task.should_run()).expect("the old task");
    assert_eq!(stopping.status.state, TaskState::Running, "{}", harness.output);
    let desired = |harness: &Harness| {
        harness.store.tasks().find(|task| task.should_run()).expect("a successor").desired
    };
    let waits = desired(&harness) == TaskState::Ready;
    harness.run("stop");
    assert_eq!(desired(&harness), TaskState::Running, "{}", harness.output);
    waits
}

fn waits_with_mount(kind: MountKind, read_only: bool) -> bool {
    let mount = Mount::new("/data".to_owned(), read_only, kind);
    successor_waits("", |service| service.spec.task.container.mounts.push(mount))
}

fn bind() -> MountKind {
    let (source, propagation) = ("/srv".to_owned(), Propagation::default());
    MountKind::Bind { source, propagation, non_recursive: false }
}

#[test]
fn a_task_that_shares_nothing_does_not_wait() {
    for options in ["", "memory=10", "volume=data:ro"] {
        assert!(!successor_waits(options, |_| {}), "{options}");
    }
    assert!(!waits_with_mount(bind(), true));
    assert!(!waits_with_mount(MountKind::Tmpfs { size_bytes: 0, mode: 0 }, false));
    assert!(!successor_waits("", |it| it.ports.push(fixture::port(80, PublishMode::Ingress))));
}

#[test]
fn a_task_with_local_data_waits() {
    for options in ["volume=data", "volume=data:shareable", "volume=data:nfs", "volume="] {
        assert!(successor_waits(options, |_| {}), "{options}");
    }
    assert!(waits_with_mount(bind(), false));
}

#[test]
fn a_task_with_an_exclusive_resource_waits() {
    for options in ["disconnect=stop", "port=80", "device=/dev/ttyUSB0", "gpu=1"] {
        assert!(successor_waits(options, |_| {}), "{options}");
    }
    assert!(successor_waits(&format!("network={}", HOST.0.0), |_| {}));
    assert!(successor_waits("", |it| it.spec.task.container.options.privileged = true));
    let rule = "c 188:* rwm".to_owned();
    assert!(successor_waits("", |it| it.spec.task.container.options.device_rules.push(rule)));
}
