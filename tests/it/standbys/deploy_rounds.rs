//! The round that follows a deploy, so that a failover finds data that matches the services.

use crate::site::{PI1, PI2, Site};

/// `db` takes a new schema from any client of its port, as a database does from a migration.
const FILE: &str = "
volumes: {data: }
services:
  db:
    image: plain
    pull_policy: never
    restart: always
    volumes: ['data:/data']
    command: [nc, -ll, -p, '7000', -e, sh, -c, 'read schema; echo $$schema >/data/schema; echo ok']
  migrate:
    image: plain
    pull_policy: never
    restart: 'no'
    command: [sh, -c, 'WAIT until (echo SCHEMA; sleep 0.2) | nc db 7000 | grep ok; do sleep 0.1; done']
";

const APP: &str = "  app:
    image: plain
    pull_policy: never
    restart: always
    depends_on: {migrate: {condition: service_completed_successfully}}
";

fn deploy(site: &Site, file: &str, schema: &str) -> String {
    site.put(PI1, "~/app/compose.yaml", &file.replace("WAIT", "").replace("SCHEMA", schema));
    let output = site.run("compose up -d");
    output.out + &output.err
}

/// Only a deploy or a job can start a further round.
fn with_standby(file: &str) -> Site {
    let site = Site::new(2);
    site.promote_second();
    deploy(&site, file, "one");
    site.run("compose move pi1");
    site.wait_for_output("compose exec -T db cat /data/schema", "one\n");
    site.run("compose standby add --interval 1h --max-pause 20s");
    site
}

fn schema_after_takeover(mut site: Site) -> String {
    site.lose(PI1);
    site.manager = PI2;
    site.run("takeover --force");
    site.run("exec app_db cat /data/schema").out
}

#[test]
fn a_failover_right_after_a_deploy_finds_the_migrated_data() {
    let file = format!("{FILE}{APP}");
    let site = with_standby(&file);
    assert!(deploy(&site, &file, "two").contains("Updating the standby of app_data"));
    assert_eq!(schema_after_takeover(site), "two\n");
}

#[test]
fn a_job_that_completes_after_its_deploy_starts_a_round() {
    let site = with_standby(FILE);
    deploy(&site, &FILE.replace("WAIT", "until [ -e /go ]; do sleep 0.1; done;"), "two");
    let points = || site.run("volume history -q app_data").out.lines().count();
    let before = points();
    site.run("compose exec -T migrate touch /go");
    site.node().wait("a round after the job", || (points() > before).then_some(()));
    assert_eq!(schema_after_takeover(site), "two\n");
}

#[test]
fn a_deploy_reports_a_standby_that_cannot_take_its_round() {
    let mut site = Site::new(2);
    let deploy = |site: &Site, version: u32| {
        let keys = format!("image: plain, volumes: ['data:/data'], environment: [V={version}]");
        site.compose_file(&[format!("db: {keys}")]);
        let output = site.run("compose up -d");
        output.out + &output.err
    };
    deploy(&site, 1);
    site.run("compose standby add");
    assert!(!deploy(&site, 1).contains("standby"), "an unchanged deploy needs no round");
    site.lose(PI2);
    site.cluster.wait_state(PI1, PI2, "down");
    let output = deploy(&site, 2);
    assert!(output.contains("lacks this deploy"), "{output}");
}
