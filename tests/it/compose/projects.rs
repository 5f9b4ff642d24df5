//! `skep compose` with real containers on one node.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use crate::node::{CommandOutput, Node};
use crate::terminal::Terminal;

const SKEP: &str = env!("CARGO_BIN_EXE_skep");

/// The project `app`. In its file, `*box` is a busybox service that sleeps and stops at once.
pub(crate) struct Project<'a> {
    pub(crate) node: &'a Node,
}

impl<'a> Project<'a> {
    pub(crate) fn new(node: &'a Node, services: &str) -> Self {
        node.load_busybox("busybox:1");
        let project = Self { node };
        project.write(services);
        project
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.node.dir.join("app").join(name)
    }

    pub(crate) fn write(&self, services: &str) {
        let anchor = "x-box: &box {image: 'busybox:1', command: sleep 999, stop_signal: SIGKILL}";
        fs::create_dir_all(self.path("")).unwrap();
        fs::write(self.path("compose.yaml"), format!("{anchor}\nservices:{services}")).unwrap();
    }

    /// The text after ` $ ` becomes the arguments `sh -c TEXT`.
    pub(crate) fn command(&self, line: &str) -> Command {
        let mut command = self.node.command(SKEP);
        let mut parts = line.splitn(2, " $ ");
        command.arg("compose").args(parts.next().unwrap().split(' '));
        command.args(parts.flat_map(|script| ["sh", "-c", script]));
        command.current_dir(self.path("")).stdin(Stdio::null());
        command
    }

    pub(crate) fn exits(&self, code: i32, line: &str) -> CommandOutput {
        let output = CommandOutput::from_output(self.command(line).output().unwrap());
        assert_eq!(output.code, code, "{line}: {output:?}");
        output
    }

    pub(crate) fn ok(&self, line: &str) -> String {
        self.exits(0, line).out.trim().replace('\n', " ")
    }

    pub(crate) fn states(&self) -> String {
        self.ok("ps -a --format {{.Service}}={{.State}}")
    }
}

#[test]
fn files_and_names_in_a_container_are_as_in_compose() {
    let node = Node::swarm();
    let project = Project::new(
        &node,
        "
  web:
    <<: *box
    hostname: box
    domainname: example.test
    environment: {SET_NOWHERE: }
    tmpfs: ['/tmp:size=10%']
    logging: {options: {max-size: 1.5m}}
    secrets: [empty]
    configs: [script]
secrets: {empty: {file: empty}}
configs: {script: {file: script}}",
    );
    fs::write(project.path("empty"), "").unwrap();
    let script = "#!/bin/sh\nhostname; hostname -f; wc -c </run/secrets/empty";
    fs::write(project.path("script"), script).unwrap();
    fs::set_permissions(project.path("script"), fs::Permissions::from_mode(0o755)).unwrap();
    project.ok("up -d");
    assert_eq!(project.ok("exec -T web /script"), "box box.example.test 0");
    let before = node.api("/secrets");
    project.ok("up -d");
    assert_eq!(node.api("/secrets"), before);
}

#[test]
fn a_project_is_started_stopped_and_removed_in_order() {
    let node = Node::swarm();
    let project = Project::new(
        &node,
        "
  db: {<<: *box, restart: 'no', volumes: ['data:/data', /unnamed, 'kept:/kept', './dir:/dir']}
  web: {<<: *box, command: sh -c 'echo hi >&2; sleep 999', depends_on: [db], scale: 2}
  tool: {<<: *box, profiles: [tools]}
volumes: {data: , kept: {external: true}}",
    );
    node.ok(&["volume", "create", "kept"]);
    assert!(project.exits(1, "up -d wbe").err.contains("did you mean web?"));
    project.ok("up -d db");
    assert_eq!(project.states(), "db=running");
    project.ok("up -d");
    let ids = project.ok("ps -q");
    project.ok("up -d");
    assert_eq!(project.ok("ps -q"), ids);
    project.exits(7, "exec db $ echo row >/data/file; exit 7");
    project.ok("cp compose.yaml web:/copy");
    project.ok("exec --index 2 web test -s /copy");

    let stopped = project.exits(0, "stop").err;
    assert_eq!(stopped.trim(), "Stopping service app_web\nStopping service app_db");
    assert_eq!(project.states(), "db=exited web=exited web=exited");
    assert_eq!(project.ok("ls -a --format {{.Name}}={{.Status}}"), "app=exited(3)");
    assert!(project.ok("logs web").contains("web-2  | hi"));
    assert!(node.skep(&["service", "scale", "app_web=1"]).err.contains("stays stopped"));
    assert_eq!(
        node.ok(&["service", "ls", "--format", "{{.Replicas}}"]),
        "0/0 (stopped)\n0/0 (stopped)"
    );
    project.ok("-p app start web");
    assert_eq!(project.states(), "db=running web=running");
    let id = project.ok("ps -q db");
    project.ok("restart db");
    assert_eq!(project.ok("ps -q db"), id);

    project.ok("up -d tool");
    project.ok("down --remove-orphans -t 0");
    assert_eq!(project.states(), "tool=running");
    project.ok("up -d --remove-orphans db");
    assert_eq!(project.states(), "db=running tool=running");
    assert_eq!(project.ok("exec db cat /data/file"), "row");
    project.ok("--profile tools down -v");
    assert_eq!(node.ok(&["volume", "ls", "-q"]), "kept");
    fs::remove_dir(project.path("dir")).unwrap();
    project.ok("up -d db");
    assert_eq!(project.ok("exec db ls /data"), "");
}

#[test]
fn up_starts_what_is_down_and_fails_if_it_stays_down() {
    let node = Node::swarm();
    let project = Project::new(
        &node,
        "
  once: {<<: *box, command: sh -c 'echo ran >>/dir/runs', volumes: ['./dir:/dir']}
  broken: {<<: *box, command: 'false', restart: 'no'}
  loop:
    <<: *box
    command: sh -c 'test -e /dir/fixed && sleep 999'
    volumes: ['./dir:/dir']
    deploy: {restart_policy: {delay: 1h}}",
    );
    for runs in ["ran\n", "ran\nran\n"] {
        project.ok("up -d once");
        node.wait("the exit", || (project.states() == "once=exited").then_some(()));
        assert_eq!(fs::read_to_string(project.path("dir/runs")).unwrap(), runs);
    }
    assert!(node.fails(&["service", "scale", "app_once=1"]).err.contains("update --force"));
    assert!(project.exits(1, "up -d broken").err.contains("service broken: non-zero exit"));
    assert!(project.exits(1, "up -d loop").err.contains("service loop: non-zero exit"));
    assert_eq!(project.ok("ps --services --status restarting"), "loop");
    fs::write(project.path("dir/fixed"), "").unwrap();
    project.ok("up -d loop");
    assert_eq!(project.ok("ps --services --status running"), "loop");
}

#[test]
fn a_service_that_has_exited_is_not_healthy() {
    let node = Node::swarm();
    let project = Project::new(
        &node,
        "
  db: {<<: *box, command: 'true', healthcheck: {test: 'false'}}
  web: {<<: *box, depends_on: {db: {condition: service_healthy}}}",
    );
    for line in ["up -d", "up --wait db", "run web true"] {
        assert!(project.exits(1, line).err.contains("has exited"), "{line}");
    }
    assert_eq!(project.states(), "db=exited web=created");
}

#[test]
fn a_waiting_task_starts_on_the_binds_that_replaced_its_own() {
    let node = Node::swarm();
    let project = Project::new(
        &node,
        "
  app:
    <<: *box
    command: sh -c 'cat /conf /data/row; test $(cat /conf) = good && sleep 999'
    volumes: ['./conf:/conf', './data:/data', '/var/run/docker-readonly.sock:/api']
    deploy: {restart_policy: {delay: 10s}}",
    );
    let write = |text: &str| {
        fs::create_dir(project.path("data")).unwrap();
        ["conf", "data/row"].map(|name| fs::write(project.path(name), text).unwrap())
    };
    write("bad\n");
    let file = project.path("compose.yaml");
    node.ok(&["stack", "deploy", "-c", file.to_str().unwrap(), "app"]);
    node.wait("the first run", || node.tasks("app_app", "failed").pop());
    let waiting = node.wait("its successor", || node.tasks("app_app", "ready").pop());
    fs::remove_file(project.path("conf")).unwrap();
    fs::rename(project.path("data"), project.path("damaged")).unwrap();
    write("good\n");
    let id = waiting["ID"].as_str().unwrap();
    let log =
        node.wait("its output", || Some(node.ok(&["logs", id])).filter(|it| it.contains('\n')));
    assert_eq!(log, "good\ngood");
    assert_eq!(node.wait_running("app_app", 1)[0]["ID"], id);
    node.ok(&["kill", id]);
    node.wait("its exit", || (node.tasks("app_app", "failed").len() == 2).then_some(()));
}

#[test]
fn a_server_listens_on_its_own_name_and_is_inspected_as_in_compose() {
    let node = Node::swarm();
    let project = Project::new(
        &node,
        "
  client: *box
  web:
    <<: *box
    command: sh -c 'httpd -f -h /www -p $(nslookup -type=a web. | tail -n +4 | sed -n s/^Address:.//p):80'
    restart: 'no'
    ports: ['8080:80']",
    );
    project.ok("up -d");
    let page = node.wait("the published port", || node.get("127.0.0.1:8080"));
    for name in ["web", "app-web-1"] {
        assert_eq!(project.ok(&format!("exec client wget -qO- {name}")), page.trim());
    }
    let container = node.api("/containers/app-web-1/json");
    assert_eq!(container["Config"]["Image"], "busybox:1");
    assert_eq!(container["NetworkSettings"]["Ports"]["80/tcp"][0]["HostPort"], "8080");
    assert_eq!(project.ok("config --images"), "busybox:1 busybox:1");
}

#[test]
fn attached_up_prints_the_logs_and_stops_the_project() {
    let node = Node::swarm();
    let project = Project::new(
        &node,
        "
  db: {<<: *box, command: sh -c 'echo ready; sleep 999'}
  test: {<<: *box, command: sh -c 'echo done; exit 3', depends_on: [db]}",
    );
    assert!(project.exits(3, "up --exit-code-from test").out.contains("test-1  | done"));
    assert_eq!(project.states(), "db=exited test=exited");
    let file = project.path("compose.yaml");
    let args = ["compose", "-f", file.to_str().unwrap(), "up", "db"];
    let mut terminal = Terminal::new(&node, Path::new(SKEP), &args);
    terminal.wait_for("db-1  | ready");
    terminal.send_keys("\x03");
    assert_eq!(terminal.wait_exit_code(), 130);
    let args = [&args[..], &["--exit-code-from", "db"]].concat();
    let mut terminal = Terminal::new(&node, Path::new(SKEP), &args);
    terminal.wait_for("db-1  | ready");
    project.ok("stop");
    assert_eq!(terminal.wait_exit_code(), 137);
    assert_eq!(project.states(), "db=exited test=exited");
}

#[test]
fn run_is_interactive_and_returns_the_status() {
    let node = Node::swarm();
    let project = Project::new(
        &node,
        "
  db: *box
  web: {<<: *box, user: '7', environment: {A: a, B: b}, restart: always, depends_on: [db]}",
    );
    let output =
        project.exits(9, "run -e B={{x}} web $ echo $$ $A $B $(id -u) >/dev/stdout; exit 9");
    assert_eq!(output.out.trim(), "1 a {{x}} 7");
    assert_eq!(project.states(), "db=running web=exited");
    let input: Vec<u8> = (0..=255).cycle().take(1 << 20).collect();
    let echoed = project.command("run --entrypoint cat web").stdin(node.input(&input)).output();
    assert!(echoed.unwrap().stdout == input);
    assert!(project.exits(127, "run web nothing").err.contains("not found"));
    let concurrent = ["a", "b", "c"].map(|word| {
        project
            .command(&format!("run web echo {word}"))
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap()
    });
    let outputs = concurrent.map(|it| CommandOutput::from_output(it.wait_with_output().unwrap()));
    assert_eq!(outputs.each_ref().map(|it| it.out.trim()), ["a", "b", "c"], "{outputs:?}");

    let file = project.path("compose.yaml");
    let script = "trap 'exit 5' INT; stty size </dev/tty; while :; do sleep 1; done";
    let args = ["compose", "-f", file.to_str().unwrap(), "run", "web", "sh", "-c", script];
    let mut terminal = Terminal::new(&node, Path::new(SKEP), &args);
    terminal.wait_for("31 97");
    terminal.send_keys("\x03");
    assert_eq!(terminal.wait_exit_code(), 5);

    let id = project.ok("run -d web echo detached");
    node.wait("the log", || (node.ok(&["logs", &id]) == "detached").then_some(()));
    project.ok("down");
    assert_eq!(node.ok(&["service", "ls", "-q"]), "");
}

#[test]
fn a_deploy_does_not_overwrite_a_concurrent_update() {
    let node = Node::swarm();
    let project = Project::new(&node, "\n  web: *box");
    project.ok("up -d");
    project.write("
  job: {<<: *box, command: sh -c 'until test -e /dir/go; do sleep 0.1; done', volumes: ['./dir:/dir']}
  web: {<<: *box, depends_on: {job: {condition: service_completed_successfully}}}");
    let up = project.command("up -d").stderr(Stdio::piped()).spawn().unwrap();
    node.wait("the job", || project.states().contains("job=running").then_some(()));
    node.ok(&["service", "scale", "-d", "app_web=2"]);
    fs::write(project.path("dir/go"), "").unwrap();
    let output = CommandOutput::from_output(up.wait_with_output().unwrap());
    assert!(output.code == 1 && output.err.contains("another client"), "{output:?}");
}

#[test]
fn removing_a_stack_keeps_a_network_that_another_one_uses() {
    let node = Node::swarm();
    let project = Project::new(&node, "\n  web: *box\nnetworks: {default: {name: common}}");
    project.ok("-p one up -d");
    project.ok("-p two up -d");
    assert!(node.ok(&["stack", "rm", "one"]).ends_with("which service two_web uses"));
    assert!(node.ok(&["stack", "rm", "one", "two"]).ends_with("Removing network common"));
}

#[test]
fn no_command_removes_or_bypasses_data_that_it_does_not_own() {
    let node = Node::swarm();
    let file = |volume: &str| {
        let service = "{<<: *box, volumes: ['data:/data']}";
        format!("\n  db: {service}\n  tool: {service}\nvolumes: {{data: {{{volume}}}}}")
    };
    let project = Project::new(&node, &file(""));
    project.ok("up -d db");
    project.ok("exec db touch /data/file");
    project.write(&file("name: typo"));
    for line in ["run db true", "up -d tool"] {
        assert!(project.exits(1, line).err.contains("would start empty"));
    }
    project.ok("down");
    for (volume, line) in [
        ("", "down -v tool"),
        ("name: app_data", "-f compose.yaml -p other down -v"),
        ("name: app_data, external: true", "-p app down -v"),
    ] {
        project.write(&file(volume));
        project.ok(line);
        assert_eq!(node.ok(&["volume", "ls", "-q"]), "app_data", "{line}");
    }
    project.write(" [");
    assert!(project.exits(1, "-p app down -v").err.contains("may declare external volumes"));
}

#[test]
fn down_waits_for_the_containers_of_an_interrupted_down() {
    let node = Node::swarm();
    let file = "\n  db: {<<: *box, stop_signal: SIGTERM, stop_grace_period: 5s}";
    let project = Project::new(&node, file);
    project.ok("up -d");
    node.ok(&["service", "rm", "app_db"]);
    project.ok("down");
    assert_eq!(node.api("/containers/json"), serde_json::json!([]));
}

#[test]
fn down_with_volumes_gives_up_a_lost_volume() {
    let mut node = Node::swarm();
    let project =
        Project::new(&node, "\n  db: {<<: *box, volumes: ['data:/data']}\nvolumes: {data: }");
    project.ok("up -d");
    project.ok("stop");
    node.stop_daemon();
    fs::remove_dir_all(node.data_root().join("volumes/app_data")).unwrap();
    node.start_daemon();
    node.wait("the loss", || {
        node.api("/skep/volumes").to_string().contains("no longer").then_some(())
    });
    let project = Project { node: &node };
    assert!(project.exits(0, "down -v").err.contains("Releasing volume app_data"));
    project.ok("up -d");
}

#[test]
fn a_profile_turns_a_service_into_a_job_and_back_with_its_data() {
    let node = Node::swarm();
    let project = Project::new(
        &node,
        "
  init: {<<: *box, command: sh -c 'echo >>/state/runs; wc -l </state/runs', volumes: [/state]}
  test: {<<: *box, profiles: [test], depends_on: {init: {condition: service_completed_successfully}}}",
    );
    for (line, runs) in [("up -d", 1), ("run --rm test true", 2), ("up -d", 3)] {
        project.ok(line);
        node.wait("the exit", || (project.states() == "init=exited").then_some(()));
        assert_eq!(project.ok("logs init"), format!("init-1  | {runs}"));
    }
    node.ok(&["service", "update", "-d", "--args", "sleep 999", "app_init"]);
    node.wait_running("app_init", 1);
    assert!(project.exits(1, "run test true").err.contains("still runs"));
}

#[test]
fn up_warns_of_a_port_on_an_unknown_address() {
    let node = Node::swarm();
    let project =
        Project::new(&node, "\n  web: {<<: *box, ports: ['192.0.2.77:81:80', '127.0.0.1:82:80']}");
    let output = project.exits(0, "up --dry-run").err;
    assert!(output.contains("port 81 is open only") && !output.contains("port 82"), "{output}");
}

#[test]
fn a_rolled_back_update_names_its_health_check() {
    let node = Node::swarm();
    let file = |status: u8| {
        format!(
            "
  web:
    <<: *box
    healthcheck: {{test: 'echo no db; exit {status}', interval: 200ms, retries: 1}}
    deploy: {{update_config: {{failure_action: rollback, order: start-first}}}}"
        )
    };
    let project = Project::new(&node, &file(0));
    let path = project.path("compose.yaml").display().to_string();
    let deploy =
        ["stack", "deploy", "--detach=false", "--resolve-image=never", "-c", &path, "site"];
    node.ok(&deploy);
    project.ok("up -d --wait");
    project.write(&file(1));
    let update = ["service", "update", "-q", "--health-cmd", "echo no db; exit 1", "site_web"];
    for output in [node.fails(&deploy), project.exits(1, "up -d"), node.skep(&update)] {
        assert!(output.err.contains("check exited with 1: no db"), "{output:?}");
    }
    node.wait("the cause in the history", || {
        let tasks = node.ok(&[
            "service",
            "ps",
            "--no-trunc",
            "--format",
            "{{.CurrentState}} {{.Error}}",
            "app_web",
        ]);
        tasks
            .lines()
            .any(|task| task.starts_with("Shutdown") && task.contains("no db"))
            .then_some(())
    });
}
