//! Follows the guide `web-managers`, and replays the commands of its tools from a container.

use std::fs;
use std::path::PathBuf;

use super::projects::Project;
use crate::node::Node;

const GUIDE: &str = include_str!("../../../src/docs/guides/web-managers.md");

const STACK: &str = "services:
  web: {image: 'busybox:1', command: sh -c 'echo hi; sleep 999', stop_signal: KILL, volumes: ['./data:/data']}";

/// Deploys the guide's file with this machine's paths. Returns the stacks folder too.
fn start_manager(node: &Node) -> (Project<'_>, PathBuf) {
    let (project, stacks) = (Project::new(node, ""), node.dir.join("stacks"));
    fs::create_dir(&stacks).unwrap();
    node.ok(&["tag", "busybox:1", "louislam/dockge:1"]);
    let file = GUIDE.split("```yaml\n").nth(1).unwrap().split("```").next().unwrap();
    let file = file
        .replace("/usr/bin/skep:", concat!(env!("CARGO_BIN_EXE_skep"), ":"))
        // The machine may have Docker's socket.
        .replace("- /var/run/docker.sock:", &format!("- {}:", node.socket().display()))
        .replace("/opt/stacks", stacks.to_str().unwrap());
    fs::write(
        project.path("compose.yaml"),
        file + "    command: sleep 999\n    stop_signal: KILL\n",
    )
    .unwrap();
    let errors = project.exits(0, "up -d").err;
    assert!(!errors.contains("WARNING"), "{errors}");
    (project, stacks)
}

/// Runs each line with `/usr/bin/docker` in the folder of the stack `shop`, and checks its output.
fn replay(node: &Node, steps: &[(&str, &str)]) {
    let (project, stacks) = start_manager(node);
    let folder = stacks.join("shop");
    for (line, expected) in steps {
        fs::create_dir_all(&folder).unwrap();
        fs::write(folder.join("compose.yaml"), STACK).unwrap();
        fs::write(folder.join(".env"), "").unwrap();
        let output =
            project.ok(&format!("exec -T dockge $ cd {folder:?}; /usr/bin/docker {line} 2>&1"));
        assert!(output.contains(expected), "{line}: {output}");
    }
}

#[test]
fn dockges_commands_work() {
    replay(
        &Node::swarm(),
        &[
            ("compose up -d --remove-orphans", "Creating service shop_web"),
            ("compose ls --all --format json", r#""Name":"shop""#),
            ("compose ps --format json", r#""State":"running""#),
            ("compose logs --tail 100", "web-1  | hi"),
            ("compose exec web sh -c 'echo row >/data/row'; cat data/row", "row"),
            ("stats --format json --no-stream", "shop-web-1"),
            ("network ls --format '{{.Name}}'", "shop_default"),
            ("compose stop", "Stopping service shop_web"),
            ("compose restart", "Starting service shop_web"),
            ("compose down --remove-orphans && busybox rm -r ../shop && echo deleted", "deleted"),
            ("compose up -d --remove-orphans", "./data no longer exists"),
            ("compose pull --policy missing && echo pulled", "pulled"),
        ],
    );
}

#[test]
fn the_commands_of_komodo_portainer_and_ansible_work() {
    let compose =
        |command: &str| format!("compose -p shop -f compose.yaml --env-file .env {command}");
    replay(
        &Node::swarm(),
        &[
            (&compose("config"), "name: shop"),
            (&compose("build && echo built"), "built"),
            (&compose("up -d"), "Creating service shop_web"),
            (&compose("run --rm web echo ran"), "ran"),
            ("compose -p shop pause", "shop-web-1"),
            ("compose -p shop unpause", "shop-web-1"),
            ("compose -p shop stop", "Stopping"),
            ("compose -p shop start", "Starting"),
            (
                "--host unix:///var/run/docker.sock compose --ansi never --progress json up --detach --no-color --quiet-pull",
                r#""text":"Running""#,
            ),
            ("compose -p shop down", "Removing service shop_web"),
            (
                "network create --driver bridge proxy; /usr/bin/docker network inspect -f '{{.Driver}}' proxy",
                "bridge",
            ),
            (
                "run -d --name one --network proxy busybox:1 sleep 999 >/dev/null; /usr/bin/docker ps",
                "one",
            ),
            ("stop --time 1 -- one", "one"),
            ("container rm -- one", "one"),
            (
                "stack deploy --prune --with-registry-auth --resolve-image=never --compose-file compose.yaml shop",
                "Creating service shop_web",
            ),
            ("stack services shop", "shop_web"),
            ("stack rm shop", "Removing service shop_web"),
            (
                "version >/dev/null; DOCKER_HOST=unix:///nowhere /usr/bin/docker ps 2>&1; true",
                "unix:///nowhere",
            ),
        ],
    );
}
