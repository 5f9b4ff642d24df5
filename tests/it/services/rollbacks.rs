//! The exit status of a failed update, and the container that survives it.

use crate::compose::projects::Project;
use crate::node::{CommandOutput, Node};

fn run(node: &Node, line: &str) -> CommandOutput {
    node.skep(&line.split(' ').collect::<Vec<_>>())
}

#[test]
fn a_failed_service_update_exits_with_1_and_a_requested_rollback_with_0() {
    let node = Node::swarm();
    node.load_busybox("busybox:1");
    let flags =
        "-d --no-resolve-image --stop-signal KILL --update-monitor 3s --rollback-monitor 1s";
    for (action, expected) in [
        ("rollback", "the update of rollback was rolled back"),
        ("continue", "continue was updated, but its tasks fail"),
        ("pause", "service update paused"),
    ] {
        let service =
            format!("--name {action} --update-failure-action {action} busybox:1 sleep 999");
        assert_eq!(run(&node, &format!("service create {flags} {service}")).code, 0);
        node.wait_running(action, 1);
        let output = run(&node, &format!("service update -q --entrypoint /missing {action}"));
        assert!(output.code == 1 && output.err.contains(expected), "{output:?}");
    }
    // An earlier rollback does not fail a later command.
    for line in
        ["service scale rollback=2", "service rollback pause", "service update --rollback continue"]
    {
        let output = run(&node, line);
        assert_eq!(output.code, 0, "{line}: {output:?}");
    }
}

fn web(health: &str) -> String {
    format!(
        "
  web:
    <<: *box
    healthcheck: {{test: '{health}', interval: 200ms, retries: 1}}
    deploy: {{update_config: {{order: start-first, failure_action: rollback, monitor: 2s}}}}"
    )
}

#[test]
fn a_stack_deploy_that_is_rolled_back_exits_with_1() {
    let node = Node::swarm();
    let project = Project::new(&node, &web("true"));
    let file = project.path("compose.yaml").display().to_string();
    let deploy = format!("stack deploy --resolve-image never -c {file} app");
    assert_eq!(run(&node, &deploy).code, 0);
    node.wait_running("app_web", 1);
    project.write(&web("false"));
    let output = run(&node, &format!("{deploy} --detach=false"));
    assert!(output.code == 1 && output.err.contains("roll"), "{output:?}");
}

#[test]
fn the_container_that_survives_a_start_first_rollback_keeps_its_files() {
    let node = Node::swarm();
    let project = Project::new(&node, &web("true"));
    project.ok("up --wait");
    project.ok("exec web $ echo kept >/file");
    let container = project.ok("ps -aq");
    project.write(&web("false"));
    project.exits(1, "up -d");
    node.wait("the rollback ends", || {
        let state = node.api("/services/app_web")["UpdateStatus"]["State"].clone();
        (state == "rollback_completed").then_some(())
    });
    project.ok("stop");
    assert_eq!(project.ok("ps -aq"), container);
    for command in ["start", "restart"] {
        project.ok(command);
        assert_eq!(project.ok("exec web cat /file"), "kept", "{command}");
        assert_eq!(project.ok("ps -aq"), container, "{command}");
    }
}
