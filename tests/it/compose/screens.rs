//! What a terminal shows after everyday `compose` commands and mistakes.

use std::net::TcpListener;
use std::path::Path;

use expect_test::expect_file;

use super::projects::Project;
use crate::compose_update::{REGISTRY, release, start};
use crate::net::in_netns;
use crate::node::{Node, quoted_skep};
use crate::terminal::Terminal;

const SHOP: &str = "
  db:
    <<: *box
    volumes: ['data:/data']
    healthcheck: {test: 'true', interval: 200ms}
  web:
    <<: *box
    depends_on: {db: {condition: service_healthy}}
volumes: {data: }";

/// Runs a command line in the project's folder. Returns what it has written to the terminal.
fn raw(project: &Project<'_>, line: &str) -> String {
    let (folder, skep) = (project.path(""), quoted_skep());
    let script = format!(
        "unset NO_COLOR; export TERM=xterm; skep() {{ {skep} \"$@\"; }}; cd {folder:?}; \
         {line}; echo \"[status $?]\"; echo END; read -r _"
    );
    let mut terminal = Terminal::new(project.node, Path::new("/bin/sh"), &["-c", &script]);
    let text = terminal.wait_for("END\r\n");
    terminal.send_keys("\n");
    assert_eq!(terminal.wait_exit_code(), 0);
    text
}

/// The lines that remain after the cursor's movements.
fn emulate(output: &str) -> Vec<String> {
    let (mut lines, mut row, mut is_at_start) = (vec![String::new()], 0, true);
    let mut chars = output.chars();
    while let Some(next) = chars.next() {
        match next {
            '\r' => is_at_start = true,
            '\n' => row += 1,
            '\x1b' => {
                let digits =
                    String::from_iter(chars.clone().skip(1).take_while(char::is_ascii_digit));
                match chars.nth(digits.len() + 1).unwrap() {
                    'A' => row -= digits.parse::<usize>().unwrap(),
                    'J' => lines.truncate(row),
                    'K' | 'm' => {}
                    other => panic!("unknown control {other} in {output:?}"),
                }
            }
            _ => {
                if std::mem::take(&mut is_at_start) {
                    lines[row].clear();
                }
                lines[row].push(next);
            }
        }
        lines.resize(lines.len().max(row + 1), String::new());
    }
    lines
}

/// The command and its final screen, without what differs between runs.
fn screen(project: &Project<'_>, line: &str) -> String {
    let host = project.node.info()["Name"].as_str().unwrap().to_owned();
    let mask = |word: &str| {
        let is_digest = word.len() >= 12
            && word.trim_end_matches(['.', ',']).chars().all(|it| it.is_ascii_hexdigit());
        match word {
            _ if is_digest => "DIGEST".to_owned(),
            _ => word.replace(&host, "pi1"),
        }
    };
    let lines = emulate(&raw(project, line)).into_iter().map(|line| {
        let is_row = [" ✔", " ✘", " -"].iter().any(|it| line.starts_with(it));
        let line = if is_row { line.rsplit_once(' ').unwrap().0.trim_end() } else { &line };
        let line = match (line.split_once(" by "), line.split_once(" (pid ")) {
            (Some((start, _)), Some((_, rest))) => {
                &format!("{start} by PROGRAM{}", rest.split_once(')').unwrap().1)
            }
            _ => line,
        };
        Vec::from_iter(line.split(' ').map(mask)).join(" ")
    });
    format!("$ {line}\n{}\n", Vec::from_iter(lines).join("\n"))
}

#[test]
fn a_project_has_one_line_for_each_service() {
    let (cluster, _registry) = start(0);
    let services =
        SHOP.replace("    depends_on", &format!("    image: {REGISTRY}/web\n    depends_on"));
    let project = Project::new(&cluster.nodes[0], &services);
    release(&project, "web", 1, "");
    let mut screens =
        ["skep compose up -d", "skep compose up -d"].map(|it| screen(&project, it)).concat();
    project.write(&services.replace("    depends_on", "    environment: [A=1]\n    depends_on"));
    screens += &screen(&project, "skep compose up --wait");
    release(&project, "web", 2, "");
    for command in ["update --monitor 1s", "pull web", "--progress plain stop", "start", "down"] {
        screens += &screen(&project, &format!("skep compose {command}"));
    }
    expect_file!["../../data/cli/compose-everyday.txt"].assert_eq(&screens);
}

#[test]
fn flags_and_variables_choose_the_kind_of_progress() {
    let node = Node::swarm();
    let project = Project::new(&node, "\n  web: *box");
    project.ok("up -d");
    for (line, has_rows, has_colour) in [
        ("skep compose up -d", true, true),
        ("NO_COLOR=1 skep compose up -d", true, false),
        ("skep compose up -d --no-color", true, false),
        ("skep compose --ansi always up -d 2>&1 | cat", true, true),
        ("skep compose --progress tty up -d 2>&1 | cat", true, true),
        ("skep compose --ansi never up -d", false, false),
        ("skep compose --no-ansi up -d", false, false),
        ("skep compose --progress plain up -d", false, false),
        ("TERM=dumb skep compose up -d", false, false),
        ("skep compose up -d 2>&1 | cat", false, false),
    ] {
        let text = raw(&project, line);
        let found = (text.contains('\x1b'), text.contains("\x1b[32m"));
        assert_eq!(found, (has_rows, has_colour), "{line}: {text:?}");
        assert_eq!(text.contains("Service app_web is up to date"), !has_rows, "{line}: {text:?}");
    }
    assert_eq!(raw(&project, "skep compose --progress quiet up -d"), "[status 0]\r\n");
}

#[test]
fn an_attached_up_prints_logs_beside_its_lines() {
    let node = Node::swarm();
    let project = Project::new(&node, "\n  job: {<<: *box, command: sh -c 'echo hi; sleep 1'}");
    let screen = screen(&project, "skep compose up");
    let mut lines = Vec::from_iter(screen.lines().skip(1).filter(|it| !it.is_empty()));
    lines.sort_unstable();
    assert_eq!(lines, [" ✔ job  Started", "[status 0]", "job-1  | hi", "job-1 exited with code 0"]);
}

#[test]
fn a_mistake_gets_its_cause_and_a_remedy() {
    let node = Node::swarm();
    let project = Project::new(&node, SHOP);
    let mut screens = screen(&project, "cd ..; skep compose up -d");
    screens += &screen(&project, "skep compose start");
    project.ok("up -d");
    for line in ["compose logs wbe", "compose up -d --detatch", "logs web", "volume inspect data"] {
        screens += &screen(&project, &format!("skep {line}"));
    }
    project.ok("down");
    let namespace = Path::new("/run/netns").join(&node.netns);
    let _program = in_netns(&namespace, || TcpListener::bind("0.0.0.0:8080").unwrap());
    node.ok(&["create", "--name", "shop", "busybox:1"]);
    for services in [
        "web:\n    image: busybox:1\n   ports: []",
        "web: {<<: *box, port: ['80:80']}",
        "web: {<<: *box, networks: [proxy]}\nnetworks: {proxy: {external: true}}",
        "web: {<<: *box, container_name: shop}",
        "web: {image: 'busybox:2', pull_policy: never}",
        "web: {<<: *box, ports: ['8080:80']}",
        "web: {<<: *box, command: absent, restart: 'no'}",
        "web: {<<: *box, command: sh -c 'exit 3', restart: 'no'}",
        "db: {<<: *box, healthcheck: {test: 'false', interval: 200ms, retries: 1}}\n  \
         web: {<<: *box, depends_on: {db: {condition: service_healthy}}}",
    ] {
        project.write(&format!("\n  {services}"));
        screens += &format!(
            "# {}\n{}",
            services.replace('\n', "\n# "),
            screen(&project, "skep compose up -d")
        );
        project.ok("-p app down");
    }
    let screens = screens.replace(node.dir.to_str().unwrap(), "/home/pi");
    expect_file!["../../data/cli/compose-mistakes.txt"].assert_eq(&screens);
}
