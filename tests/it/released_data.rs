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

const ARCHIVE: &str = "tests/data/released/data-root-0.1.0.tar.gz";

/// Checks that `actual` has every field of `recorded`. Later releases may add fields.
fn assert_contains(actual: &Value, recorded: &Value, path: &str) {
    match (actual, recorded) {
        (Value::Object(_), Value::Object(fields)) => {
            for (key, value) in fields {
                assert_contains(&actual[key], value, &format!("{path}.{key}"));
            }
        }
        (Value::Array(actual), Value::Array(items)) if actual.len() == items.len() => {
            actual.iter().zip(items).for_each(|(actual, item)| assert_contains(actual, item, path));
        }
        _ => assert_eq!(actual, recorded, "{path}"),
    }
}

fn assert_intact(node: &Node) {
    node.wait("the page from the volume", || {
        node.get("127.0.0.1:8080").filter(|page| page.contains("written by 0.1.0"))
    });
    let recorded = fs::read(node.dir.join("responses.json")).unwrap();
    let mut recorded: serde_json::Map<String, Value> = serde_json::from_slice(&recorded).unwrap();
    assert_eq!(recorded.len(), 6);
    // The cluster stores no heartbeat period, and 0.1.0 reported a default that it did not use.
    recorded["/swarm"]["Spec"]["Dispatcher"]["HeartbeatPeriod"] = 400_000_000.into();
    for (path, response) in &recorded {
        assert_contains(&node.api(path), response, path);
    }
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
}

#[test]
fn a_new_cluster_starts_at_the_highest_level() {
    let level = Node::swarm().ok(&["info", "--format", "{{.Swarm.Cluster.FeatureLevel}}"]);
    assert_eq!(level, FEATURE_LEVEL.to_string());
}
