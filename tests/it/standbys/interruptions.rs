//! A command that is killed halfway is finished by running it again.

use std::process::{Child, Stdio};

use crate::site::{PI1, PI2, Site};

pub(crate) fn spawn(site: &Site, line: &str) -> Child {
    let mut command = site.node().command(&site.node().program);
    command.args(line.split(' ')).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    command.spawn().unwrap()
}

/// Kills the command once the output of `probe` has this text. It must still be running then.
fn kill_when(site: &Site, mut child: Child, probe: &str, text: &str) {
    site.node().wait(text, || site.try_run(probe).out.contains(text).then_some(()));
    assert_eq!(child.try_wait().unwrap(), None, "the command has already ended");
    child.kill().unwrap();
    child.wait().unwrap();
}

#[test]
fn an_interrupted_up_is_finished_by_the_next() {
    let site = Site::new(2);
    site.compose_file(&[
        "db: image: plain, volumes: ['./data:/data'], \
         healthcheck: {test: test -e /data/ready, interval: 100ms, start_period: 10m}",
        "web: image: plain, depends_on: {db: {condition: service_healthy}}",
    ]);
    kill_when(&site, spawn(&site, "compose up -d"), "service ls", "app_db");
    assert!(!site.run("service ls").out.contains("app_web"));
    site.put(PI1, "~/app/data/ready", "");
    site.run("compose up --wait");
    assert_eq!(site.run("service ls --format {{.Replicas}}").out, "1/1\n1/1\n");
}

#[test]
fn an_interrupted_move_is_finished_by_the_next() {
    let site = Site::new(2);
    // The move cannot end before the test lets `db` stop.
    let script = "trap \"until rm /data/go; do sleep 0.1; done; exit\" TERM; \
                  printf live >/data/rows; sleep 9999 & wait";
    let db = format!(
        "db: image: plain, volumes: ['./data:/data'], stop_signal: SIGTERM, \
         stop_grace_period: 10m, command: [sh, -c, '{script}']"
    );
    site.compose_file(&[&db, "web: image: plain"]);
    site.run("compose up -d");
    site.wait_for_output("compose exec -T db cat /data/rows", "live");
    kill_when(&site, spawn(&site, "compose move --force pi2"), "volume move --list", "pi2");
    site.wait_on("web", PI1);
    site.put(PI1, "~/app/data/go", "");
    site.run("compose move pi2");
    ["db", "web"].into_iter().for_each(|service| site.wait_on(service, PI2));
    assert_eq!(site.read("db", "/data/rows"), "live");
    site.put(PI2, "~/app/data/go", "");
}
