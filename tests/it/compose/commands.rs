//! The commands, flags and keys that install guides and scripts use with `skep compose`.

use std::fs;
use std::io::{BufRead, BufReader};
use std::process::Stdio;

use super::projects::Project;
use crate::node::{CommandOutput, Node, SKEP, run_checked};
use crate::services::readback::update;
use crate::terminal::Terminal;

#[test]
fn a_restore_script_creates_starts_inspects_and_removes_containers() {
    let node = Node::swarm();
    let project = Project::new(
        &node,
        "
  db: {<<: *box, container_name: pg, ports: ['8080:80'], volumes: ['data:/data', /unnamed]}
  web: {<<: *box, volumes_from: ['db:ro']}
  once: {<<: *box, command: sh -c 'exit 4', restart: 'no'}
volumes: {data: }",
    );
    project.ok("--ansi never --dry-run create");
    assert_eq!(project.states(), "");
    project.ok("create");
    let id = project.ok("ps -aq db");
    node.ok(&["start", "pg", "app-once-1"]);
    assert_eq!(project.ok("ps -q db"), id);
    project.exits(4, "wait once");
    assert_eq!(project.ok("port db 80"), "0.0.0.0:8080");
    assert!(project.ok("top db").contains("sleep 999"));
    assert!(project.ok("stats --no-stream").contains(&id[..12]));
    assert_eq!(project.ok("images --format {{.Repository}}:{{.Tag}} db"), "busybox:1");
    assert_eq!(project.ok("volumes -q"), "app_data");
    project.ok("exec db touch /data/a /unnamed/b");
    project.ok("scale web=2");
    project.ok("exec --index 2 web $ ls /data/a /unnamed/b && ! touch /data/c");
    project.ok("pause db");
    assert_eq!(project.states(), "db=paused once=exited web=running web=running");
    assert!(project.ok("events --json --since 1h --until -1s db").contains(r#""action":"pause""#));
    project.ok("unpause");
    project.ok("kill web");
    project.ok("rm -f");
    assert_eq!(project.states(), "db=running");
    project.ok("up -d -V db");
    project.ok("exec db $ ls /data/a && ! ls /unnamed/b");
    project.ok("rm -fsv");
    assert_eq!(project.ok("volumes -q"), "app_data");
}

#[test]
fn a_dry_run_warns_of_a_device_that_no_node_has() {
    let node = Node::swarm();
    let project = Project::new(
        &node,
        "
  present: {<<: *box, devices: [/dev/null]}
  absent: {<<: *box, devices: [/dev/unplugged]}",
    );
    let errors = project.exits(0, "up --dry-run").err;
    let warnings = Vec::from_iter(errors.lines().filter(|line| line.starts_with("WARNING")));
    let expected = "services.absent: no node has the device /dev/unplugged";
    assert!(matches!(warnings[..], [only] if only.contains(expected)), "{errors}");
}

#[test]
fn hooks_run_around_each_start_and_stop() {
    let node = Node::swarm();
    let project = Project::new(
        &node,
        "
  app:
    <<: *box
    volumes: ['./out:/out']
    post_start: [{command: sh -c 'echo -n $$WORD >>/out/log', environment: {WORD: (}}]
    pre_stop: [{command: [sh, -c, 'echo -n \\) >>log'], working_dir: /out}]
  broken: {<<: *box, profiles: [x], post_start: [{command: 'false'}]}",
    );
    for line in ["up -d", "up -d", "restart", "stop", "-p app start", "down"] {
        project.ok(line);
    }
    assert_eq!(fs::read_to_string(project.path("out/log")).unwrap(), "()()()");
    assert!(project.exits(1, "up -d broken").err.contains("post_start hook"));
}

#[test]
fn pre_stop_runs_when_only_a_port_changes() {
    let node = Node::swarm();
    let file = |port: u16| {
        format!(
            "\n  app: {{<<: *box, volumes: ['./out:/out'], ports: ['{port}:80'], \
                 pre_stop: [{{command: touch /out/stopped}}]}}"
        )
    };
    let project = Project::new(&node, &file(8081));
    project.ok("up -d");
    project.ok("up -d");
    assert!(!project.path("out/stopped").exists());
    project.write(&file(8082));
    project.ok("up -d");
    assert!(project.path("out/stopped").exists());
}

#[test]
fn a_command_uses_the_projects_environment_and_needs_only_its_own_services() {
    let node = Node::swarm();
    let project = Project::new(
        &node,
        "
  a: {<<: *box, volumes: ['./dir:/dir']}
  b: {image: 'watchtower:${T:-1}', env_file: missing, secrets: [key], pull_policy: never}
secrets: {key: {environment: UNSET}}",
    );
    fs::write(project.path(".env"), "T=2").unwrap();
    let output = project.exits(0, "run --rm --cap-drop chown -e T a $ chown 1 /dir || echo $T");
    assert!(output.out.trim() == "2" && !output.err.contains("services.b"), "{output:?}");
    project.ok("run -d --rm --name shell a sh");
    project.ok("exec a true");
    node.ok(&["stop", "shell"]);
    node.wait("the removal", || project.states().is_empty().then_some(()));
    assert!(project.ok("config a").contains(project.path("dir").to_str().unwrap()));
    assert!(project.ok("config --variables").split_whitespace().skip(6).eq(["T", "false", "1"]));
    project.exits(1, "config");
    fs::write(project.path("missing"), "T=3").unwrap();
    assert!(project.exits(1, "create b").err.contains("never updates them"));
    for (name, value, tag) in
        [("COMPOSE_ENV_FILES", "missing", 3), ("COMPOSE_DISABLE_ENV_FILE", "1", 1)]
    {
        let output = project.command("config --images b").env(name, value).output().unwrap();
        assert_eq!(CommandOutput::from_output(output).out.trim(), format!("watchtower:{tag}"));
    }
}

#[test]
fn attached_up_loses_no_output_and_no_failure() {
    let node = Node::swarm();
    let project = Project::new(
        &node,
        "
  count: {<<: *box, command: sh -c 'seq 20000; echo end >&2'}
  test: {<<: *box, command: sh -c 'echo >>/out/runs; exit 7', volumes: ['./out:/out']}
  db: {<<: *box, healthcheck: {test: 'false', start_period: 1h}}
  web: {<<: *box, depends_on: {db: {condition: service_healthy}}}",
    );
    for _ in 0..2 {
        let output = project.exits(0, "up --no-log-prefix count");
        let lines =
            (1..=20_000).map(|it| it.to_string()).chain(["count-1 exited with code 0".into()]);
        assert!(output.out.lines().eq(lines) && output.err.contains("\nend"), "{}", output.err);
    }
    project.exits(7, "up --abort-on-container-exit test db web");
    assert_eq!(fs::read_to_string(project.path("out/runs")).unwrap(), "\n");
    let error = project.exits(1, "up test").err;
    assert!(error.contains("these services have failed: test"), "{error}");
    assert_eq!(fs::read_to_string(project.path("out/runs")).unwrap(), "\n\n");
    assert_eq!(project.ok("ps -q"), "");
}

#[test]
fn followed_logs_repeat_no_line_and_include_later_services() {
    let node = Node::swarm();
    let service = "{<<: *box, command: sh -c 'echo >>/runs; wc -l </runs; sleep 999'}";
    let project = Project::new(&node, &format!("\n  a: {service}\n  b: {service}"));
    project.ok("up -d a");
    let mut of_service = node.command(SKEP);
    of_service.args(["service", "logs", "--raw", "-f", "app_a"]);
    let mut children = [project.command("logs -f"), of_service]
        .map(|mut it| it.stdout(Stdio::piped()).spawn().unwrap());
    let [mut all, mut one] = children
        .each_mut()
        .map(|it| BufReader::new(it.stdout.take().unwrap()).lines().map(Result::unwrap));
    assert_eq!([all.next().unwrap(), one.next().unwrap()], ["a-1  | 1", "1"]);
    project.ok("restart");
    assert_eq!(all.next().unwrap(), "a-1 exited with code 137");
    assert_eq!([all.next().unwrap(), one.next().unwrap()], ["a-1  | 2", "2"]);
    project.ok("up -d");
    assert_eq!(all.next().unwrap(), "b-1  | 1");
    project.ok("down");
    assert!(children.iter_mut().all(|it| it.wait().unwrap().success()));
}

#[test]
fn run_keeps_its_container_but_not_its_ports() {
    let node = Node::swarm();
    let project =
        Project::new(&node, "\n  web: {<<: *box, ports: ['8080:80'], volumes: ['./data:/data']}");
    project.exits(3, "run --name report web $ echo done >/report; exit 3");
    (0..6).for_each(|_| drop(project.ok("run --service-ports web true")));
    project.ok("run --rm web true");
    assert_eq!(project.states(), ["web=exited"; 6].join(" "));
    assert!(node.ok(&["cp", "report:/report", "-"]).contains("done"));
    project.ok("up -d --remove-orphans");
    assert_eq!(project.states(), "web=running");
}

#[test]
fn up_accepts_legacy_links_and_a_failed_optional_dependency() {
    let node = Node::swarm();
    let project = Project::new(
        &node,
        "
  db: {<<: *box, network_mode: bridge}
  seed: {<<: *box, command: 'false'}
  web:
    <<: *box
    network_mode: bridge
    links: ['db:sql']
    depends_on: {seed: {condition: service_completed_successfully, required: false}}",
    );
    assert!(project.exits(0, "up -d").err.contains("WARNING: optional dependency seed"));
    project.ok("stop");
    project.ok("start");
    project.ok("exec web busybox nslookup -type=a sql.");
    assert_eq!(project.ok("ps --format {{.Networks}} web"), "app_default");
    assert_eq!(
        node.api("/networks/app_default")["Labels"]["com.docker.compose.network"],
        "default"
    );
}

#[test]
fn a_changed_definition_gets_a_new_container_for_its_hooks_and_copies() {
    let node = Node::swarm();
    let project = Project::new(&node, "\n  web: {<<: *box, x-skep-old: 1}");
    assert!(project.exits(0, "up -d").err.contains("x-skep-old: unknown key"));
    project.write("\n  web: {<<: *box, post_start: [{command: touch /hook}]}");
    project.ok("up -d");
    project.ok("exec web ls /hook");
    project.ok("stop");
    project.write("\n  web: {<<: *box, hostname: other}");
    project.ok("create");
    assert!(
        node.fails(&["cp", "/etc/passwd", &(project.ok("ps -aq") + ":/")])
            .err
            .contains("was replaced")
    );
    project.ok("cp compose.yaml web:/");
    project.ok("start");
    project.ok("exec web $ ls /compose.yaml && ! ls /hook");
}

#[test]
fn attached_up_retries_a_service_only_with_a_restart_policy() {
    let node = Node::swarm();
    let web = "command: sh -c 'rm /tried || ! touch /tried', depends_on: [db]";
    let project = Project::new(&node, &format!("\n  db: *box\n  web: {{<<: *box, {web}}}"));
    assert!(!project.exits(1, "up web").out.contains("web-1 exited with code 0"));
    project.ok("down");
    project.write(&format!("\n  db: *box\n  web: {{<<: *box, restart: on-failure, {web}}}"));
    assert!(project.ok("up web").contains("web-1 exited with code 0"));
}

#[test]
fn down_and_stop_do_not_wait_for_a_service_that_another_command_starts() {
    let node = Node::swarm();
    // `slow` holds up the command until the test creates a file.
    let project = Project::new(
        &node,
        "
  web: *box
  slow:
    <<: *box
    command: sh -c 'until rm /gate/open; do sleep 0.1; done'
    volumes: ['./gate:/gate']
    stop_signal: SIGCONT
    stop_grace_period: 5m",
    );
    for line in ["down", "stop"] {
        project.ok("up -d");
        let mut child = project.command(line).stderr(Stdio::piped()).spawn().unwrap();
        node.wait("web to stop", || node.ok(&["ps", "-qf", "name=web"]).is_empty().then_some(()));
        project.ok("up -d web");
        fs::write(project.path("gate/open"), "").unwrap();
        assert!(node.wait(line, || child.try_wait().unwrap()).success());
        let printed = std::io::read_to_string(child.stderr.take().unwrap()).unwrap();
        assert!(printed.contains("has started service web meanwhile"), "{printed}");
        assert_eq!(project.ok("ps --services"), "web");
    }
}

#[test]
fn a_command_does_not_fail_for_what_only_another_service_uses() {
    let node = Node::swarm();
    let file = |b: &str, definitions: &str| {
        format!(
            "
  a: {{<<: *box, volumes: ['data:/data'], depends_on: {{b: {{condition: service_started, restart: true}}}}}}
  b: {{<<: *box, secrets: [key], {b}}}
secrets: {{key: {{file: key}}}}
volumes: {{data: , outside: {{external: true}}}}
{definitions}"
        )
    };
    let project = Project::new(&node, &file("volumes: ['data:/data', './own:/own']", ""));
    fs::write(project.path("key"), "secret").unwrap();
    project.ok("up -d");
    project.ok("exec b touch /own/file");
    for (b, definitions) in [
        ("networks: [proxy]", "networks: {proxy: {external: true}}"),
        ("mac_address: '02:00:00:00:00:01'", ""),
        ("env_file: missing.env", ""),
        ("image: 'Not An Image'", ""),
        ("volumes: ['data:/data', './own:/own', 'outside:/outside']", ""),
        ("volumes: ['data:/data', './misspelt:/own']", ""),
    ] {
        project.write(&file(b, definitions));
        project.exits(1, "up -d b");
        let output = project.exits(0, "up -d --no-deps a").err;
        assert!(!output.contains("Restarting") && !output.contains("services.b"), "{b}: {output}");
        for line in ["run --rm --no-deps a true", "build", "config --services", "ps"] {
            project.ok(line);
        }
    }
    fs::remove_file(project.path("key")).unwrap();
    project.ok("up -d --no-deps a");
    project.ok("checkout app");
    assert_eq!(fs::read_to_string(project.path("key")).unwrap(), "secret");
}

#[test]
fn run_has_the_log_the_mounts_and_the_removal_of_a_container() {
    let node = Node::swarm();
    let project = Project::new(&node, "\n  web: *box");
    assert_eq!(project.ok("run --name x web $ echo >>/runs; wc -l </runs"), "1");
    assert_eq!([node.ok(&["logs", "x"]), node.ok(&["start", "-a", "x"])], ["1", "2"]);
    node.ok(&["rm", "x"]);
    project.ok("run --rm -v ./out:/out:z web $ echo written >/out/file");
    assert_eq!(fs::read_to_string(project.path("out/file")).unwrap(), "written\n");
    project.ok("run --rm web true");
    node.ok(&["rmi", "busybox:1"]);
}

#[test]
fn an_exited_run_keeps_no_directory_and_no_volume_from_its_removal() {
    let node = Node::swarm();
    let project = Project::new(
        &node,
        "
  db: {<<: *box, volumes: ['data:/data']}
  tool: {<<: *box, profiles: [tools], volumes: ['data:/data', './out:/out']}
volumes: {data: }",
    );
    for removal in ["ps", "ps", "up -d --remove-orphans", "down", "down -v"] {
        project.ok("run -v ./dump:/dump tool touch /dump/file /out/file /data/file");
        project.ok(removal);
        for name in ["dump", "out"] {
            fs::remove_dir_all(project.path(name)).unwrap();
        }
    }
    assert_eq!([node.ok(&["volume", "ls", "-q"]), node.ok(&["service", "ls", "-q"])], ["", ""]);
}

#[test]
fn run_ends_with_its_terminal_or_its_reader() {
    let node = Node::swarm();
    let project = Project::new(&node, "\n  web: {<<: *box, stop_grace_period: 10m}");
    let file = project.path("compose.yaml");
    let args = ["compose", "-f", file.to_str().unwrap(), "run", "--rm", "web", "sh"];
    let mut terminal = Terminal::new(&node, SKEP.as_ref(), &args);
    terminal.wait_for("# ");
    terminal.send_keys("echo half");
    terminal.wait_for("half");
    let is_removed = || node.ok(&["service", "ls", "-q"]).is_empty().then_some(());
    drop(terminal);
    node.wait("the shell's removal", is_removed);

    let mut command = project.command("run --rm web $ while :; do echo y; done");
    let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
    assert_eq!(BufReader::new(child.stdout.take().unwrap()).lines().next().unwrap().unwrap(), "y");
    node.wait("the command's end", || child.try_wait().unwrap());
    assert_eq!(is_removed(), Some(()));
}

#[test]
fn run_uses_the_definitions_of_the_volumes_that_it_borrows() {
    let node = Node::swarm();
    let project = Project::new(
        &node,
        "
  db: {<<: *box, volumes: ['outside:/outside', 'memory:${DIRECTORY:-/memory}']}
  backup: {<<: *box, volumes_from: [db]}
  web: *box
volumes: {outside: {external: true}, memory: {driver_opts: {type: tmpfs, device: tmpfs}}}",
    );
    for line in ["run --rm --no-deps backup true", "run --rm -v outside:/x web true"] {
        let error = project.exits(1, line).err;
        assert!(error.contains("no node has the external volume"), "{line}: {error}");
    }
    project.ok("run --rm -v app_memory:/x web $ grep ' /x tmpfs' /proc/mounts");
    assert!(project.ok("config --no-interpolate db").contains("device: tmpfs"));
}

#[test]
fn start_refuses_a_run_that_release_0_8_has_emptied() {
    let node = Node::swarm();
    Project::new(&node, "\n  web: *box").ok("run --name x web true");
    let mut service = node.api("/services/app_web-run-1");
    service["Spec"]["TaskTemplate"]["ContainerSpec"]["AwaitAttach"] = true.into();
    service["Spec"]["Stopped"] = true.into();
    let version = &service["Version"]["Index"];
    let url = format!("http://localhost/services/app_web-run-1/update?version={version}");
    let mut curl = node.command("curl");
    curl.args(["-sSf", "-H", "Content-Type: application/json", "--unix-socket"]).arg(node.socket());
    run_checked(curl.args(["-d", &service["Spec"].to_string(), &url]));
    assert!(node.fails(&["start", "-a", "x"]).err.contains("x cannot start as it is"));

    // A client that does not know the setting gets a rejected task.
    update(&node, "/services/app_web-run-1", |spec| {
        spec["Stopped"] = false.into();
        spec["TaskTemplate"]["ForceUpdate"] = 9.into();
    });
    node.wait("the rejection", || {
        let tasks = node.ok(&["service", "ps", "--no-trunc", "app_web-run-1"]);
        tasks.contains("cannot start again").then_some(())
    });
}
