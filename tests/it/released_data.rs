//! A data root that release 0.1.0 wrote opens with all its objects and data.
//!
//! `tests/upgrade/record-data-root.sh` recorded the archive. Its keys belong to a throwaway cluster.

use std::fs;
use std::path::Path;
use std::process::Command;

use serde_json::Value;
use skep::host::install::stored_level;
use skep::model::cluster::FEATURE_LEVEL;

use crate::node::{Node, run_checked};
use crate::readback::{assert_contains, update};

const ARCHIVE: &str = "tests/data/released/data-root-0.1.0.tar.gz";

fn assert_intact(node: &Node) {
    node.wait("the page from the volume", || {
        node.get("127.0.0.1:8080").filter(|page| page.contains("written by 0.1.0"))
    });
    let recorded = fs::read(node.dir.join("responses.json")).unwrap();
    let mut recorded: serde_json::Map<String, Value> = serde_json::from_slice(&recorded).unwrap();
    assert_eq!(recorded.len(), 6);
    // The cluster stores no heartbeat period, and 0.1.0 reported a default that it did not use.
    recorded["/swarm"]["Spec"]["Dispatcher"]["HeartbeatPeriod"] = 400_000_000.into();
    // 0.1.0 did not report the address on the ingress network.
    let ingress = serde_json::json!({"NetworkID": node.api("/networks/ingress")["Id"]});
    recorded["/services/web"]["Endpoint"]["VirtualIPs"].as_array_mut().unwrap().insert(0, ingress);
    // Later releases may add fields.
    for (path, response) in &recorded {
        assert_contains(&node.api(path), response, path);
    }
}

/// Writes the spec of `web` back, also with a setting that has no effect.
fn assert_write_back_replaces_no_task(node: &Node) {
    let tasks = || {
        let tasks = node.api("/tasks");
        let all = tasks.as_array().unwrap().iter();
        all.map(|it| (it["ID"].clone(), it["DesiredState"].clone())).collect::<Vec<_>>()
    };
    node.wait_running("web", 1);
    let before = tasks();
    update(node, "/services/web", |_| {});
    update(node, "/services/web", |spec| {
        spec["TaskTemplate"]["LogDriver"]["Name"] = "journald".into();
    });
    let service = node.api("/services/web");
    assert_eq!((tasks(), &service["UpdateStatus"]), (before, &Value::Null));
    assert_eq!(service["Spec"]["TaskTemplate"]["LogDriver"]["Name"], "journald");
}

#[test]
fn a_released_data_root_opens_and_accepts_new_settings_after_finalizing() {
    let mut node = Node::start_prepared(&[], |dir| {
        let archive = Path::new(env!("CARGO_MANIFEST_DIR")).join(ARCHIVE);
        run_checked(Command::new("tar").arg("-xzpf").arg(archive).arg("-C").arg(dir));
    });
    assert_intact(&node);
    assert_eq!(node.api("/swarm")["FeatureLevel"], 1);
    assert_eq!(stored_level::required(&node.data_root()), 1, "a rollback is still possible");

    let source = node.dir.join("created/on/demand");
    let mount = format!("type=bind,src={},dst=/data,bind-create-src", source.display());
    node.load_busybox("busybox:latest");
    let create = ["service", "create", "-d", "--no-resolve-image", "--name", "new", "--init"];
    let create = [&create[..], &["--mount", &mount, "busybox", "sleep", "1000"]].concat();
    let error = node.fails(&create).err;
    assert!(error.contains("run 'skep upgrade --finalize'"), "{error}");
    let plain = "service create -d --name plain --replicas 0 --log-driver journald skep/hello";
    let output = node.skep(&plain.split(' ').collect::<Vec<_>>());
    assert!(output.code == 0 && output.err.contains("below feature level 4"), "{output:?}");
    assert_eq!(node.api("/services/plain")["Spec"]["TaskTemplate"]["LogDriver"], Value::Null);
    node.ok(&["upgrade", "--finalize"]);
    node.wait("the recorded level", || {
        (stored_level::required(&node.data_root()) == FEATURE_LEVEL).then_some(())
    });
    node.ok(&create);
    let task = node.wait_running("new", 1).remove(0);
    assert!(source.is_dir());

    // The log and the task records now hold frames of both levels.
    node.stop_daemon();
    node.start_daemon();
    assert_intact(&node);
    let restored = node.wait_running("new", 1).remove(0);
    for field in ["/ID", "/Spec", "/Status/ContainerStatus/PID"] {
        assert_eq!(restored.pointer(field).unwrap(), task.pointer(field).unwrap());
    }
    assert_write_back_replaces_no_task(&node);
}

#[test]
fn a_new_cluster_starts_at_the_highest_level() {
    let level = Node::swarm().ok(&["info", "--format", "{{.Swarm.Cluster.FeatureLevel}}"]);
    assert_eq!(level, FEATURE_LEVEL.to_string());
}
