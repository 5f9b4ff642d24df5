//! `skep stack` with real containers.

use std::fs;
use std::path::PathBuf;
use std::process::Stdio;

use crate::client::Docker;
use crate::cluster::Cluster;
use crate::node::{CommandOutput, Node};

/// A project directory, and the manager that deploys it as the stack `applied`.
pub(crate) struct Project<'a> {
    node: &'a Node,
    directory: PathBuf,
}

impl<'a> Project<'a> {
    pub(crate) fn new(node: &'a Node) -> Self {
        let directory = node.dir.join("app");
        fs::create_dir_all(&directory).unwrap();
        Self { node, directory }
    }

    pub(crate) fn write(&self, name: &str, text: &str) {
        fs::write(self.directory.join(name), text).unwrap();
    }

    pub(crate) fn deploy(&self, flags: &[&str]) -> CommandOutput {
        let mut command = self.node.command(env!("CARGO_BIN_EXE_skep"));
        command.args(["stack", "deploy", "--resolve-image", "never"]).args(flags);
        CommandOutput::from_output(
            command.current_dir(&self.directory).stdin(Stdio::null()).output().unwrap(),
        )
    }

    /// The output of a successful deploy, without IDs and the lines about data or timing.
    fn changes(&self, flags: &[&str]) -> Vec<String> {
        let output = self.deploy(flags);
        assert_eq!(output.code, 0, "{output:?}\n{}", self.node.daemon_log());
        let lines = output
            .out
            .lines()
            .filter(|line| !line.starts_with("Waiting") && !line.contains(" keeps "));
        lines.map(|line| line.split(" (id: ").next().unwrap().to_owned()).collect()
    }

    /// Every object with its version.
    fn state(&self) -> Vec<serde_json::Value> {
        ["/services", "/secrets", "/configs", "/networks"].map(|path| self.node.api(path)).into()
    }

    fn wait_for_log(&self, service: &str, line: &str) {
        let logs = || self.node.ok(&["stack", "logs", "--raw", "app", service]);
        self.node.wait(line, || logs().lines().any(|it| it == line).then_some(()));
    }
}

const APPLICATION: &str = r#"
x-defaults: &defaults {image: "busybox:1", stop_signal: SIGKILL}
services:
  migrate:
    <<: *defaults
    command: sh -c 'sleep 0.3; echo migrated >/data/schema'
    volumes: ["data:/data"]
  db:
    <<: *defaults
    container_name: database
    command: sh -c 'cat /data/schema /run/secrets/key >/tmp/index.html; exec httpd -f -h /tmp'
    healthcheck: {test: "wget -qO- 127.0.0.1", interval: 100ms, retries: 200}
    volumes: ["data:/data"]
    secrets: [key]
    depends_on: {migrate: {condition: service_completed_successfully}}
    deploy: {update_config: {monitor: 1ms}}
  web:
    <<: *defaults
    command: sh -c 'echo $$(wget -qO- database) $$FORMAT $$(cat /motd); exec httpd -f -h /www'
    environment: ["FORMAT={{.Name}}/{{.Task.Slot}}/${GREETING}"]
    ports: ["127.0.0.1:8080:80"]
    configs: [motd]
    depends_on: {db: {condition: service_healthy, restart: true}}
    deploy: {update_config: {monitor: 1ms}}
volumes: {data: }
secrets: {key: {file: key.txt}}
configs: {motd: {content: welcome}}
"#;

#[test]
fn a_stack_is_deployed_in_order_updated_and_removed() {
    let node = Node::swarm();
    node.load_busybox("busybox:1");
    let project = Project::new(&node);
    project.write("compose.yaml", APPLICATION);
    project.write(".env", "export GREETING=hi\r\n");
    project.write("key.txt", "one");
    let objects = ["network app_default", "secret app_key", "config app_motd"];
    let objects =
        [&objects[..], &["service app_migrate", "service app_db", "service app_web"]].concat();
    let each = |verb: &str| objects.iter().map(|it| format!("{verb} {it}")).collect::<Vec<_>>();

    let empty = project.state();
    assert_eq!(project.changes(&["--dry-run"]), each("Would create"));
    assert_eq!(project.state(), empty);
    assert_eq!(project.changes(&[]), each("Creating"));
    // `web` queries `db` only once, so it started after `db` was healthy, which started after `migrate`.
    project.wait_for_log("web", "migrated one {{.Name}}/1/hi welcome");
    node.wait("the port", || node.get("127.0.0.1:8080"));
    assert_eq!(node.get("127.0.0.2:8080"), None, "the port is published on one address");

    let deployed = project.state();
    let unchanged = ["migrate", "db", "web"].map(|it| format!("Service app_{it} is up to date"));
    assert_eq!(project.changes(&["--detach=false", "--quiet"]), unchanged);
    assert_eq!(project.state(), deployed);

    project.write("key.txt", "two");
    let planned = project.changes(&["--dry-run"]);
    assert_eq!(planned[0], "Would create secret app_key.v2");
    assert_eq!(
        planned[1..],
        [
            &unchanged[0],
            "Would update service app_db: Secrets",
            "Would update service app_web: ForceUpdate"
        ]
    );
    project.changes(&["--detach=false"]);
    project.wait_for_log("web", "migrated two {{.Name}}/1/hi welcome");
    project.write("key.txt", "three");
    assert_eq!(project.changes(&[]).last().unwrap(), "Removing secret app_key");
    assert_eq!(node.ok(&["secret", "ls", "--format", "{{.Name}}"]), "app_key.v2\napp_key.v3");

    // A deploy that stopped before its last service is completed by the next one.
    node.ok(&["service", "rm", "app_web"]);
    assert_eq!(project.changes(&[])[1..], [&unchanged[1], "Creating service app_web"]);
    project.wait_for_log("web", "migrated three {{.Name}}/1/hi welcome");

    assert_eq!(node.ok(&["stack", "ls"]), "NAME      SERVICES\napp       3");
    let docker = Docker::on(&node);
    let names = ["stack", "services", "--format", "{{.Name}} {{.Mode}}", "app"];
    assert_eq!(
        node.ok(&names),
        "app_db replicated\napp_migrate replicated job\napp_web replicated"
    );
    assert_eq!(docker.ok(&names).trim_end(), node.ok(&names));
    docker.ok(&["stack", "rm", "app"]);
    assert_eq!(project.state(), empty);
    assert_eq!(node.fails(&["stack", "ps", "app"]).err, "nothing found in stack: app\n");
    assert_eq!(node.ok(&["volume", "ls", "-q"]), "app_data");
}

#[test]
fn an_invalid_file_changes_nothing_and_a_failure_names_its_cause() {
    let node = Node::swarm();
    node.load_busybox("busybox:1");
    node.ok(&[
        "service",
        "create",
        "-d",
        "--name",
        "other",
        "--replicas",
        "0",
        "-p",
        "80:80",
        "skep/hello",
    ]);
    let project = Project::new(&node);
    project.write(
        "compose.yaml",
        "services:
  a: {image: skep/hello, ports: ['80:80'], networks: [proxy, default]}
  b: {image: skep/hello, deploy: {placement: {constraints: [node.colour==red]}}}
  c: {image: skep/hello, secrets: [key], volumes: ['data:/data']}
  d: {image: skep/hello, cap_add: [FLY]}
networks: {proxy: {external: true}}
secrets: {key: {external: true}}
volumes: {data: {external: true}}
",
    );
    let before = project.state();
    let refused = project.deploy(&[]);
    assert_eq!((refused.code, refused.out.as_str()), (1, ""));
    for error in [
        "compose.yaml:2: services.a: port 80/tcp is also published by service other",
        "compose.yaml:3: services.b: invalid expression: no node has 'node.colour'",
        "compose.yaml:5: services.d: invalid capability: unknown capability: \"CAP_FLY\"",
        "compose.yaml:6: networks.proxy: the external network \"proxy\" does not exist",
        "compose.yaml:7: secrets.key: the external secret \"key\" does not exist",
        "compose.yaml:8: volumes.data: no node has the external volume \"data\"",
    ] {
        assert!(refused.err.contains(error), "{error} is missing in:\n{}", refused.err);
    }
    assert_eq!(refused.err.matches("compose.yaml:").count(), 6, "{}", refused.err);
    assert_eq!(project.state(), before);

    // The job fails until a file exists, so the same Compose file succeeds the second time.
    let check = "services:
  check: {image: 'busybox:1', command: test -e /in/ready, volumes: ['./:/in:ro']}
";
    let web = "  web: {image: skep/hello, depends_on: {check: {condition: service_completed_successfully}}}";
    project.write("compose.yaml", &format!("{check}{web}"));
    let failed = project.deploy(&["--detach=false"]);
    assert_eq!(failed.code, 1);
    let causes = "service app_check: task app_check failed: task: non-zero exit (1)\n\
                  service app_web: not deployed, because it needs app_check\n";
    assert!(failed.err.contains(causes), "{failed:?}");
    project.write("ready", "");
    assert_eq!(project.changes(&[]), ["Updating service app_check", "Creating service app_web"]);

    // A command that exits is no failure, neither at first nor in an update.
    for text in ["one", "two"] {
        let once = format!("services: {{web: {{image: 'busybox:1', command: echo {text}}}}}");
        project.write("compose.yaml", &once);
        let progress = project.changes(&["--detach=false"]);
        assert_eq!(progress.last().unwrap(), "app_web: converged: 0/1 running, 1 exited");
    }
    assert!(project.changes(&[])[0].starts_with("Keeping service app_check"));
    assert_eq!(project.changes(&["--prune"])[0], "Removing service app_check");
    let removed = node.ok(&["stack", "rm", "--detach=false", "app"]);
    assert_eq!(removed, "Removing service app_web\nRemoving network app_default");
    assert_eq!(project.state(), before);
}

#[test]
fn a_relative_bind_keeps_its_service_on_the_deploying_node() {
    let cluster = Cluster::swarm(&["worker"]);
    let node = &cluster.nodes[0];
    let project = Project::new(node);
    let absolute = node.dir.join("absolute");
    let file = format!(
        "services:
  pinned: {{image: skep/hello, volumes: ['./data/new:/data'], deploy: {{replicas: 2}}}}
  free: {{image: skep/hello, volumes: ['{}:/data'], deploy: {{replicas: 2}}}}",
        absolute.display()
    );
    project.write("compose.yaml", &file);
    let output = project.deploy(&[]);
    assert!(output.out.starts_with("Service app_pinned keeps /"), "{output:?}");
    let warning = format!("services.free: the service writes to {}", absolute.display());
    assert!(output.err.contains(&warning), "{output:?}");
    for task in node.wait_running("app_pinned", 2) {
        assert_eq!(task["NodeID"], cluster.id(0));
    }
    assert!(project.directory.join("data/new").is_dir());
    assert_eq!(project.changes(&[]).last().unwrap(), "Service app_pinned is up to date");

    let copy = Project { node, directory: project.directory.join("data") };
    copy.write("compose.yaml", &file);
    project.write("data/new/row", "");
    let refused = copy.deploy(&["app"]);
    assert!(refused.code == 1 && refused.err.contains("/data would start empty"), "{refused:?}");
}

#[test]
fn the_deploy_lists_image_volumes_and_service_create_warns_of_them() {
    let node = Node::swarm();
    let project = Project::new(&node);
    let archive = node.dir.join("db.tar");
    let config = serde_json::json!({"Volumes": {"/db/data": {}, "/logs/": {}}});
    crate::busybox::archive(&archive, "db:1", &project.directory, &config);
    node.ok(&["image", "load", "-i", archive.to_str().unwrap()]);
    project.write("compose.yaml", "services: {db: {image: 'db:1', volumes: [/db, /logs]}}");
    let output = project.deploy(&["--dry-run"]);
    assert!(output.err.contains("services.db: the image declares /db/data as"), "{output:?}");
    assert!(!output.out.contains("keeps"), "one node leaves no choice: {output:?}");
    let mount = format!("type=bind,src={},dst=/logs", project.directory.display());
    let output =
        node.skep(&["service", "create", "-d", "--replicas", "2", "--mount", &mount, "db:1"]);
    assert!(output.err.contains("image db stores data in /db/data, which"), "{output:?}");
    assert!(output.err.contains("on whichever node runs it"), "{output:?}");
}
