//! Compose commands on a worker, and on a manager whose peer is off.

use std::time::{Duration, Instant};

use crate::budgets::time_budget;
use crate::node::Node;
use crate::site::{PI1, PI2, Site};

const STATES: &str = "compose ps -a --format {{.Service}}:{{.State}}";
const COUNTS_STARTS: &str = "command: [sh, -c, 'echo started | tee -a /starts; exec sleep 1000']";

/// `db` restarts always, and `web` after a failure. Both start on `node`, which also has the project's folder.
fn deploy(site: &Site, node: usize) {
    let file = format!(
        "services:\n  db: {{image: plain, pull_policy: never, restart: always, {COUNTS_STARTS}}}\n  \
         web: {{image: plain, pull_policy: never, depends_on: [db], {COUNTS_STARTS}}}\n"
    );
    [PI1, PI2].into_iter().for_each(|n| site.put(n, "~/app/compose.yaml", &file));
    let other = format!("pi{}", 2 - node);
    site.run(&format!("node update --availability pause {other}"));
    site.run("compose up -d");
    site.run(&format!("node update --availability active {other}"));
}

fn starts(site: &Site, service: &str) -> usize {
    site.read(service, "/starts").lines().count()
}

fn check_commands(site: &Site, cause: &str) {
    let start = Instant::now();
    let listed = site.run(STATES);
    time_budget(start.elapsed(), Duration::from_secs(2));
    assert_eq!(listed.out, "db:running\nweb:running\n");
    assert!(listed.err.contains(&format!("{cause}, so this covers only")), "{listed:?}");
    assert!(site.run("compose ls").out.contains("running(2)"));
    assert_eq!(site.run("compose logs db").out, "db-1  | started\n");

    site.run("compose restart web");
    site.node().wait("web has restarted", || (starts(site, "web") == 2).then_some(()));
    assert!(site.run("compose stop").err.ends_with("app-web-1\napp-db-1\n"));
    assert_eq!(site.run(STATES).out, "db:exited\nweb:exited\n");
    assert_eq!(site.run("ps -q").out, "");
    assert!(site.fails("compose exec -T db true").contains("is not running"));
    assert!(site.run("compose start").err.ends_with("app-db-1\napp-web-1\n"));
    site.node().wait("both have started", || {
        ([starts(site, "db"), starts(site, "web")] == [2, 3]).then_some(())
    });
    site.run("stop app-db-1");
    assert_eq!(site.run(STATES).out, "db:exited\nweb:running\n");
}

/// The manager shows the stop of `db`, and the printed command ends it.
fn check_from_manager(site: &Site, node: usize) {
    let replicas = "service ls --filter name=app_db --format {{.Replicas}}";
    site.wait_for_output(replicas, "0/1\n");
    let listed = site.run(STATES);
    assert!(listed.out.starts_with("db:exited\n"), "{listed:?}");
    assert!(listed.err.contains(&format!("stopped on pi{}", node + 1)), "{listed:?}");
    site.follow(&listed.err, "start");
    site.wait_for_output(replicas, "1/1\n");
    assert_eq!(starts(site, "db"), 3);
}

#[test]
fn a_manager_without_a_quorum_stops_and_starts_its_own_containers() {
    let mut site = Site::new(2);
    site.promote_second();
    deploy(&site, PI1);
    site.lose(PI2);
    assert!(site.fails("service ls").contains("does not have a leader"));
    check_commands(&site, "the swarm has no leader");

    site.lose(PI1);
    site.boot(PI1);
    site.manager = PI1;
    site.wait_for_output(STATES, "db:exited\nweb:running\n");
    site.boot(PI2);
    check_from_manager(&site, PI1);
}

#[test]
fn a_stop_on_a_worker_outlasts_its_reboot_and_ends_with_up() {
    let mut site = Site::new(2);
    deploy(&site, PI2);
    site.manager = PI2;
    check_commands(&site, "this node is a worker");
    assert!(site.fails("compose down").contains("not a swarm manager"));

    site.manager = PI1;
    site.wait_for_output("service ls --filter name=app_db --format {{.Replicas}}", "0/1\n");
    site.switch_off(PI2);
    site.boot(PI2);
    site.cluster.wait_state(PI1, PI2, "ready");
    check_from_manager(&site, PI2);

    for command in ["compose up -d", "compose start"] {
        site.cluster.nodes[PI2].ok(&["stop", "app-db-1"]);
        site.run(command);
        assert_eq!(site.run(STATES).out, "db:running\nweb:running\n");
    }
    assert_eq!(starts(&site, "db"), 5);
}

#[test]
fn a_worker_names_the_services_that_it_does_not_run() {
    let mut site = Site::new(2);
    deploy(&site, PI1);
    site.manager = PI2;
    assert_eq!(site.run(STATES).out, "");
    assert!(site.fails("compose stop db").contains("db has no container on this node"));
    site.manager = PI1;
    assert_eq!(site.run(STATES).out, "db:running\nweb:running\n");

    // Each move leaves a container behind.
    site.run("compose move --force pi2");
    site.run("compose move --force pi1");
    site.manager = PI2;
    site.wait_for_output(STATES, "");
    assert!(site.fails("compose restart db").contains("db has no container on this node"));
    assert!(site.fails("stop app-db-1").contains("has moved to another node"));
}

#[test]
fn a_service_that_waits_for_a_leader_shows_its_log_and_can_be_stopped() {
    let mut site = Site::new(2);
    site.promote_second();
    let service = |script| {
        format!("db: image: plain, volumes: ['data:/data'], command: [sh, -c, '{script}']")
    };
    for script in ["echo old; exec sleep 1000", "echo new; exec sleep 1000"] {
        site.compose_file(&[service(script)]);
        site.run("compose up -d");
    }
    site.run("compose standby add");
    site.lose(PI1);
    site.lose(PI2);
    site.boot(PI1);
    site.node().wait("db waits", || site.try_run("compose ps").out.find("may have taken over"));
    assert_eq!(site.run("compose logs").out, "db-1  | new\n");
    assert!(site.fails("compose start").contains("run 'skep takeover' on the remaining manager"));
    site.run("compose stop");
    site.boot(PI2);
    site.node().wait("the stop is shown", || site.try_run(STATES).err.find("stopped on pi1"));
}

#[test]
fn a_worker_with_a_full_disk_stops_its_containers() {
    let mut site = Site::from_nodes(vec![Node::start(), Node::start_on_small_disk(100 << 20)]);
    deploy(&site, PI2);
    site.manager = PI2;
    site.node().fill_disk(&site.node().data_root().join("ballast"));
    site.run("compose stop");
    assert_eq!(site.run("ps -q").out, "");
}
