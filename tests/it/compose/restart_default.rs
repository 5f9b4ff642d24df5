//! A Compose service without `restart` runs again after an interruption, but not after its own exit.

use std::fs;

use serde_json::json;

use super::projects::Project;
use crate::daemon::crash_recovery::power_cut;
use crate::node::Node;

/// Each start appends a line to the file `out/SERVICE`. `late` fails once `out/fail` exists, and
/// `server` exits with 0 on its stop signal.
const SERVICES: &str = "
  import: {<<: *box, volumes: ['./out:/out'], command: sh -c 'echo >>/out/import; exit 1'}
  late:
    <<: *box
    volumes: ['./out:/out']
    command: sh -c 'echo >>/out/late; until rm /out/fail; do sleep 0.1; done; exit 3'
  server:
    <<: *box
    volumes: ['./out:/out']
    stop_signal: SIGTERM
    command: sh -c 'trap \"exit 0\" TERM; echo >>/out/server; sleep 999 & wait'";

fn runs(node: &Node) -> [usize; 3] {
    let path = |service| Project { node }.path("out").join(service);
    ["import", "late", "server"].map(|it| fs::read(path(it)).unwrap_or_default().len())
}

fn wait_for(node: &Node, expected_runs: [usize; 3], states: &str) {
    node.wait(&format!("{states} after {expected_runs:?} runs"), || {
        (runs(node) == expected_runs && Project { node }.states() == states).then_some(())
    });
}

#[test]
fn an_exit_is_final_and_a_running_service_returns_after_a_reboot() {
    let mut node = Node::swarm();
    let project = Project::new(&node, SERVICES);
    project.ok("up -d late server");
    let error = project.exits(1, "up --wait import").err;
    assert!(error.contains("non-zero exit (1)"), "{error}");
    wait_for(&node, [1, 1, 1], "import=exited late=running server=running");
    let format = "{{.HostConfig.RestartPolicy.Name}} {{.State.Status}} {{.State.ExitCode}}";
    assert_eq!(node.ok(&["inspect", "--format", format, "app-import-1"]), "no exited 1");
    let check = node.skep(&["check", "--cluster"]);
    assert!(
        check.code == 1 && check.out.contains("down: ") && check.out.contains("import"),
        "{check:?}"
    );

    // Only the shim sees this exit before the power fails.
    let late = node.tasks("app_late", "running")[0]["ID"].as_str().unwrap().to_owned();
    let daemon = nix::unistd::Pid::from_raw(node.daemon_pid());
    nix::sys::signal::kill(daemon, nix::sys::signal::Signal::SIGSTOP).unwrap();
    fs::write(Project { node: &node }.path("out/fail"), "").unwrap();
    let exit_record = node.data_root().join("tasks").join(late).join("exit");
    node.wait("the exit is recorded", || exit_record.exists().then_some(()));
    power_cut(&mut node);
    node.start_daemon();
    wait_for(&node, [1, 1, 2], "import=exited late=exited server=running");

    node.ok(&["system", "shutdown"]);
    node.restart_after_exit();
    wait_for(&node, [1, 1, 3], "import=exited late=exited server=running");

    Project { node: &node }.ok("start late");
    wait_for(&node, [1, 2, 3], "import=exited late=running server=running");
    node.ok(&["kill", "app-late-1"]);
    Project { node: &node }.ok("restart server");
    wait_for(&node, [1, 2, 4], "import=exited late=exited server=running");
}

#[test]
fn the_default_survives_other_clients_and_a_repeated_deploy() {
    let node = Node::swarm();
    let project = Project::new(&node, "\n  web: *box\n  once: {<<: *box, restart: 'no'}");
    project.ok("up -d");
    let policy = |name: &str| {
        let policy =
            &node.api(&format!("/services/{name}"))["Spec"]["TaskTemplate"]["RestartPolicy"];
        json!([policy["Condition"], policy["OnInterruption"]])
    };
    assert_eq!(
        [policy("app_web"), policy("app_once")],
        [json!(["none", true]), json!(["none", null])]
    );
    let task = || node.wait_running("app_web", 1)[0]["ID"].clone();
    let first = task();

    // Docker's CLI sends back only the fields that it knows.
    node.edit_service("app_web", |spec| {
        spec["TaskTemplate"]["RestartPolicy"].as_object_mut().unwrap().remove("OnInterruption");
    });
    assert_eq!(policy("app_web"), json!(["none", true]));
    project.ok("up -d");
    assert_eq!(task(), first);

    node.ok(&["service", "update", "-d", "--restart-condition", "any", "app_web"]);
    assert_eq!(policy("app_web"), json!(["any", null]));
}
