//! Every way to bring data to a node names the edits that the node sets aside.

use std::fs;

use crate::node::remedies;
use crate::site::{PI1, PI2, Site};

const DB: &str = "db: image: plain, volumes: ['./data:/data', './app.conf:/app.conf:ro', \
                  './old.conf:/old.conf:ro', './conf:/conf:ro']";

/// The files that both nodes edit.
const CONFLICTS: [&str; 2] = ["app.conf", "conf/sites/both"];

/// The files that only pi2 edits, so that pi1 has an unedited older copy.
const OUTDATED: [&str; 2] = ["old.conf", "conf/old"];

/// A project whose folder is on pi1, and which runs on pi2. Both nodes have edited it since.
fn edited_on_both_nodes(node_count: usize) -> Site {
    let site = Site::new(node_count);
    let edit = |node, files: &[&str], text| {
        for file in files {
            site.put(node, &format!("~/app/{file}"), text);
        }
    };
    edit(PI1, &[CONFLICTS, OUTDATED].concat(), "first");
    site.compose_file(&[DB]);
    site.run("compose up -d");
    site.run("compose move pi2");
    edit(PI1, &CONFLICTS, "pi1");
    edit(PI1, &["conf/kept"], "pi1");
    edit(PI2, &[CONFLICTS, OUTDATED].concat(), "pi2");
    site
}

/// Checks that the warnings name exactly these paths, that pi1's log names them too, and that each
/// new path has pi1's version.
#[track_caller]
fn assert_reported(site: &Site, stderr: &str, expected: &[&str]) {
    let folder = site.expand("~/app/");
    let prefix = format!("WARNING: pi1 had its own version of {folder}");
    let mut reported = Vec::new();
    for warning in stderr.lines().filter_map(|line| line.strip_prefix(&prefix)) {
        let (file, new_path) = warning.split_once(", which is now ").unwrap();
        let new_path = new_path.strip_suffix('.').unwrap();
        let on_disk = site.path(PI1, &new_path.replace(&site.expand("~"), "~"));
        let on_disk = if on_disk.is_dir() { on_disk.join("sites/both") } else { on_disk };
        assert_eq!(fs::read_to_string(on_disk).unwrap(), "pi1", "{warning}");
        site.cluster.nodes[PI1]
            .wait_for_log(&format!("\"{folder}{file}\" is set aside as \"{new_path}\""));
        reported.push(file);
    }
    reported.sort_unstable();
    assert_eq!(reported, expected, "{stderr}");
}

#[track_caller]
fn assert_conflicts_reported(site: &Site, stderr: &str) {
    assert_reported(site, stderr, &CONFLICTS);
    site.wait_on("db", PI1);
    assert_eq!(site.read("db", "/app.conf /conf/sites/both /conf/kept"), "pi2pi2pi1");
}

#[test]
fn a_volume_move_names_the_edits_and_a_later_move_does_not_repeat_them() {
    let site = edited_on_both_nodes(2);
    assert_conflicts_reported(&site, &site.run("volume move ./data pi1").err);
    site.run("volume move ./data pi2");
    assert_reported(&site, &site.run("volume move ./data pi1").err, &[]);
}

#[test]
fn a_drain_names_the_edits() {
    let site = edited_on_both_nodes(2);
    let output = site.run("node update --availability drain --move-volumes pi2");
    assert_conflicts_reported(&site, &output.err);
}

#[test]
fn a_switchover_names_the_edits() {
    let site = edited_on_both_nodes(2);
    site.run("compose standby add");
    assert_conflicts_reported(&site, &site.run("volume move ./data pi1").err);
}

#[test]
fn a_promotion_after_the_loss_of_a_node_names_the_edits() {
    let mut site = edited_on_both_nodes(2);
    site.run("compose standby add");
    site.switch_off(PI2);
    assert_conflicts_reported(&site, &site.run("volume promote --force ./data").err);
}

#[test]
fn a_takeover_names_the_edits() {
    let mut site = edited_on_both_nodes(2);
    site.run("compose standby add");
    site.promote_second();
    site.lose(PI2);
    assert_conflicts_reported(&site, &site.run("takeover --force").err);
}

#[test]
fn the_log_names_the_edits_after_an_automatic_failover() {
    let mut site = edited_on_both_nodes(3);
    site.run("volume standby add --node pi1 --interval 1s --failover-after 10s ./data");
    site.wait_for_output("volume standby ls --format {{.State}}:{{.Problem}}", "Current:\n");
    site.switch_off(PI2);
    site.wait_on("db", PI1);
    for file in CONFLICTS {
        site.cluster.nodes[PI1].wait_for_log(&format!("/app/{file}\" is set aside as"));
    }
    assert_eq!(site.node().daemon_log().matches("own version of").count(), CONFLICTS.len());
}

/// Release 0.9.0 has recorded no baselines.
#[test]
fn without_a_baseline_each_bind_that_differs_is_named_as_a_whole() {
    let site = edited_on_both_nodes(2);
    site.put(PI1, "~/app/old.conf", "pi2");
    fs::remove_dir_all(site.node().data_root().join("node/bind-baselines")).unwrap();
    assert_reported(&site, &site.run("volume move ./data pi1").err, &["app.conf", "conf"]);
}

#[test]
fn an_edit_in_a_project_folder_that_a_service_writes_to_is_named() {
    let site = Site::new(2);
    site.put(PI1, "~/app/app.conf", "first");
    site.compose_file(&["db: image: plain, volumes: ['.:/app']"]);
    site.run("compose up -d");
    site.run("compose move pi2");
    site.put(PI1, "~/app/app.conf", "pi1");
    assert_reported(&site, &site.run("volume move ~/app pi1").err, &["app.conf"]);
}

#[test]
fn a_restore_point_names_the_configuration_that_it_reverts_before_it_asks() {
    let site = Site::new(2);
    for file in ["app.conf", "old.conf", "conf/a", "data/rows"] {
        site.put(PI1, &format!("~/app/{file}"), "first");
    }
    site.compose_file(&[DB]);
    site.run("compose up -d");
    site.run("compose standby add --interval 1h");
    let newest_point =
        || site.run("volume history -q ./data").out.lines().next().unwrap().to_owned();
    let restore = format!("volume restore --at {} ./data", newest_point());
    site.put(PI1, "~/app/app.conf", "edited");

    let question = site.try_run(&format!("{restore} </dev/null")).out;
    let binds = site.expand("configuration in ~/app/app.conf, ~/app/conf, ~/app/old.conf.");
    assert!(question.contains(&binds), "{question}");
    assert_eq!(site.read("db", "/app.conf"), "edited");

    let report = site.run(&restore).err;
    assert_eq!(site.read("db", "/app.conf"), "first");
    let time =
        report.lines().find_map(|line| line.strip_prefix("To undo this, restore again with --at "));
    let remedy = remedies(&question).find(|command| command.contains("--into")).expect(&question);
    site.run(&remedy.replace("NAME", "edits").replace("TIME", time.expect(&report)));
    assert_eq!(fs::read_to_string(site.path(PI2, "edits").join("app.conf")).unwrap(), "edited");
}
