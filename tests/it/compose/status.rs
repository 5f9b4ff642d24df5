//! The status of a `compose` command says whether its services run, and its guards let decisions pass.

use std::fs;
use std::net::TcpListener;
use std::path::Path;

use super::projects::Project;
use crate::net::in_netns;
use crate::node::{Node, remedies};

#[track_caller]
fn assert_reports(project: &Project<'_>, code: i32, line: &str, text: &str) -> String {
    let errors = project.exits(code, line).err;
    assert!(errors.contains(text), "{errors}");
    errors
}

fn run(node: &Node, line: &str) -> String {
    node.ok(&Vec::from_iter(line.split(' ')))
}

fn wait_for_status(project: &Project<'_>, service: &str, text: &str) {
    let status = || project.ok(&format!("ps -a --format {{{{.Status}}}} {service}"));
    project.node.wait(text, || status().contains(text).then_some(()));
}

#[test]
fn a_blocked_dependency_fails_the_command_and_start_completes_it() {
    let node = Node::swarm();
    let project = Project::new(
        &node,
        "
  db: {<<: *box, healthcheck: {test: 'test -e /ok', interval: 200ms, retries: 1}}
  web: {<<: *box, depends_on: {db: {condition: service_healthy}}}",
    );
    assert_reports(&project, 1, "up -d", "because it needs db, which is unhealthy");
    assert_reports(&project, 1, "start", "because it needs db, which is unhealthy");
    project.ok("exec db touch /ok");
    wait_for_status(&project, "db", "(healthy)");
    project.ok("start");
    assert_eq!(project.states(), "db=running web=running");

    project.ok("exec db busybox rm /ok");
    wait_for_status(&project, "db", "(unhealthy)");
    assert_reports(&project, 1, "up -d", "service web: it needs db, which is unhealthy");
    assert_eq!(project.states(), "db=running web=running");
    assert_reports(&project, 0, "restart -t 0", "Starting service app_web");
    assert_eq!(project.states(), "db=running web=running");
    project.ok("rm -fs web");
    assert_reports(&project, 0, "restart", "no container exists for web");
}

#[test]
fn a_port_of_a_host_program_fails_up_until_it_is_free() {
    let node = Node::swarm();
    let services = "\n  web: {image: skep/hello, ports: ['8080:80']}";
    let project = Project::new(&node, services);
    let namespace = Path::new("/run/netns").join(&node.netns);
    let program = in_netns(&namespace, || TcpListener::bind("0.0.0.0:8080").unwrap());
    for line in ["up -d", "up --wait"] {
        assert_reports(&project, 1, line, "port 8080/tcp");
    }
    drop(program);
    let errors = project.exits(0, "up -d").err;
    assert!(!errors.contains("8080"), "{errors}");
    node.wait("the server", || node.get("127.0.0.1:8080"));
}

#[test]
fn a_definition_that_cannot_start_is_not_kept() {
    let node = Node::swarm();
    let file = |extra: &str| format!("\n  web: {{<<: *box, restart: always, {extra}}}");
    let project = Project::new(&node, &file(""));
    project.ok("up -d");
    let id = project.ok("ps -q");
    project.write(&file("volumes: [{type: bind, source: ./missing, target: /a}]"));
    let errors = assert_reports(&project, 1, "up -d", "It keeps its previous definition");
    assert!(errors.contains("./missing") && !errors.contains("WARNING"), "{errors}");
    assert_eq!(project.ok("ps -q"), id);
    project.ok("restart");
    assert_eq!(project.states(), "web=running");
}

#[test]
fn an_attached_up_and_a_stopped_service_keep_no_such_definition_either() {
    let node = Node::swarm();
    let file =
        |command: &str| format!("\n  web: {{<<: *box, restart: always, command: {command}}}");
    let project = Project::new(&node, &file("sleep 999"));
    project.ok("up -d");
    project.write(&file("absent"));
    let errors = assert_reports(&project, 1, "up", "It keeps its previous definition");
    assert_eq!(errors.matches("executable file not found").count(), 1, "{errors}");
    assert_eq!(project.states(), "web=running");
    project.ok("stop");
    assert_reports(&project, 1, "up -d", "It keeps its previous definition");
    project.ok("start");
}

#[test]
fn a_link_to_an_absent_disk_and_a_volumes_key_are_refused() {
    let node = Node::swarm();
    let services =
        "\n  db: {<<: *box, volumes: ['./data:/data', 'files:/files']}\nvolumes: {files: }";
    let project = Project::new(&node, services);
    fs::create_dir(project.path("usb")).unwrap();
    std::os::unix::fs::symlink("usb", project.path("data")).unwrap();
    project.ok("up -d");
    project.ok("exec db touch /data/row");
    project.ok("down");
    fs::rename(project.path("usb"), project.path("absent")).unwrap();
    let errors = assert_reports(&project, 1, "up -d", "is no longer on");
    assert!(!errors.contains("WARNING"), "{errors}");

    let mut import = node.command(env!("CARGO_BIN_EXE_skep"));
    import
        .args(["volume", "import", "files", "-i", "../busybox.tar"])
        .current_dir(project.path(""));
    let errors = String::from_utf8(import.output().unwrap().stderr).unwrap();
    assert_eq!(Vec::from_iter(remedies(&errors)), ["volume import app_files -i ../busybox.tar"]);
    assert_eq!(run(&node, "volume ls -q"), "app_files");
}

#[test]
fn changed_driver_options_are_refused_before_any_write() {
    let node = Node::swarm();
    let file = |device: &str| {
        let device = node.dir.join(device);
        fs::create_dir_all(&device).unwrap();
        format!(
            "\n  web: {{<<: *box, volumes: ['disk:/data']}}\n\
             volumes: {{disk: {{driver_opts: {{type: none, o: bind, device: {device:?}}}}}}}"
        )
    };
    let project = Project::new(&node, &file("old"));
    project.ok("up -d");
    project.ok("exec web touch /data/kept");
    let before = node.api("/services/app_web")["Version"].clone();
    project.write(&file("new"));
    project.exits(1, "--dry-run up -d");
    let errors = assert_reports(&project, 1, "up -d", "with other driver options");
    assert_eq!(node.api("/services/app_web")["Version"], before);
    for command in remedies(&errors) {
        command.strip_prefix("compose ").map_or_else(|| run(&node, command), |it| project.ok(it));
    }
    project.ok("up -d");
    project.ok("exec web touch /data/file");
    assert!(node.dir.join("old/kept").exists() && node.dir.join("new/file").exists());
}

#[test]
fn up_gives_replaced_and_removed_containers_its_timeout() {
    let node = Node::swarm();
    let file = |name: &str, value: u32| {
        format!(
            "
  {name}:
    image: busybox:1
    command: sh -c 'trap \"sleep 2; touch /d/clean$$V; exit\" TERM; touch /d/ready$$V; sleep 999 & wait'
    stop_grace_period: 1ms
    environment: {{V: {value}}}
    volumes: ['./d:/d']"
        )
    };
    let project = Project::new(&node, &file("db", 1));
    project.ok("up -d");
    for (name, value, line) in
        [("db", 2, "up -d -t 1m"), ("new", 3, "up -d -t 60 --remove-orphans")]
    {
        let exists = |name: &str| project.path(&format!("d/{name}{}", value - 1)).exists();
        node.wait("the trap", || exists("ready").then_some(()));
        project.write(&file(name, value));
        project.ok(line);
        assert!(exists("clean"), "{line}");
        assert_eq!(project.states(), format!("{name}=running"));
    }
}

#[test]
fn a_container_name_is_unique_in_the_cluster() {
    let node = Node::swarm();
    let named = |key: &str, name: &str| format!("\n  {key}: {{<<: *box, container_name: {name}}}");
    let project = Project::new(&node, &named("a", "db"));
    project.ok("up -d");
    assert_reports(&project, 1, "-p other up -d", "in use by service a of project app");
    assert!(node.fails(&["run", "--name", "db", "busybox:1"]).err.contains("already in use"));
    assert_reports(&project, 1, "run --name db a true", "already in use");
    project.write(&(named("a", "db") + &named("b", "db")));
    assert_reports(&project, 1, "up -d", "service a has the same container_name");
    project.write(&named("b", "db"));
    assert_reports(&project, 1, "up -d", "--remove-orphans");
    project.ok("up -d --remove-orphans");

    run(&node, "run -d --name kuma --stop-signal KILL busybox:1 sleep 999");
    project.write(&(named("b", "db") + &named("c", "kuma")));
    assert_reports(&project, 1, "up -d", "'skep rm -f kuma'");
    project.write(&(named("b", "db") + "\n  pool: {<<: *box, scale: 2}"));
    project.ok("up -d");
    assert_reports(&project, 1, "run --name app-pool-2 b true", "in use by service pool");
    // An earlier release has accepted such a duplicate.
    node.edit_service("run-kuma_container", |spec| {
        spec["TaskTemplate"]["ContainerSpec"]["Name"] = "db".into();
    });
    assert_reports(&project, 0, "up -d", "has the container name \"db\" too");
}

#[test]
fn deleted_or_empty_directories_and_backup_jobs_are_no_accidents() {
    let node = Node::swarm();
    let file = |path: &str| format!("\n  db: {{<<: *box, volumes: ['{path}:/data']}}");
    let both = |path: &str| file(path) + &file(path).replace("db:", "web:");
    let project = Project::new(&node, &both("./dta"));
    project.ok("up -d");
    project.write(&both("./data"));
    project.ok("up -d");
    project.ok("exec db touch /data/row");

    let job = "services: {backup: {image: 'busybox:1', volumes: ['./data:/data', './out:/out']}}";
    fs::write(project.path("backup.yaml"), job).unwrap();
    let errors = project.exits(0, "-f backup.yaml run --rm backup $ cat /data/row >/out/row").err;
    assert!(project.path("out/row").exists() && !errors.contains("orphans"), "{errors}");

    project.write(&both("./date"));
    assert_reports(&project, 1, "up -d", "would start empty");
    project.write(&both("./data"));
    project.ok("down");
    fs::remove_dir_all(project.path("data")).unwrap();
    let errors =
        assert_reports(&project, 0, "up -d", "./data no longer exists, so it starts empty");
    assert_eq!(errors.matches("WARNING").count(), 1, "{errors}");
    assert_eq!(project.ok("exec web ls /data"), "");

    project.ok("stop");
    fs::rename(project.path("data"), project.path("lost")).unwrap();
    assert_reports(&project, 1, "up -d", "is no longer on");
}

#[test]
fn a_tag_on_an_older_loaded_image_rolls_the_service_back() {
    let node = Node::swarm();
    let project = Project::new(&node, "\n  web: {<<: *box, image: 'app:1'}");
    let (path, root) = (node.dir.join("app.tar"), node.dir.join("busybox-root"));
    for year in [2024, 2025] {
        let config = serde_json::json!({
            "Env": ["PATH=/bin", format!("YEAR={year}")], "Created": format!("{year}-01-01T00:00:00Z")
        });
        crate::busybox::archive(&path, "app:1", &root, &config);
        node.ok(&["load", "-i", path.to_str().unwrap()]);
        run(&node, &format!("tag app:1 app:{year}"));
        project.ok("up -d");
    }
    run(&node, "tag app:2024 app:1");
    project.ok("up -d");
    assert_eq!(project.ok("exec web $ echo $YEAR"), "2024");
}

#[test]
fn run_and_kill_follow_dockers_habits() {
    let node = Node::swarm();
    let project = Project::new(&node, "\n  web: {<<: *box, restart: unless-stopped}");
    for _ in 0..2 {
        run(&node, "run -d --rm --name once --stop-signal KILL busybox:1 sleep 999");
        run(&node, "stop --time 3s -- once");
    }
    project.ok("up -d");
    run(&node, "kill app-web-1");
    assert_eq!(node.api("/services/app_web")["Spec"]["Stopped"], true);

    let line = "run --rm --cgroupns private --mount type=bind,src=.,dst=/here busybox:1 ls /here";
    let mut command = node.command(env!("CARGO_BIN_EXE_skep"));
    let output = command.args(line.split(' ')).current_dir(project.path("")).output().unwrap();
    assert_eq!(String::from_utf8_lossy(&output.stdout), "compose.yaml\n", "{output:?}");

    let (path, root) = (node.dir.join("exposing.tar"), node.dir.join("busybox-root"));
    let config =
        serde_json::json!({"Env": ["PATH=/bin"], "ExposedPorts": {"80/tcp": {}, "53/udp": {}}});
    crate::busybox::archive(&path, "exposing:1", &root, &config);
    node.ok(&["load", "-i", path.to_str().unwrap()]);
    run(
        &node,
        "run -d --name all -P -p 8080:80 --expose 81 --stop-signal KILL exposing:1 sleep 999",
    );
    let ports = run(&node, "port all");
    let mut targets = Vec::from_iter(ports.lines().filter_map(|it| it.split(' ').next()));
    targets.dedup();
    assert_eq!(targets, ["53/udp", "80/tcp", "81/tcp"], "{ports}");
    assert!(ports.lines().all(|it| it.starts_with("80/") == it.ends_with(":8080")), "{ports}");
}
