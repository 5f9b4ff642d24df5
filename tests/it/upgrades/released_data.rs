//! The data roots and backups that releases wrote open with all their objects and data.
//!
//! `tests/long/upgrade/record-data-root.sh` recorded them. Their keys belong to throwaway clusters.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Command;
use std::sync::Once;

use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use serde_json::Value;
use skep_base::encoding::{FEATURE_LEVEL, OLDEST_LEVEL};
use skep_host::install::{DIRECT_UPGRADE_FILE, stored_level};

use crate::backups::cluster_file::with_passphrase;
use crate::cluster::Cluster;
use crate::node::{Node, SKEP, run_checked};
use crate::services::readback::{assert_contains, update};

pub(super) const DATA_ROOT_0_1: &str = "tests/data/released/data-root-0.1.0.tar.gz";

/// Has the service `web` with the claimed volume `pages`, and the stack `app`. Its service `bind`
/// is pinned to the node for a relative bind, and the image of `store` declares a `VOLUME`.
const DATA_ROOT_0_6: &str = "tests/data/released/data-root-0.6.0.tar.gz";

/// A backup of the cluster in [`DATA_ROOT_0_6`].
const BACKUP_0_6: &str = "tests/data/released/backup-0.6.0.skep";

/// Has the same, and the Compose project `kept` with a fixed address, a sidecar and a schedule.
const DATA_ROOT_0_7: &str = "tests/data/released/data-root-0.7.0.tar.gz";

/// That cluster's worker, with a standby of `kept`'s volume and bind, and three restore points.
const STANDBY_ROOT_0_7: &str = "tests/data/released/standby-root-0.7.0.tar.gz";

const BACKUP_0_7: &str = "tests/data/released/backup-0.7.0.skep";

/// Has the same, and the Compose project `shop`, whose files the manager stores. Its service
/// `worker` is stopped, and the update of `app` is unfinished.
const DATA_ROOT_0_8: &str = "tests/data/released/data-root-0.8.0.tar.gz";

const STANDBY_ROOT_0_8: &str = "tests/data/released/standby-root-0.8.0.tar.gz";

const BACKUP_0_8: &str = "tests/data/released/backup-0.8.0.skep";

/// Has the same, and the records of two more projects. `blog` is down, and the tag of its image has
/// moved since. `wiki` has a project standby.
pub(super) const DATA_ROOT_0_9: &str = "tests/data/released/data-root-0.9.0.tar.gz";

pub(super) const STANDBY_ROOT_0_9: &str = "tests/data/released/standby-root-0.9.0.tar.gz";

pub(super) const BACKUP_0_9: &str = "tests/data/released/backup-0.9.0.skep";

/// The folder that `compose backup` wrote for `wiki`. The project has a volume, a bind, an env file
/// outside its folder and a local image.
const PROJECT_BACKUP_0_9: &str = "tests/data/released/project-backup-0.9.0.tar.gz";

/// Has the same, and two projects with revisions. `kiosk` runs its second one, and the second one of
/// `till` is unfinished.
pub(super) const DATA_ROOT_0_10: &str = "tests/data/released/data-root-0.10.0.tar.gz";

const STANDBY_ROOT_0_10: &str = "tests/data/released/standby-root-0.10.0.tar.gz";

const BACKUP_0_10: &str = "tests/data/released/backup-0.10.0.skep";

const PROJECT_BACKUP_0_10: &str = "tests/data/released/project-backup-0.10.0.tar.gz";

pub(super) fn unpack(archive: &str, dir: &Path) {
    let archive = Path::new(env!("CARGO_MANIFEST_DIR")).join(archive);
    run_checked(Command::new("tar").arg("-xzpf").arg(archive).arg("-C").arg(dir));
}

/// Unpacks a recording, and allows the direct upgrade of a data root from before 0.10.0.
fn extract(archive: &str, dir: &Path) {
    unpack(archive, dir);
    if !archive.contains("0.10.0") && dir.join("data").exists() {
        fs::write(dir.join("data").join(DIRECT_UPGRADE_FILE), "").unwrap();
    }
}

/// The API's responses at the time of the recording, by path.
fn recorded_responses(node: &Node) -> serde_json::Map<String, Value> {
    let text = fs::read(node.dir.join("responses.json")).unwrap();
    // Those releases had state in labels, and another default for the source of a port.
    let text = skep_model::migration::upgrade_json(&text).unwrap_or(text);
    let mut recorded: Value = serde_json::from_slice(&text).unwrap();

    // The raise of an older store's feature level is an update of the cluster object.
    if let Some(swarm) = recorded["/swarm"].as_object_mut()
        && swarm.get("FeatureLevel").and_then(Value::as_u64) < Some(OLDEST_LEVEL.into())
    {
        swarm.retain(|key, _| !["FeatureLevel", "UpdatedAt", "Version"].contains(&key.as_str()));
    }
    serde_json::from_value(recorded).unwrap()
}

pub(super) fn wait_for_oldest_level(node: &Node) {
    node.wait("the oldest feature level", || {
        (node.api("/swarm")["FeatureLevel"] == OLDEST_LEVEL).then_some(())
    });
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
    wait_for_oldest_level(&node);

    let source = node.dir.join("created/on/demand");
    let mount = format!("type=bind,src={},dst=/data,bind-create-src", source.display());
    node.load_busybox("busybox:latest");
    let create = ["service", "create", "-d", "--no-resolve-image", "--name", "new", "--init"];
    let newer = ["--allow-link-local=false", "--mount", &mount];
    let create = [&create[..], &newer, &["busybox", "sleep", "1000"]].concat();
    let error = node.fails(&create).err;
    assert!(error.contains("run:\n  skep upgrade --finalize"), "{error}");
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

/// Runs `test` on a running node with a recorded data root.
fn with_data_root(archive: &str, test: impl FnOnce(Node) + Send) {
    with_stopped_node(
        |dir| extract(archive, dir),
        |mut node| {
            node.start_daemon();
            test(node);
        },
    );
}

/// Runs `test` on a node whose directory `prepare` has filled with a recording. The stack was deployed
/// from `/srv/project`, so the test gets a mount namespace in which `/srv` is that directory.
pub(super) fn with_stopped_node(
    prepare: impl FnOnce(&Path) + Send,
    test: impl FnOnce(Node) + Send,
) {
    // The Compose projects mount this copy. A second write would fail while a container runs it.
    static COPY_BUSYBOX: Once = Once::new();
    COPY_BUSYBOX.call_once(|| {
        fs::copy("/bin/busybox", "/run/busybox").unwrap();
    });
    let run = || {
        unshare(CloneFlags::CLONE_NEWNS).unwrap();
        let none = None::<&str>;
        mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_SLAVE, none).unwrap();
        test(Node::without_daemon(&[], |dir| {
            prepare(dir);
            mount(Some(dir), "/srv", none, MsFlags::MS_BIND, none).unwrap();
        }));
    };
    std::thread::scope(|scope| scope.spawn(run).join().unwrap());
}

fn assert_stack_is_intact(node: &Node, version: &str, responses: usize) {
    for (port, page) in [(8080, "written by"), (8081, "bind of"), (8082, "image volume of")] {
        let served = node.wait(page, || node.get(&format!("127.0.0.1:{port}")));
        assert_eq!(served, format!("{page} {version}\n"));
    }
    let recorded = recorded_responses(node);
    assert_eq!(recorded.len(), responses);
    for (path, response) in &recorded {
        assert_contains(&node.api(path), response, path);
    }
    let format = "{{.Name}} {{.Services}}";
    let claims = node.ok(&["volume", "ls", "--cluster", "-f", "claimed=true", "--format", format]);
    assert!(claims.lines().any(|line| line == "pages web"), "{claims}");
}

#[test]
fn a_data_root_of_0_6_keeps_its_volume_its_bind_and_its_image_volume() {
    with_data_root(DATA_ROOT_0_6, |mut node| {
        assert_stack_is_intact(&node, "0.6.0", 9);
        node.ok(&["upgrade", "--finalize"]);
        node.stop_daemon();
        node.start_daemon();
        assert_stack_is_intact(&node, "0.6.0", 9);
        assert_eq!(node.api("/swarm")["FeatureLevel"], FEATURE_LEVEL);

        // The anonymous volume was adopted, so the next task has its data too.
        let old = node.wait_running("app_store", 1).remove(0);
        node.ok(&["service", "update", "--force", "app_store"]);
        assert_ne!(node.wait_running("app_store", 1)[0]["ID"], old["ID"]);
        let page = node.wait("the page", || node.get("127.0.0.1:8082"));
        assert_eq!(page, "image volume of 0.6.0\n");
    });
}

/// Checks that `volume` holds what `kept_rows` held on a day of the recording.
#[test]
fn the_images_of_earlier_releases_lose_their_blobs_and_can_still_be_saved() {
    for data_root in [DATA_ROOT_0_6, DATA_ROOT_0_10] {
        with_data_root(data_root, |node| {
            wait_for_oldest_level(&node);
            let image = node.api("/images/site:1/json");
            let layer = image["RootFS"]["Layers"][0].as_str().unwrap().trim_prefix("sha256:");
            let blob = node.data_root().join("images/blobs/sha256").join(layer);
            assert!(blob.exists(), "a rollback needs the blob");
            node.ok(&["upgrade", "--finalize"]);
            node.wait("the removal of the blob", || (!blob.exists()).then_some(()));
            let archive = node.dir.join("site.tar").display().to_string();
            node.ok(&["image", "save", "-o", &archive, "site:1"]);
            let other = Node::swarm();
            other.ok(&["image", "load", "-i", &archive]);
            assert_eq!(other.api("/images/site:1/json")["Id"], image["Id"]);
        });
    }
}

fn assert_rows_of_day(node: &Node, volume: &str, day: usize) {
    let dir = node.data_root().join("volumes").join(volume).join("_data");
    assert_eq!(fs::read_to_string(dir.join("index.html")).unwrap(), format!("day {day}\n"));
    let markers: Vec<_> = (1..=3).filter(|n| dir.join(format!("only-{n}")).exists()).collect();
    assert_eq!(markers, [day]);
}

fn wait_for_day(node: &Node, day: usize) {
    for url in ["127.0.0.1:8083", "127.0.0.1:8083/notes"] {
        node.wait(url, || node.get(url).filter(|page| *page == format!("day {day}\n")));
    }
}

#[test]
fn a_cluster_of_0_7_keeps_its_standby_and_its_history() {
    assert_standby_is_intact(DATA_ROOT_0_7, STANDBY_ROOT_0_7, |manager| {
        assert_stack_is_intact(manager, "0.7.0", 12);
    });
}

#[test]
fn a_cluster_of_0_8_keeps_its_standby_and_its_history() {
    assert_standby_is_intact(DATA_ROOT_0_8, STANDBY_ROOT_0_8, |manager| {
        assert_stack_is_intact(manager, "0.8.0", 15);
    });
}

#[test]
fn a_cluster_of_0_9_keeps_its_standby_and_its_history() {
    assert_standby_is_intact(DATA_ROOT_0_9, STANDBY_ROOT_0_9, |manager| {
        assert_stack_is_intact(manager, "0.9.0", 17);
    });
}

#[test]
fn a_cluster_of_0_10_keeps_its_standby_and_its_history() {
    assert_standby_is_intact(DATA_ROOT_0_10, STANDBY_ROOT_0_10, |manager| {
        assert_stack_is_intact(manager, "0.10.0", 21);
        assert_eq!(stored_level::required(&manager.data_root()), 13, "a rollback is possible");
    });
}

#[test]
fn a_project_standby_of_0_10_stops_starting_alone_when_the_level_rises() {
    with_cluster(DATA_ROOT_0_10, STANDBY_ROOT_0_10, |manager, _worker| {
        let delays = || {
            let delays =
                manager.ok(&["volume", "standby", "ls", "--format", "{{.StartAloneAfter}}"]);
            BTreeSet::from_iter(delays.lines().map(str::to_owned))
        };
        wait_for_current_standbys(manager);
        assert_eq!(delays(), ["5m0s", "never"].map(str::to_owned).into());
        manager.ok(&["upgrade", "--finalize"]);
        assert_eq!(delays(), ["never".to_owned()].into());
    });
}

#[test]
fn an_applied_revision_of_0_10_stays_current() {
    with_data_root(DATA_ROOT_0_10, |node| {
        assert_revision_runs(&node, "kiosk", 8087, 2);
        let tasks = || node.ok(&["service", "ps", "-q", "kiosk_app"]);
        let before = tasks();
        compose_in(&node, "/srv/project", "update --from /srv/project/kiosk");
        assert_eq!(tasks(), before);
    });
}

#[test]
fn an_unfinished_revision_of_0_10_rolls_back() {
    with_data_root(DATA_ROOT_0_10, |node| {
        node.wait("the service web", || node.get("127.0.0.1:8080"));
        let assert_unfinished = || {
            let projects = node.ok(&["compose", "ls", "--all"]);
            assert!(projects.contains("1 (2 unfinished)"), "{projects}");
        };
        assert_unfinished();
        let refusal = node.fails(&["compose", "-p", "till", "update", "--rollback"]).err;
        assert!(refusal.contains("skep upgrade --finalize"), "{refusal}");
        node.ok(&["upgrade", "--finalize"]);
        assert_unfinished();
        assert!(!node.api("/services").to_string().contains("skep.update."));
        compose_in(&node, "/srv/project", "-p till update --rollback --monitor 1");
        assert_revision_runs(&node, "till", 8088, 1);
    });
}

#[test]
fn the_first_update_of_an_older_service_keeps_its_image_volume() {
    with_data_root(DATA_ROOT_0_10, |node| {
        node.wait("the service web", || node.get("127.0.0.1:8080"));
        let mount = "type=bind,src=/run/busybox,dst=/busybox,readonly";
        let updates = [("changed", "--env-add=A=1"), ("forced", "--force")];
        for (name, _) in updates {
            let create = ["service", "create", "-d", "--no-resolve-image", "--name", name];
            node.ok(&[&create[..], &["--mount", mount, "store:1"]].concat());
            node.wait_running(name, 1);
            node.ok(&["exec", name, "/busybox", "sh", "-c", "echo kept >/store/rows"]);
        }
        node.ok(&["upgrade", "--finalize"]);
        for (name, flag) in updates.into_iter().chain([("forced", "--rollback")]) {
            let old = node.wait_running(name, 1).remove(0);
            node.ok(&["service", "update", "-d", flag, name]);
            node.wait("a new task", || {
                (node.wait_running(name, 1)[0]["ID"] != old["ID"]).then_some(())
            });
            assert_eq!(node.ok(&["exec", name, "/busybox", "cat", "/store/rows"]), "kept");
        }
    });
}

fn assert_revision_runs(node: &Node, project: &str, port: u16, number: u32) {
    let page = node.wait(project, || node.get(&format!("127.0.0.1:{port}")));
    assert_eq!(page, "sales of 0.10.0\n");
    let service = format!("{project}_app");
    node.wait_running(&service, 1);
    let revision = node.ok(&["exec", &service, "/busybox", "sh", "-c", "echo $REVISION"]);
    assert_eq!(revision, format!("revision {number} of 0.10.0"));
}

/// Runs `test` with a recorded manager and its worker.
fn with_cluster(data_root: &str, standby_root: &str, test: impl FnOnce(&Node, &Node) + Send) {
    with_data_root(data_root, |manager| {
        let worker = Node::start_prepared(&[], |dir| extract(standby_root, dir));
        let cluster = Cluster::from_nodes(vec![manager, worker]);
        let [manager, worker] = &cluster.nodes[..] else { panic!("two nodes") };
        for (node, address) in [(manager, "10.9.1.1/24"), (worker, "10.9.1.2/24")] {
            run_checked(node.command("ip").args(["address", "add", address, "dev", "eth0"]));
        }
        test(manager, worker);
    });
}

fn wait_for_current_standbys(manager: &Node) {
    manager.wait("a round of each standby", || {
        let standbys = manager.api("/skep/standbys");
        let standbys = standbys.as_array().filter(|standbys| !standbys.is_empty())?;
        let is_current =
            |standby: &Value| standby["State"] == "current" && standby["LastRound"].is_object();
        standbys.iter().all(is_current).then_some(())
    });
}

/// Starts a recorded manager and its worker, calls `check_manager`, and reads each restore point.
fn assert_standby_is_intact(data_root: &str, standby_root: &str, check_manager: fn(&Node)) {
    with_cluster(data_root, standby_root, |manager, worker| {
        wait_for_day(manager, 3);
        check_manager(manager);
        manager.wait_running("kept_sidecar", 1);
        wait_for_current_standbys(manager);

        let points = fs::read_to_string(manager.dir.join("points")).unwrap();
        let points: Vec<_> = points.lines().collect();
        for day in 1..=3 {
            let into = format!("day{day}");
            manager.ok(&[
                "volume",
                "restore",
                "--at",
                points[day - 1],
                "--into",
                &into,
                "kept_rows",
            ]);
            assert_rows_of_day(worker, &into, day);
        }
        manager.ok(&["volume", "restore", "--force", "--at", points[0], "kept_rows"]);
        wait_for_day(manager, 1);
    });
}

#[test]
fn a_promotion_keeps_the_history_of_each_release() {
    let releases = [(DATA_ROOT_0_7, STANDBY_ROOT_0_7), (DATA_ROOT_0_10, STANDBY_ROOT_0_10)];
    for (data_root, standby_root) in releases {
        with_cluster(data_root, standby_root, |manager, worker| {
            wait_for_day(manager, 3);
            wait_for_current_standbys(manager);
            manager.ok(&["upgrade", "--finalize"]);
            let find = || {
                let all = manager.api("/skep/standbys");
                let is_meant = |it: &&Value| it["Data"].to_string().contains("kept_rows");
                all.as_array().unwrap().iter().find(is_meant).unwrap().clone()
            };
            // Unlike a switchover, this kind of promotion does not reuse the old node's files.
            let old = find();
            let id = old["ID"].as_str().unwrap();
            let url = format!("http://skep/skep/standbys/{id}/promote?acceptLoss=true");
            let arguments = ["-sfX", "POST", &url, "--unix-socket"];
            run_checked(Command::new("curl").args(arguments).arg(manager.socket()));
            manager.wait("the manager is the standby", || {
                let new = find();
                (new["NodeID"] == old["HolderID"] && new["LastRound"].is_object()).then_some(())
            });

            let points = fs::read_to_string(manager.dir.join("points")).unwrap();
            for (day, time) in (1..=3).zip(points.lines()) {
                let into = format!("day{day}");
                manager.ok(&["volume", "restore", "--at", time, "--into", &into, "kept_rows"]);
                assert_rows_of_day(manager, &into, day);
            }
            assert_rows_of_day(worker, "kept_rows", 3);
        });
    }
}

#[test]
fn released_standbys_are_readable_without_their_manager() {
    for standby_root in [STANDBY_ROOT_0_7, STANDBY_ROOT_0_8, STANDBY_ROOT_0_9, STANDBY_ROOT_0_10] {
        let node = Node::start_prepared(&[], |dir| extract(standby_root, dir));
        node.ok(&["volume", "restore", "--node", "self", "--into", "rescued", "kept_rows"]);
        assert_rows_of_day(&node, "rescued", 3);
    }
}

#[test]
fn released_volume_archives_import() {
    let node = Node::start();
    let archives: [(&str, &[u8]); 4] = [
        ("rows7", include_bytes!("../../data/released/volume-0.7.0.tar")),
        ("rows8", include_bytes!("../../data/released/volume-0.8.0.tar")),
        ("rows9", include_bytes!("../../data/released/volume-0.9.0.tar")),
        ("rows10", include_bytes!("../../data/released/volume-0.10.0.tar")),
    ];
    for (volume, archive) in archives {
        assert_eq!(node.skep_with_input(&["volume", "import", volume], archive).code, 0);
        assert_rows_of_day(&node, volume, 3);
    }
}

/// Runs `test` once the manager has restarted its tasks. Its worker stays away.
fn with_manager_of_0_8(test: fn(Node)) {
    with_data_root(DATA_ROOT_0_8, |node| {
        node.wait("the service web", || node.get("127.0.0.1:8080"));
        test(node);
    });
}

/// The arguments of a `compose` command for the project `shop`.
fn shop(line: &str) -> Vec<&str> {
    ["compose", "-p", "shop"].into_iter().chain(line.split(' ')).collect()
}

#[test]
fn a_stopped_container_of_0_8_keeps_its_id_its_files_and_its_log() {
    with_manager_of_0_8(|node| {
        let recorded = recorded_responses(&node);
        let (path, container) =
            recorded.iter().find(|it| it.0.starts_with("/containers/")).unwrap();
        assert_eq!(container["State"]["Status"], "exited");
        assert_contains(&node.api(path), container, path);
        let log = || node.ok(&shop("logs --no-log-prefix worker"));
        assert_eq!(log(), "log of 0.8.0");
        let copy = node.dir.join("note");
        let source = format!("{}:/note", container["Id"].as_str().unwrap());
        node.ok(&["cp", &source, copy.to_str().unwrap()]);
        assert_eq!(fs::read_to_string(copy).unwrap(), "layer of 0.8.0\n");

        node.ok(&shop("start worker"));
        assert_eq!(node.ok(&shop("ps --quiet worker")), container["Id"]);
        let files = node.ok(&shop("exec -T worker /busybox cat /note /run/secrets/token"));
        assert_eq!(files, "layer of 0.8.0\ntoken of 0.8.0");
        node.wait("both starts in the log", || {
            (log() == "log of 0.8.0\nlog of 0.8.0").then_some(())
        });
    });
}

#[test]
fn the_project_files_that_0_8_stored_can_be_checked_out() {
    with_manager_of_0_8(|node| {
        let (folder, original) = (node.dir.join("project/shop"), node.dir.join("original"));
        fs::rename(&folder, &original).unwrap();
        node.ok(&["compose", "checkout", "shop"]);
        for name in ["compose.yaml", ".env", "token.txt"] {
            let read = |dir: &Path| fs::read_to_string(dir.join(name)).expect(name);
            assert_eq!(read(&folder), read(&original));
        }
    });
}

#[test]
fn an_unfinished_update_of_0_8_rolls_back_without_its_registry() {
    with_manager_of_0_8(|node| {
        let error = node.fails(&shop("update")).err;
        assert!(error.contains("shop_app is unfinished"), "{error}");
        assert_eq!(node.get("127.0.0.1:8084"), None, "the new image serves nothing");

        node.ok(&["upgrade", "--finalize"]);
        node.ok(&shop("update --rollback --monitor 1"));
        let page = node.wait("the previous image", || node.get("127.0.0.1:8084"));
        assert_eq!(page, "orders of 0.8.0\n");
        let error = node.fails(&shop("update --rollback")).err;
        assert!(error.contains("no unfinished update"), "{error}");
    });
}

/// Runs a `compose` command that must succeed in a project's folder.
fn compose_in(node: &Node, folder: &str, line: &str) {
    let mut command = node.command(SKEP);
    run_checked(command.current_dir(folder).arg("compose").args(line.split(' ')));
}

#[test]
fn a_project_that_0_9_took_down_starts_its_recorded_image() {
    with_data_root(DATA_ROOT_0_9, |node| {
        node.wait("the service web", || node.get("127.0.0.1:8080"));
        compose_in(&node, "/srv/project/blog", "up -d");
        // The image that now has the tag exits at once.
        let page = node.wait("the recorded image", || node.get("127.0.0.1:8085"));
        assert_eq!(page, "posts of 0.9.0\n");
    });
}

#[test]
fn a_project_standby_of_0_9_covers_the_data_of_a_later_deploy() {
    with_cluster(DATA_ROOT_0_9, STANDBY_ROOT_0_9, |manager, _worker| {
        assert_wiki_is_intact(manager, "0.9.0");
        wait_for_current_standbys(manager);
        let path = "/srv/project/wiki/compose.yaml";
        let file = fs::read_to_string(path).unwrap();
        let file = file.replace(r#"["articles:"#, r#"["drafts:/drafts", "articles:"#);
        fs::write(path, file + "  drafts:\n").unwrap();
        compose_in(manager, "/srv/project/wiki", "up -d");

        let standby = &manager.api("/skep/project?name=wiki")["Standby"];
        let expected = ["/srv/project/wiki/uploads", "wiki_articles", "wiki_drafts"];
        let mut covered: Vec<String> = serde_json::from_value(standby["Covered"].clone()).unwrap();
        covered.sort();
        assert_eq!(covered, expected, "{standby}");
    });
}

#[test]
fn a_project_backup_of_0_9_restores_and_starts_on_a_new_machine() {
    assert_project_backup_restores(PROJECT_BACKUP_0_9, "0.9.0");
}

#[test]
fn a_project_backup_of_0_10_restores_and_starts_on_a_new_machine() {
    assert_project_backup_restores(PROJECT_BACKUP_0_10, "0.10.0");
}

fn assert_project_backup_restores(backup: &str, version: &str) {
    with_data_root(backup, |node| {
        node.ok(&["init", "--advertise-addr", "127.0.0.1"]);
        let folder = "/srv/project/wiki";
        fs::create_dir_all(folder).unwrap();
        compose_in(&node, folder, "restore --force /srv/project-backup");
        compose_in(&node, folder, "up -d");
        assert_wiki_is_intact(&node, version);
        let env_file = fs::read_to_string("/srv/project/wiki.env").unwrap();
        assert_eq!(env_file, format!("TITLE=wiki of {version}\n"));
    });
}

/// Checks the volume, the bind and the environment of the project `wiki`.
fn assert_wiki_is_intact(node: &Node, version: &str) {
    for (url, page) in [("127.0.0.1:8086", "article"), ("127.0.0.1:8086/uploads", "upload")] {
        assert_eq!(node.wait(url, || node.get(url)), format!("{page} of {version}\n"));
    }
    node.wait_running("wiki_web", 1);
    let title = node.ok(&["exec", "wiki_web", "/busybox", "sh", "-c", "echo $TITLE"]);
    assert_eq!(title, format!("wiki of {version}"));
}

#[test]
fn released_backups_restore_their_objects() {
    assert_backup_restores(BACKUP_0_6, DATA_ROOT_0_6);
    assert_backup_restores(BACKUP_0_7, DATA_ROOT_0_7);
    assert_backup_restores(BACKUP_0_8, DATA_ROOT_0_8);
    assert_backup_restores(BACKUP_0_9, DATA_ROOT_0_9);
    assert_backup_restores(BACKUP_0_10, DATA_ROOT_0_10);
}

fn assert_backup_restores(backup: &str, data_root: &str) {
    let node = Node::start_prepared(&[], |dir| {
        extract(data_root, dir);
        fs::remove_dir_all(dir.join("data")).unwrap();
    });
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join(backup);
    let restore = with_passphrase(&node, &["restore", file.to_str().unwrap()]);
    let restore = restore.each_ref().map(String::as_str);
    node.ok(&[&restore[..], &["--advertise-addr", "127.0.0.1"]].concat());
    let recorded = recorded_responses(&node);
    let services = recorded.keys().map(String::as_str).filter(|it| it.starts_with("/services/"));
    for path in services.chain(["/secrets/password"]) {
        assert_contains(&node.api(path)["Spec"], &recorded[path]["Spec"], path);
    }
    assert_eq!(node.api("/swarm")["JoinTokens"], recorded["/swarm"]["JoinTokens"]);
    wait_for_oldest_level(&node);
}

#[test]
fn a_new_cluster_starts_at_the_highest_level() {
    let level = Node::swarm().ok(&["info", "--format", "{{.Swarm.Cluster.FeatureLevel}}"]);
    assert_eq!(level, FEATURE_LEVEL.to_string());
}
