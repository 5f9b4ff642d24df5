//! `skep compose update` with a registry whose tags move.

mod images;
mod platforms;
mod revisions;
mod rollouts;

use std::fs;
use std::process::{Child, Stdio};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::json;

use crate::busybox::archive;
use crate::cluster::{Cluster, address};
use crate::compose::projects::Project;
use crate::node::{CommandOutput, Node};
use crate::test_registry::{Registry, push_archive};

const UPDATE: &str = "-p app update --monitor 1";

/// For an update that must fail. The long period makes that independent of the machine's speed.
const FAILING_UPDATE: &str = "-p app update --monitor 60";

pub(crate) const REGISTRY: &str = "10.9.0.1:5000";

pub(crate) fn start(workers: usize) -> (Cluster, Registry) {
    assert!(REGISTRY.starts_with(&address(0)));
    let nodes = (0..=workers).map(|_| Node::start_with(&["--insecure-registry", REGISTRY]));
    let cluster = Cluster::from_nodes(nodes.collect()).into_swarm(&vec!["worker"; workers]);
    let registry = Registry::start(&cluster.nodes[0]);
    (cluster, registry)
}

/// In `services`, `~` stands for the registry.
fn project<'a>(cluster: &'a Cluster, services: &str) -> Project<'a> {
    Project::new(&cluster.nodes[0], &services.replace('~', REGISTRY))
}

/// Pushes an image that runs `script` with `$V` set to `version`, and then sleeps.
pub(crate) fn release(project: &Project<'_>, name: &str, version: u32, script: &str) {
    let command = ["sh", "-c", &format!("trap exit TERM; {script}\nsleep 999 & wait")];
    push(project, name, &json!({"Cmd": command, "Env": ["PATH=/bin", format!("V={version}")]}));
}

fn push(project: &Project<'_>, name: &str, config: &serde_json::Value) {
    let (node, path) = (project.node, project.node.dir.join("release.tar"));
    archive(&path, "release:1", &node.dir.join("busybox-root"), config);
    push_archive(node, path.to_str().unwrap(), &format!("{REGISTRY}/{name}"));
}

fn version(project: &Project<'_>, service: &str) -> String {
    project.ok(&format!("-p app exec {service} $ echo $V"))
}

fn log(project: &Project<'_>) -> String {
    fs::read_to_string(project.path("data/log")).unwrap().trim().replace('\n', " ")
}

#[track_caller]
fn assert_reports(project: &Project<'_>, code: i32, line: &str, text: &str) -> String {
    let errors = project.exits(code, line).err;
    assert!(errors.contains(text), "{errors}");
    errors
}

#[track_caller]
fn assert_up_changes_nothing(project: &Project<'_>, line: &str) {
    let errors = project.exits(0, line).err;
    assert!(!errors.contains("Updating") && !errors.contains("Restarting"), "{errors}");
}

/// Runs the printed command that ends with `flags`.
fn choose(project: &Project<'_>, errors: &str, flags: &str) {
    let mut commands = errors.lines().filter_map(|line| line.strip_prefix("  skep compose "));
    let command = commands.find(|command| command.ends_with(flags)).expect(errors);
    project.ok(&format!("{command} --monitor 1"));
}

fn signal(child: &Child, signal: Signal) {
    kill(Pid::from_raw(child.id().cast_signed()), signal).unwrap();
}

/// Starts an update, and waits until `web` runs version 2.
fn spawn_update(project: &Project<'_>) -> Child {
    let child = project.command(FAILING_UPDATE).stderr(Stdio::piped()).spawn().unwrap();
    let version = || project.command("exec web $ echo $V").output().unwrap().stdout;
    project.node.wait("the new image", || (version() == b"2\n").then_some(()));
    child
}

#[test]
fn only_the_images_of_running_services_change() {
    let (cluster, registry) = start(0);
    let project = project(
        &cluster,
        "
  web: {image: ~/web, depends_on: {job: {condition: service_completed_successfully}}}
  job: {image: ~/job, volumes: ['./data:/data']}
  loaded: {<<: *box, depends_on: {web: {condition: service_started, restart: true}}}
  stopped: {image: ~/web}
  never: {image: ~/web, pull_policy: never}
  labelled: {image: ~/web, labels: [com.centurylinklabs.watchtower.enable=false]}
  pinned: {image: '${PINNED}'}",
    );
    let release_all = |version| {
        release(&project, "web", version, "");
        release(&project, "job", version, "echo job$V >>/data/log; exit");
    };
    release_all(1);
    let image = format!("{REGISTRY}/web:latest");
    let pulled = project.node.ok(&["pull", &image]);
    let digest = pulled.lines().find_map(|line| line.strip_prefix("Digest: ")).unwrap();
    fs::write(project.path(".env"), format!("PINNED={image}@{digest}")).unwrap();
    assert_reports(&project, 1, UPDATE, "no container to update");
    project.ok("up -d");
    project.ok("stop stopped");
    assert_reports(&project, 0, UPDATE, "Nothing to update");
    assert_reports(&project, 1, "update wbe", "did you mean web");
    assert_reports(&project, 1, "update --rollback", "no unfinished update");

    release_all(2);
    let outdated = project.ok("update --dry-run");
    assert_eq!(outdated.matches("Would update").count(), 2, "{outdated}");
    assert_eq!(project.ok("--dry-run update web"), outdated);
    assert!(!project.ok("update --dry-run job").contains("app_web"));
    let file = fs::read(project.path("compose.yaml")).unwrap();
    project.write("\n  web: {<<: *box, environment: {V: edited}}");
    assert_reports(&project, 0, "update --monitor 1", "Restarting service app_loaded");
    fs::write(project.path("compose.yaml"), file).unwrap();
    assert_eq!(["web", "never", "pinned"].map(|name| version(&project, name)), ["2", "1", "1"]);
    assert!(project.states().contains("stopped=exited"));
    assert_eq!(log(&project), "job1 job2");
    assert!(project.node.api("/services/app_web")["PreviousSpec"].to_string().contains(digest));
    assert_up_changes_nothing(&project, "up -d loaded");
    drop(registry);
    assert_reports(&project, 1, UPDATE, "nothing was updated");
}

#[test]
fn a_late_crash_is_rolled_back_and_its_digest_is_skipped() {
    let (cluster, _registry) = start(0);
    let project = project(
        &cluster,
        "
  web: {image: ~/web, restart: always, volumes: ['./:/config:ro']}
  cache: {image: ~/cache}
  db: {image: ~/cache, volumes: [/data]}",
    );
    release(&project, "web", 1, "");
    release(&project, "cache", 1, "");
    project.ok("up -d");
    release(&project, "web", 2, "test -e /config/fixed || { echo no table; sleep 2; exit 3; }");
    release(&project, "cache", 2, "");
    let versions = || ["web", "cache", "db"].map(|name| version(&project, name));
    let errors = assert_reports(&project, 1, FAILING_UPDATE, "have their previous images");
    assert!(errors.contains("  | no table"), "{errors}");
    let check = project.node.fails(&["check", "--cluster", "--strict"]);
    let texts = ["app_web: update failed", "'skep compose -p app update --retry'"];
    assert!(texts.iter().all(|text| check.out.contains(text)), "{check:?}");
    assert_eq!(versions(), ["1"; 3]);
    assert_up_changes_nothing(&project, "up -d");
    project.ok("pull web");
    assert_up_changes_nothing(&project, "up -d");
    assert_eq!(project.ok("run --rm web $ echo $V"), "1");
    assert_reports(&project, 1, UPDATE, "has failed before");
    assert_eq!(versions(), ["1", "2", "2"]);
    let errors = assert_reports(&project, 1, UPDATE, "is not up to date");
    fs::write(project.path("fixed"), "").unwrap();
    let retry = crate::node::remedies(&errors).last().unwrap();
    project.ok(&format!("{} --monitor 1", retry.strip_prefix("compose ").unwrap()));
    assert_eq!(versions(), ["2"; 3]);
}

#[test]
fn a_service_with_a_database_is_not_downgraded_unasked() {
    let (cluster, registry) = start(0);
    let project = project(
        &cluster,
        "\n  web: {image: ~/web, depends_on: [db]}\n  db: {<<: *box, volumes: [/data]}",
    );
    release(&project, "web", 1, "");
    project.ok("up -d");
    assert_reports(&project, 1, "update --restore-data --dry-run", "needs a current standby");
    release(&project, "web", 2, "exit 3");
    assert_reports(&project, 1, "update --restore-data", "needs a current standby");
    assert_eq!(version(&project, "web"), "1");
    let errors = assert_reports(&project, 1, FAILING_UPDATE, "The new images stay");
    assert!(!errors.contains("--restore-data"), "{errors}");
    assert_reports(&project, 1, UPDATE, "app_web is unfinished");
    assert_reports(&project, 1, "update --retry --restore-data", "roll back first");
    release(&project, "web", 3, "");
    choose(&project, &errors, "--retry");
    assert_eq!(version(&project, "web"), "3");

    release(&project, "web", 4, "exit 0");
    assert_reports(&project, 1, FAILING_UPDATE, "exited with status 0");
    release(&project, "web", 5, "exit 3");
    project.exits(1, &format!("{FAILING_UPDATE} --retry"));
    project.ok("pull web");
    project.node.ok(&["image", "prune", "-f"]);
    let change = project.node.api("/skep/rollout?name=app")["Changes"][0].take();
    project.node.ok(&["image", "inspect", change["PreviousImage"].as_str().unwrap()]);
    drop(registry);
    project.node.ok(&["image", "prune", "-af"]);
    assert_reports(&project, 1, "update --rollback --wait-timeout 20", "no node has");
    let _registry = Registry::start(project.node);
    choose(&project, &errors, "--rollback");
    assert_eq!(version(&project, "web"), "3");
}

#[test]
fn the_restored_data_has_the_last_write_and_none_of_the_new_image() {
    let (cluster, _registry) = start(1);
    let project = project(&cluster, "\n  web: {image: ~/web, volumes: ['./data:/data']}");
    let script = "trap 'echo stop$V >>/data/log; exit' TERM; echo start$V >>/data/log";
    release(&project, "web", 1, script);
    project.ok("up -d");
    let data = project.path("data").display().to_string();
    project.node.ok(&[
        "volume",
        "standby",
        "add",
        "--interval=1h",
        "--max-pause=20s",
        "--history-size=1",
        &data,
    ]);
    release(&project, "web", 2, &format!("{script}; exit 3"));
    let line = format!("{FAILING_UPDATE} --restore-data");
    assert_reports(&project, 1, &line, "have their previous images");
    assert_eq!(log(&project), "start1 stop1 start1");
    let check = project.node.skep(&["check", "--cluster", "--strict"]).out;
    assert!(check.contains("update --restore-data --retry'"), "{check}");
    assert_up_changes_nothing(&project, "up -d");
}

#[test]
fn an_interrupted_update_marks_no_digest() {
    let (cluster, _registry) = start(0);
    let project = project(&cluster, "\n  web: {image: ~/web}");
    release(&project, "web", 1, "");
    project.ok("up -d");
    release(&project, "web", 2, "");
    let mut child = spawn_update(&project);
    assert_reports(&project, 1, "update --rollback", "is running");
    signal(&child, Signal::SIGINT);
    assert_eq!((child.wait().unwrap().code(), &*version(&project, "web")), (Some(130), "1"));
    assert_up_changes_nothing(&project, "up -d");
    let mut child = spawn_update(&project);
    assert_reports(&project, 0, "down", "Ending the running update");
    assert_eq!(child.wait().unwrap().code(), Some(1));
    let removed = project.node.api("/skep/removed-services?project=app")[0].take();
    let image = removed["TaskTemplate"]["ContainerSpec"]["Image"].as_str().unwrap();
    let format = "--format={{index .Config.Env 1}}";
    assert_eq!(project.node.ok(&["image", "inspect", format, image]), "V=1");
    project.ok("up -d");
    project.ok(UPDATE);
    assert_eq!(version(&project, "web"), "2");
}

#[test]
fn the_leader_finishes_an_update_whose_command_has_died() {
    let (cluster, _registry) = start(1);
    let project = project(&cluster, "\n  db: {image: ~/db, volumes: ['./data:/data']}");
    let script = "echo start$V >>/data/log; \
                  trap 'touch /data/stopping; until test -e /data/go; do sleep 0.1; done; exit' TERM";
    release(&project, "db", 1, script);
    project.ok("up -d");
    let data = project.path("data").display().to_string();
    project.node.ok(&["volume", "standby", "add", "--interval=1h", "--max-pause=20s", &data]);
    release(&project, "db", 2, script);
    let line = format!("{UPDATE} --restore-data");
    let mut child = project.command(&line).stderr(Stdio::null()).spawn().unwrap();
    project.node.wait("the stop", || project.path("data/stopping").exists().then_some(()));
    child.kill().unwrap();
    child.wait().unwrap();
    let check = project.node.skep(&["check", "--cluster", "--strict"]).out;
    assert!(!check.contains("unfinished"), "{check}");
    fs::write(project.path("data/go"), "").unwrap();
    let is_completed = || project.node.api("/skep/rollout?name=app")["Phase"] == "completed";
    project.node.wait("the end", || is_completed().then_some(()));
    assert_eq!(log(&project), "start1 start2");
    assert_reports(&project, 0, &line, "Nothing to update");
}

#[test]
fn watchtowers_opt_outs_and_a_failed_lookup_hold_back_only_their_services() {
    let (cluster, _registry) = start(0);
    let project = project(
        &cluster,
        &"
  disabled: {image: ~/web, labels: {W.enable: 'False'}}
  monitored: {image: ~/web, labels: [W.monitor-only=true]}
  unpulled: {image: ~/web, labels: [W.no-pull=1]}
  publisher: {image: ~/labelled}
  web: {image: ~/web, labels: [W.enable=true, W.no-pull=false]}
  gone: {image: ~/shop/gone}
  sibling: {image: ~/shop/worker}"
            .replace("W.", "com.centurylinklabs.watchtower."),
    );
    let release_all = |version: u32| {
        ["web", "shop/worker"].into_iter().for_each(|name| release(&project, name, version, ""));
        let config = json!({
            "Cmd": ["sleep", "999"], "Env": ["PATH=/bin", format!("V={version}")], "StopSignal": "SIGKILL",
            "Labels": {"com.centurylinklabs.watchtower.enable": "false"},
        });
        push(&project, "labelled", &config);
    };
    release_all(1);
    release(&project, "shop/gone", 1, "");
    project.ok("up -d");
    release_all(2);
    let tags = "registry/docker/registry/v2/repositories/shop/gone/_manifests/tags";
    fs::remove_dir_all(project.node.dir.join(tags)).unwrap();
    assert_reports(&project, 1, UPDATE, "shop/gone:latest, so not all services were updated");
    let names = ["disabled", "monitored", "unpulled", "publisher", "web", "gone", "sibling"];
    assert_eq!(names.map(|name| version(&project, name)).concat(), "1111211");
}

#[test]
fn an_outage_that_has_ended_marks_no_digest() {
    let (cluster, _registry) = start(1);
    let project = project(
        &cluster,
        "
  web: {image: ~/web, depends_on: [db], deploy: {placement: {constraints: [node.role==manager]}}}
  db: {<<: *box, deploy: {placement: {constraints: [node.role==worker]}}}",
    );
    release(&project, "web", 1, "");
    project.ok("up -d");
    release(&project, "web", 2, "until test -e /crash; do sleep 0.1; done; sleep 1; exit 3");
    let child = spawn_update(&project);
    for (link, state) in [("down", "down"), ("up", "ready")] {
        cluster.set_link(1, link);
        cluster.wait_state(0, 1, state);
    }
    project.node.wait_running("app_db", 1);
    project.ok("exec web touch /crash");
    let output = CommandOutput::from_output(child.wait_with_output().unwrap());
    assert!(output.code == 1 && output.err.contains("does not count as failed"), "{output:?}");
}

#[test]
fn a_dead_node_marks_no_digest() {
    let (cluster, _registry) = start(1);
    let project = project(&cluster, "
  web: {image: ~/web, depends_on: [cache, loaded], deploy: {placement: {constraints: [node.role==manager]}}}
  cache: {image: ~/cache, deploy: &worker {placement: {constraints: [node.role==worker]}}}
  loaded: {<<: *box, deploy: *worker}");
    release(&project, "web", 1, "");
    release(&project, "cache", 1, "");
    project.ok("up -d");
    release(&project, "web", 2, "until test -e /crash; do sleep 0.1; done; sleep 1; exit 3");
    let child = spawn_update(&project);
    cluster.set_link(1, "down");
    project.ok("exec web touch /crash");
    let output = CommandOutput::from_output(child.wait_with_output().unwrap());
    assert!(output.code == 1 && output.err.contains("does not count as failed"), "{output:?}");
    assert_reports(&project, 1, UPDATE, "Nothing was updated");
    cluster.set_link(1, "up");
    cluster.wait_state(0, 1, "ready");
    project.ok("up -d");
    release(&project, "cache", 2, "");
    project.ok(UPDATE);
    assert_eq!(["web", "cache"].map(|name| version(&project, name)), ["2"; 2]);
}

#[test]
fn images_that_never_become_ready_are_rolled_back() {
    let (cluster, _registry) = start(0);
    let project = project(&cluster, "\n  web: {image: ~/web, stop_signal: SIGKILL, scale: 2}");
    release(&project, "web", 1, "");
    project.ok("up -d");
    let unhealthy = |retries: u32| {
        let check = json!({"Test": ["CMD", "false"], "Interval": 200_000_000, "Retries": retries});
        json!({"Cmd": ["sleep", "999"], "Healthcheck": check})
    };
    for (config, cause) in [
        (unhealthy(1), "its health check fails"),
        (unhealthy(999), "not ready after 15 s"),
        (json!({"Cmd": ["/missing"]}), "/missing"),
    ] {
        push(&project, "web", &config);
        let errors = assert_reports(&project, 1, &format!("{UPDATE} --wait-timeout 15"), cause);
        assert!(errors.contains("have their previous images"), "{errors}");
        assert_reports(&project, 1, UPDATE, "has failed before");
    }
}

#[test]
fn an_image_that_moves_its_volume_is_refused() {
    let (cluster, _registry) = start(0);
    let project = project(&cluster, "\n  db: {image: ~/db, stop_signal: SIGKILL}");
    push(&project, "db", &json!({"Cmd": ["sleep", "999"], "Volumes": {"/old": {}}}));
    project.ok("up -d");
    project.ok("exec db touch /old/row");
    push(&project, "db", &json!({"Cmd": ["sleep", "999"], "Volumes": {"/new": {}}}));
    assert_reports(&project, 1, UPDATE, "'skep compose up -d --pull always db'");
    assert_reports(&project, 1, "up -d --pull always db", "'skep service rm app_db'");
    project.node.ok(&["service", "rm", "app_db"]);
    project.ok("up -d --pull always db");
    push(&project, "db", &json!({"Cmd": ["sleep", "998"], "Volumes": {"/new": {}}}));
    assert!(project.ok(UPDATE).starts_with("Updated service app_db"));
}

#[test]
fn a_user_without_a_login_updates_a_worker_with_the_stored_one() {
    let (cluster, registry) = start(1);
    let project = project(
        &cluster,
        "\n  web: {image: ~/web, deploy: {placement: {constraints: [node.role==worker]}}}",
    );
    release(&project, "web", 1, "");
    project.ok("up -d");
    release(&project, "web", 2, "");
    drop(registry);
    let _registry = Registry::start_private(project.node, "ann", "secret");
    assert_reports(&project, 1, UPDATE, "nothing was updated");
    project.node.ok(&["login", "-u", "ann", "-p", "secret", REGISTRY]);
    project.ok("up -d");
    project.node.ok(&["logout", REGISTRY]);
    project.ok(UPDATE);
    assert_eq!(version(&project, "web"), "2");
}

#[test]
fn a_rollback_policy_does_not_downgrade_a_service_with_data() {
    let (cluster, _registry) = start(0);
    let project = project(
        &cluster,
        "\n  db: {image: ~/db, volumes: [/data], deploy: {update_config: {failure_action: rollback}}}",
    );
    release(&project, "db", 1, "");
    project.ok("up -d");
    release(&project, "db", 2, "exit 3");
    project.exits(1, FAILING_UPDATE);
    let state = || project.node.api("/services/app_db")["UpdateStatus"]["State"].take();
    assert_eq!(
        project.node.wait("the leader's decision", || Some(state()).filter(|it| it != "updating")),
        "paused"
    );
    choose(&project, &assert_reports(&project, 1, UPDATE, "is unfinished"), "--rollback");
    assert_reports(&project, 1, UPDATE, "has failed before");
}

#[test]
fn a_second_rollback_starts_the_previous_image_again() {
    let (cluster, _registry) = start(0);
    let project = project(&cluster, "\n  web: {image: ~/web, volumes: ['./data:/data']}");
    release(&project, "web", 1, "test ! -e /data/migrated || exit 3");
    project.ok("up -d");
    release(&project, "web", 2, "touch /data/migrated; exit 3");
    assert_reports(&project, 1, FAILING_UPDATE, "The new images stay");
    assert_reports(&project, 1, "update --rollback", "the rollback has failed");
    fs::remove_file(project.path("data/migrated")).unwrap();
    project.ok("update --rollback --monitor 1 --wait-timeout 30");
    assert_eq!(version(&project, "web"), "1");
}

#[test]
fn an_update_outlasts_its_terminal() {
    let (cluster, _registry) = start(0);
    let project = project(&cluster, "\n  web: {image: ~/web}");
    release(&project, "web", 1, "");
    project.ok("up -d");
    release(&project, "web", 2, "until test -e /crash; do sleep 0.1; done; sleep 1; exit 3");
    let mut child = spawn_update(&project);
    drop(child.stderr.take());
    signal(&child, Signal::SIGHUP);
    project.ok("exec web touch /crash");
    assert_eq!(child.wait().unwrap().code(), Some(1));
    assert_reports(&project, 1, UPDATE, "has failed before");
}

#[test]
fn the_images_of_one_release_move_together() {
    let (cluster, _registry) = start(0);
    let project = project(
        &cluster,
        "\n  web: {image: ~/shop/web, scale: 2, ports: ['80:80']}\n  queue: {image: ~/shop/queue}",
    );
    release(&project, "shop/web", 1, "");
    release(&project, "shop/queue", 1, "");
    project.ok("up -d");
    // The leader pauses after one task that cannot start.
    push(&project, "shop/web", &json!({"Cmd": ["/missing"]}));
    release(&project, "shop/queue", 2, "");
    let errors = assert_reports(&project, 1, &format!("{UPDATE} --wait-timeout 60"), "/missing");
    assert!(!errors.contains("not ready after"), "{errors}");
    assert_reports(&project, 1, UPDATE, "app_queue: the new image of app_web has failed");
    release(&project, "shop/web", 2, "");
    project.ok(UPDATE);
    assert_eq!(["web", "queue"].map(|name| version(&project, name)), ["2"; 2]);
}

#[test]
fn a_repaired_update_is_the_target_of_the_next_rollback() {
    let (cluster, _registry) = start(0);
    let project = project(
        &cluster,
        "\n  web: {image: ~/web, volumes: [/data], environment: [KEY], restart: always}",
    );
    release(&project, "web", 1, "");
    project.ok("up -d");
    release(&project, "web", 2, "test -n \"$KEY\" || { sleep 4; exit 3; }");
    assert_reports(&project, 1, FAILING_UPDATE, "is unfinished");
    project.node.wait_running("app_web", 1);
    assert_reports(&project, 1, "update --monitor 0", "is unfinished");
    fs::write(project.path(".env"), "KEY=1").unwrap();
    project.ok("up -d");
    assert_reports(&project, 0, "update --monitor 0", "works since its last update");
    release(&project, "web", 3, "exit 3");
    choose(&project, &project.exits(1, FAILING_UPDATE).err, "--rollback");
    assert_eq!(version(&project, "web"), "2");
}

#[test]
fn a_writable_configuration_file_does_not_prevent_a_rollback() {
    let (cluster, _registry) = start(0);
    let project = project(&cluster, "\n  web: {image: ~/web, volumes: ['./Caddyfile:/Caddyfile']}");
    fs::write(project.path("Caddyfile"), "site").unwrap();
    release(&project, "web", 1, "");
    project.ok("up -d");
    release(&project, "web", 2, "exit 1");
    assert_reports(&project, 1, FAILING_UPDATE, "The services have their previous images");
    assert_eq!(version(&project, "web"), "1");
}
