//! The loss of one of two machines, and its return.

use std::fs;
use std::process::Command;

use crate::cluster::address;
use crate::daemon::crash_recovery::power_cut;
use crate::data_kinds::KINDS;
use crate::node::run_checked;
use crate::site::{PI1, PI2, Site};

const ADD: &str = "volume standby add --interval 1h --max-pause 20s DATA";
const BACKUP: &str = "--passphrase-file ~/passphrase ~/swarm.skep";

/// The data is on pi1, and pi2 has its standbys.
fn with_standbys() -> Site {
    let site = Site::with_all_kinds(2);
    site.run_for_all(ADD);
    site
}

/// Gives both nodes a backup from pi1.
fn back_up(site: &Site) {
    [PI1, PI2].into_iter().for_each(|n| site.put(n, "~/passphrase", "correct horse battery"));
    site.run(&format!("backup {BACKUP}"));
    fs::copy(site.path(PI1, "~/swarm.skep"), site.path(PI2, "~/swarm.skep")).unwrap();
}

fn wait_for_standbys(site: &Site, n: usize) {
    let expected = format!("pi{}:Current:\n", n + 1).repeat(KINDS.len());
    site.wait_for_output("volume standby ls --format {{.Node}}:{{.State}}:{{.Problem}}", &expected);
    let status = site.try_run("restore --status").out;
    assert!(!status.contains("These "), "{status}");
}

fn wait_for_two_managers(site: &Site) {
    let expected = ["Leader\nReachable\n", "Reachable\nLeader\n"][site.manager];
    site.wait_for_output("node ls --format {{.ManagerStatus}}", expected);
}

/// Takes over, and writes the project's files with the printed command.
fn take_over(site: &Site, arguments: &str) -> String {
    let output = site.run(&format!("takeover {arguments}")).out;
    site.run(&site.remedy(&output, "compose checkout", "app"));
    output
}

#[test]
fn a_takeover_does_not_miss_a_bind_that_the_file_no_longer_mounts() {
    let mut site = Site::new(2);
    for mounts in ["'./data:/old', 'data:/data'", "'data:/data'"] {
        site.compose_file(&[format!("db: image: plain, volumes: [{mounts}]")]);
        site.run("compose up -d");
        site.put(PI1, "~/app/data/rows", "old");
    }
    site.run("volume standby add app_data");
    site.promote_second();
    site.lose(PI1);
    site.manager = PI2;
    let output = site.run("takeover");
    assert!(!output.err.contains("no usable standby"), "{output:?}");
}

#[test]
fn each_of_two_managers_takes_over_in_turn() {
    let mut site = with_standbys();
    site.promote_second();
    for n in [PI2, PI1] {
        site.manager = n;
        assert!(site.fails("takeover --force").contains("has a leader"));
    }
    site.write_all(PI1, "lost");
    site.lose(PI1);
    assert!(site.fails("takeover </dev/null").contains("nothing was changed"));
    assert_eq!(take_over(&site, "").matches("Writes after").count(), KINDS.len());
    site.assert_all_serve(PI2, "first");
    site.write_all(PI2, "second");
    assert!(site.run("takeover").err.contains("no standby is left"));
    site.run("compose up -d");

    site.boot(PI1);
    wait_for_standbys(&site, PI1);
    wait_for_two_managers(&site);
    site.lose(PI2);
    let output = take_over(&site, "--force </dev/null");
    site.assert_all_serve(PI1, "second");
    assert!(output.contains("'skep compose -p app move pi2'"), "{output}");
    assert!(!site.run("takeover").out.contains("compose -p app move"), "no data has moved");
    site.run(&site.remedy(&output, "node rm", "pi2"));
}

#[test]
fn standby_add_names_the_step_that_a_worker_or_a_dead_node_needs() {
    let mut site = Site::with_all_kinds(2);
    let added = site.run("compose standby add").err;
    site.run(&site.remedy(&added, "node promote", "pi2"));
    wait_for_two_managers(&site);
    assert!(!site.run("compose standby add").err.contains("is a worker"));
    site.put(PI1, "~/app/notes/file", "");
    assert!(site.fails("volume history notes").contains("write ./notes"));
    for line in ["volume restore app_data", "volume restore --at 3h app_data"] {
        site.run(&site.remedy(&site.fails(line), "volume history", "app_data"));
    }

    let id = site.cluster.id(PI2);
    site.lose(PI2);
    site.run("takeover --force");
    site.cluster.wait_state(PI1, PI2, "down");
    let added = site.try_run("compose standby add --detach").err;
    site.run(&site.remedy(&added, "node rm", &id));
}

#[test]
fn a_takeover_says_whether_the_copy_has_the_writes_up_to_a_shutdown() {
    let mut site = with_standbys();
    site.promote_second();
    let plan = |site: &Site| site.try_run("takeover </dev/null").out;
    site.shut_down(PI1);
    site.manager = PI2;
    assert_eq!(plan(&site).matches("It is complete").count(), KINDS.len(), "{}", plan(&site));
    site.cluster.nodes[PI1].restart_after_exit();
    site.node().wait("each standby has had a round", || {
        let all = site.try_run("volume standby ls --format {{.Method}}").out;
        (all == "scan\n".repeat(KINDS.len())).then_some(())
    });
    site.lose(PI1);
    assert_eq!(plan(&site).matches("Writes after").count(), KINDS.len(), "{}", plan(&site));
}

#[test]
fn one_of_two_managers_starts_its_project_while_the_other_stays_off() {
    let mut site = Site::with_all_kinds(2);
    site.promote_second();
    let added = site.run("compose standby add --start-alone-after 10s").err;
    assert!(
        added.contains("If pi1 boots while pi2 is off, it starts the services after 10s"),
        "{added}"
    );
    // An older CLI sends the settings without this one.
    let request = r#"{"Name": "app_data", "Settings": {"Interval": 2000000000}}"#;
    let post =
        ["-sf", "-H", "Content-Type: application/json", "-d", request, "http://skep/skep/standbys"];
    run_checked(Command::new("curl").args(post).arg("--unix-socket").arg(site.node().socket()));
    assert_eq!(site.run("volume standby ls --format {{.StartAloneAfter}}").out, "10s\n");
    site.lose(PI1);
    site.lose(PI2);
    site.boot(PI1);
    site.wait_for_output("compose ps --format {{.State}}", &"running\n".repeat(KINDS.len()));
    site.run("compose exec -T named sh -c 'echo named-alone >/data/rows'");
    site.boot(PI2);
    site.wait_for_output("volume standby ls --format {{.State}}:{{.Problem}}", "Current:\n");
    assert_eq!(site.read("named", "/data/rows"), "named-alone\n");
    site.run("compose standby add --start-alone-after 0");
    assert_eq!(site.run("volume standby ls --format {{.StartAloneAfter}}").out, "never\n");
}

#[test]
fn a_worker_takes_over_with_a_backup_and_the_old_manager_starts_no_writer() {
    let mut site = with_standbys();
    back_up(&site);
    site.run("compose restart");
    site.manager = PI2;
    assert!(site.fails(&format!("takeover --force {BACKUP}")).contains("has a leader"));
    let id = site.cluster.id(PI2);
    site.lose(PI1);
    assert!(site.fails("takeover").contains("'skep takeover FILE'"));
    take_over(&site, BACKUP);
    assert_eq!(site.cluster.id(PI2), id);
    site.assert_all_serve(PI2, "first");
    site.write_all(PI2, "second");
    site.run(&format!("takeover {BACKUP}"));

    site.cluster.set_link(PI2, "down");
    site.boot(PI1);
    let old = &site.cluster.nodes[PI1];
    for service in KINDS.map(|kind| format!("app_{}", kind.service)) {
        let errors = || old.skep(&["service", "ps", "--no-trunc", &service]).out;
        old.wait("the task waits", || errors().contains("may have taken over").then_some(()));
    }
    assert_eq!(old.api("/containers/json"), serde_json::json!([]));
    // The new leader cannot know this address.
    site.cluster.change_address(PI1, &address(PI1), "10.9.0.77");
    site.cluster.set_link(PI2, "up");
    wait_for_standbys(&site, PI1);
    site.assert_all_serve(PI2, "second");
}

#[test]
fn a_project_that_is_removed_after_a_takeover_stays_removed() {
    let mut site = with_standbys();
    back_up(&site);
    site.run("compose up -d --force-recreate");
    site.lose(PI1);
    take_over(&site, BACKUP);
    site.write_all(PI2, "second");
    site.run("compose down");
    site.boot(PI1);
    site.wait_for_output("node ls --format {{.Status}}", "Ready\nReady\n");
    let old = &site.cluster.nodes[PI1];
    old.wait("the old tasks stop", || {
        (old.api("/containers/json") == serde_json::json!([])).then_some(())
    });
    assert_eq!(site.run("service ls -q").out, "");
    site.run("compose up -d");
    site.assert_all_serve(PI2, "second");
    wait_for_standbys(&site, PI1);
}

#[test]
fn a_backup_from_before_the_standbys_serves_two_takeovers() {
    let mut site = Site::with_all_kinds(2);
    back_up(&site);
    site.run_for_all(ADD);
    site.lose(PI1);
    take_over(&site, BACKUP);
    site.assert_all_serve(PI2, "first");
    site.write_all(PI2, "second");
    site.boot(PI1);
    wait_for_standbys(&site, PI1);
    site.lose(PI2);
    take_over(&site, BACKUP);
    site.assert_all_serve(PI1, "second");
    site.boot(PI2);
    wait_for_standbys(&site, PI2);
}

#[test]
fn a_worker_with_the_data_takes_over_after_a_power_cut() {
    for is_backup_current in [true, false] {
        let mut site = with_standbys();
        back_up(&site);
        site.run_for_all("volume promote DATA");
        site.write_all(PI2, "second");
        wait_for_standbys(&site, PI1);
        if is_backup_current {
            back_up(&site);
        }
        site.lose(PI1);
        power_cut(&mut site.cluster.nodes[PI2]);
        site.boot(PI2);
        assert!(!take_over(&site, BACKUP).contains("Writes after"));
        site.assert_all_serve(PI2, "second");
        let status = site.run("restore --status").out;
        assert!(!status.contains("are held"), "{is_backup_current}: {status}");
        site.boot(PI1);
        wait_for_standbys(&site, PI1);
    }
}

#[test]
fn a_worker_takes_over_data_that_has_left_it_since_the_backup() {
    let mut site = with_standbys();
    site.run_for_all("volume promote DATA");
    site.write_all(PI2, "second");
    back_up(&site);
    site.run_for_all("volume promote DATA");
    wait_for_standbys(&site, PI2);
    site.lose(PI1);
    take_over(&site, BACKUP);
    site.assert_all_serve(PI2, "second");
    site.boot(PI1);
    wait_for_standbys(&site, PI1);
}

#[test]
fn a_worker_that_has_left_keeps_its_copies_in_a_restore() {
    let mut site = with_standbys();
    back_up(&site);
    site.lose(PI1);
    assert!(site.fails(&format!("restore {BACKUP}")).contains("'skep takeover FILE'"));
    site.run("leave");
    site.run(&format!("restore --advertise-addr {} {BACKUP}", address(PI2)));
    take_over(&site, "");
    site.assert_all_serve(PI2, "first");
}

#[test]
fn a_new_cluster_lists_the_copies_and_starts_nothing_empty() {
    let mut site = with_standbys();
    site.lose(PI1);
    site.run("leave");
    site.run(&format!("init --advertise-addr {}", address(PI2)));
    let states = || site.run("volume standby ls --format {{.State}}").out;
    assert_eq!(states(), "Detached\n".repeat(KINDS.len()));
    let create = "service create -d --no-resolve-image --mount src=app_data,dst=/data plain";
    site.remedy(&site.fails(create), "volume promote", "app_data");
    site.compose_file(&["other: image: db, volumes: [./other:/data]"]);
    assert!(site.run("compose up --dry-run").err.contains("starts empty, and pi2 has standby"));

    site.compose_file(&KINDS.map(|kind| kind.definition(kind.source)));
    let (refusal, [deleted, kept @ ..]) = (site.fails("compose up -d"), &KINDS);
    site.run(&site.remedy(&refusal, "volume standby rm", deleted.name));
    kept.iter().for_each(|kind| _ = site.run(&site.remedy(&refusal, "volume promote", kind.name)));
    // Only their restore points remain.
    assert_eq!(states(), "Detached\n".repeat(kept.len()));
    site.run("compose up -d");
    site.run(&format!("compose exec -T {} test ! -e /data/rows", deleted.service));
    for kind in kept {
        assert_eq!(site.read(kind.service, "/data/rows"), kind.content("first"));
    }
}

#[test]
fn a_failover_that_cannot_happen_is_reported_and_restarts_nothing() {
    let mut site = Site::new(2);
    let mount = "{type: bind, source: ./data, target: /data, bind: {}, x-skep: {standby: {failover_after: 10s}}}";
    site.compose_file(&[format!("db: image: db, volumes: [{mount}]")]);
    for line in ["compose up -d", "compose up -d", "volume standby add ./data", "check --cluster"] {
        let output = site.try_run(line);
        assert_eq!(output.code, i32::from(line.starts_with("check")), "{output:?}");
        assert!((output.out + &output.err).contains("two nodes never"), "{line}");
    }
    assert_eq!(site.run("service ps -q app_db").out.lines().count(), 1);
    site.switch_off(PI2);
    site.run("node rm pi2");
    assert!(site.run("compose up -d").err.contains("needs a second node"));
}

#[test]
fn a_loaded_image_keeps_its_tag_in_a_takeover() {
    let mut site = Site::new(2);
    site.cluster.nodes[PI2].ok(&["image", "rm", "db"]);
    site.run("node promote pi2");
    wait_for_two_managers(&site);
    site.compose_file(&["db: image: db, volumes: [./data:/data]"]);
    site.run("compose up -d");
    site.run(&ADD.replace("DATA", "./data"));
    let pi2 = &site.cluster.nodes[PI2];
    let id = site.node().ok(&["image", "inspect", "-f", "{{.Id}}", "db"]);
    pi2.wait("the image", || (pi2.skep(&["image", "inspect", &id]).code == 0).then_some(()));
    site.lose(PI1);
    take_over(&site, "");
    site.run("compose down");
    site.run("compose up -d");
    site.wait_on("db", PI2);
}

#[test]
fn a_takeover_fails_if_data_has_no_standby() {
    let mut site = Site::new(2);
    site.compose_file(&["db: image: db, volumes: [./data:/data]"]);
    site.run("compose up -d");
    back_up(&site);
    site.lose(PI1);
    assert!(site.fails(&format!("takeover {BACKUP}")).contains("app_db cannot start without"));
}

#[test]
fn a_start_right_after_a_boot_does_not_trust_the_states_from_before_it() {
    let mut site = Site::new(2);
    let file = "services: {db: {image: db, pull_policy: never, volumes: ['./data:/data']}}";
    site.put(PI1, "~/app/compose.yaml", file);
    site.run("compose up -d");
    site.run("node promote pi2");
    wait_for_two_managers(&site);
    for line in ["compose up -d", "compose start", "compose up --wait"] {
        site.wait_on("db", PI1);
        [PI2, PI1].into_iter().for_each(|n| site.cluster.power_cycle(n, |_| {}));
        site.run(line);
        site.run("compose exec -T db true");
    }
}

#[test]
fn a_deploy_suggests_a_promotion_only_without_automatic_failover() {
    let mut site = Site::new(3);
    let service =
        |name: &str, volume: &str| format!("{name}: image: plain, volumes: ['{volume}:/data']");
    site.compose_file(&[service("automatic", "data"), service("manual", "logs")]);
    site.run("compose up -d");
    site.run("compose move pi2");
    site.run("volume standby add --node pi3 --failover-after 10m app_data");
    site.run("volume standby add --node pi3 app_logs");
    site.wait_for_output(
        "volume standby ls --format {{.State}}:{{.Problem}}",
        "Current:\nCurrent:\n",
    );
    site.lose(PI2);
    site.cluster.wait_state(PI1, PI2, "down");
    let errors = site.run("compose up --dry-run").err;
    let warning = |key: &str| errors.lines().find(|it| it.contains(key)).expect(&errors);
    assert!(
        warning("services.automatic").ends_with("for the automatic failover to pi3"),
        "{errors}"
    );
    assert!(warning("services.manual").contains("skep volume promote app_logs"), "{errors}");
    let check = site.try_run("check --cluster").out;
    assert_eq!(check.matches("wait for the automatic failover").count(), 1, "{check}");
}

#[test]
fn a_takeover_gives_only_the_advice_that_applies() {
    let mut site = Site::new(2);
    site.compose_file(&["db: image: plain, volumes: ['data:/data']"]);
    site.run("compose -p old up -d");
    site.run("compose -p old down");
    site.run("compose up -d");
    site.run("compose move pi1");
    site.promote_second();
    // The name on standard output is for scripts.
    for _ in 0..2 {
        let added = site.run("compose standby add");
        assert!(added.err.ends_with("The copy on pi2 is complete.\n"), "{added:?}");
        assert_eq!(added.out, "app\n");
    }
    site.run("leave --force");
    site.manager = PI2;
    let refusal = site.node().wait("the loss of the quorum", || {
        Some(site.fails("leave")).filter(|refusal| refusal.contains("skep takeover"))
    });
    assert!(!refusal.contains("only way") && refusal.contains("--force"), "{refusal}");

    let output = site.run("takeover --force").out;
    assert!(output.contains("pi1 is on. If it has left the swarm, run"), "{output}");
    assert!(output.contains("checkout app") && !output.contains("checkout old"), "{output}");
    site.cluster.wait_state(PI2, PI1, "down");
    let problems = site.problems();
    assert!(problems.contains("pi1 is down, and gets its copy when it is back"), "{problems}");
    site.run(&site.remedy(&output, "node rm", "pi1"));
}
