//! The data roots and backups that releases wrote open with all their objects and data.
//!
//! `tests/long/upgrade/record-data-root.sh` recorded them. Their keys belong to throwaway clusters.

use std::fs;
use std::path::Path;
use std::process::Command;

use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use serde_json::Value;
use skep::host::install::stored_level;
use skep::model::cluster::FEATURE_LEVEL;

use crate::backup::with_passphrase;
use crate::node::{Node, run_checked};
use crate::readback::{assert_contains, update};

const DATA_ROOT_0_1: &str = "tests/data/released/data-root-0.1.0.tar.gz";

/// Has the service `web` with the claimed volume `pages`, and the stack `app`. Its service `bind`
/// is pinned to the node for a relative bind, and the image of `store` declares a `VOLUME`.
const DATA_ROOT_0_6: &str = "tests/data/released/data-root-0.6.0.tar.gz";

/// A backup of the cluster in [`DATA_ROOT_0_6`].
const BACKUP_0_6: &str = "tests/data/released/backup-0.6.0.skep";

fn extract(archive: &str, dir: &Path) {
    let archive = Path::new(env!("CARGO_MANIFEST_DIR")).join(archive);
    run_checked(Command::new("tar").arg("-xzpf").arg(archive).arg("-C").arg(dir));
}

/// The API's responses at the time of the recording, by path.
fn recorded_responses(node: &Node) -> serde_json::Map<String, Value> {
    serde_json::from_slice(&fs::read(node.dir.join("responses.json")).unwrap()).unwrap()
}

fn assert_intact(node: &Node) {
    node.wait("the page from the volume", || {
        node.get("127.0.0.1:8080").filter(|page| page.contains("written by 0.1.0"))
    });
    let mut recorded = recorded_responses(node);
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
    let mut node = Node::start_prepared(&[], |dir| extract(DATA_ROOT_0_1, dir));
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

/// Runs `test` on a node with [`DATA_ROOT_0_6`]. The stack was deployed from `/srv/project`, so the
/// test gets a mount namespace in which `/srv` is the node's directory.
fn with_data_root_0_6(test: impl FnOnce(&mut Node) + Send) {
    let run = || {
        unshare(CloneFlags::CLONE_NEWNS).unwrap();
        let none = None::<&str>;
        mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_SLAVE, none).unwrap();
        test(&mut Node::start_prepared(&[], |dir| {
            extract(DATA_ROOT_0_6, dir);
            mount(Some(dir), "/srv", none, MsFlags::MS_BIND, none).unwrap();
        }));
    };
    std::thread::scope(|scope| scope.spawn(run).join().unwrap());
}

fn assert_0_6_is_intact(node: &Node) {
    for (port, page) in [(8080, "written by"), (8081, "bind of"), (8082, "image volume of")] {
        let served = node.wait(page, || node.get(&format!("127.0.0.1:{port}")));
        assert_eq!(served, format!("{page} 0.6.0\n"));
    }
    let recorded = recorded_responses(node);
    assert_eq!(recorded.len(), 9);
    for (path, response) in &recorded {
        assert_contains(&node.api(path), response, path);
    }
    let format = "{{.Name}} {{.Services}}";
    let claims = node.ok(&["volume", "ls", "--cluster", "-f", "claimed=true", "--format", format]);
    assert!(claims.lines().any(|line| line == "pages web"), "{claims}");
}

#[test]
fn a_data_root_of_0_6_keeps_its_volume_its_bind_and_its_image_volume() {
    with_data_root_0_6(|node| {
        assert_0_6_is_intact(node);
        assert_eq!(stored_level::required(&node.data_root()), 6, "a rollback is still possible");
        node.ok(&["upgrade", "--finalize"]);
        node.stop_daemon();
        node.start_daemon();
        assert_0_6_is_intact(node);
        assert_eq!(node.api("/swarm")["FeatureLevel"], FEATURE_LEVEL);

        // The anonymous volume was adopted, so the next task has its data too.
        let old = node.wait_running("app_store", 1).remove(0);
        node.ok(&["service", "update", "--force", "app_store"]);
        assert_ne!(node.wait_running("app_store", 1)[0]["ID"], old["ID"]);
        let page = node.wait("the page", || node.get("127.0.0.1:8082"));
        assert_eq!(page, "image volume of 0.6.0\n");
    });
}

#[test]
fn a_backup_of_0_6_restores_its_objects() {
    let node = Node::start_prepared(&[], |dir| {
        extract(DATA_ROOT_0_6, dir);
        fs::remove_dir_all(dir.join("data")).unwrap();
    });
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join(BACKUP_0_6);
    let restore = with_passphrase(&node, &["restore", file.to_str().unwrap()]);
    let restore = restore.each_ref().map(String::as_str);
    node.ok(&[&restore[..], &["--advertise-addr", "127.0.0.1"]].concat());
    let recorded = recorded_responses(&node);
    for path in ["/services/web", "/services/app_bind", "/services/app_store", "/secrets/password"]
    {
        assert_contains(&node.api(path)["Spec"], &recorded[path]["Spec"], path);
    }
    assert_eq!(node.api("/swarm")["JoinTokens"], recorded["/swarm"]["JoinTokens"]);
}

#[test]
fn a_new_cluster_starts_at_the_highest_level() {
    let level = Node::swarm().ok(&["info", "--format", "{{.Swarm.Cluster.FeatureLevel}}"]);
    assert_eq!(level, FEATURE_LEVEL.to_string());
}
