//! Each alarm and refusal names a command that ends it, and the tests run that command.

use std::fs;
use std::process::Command;

use super::project_commands::assert_has;
use crate::node::{remedies, run_checked};
use crate::site::{PI1, PI2, Site};

const DB: &str = "db: image: plain, volumes: ['./data:/data', './app.conf:/app.conf:ro']";

fn deployed(service: &str) -> Site {
    let site = Site::new(2);
    site.put(PI1, "~/app/app.conf", "first");
    site.compose_file(&[service]);
    site.run("compose up -d");
    site
}

/// The text and the remedy of each row of this check that fails with `--strict`.
fn alarms(site: &Site, check: &str) -> String {
    let report = site.try_run("check --cluster --format json").out;
    let report: serde_json::Value = serde_json::from_str(&report).unwrap();
    let rows = report["Checks"].as_array().unwrap().iter();
    let rows = rows.filter(|row| row["Problem"] == true && row["Check"] == check);
    let text = |field: &serde_json::Value| field.as_str().unwrap().to_owned();
    String::from_iter(rows.map(|row| text(&row["Detail"]) + "\n" + &text(&row["Remedy"]) + "\n"))
}

fn wait_for_alarm(site: &Site, check: &str, text: &str) -> String {
    site.node().wait(text, || {
        let found = alarms(site, check);
        println!("{check}: {found}");
        found.contains(text).then_some(found)
    })
}

/// Runs a printed shell command on the disk of pi1.
fn run_in_shell(site: &Site, command: &str) {
    let disk = site.path(PI1, "~/").display().to_string();
    run_checked(Command::new("sh").args(["-c", &command.replace(&site.expand("~/"), &disk)]));
}

/// The quoted commands of a message that start with one of these programs.
fn commands<'a>(message: &'a str, programs: &[&str]) -> Vec<&'a str> {
    let is_command = |part: &&str| programs.iter().any(|name| part.starts_with(name));
    message.split('\'').filter(is_command).collect()
}

#[test]
fn a_project_that_mounts_its_folder_moves_without_an_alarm() {
    let site = deployed("db: image: plain, volumes: ['./:/app']");
    for (node, target, source) in [(PI2, "pi2", "pi1"), (PI1, "pi1", "pi2")] {
        site.run(&format!("compose exec -T db sh -c 'printf {target} >/app/rows'"));
        let output = site.run(&format!("compose move {target}"));
        site.wait_on("db", node);
        assert_eq!(site.read("db", "/app/rows"), target);
        // The export fails once the old node knows that its copy is outdated.
        let export = format!("volume export --node {source} -o /dev/null ~/app");
        site.node().wait(&export, || site.try_run(&export).err.contains("outdated").then_some(()));
        assert!(!alarms(&site, "node warnings").contains("outdated"));
        assert_has(&(output.out + &output.err), &[&format!("folder stays on {source}")]);
        assert!(site.path(PI1, "~/app/compose.yaml").exists());
        site.run("compose exec -T db touch /app/later");
        let warns = site.run("compose up -d").err.contains("have no effect");
        assert_eq!(warns, node == PI2);
    }
}

#[test]
fn the_alarm_of_a_retired_project_names_the_command_that_ends_it() {
    let mut site = deployed("db: image: plain, volumes: ['data:/data', './app.conf:/app.conf:ro']");
    site.run("compose standby add --interval 1s");
    site.run("compose down -v");
    fs::remove_dir_all(site.path(PI1, "~/app")).unwrap();
    site.folder = ".";
    let alarm = wait_for_alarm(&site, "standbys", "'skep volume standby rm ");
    site.run(&commands(&alarm, &["skep volume standby rm "])[0]["skep ".len()..]);
    site.node().wait("no alarm", || site.problems().is_empty().then_some(()));
}

#[test]
fn the_alarm_of_a_standby_on_a_dead_node_names_the_node_and_a_command() {
    let mut site = deployed(DB);
    site.run("compose standby add");
    site.run("compose move pi2");
    site.switch_off(PI2);
    let alarm = wait_for_alarm(&site, "standbys", "'skep volume promote ");
    let promote = &commands(&alarm, &["skep volume promote "])[0]["skep ".len()..];
    site.run(promote);
    let alarm = wait_for_alarm(&site, "standbys", "pi2 is down");
    assert!(!alarm.contains("first copy"), "{alarm}");
    site.run(&commands(&alarm, &["skep volume standby rm "])[0]["skep ".len()..]);
    site.node().wait("no alarm", || alarms(&site, "standbys").is_empty().then_some(()));
}

#[test]
fn a_renamed_folder_gets_the_commands_that_fetch_its_data() {
    for is_down in [false, true] {
        let mut site = deployed(DB);
        site.run("compose exec -T db sh -c 'printf live >/data/rows'");
        site.run("compose move pi2");
        let is_set_aside = || (!site.path(PI1, "~/app/data").exists()).then_some(());
        site.node().wait("the old files are set aside", is_set_aside);
        if is_down {
            site.run("compose down");
        }
        fs::rename(site.path(PI1, "~/app"), site.path(PI1, "~/store")).unwrap();
        site.folder = "store";
        let refusal = site.fails("compose up -d");
        for command in commands(&refusal, &["mv ", "skep "]) {
            match command.strip_prefix("skep ") {
                Some(arguments) => _ = site.run(arguments),
                None => run_in_shell(&site, command),
            }
            // A shell stays in a folder that is renamed.
            site.folder = if site.path(PI1, "~/store").exists() { "store" } else { "app" };
        }
        site.run("compose up -d");
        assert_eq!(site.read("db", "/data/rows"), "live", "{refusal}");
    }
}

#[test]
fn waiting_for_a_paused_project_fails() {
    let site = deployed(DB);
    site.run("compose move pi2");
    for command in ["compose up --wait", "compose start --wait"] {
        site.run("compose pause");
        let refusal = site.try_run(command);
        // The fixture cannot remove a paused container, so the assertions come afterwards.
        let remedy = remedies(&refusal.err).next().unwrap_or("compose unpause");
        site.run(remedy);
        assert_eq!((refusal.code, remedy), (1, "unpause app-db-1"), "{refusal:?}");
        site.run(command);
    }
}
