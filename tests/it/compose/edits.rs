//! No edit of a configuration file is replaced silently, whatever the files' times say.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use crate::site::{PI1, PI2, Site};
use crate::standbys::project_commands::assert_has;

const DB: &str = "db: image: plain, \
                  volumes: ['./data:/data', './app.conf:/app.conf:ro', './conf:/conf:ro']";

/// A project on pi1 in which each configuration file has the content `1`.
fn deployed() -> Site {
    let site = Site::new(2);
    for file in ["app.conf", "conf/a", "conf/sites/b", "conf/sites/c"] {
        site.put(PI1, &format!("~/app/{file}"), "1");
    }
    site.compose_file(&[DB]);
    site.run("compose up -d");
    site
}

fn moved_away() -> Site {
    let site = deployed();
    site.run("compose move pi2");
    site
}

fn content(site: &Site, node: usize, file: &str) -> String {
    fs::read_to_string(site.path(node, &format!("~/app/{file}"))).unwrap()
}

/// Edits a file and gives it this modification time, as `cp -p` or a wrong clock would.
fn put_at(site: &Site, node: usize, file: &str, text: &str, time: SystemTime) {
    let path = format!("~/app/{file}");
    site.put(node, &path, text);
    File::open(site.path(node, &path)).unwrap().set_modified(time).unwrap();
}

/// The names in a node's project folder that start with `NAME.replaced-`, sorted.
fn set_aside(site: &Site, node: usize, name: &str) -> Vec<String> {
    let entries = fs::read_dir(site.path(node, "~/app")).unwrap();
    let mut names =
        Vec::from_iter(entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()));
    names.retain(|entry| entry.starts_with(&format!("{name}.replaced-")));
    names.sort();
    names
}

#[test]
fn a_chmod_or_touch_in_the_folder_does_not_replace_an_edit_on_the_other_node() {
    let site = moved_away();
    site.put(PI2, "~/app/app.conf", "there");
    let own = site.path(PI1, "~/app/app.conf");
    fs::set_permissions(&own, Permissions::from_mode(0o644)).unwrap();
    File::open(&own).unwrap().set_modified(SystemTime::now()).unwrap();
    site.run("compose stop");
    let mut warning = String::new();
    for command in ["compose start", "compose restart", "restart app-db-1", "compose up -d"] {
        warning = site.run(command).err;
        assert_eq!(site.read("db", "/app.conf"), "there", "{command}");
        assert_has(&warning, &["app.conf", "changed on pi2"]);
    }

    let output = site.run(&site.remedy(&warning, "volume sync", "~/app/app.conf"));
    assert_eq!(content(&site, PI1, "app.conf"), "there");
    assert_has(&output.out, &[&set_aside(&site, PI1, "app.conf")[0]]);
    site.put(PI1, "~/app/app.conf", "here");
    site.run("compose up -d");
    assert_eq!(site.read("db", "/app.conf"), "here");

    site.put(PI2, "~/app/app.conf", "broken");
    let warning = site.run("compose up -d").err;
    let output = site.run(&site.remedy(&warning, "volume sync --from pi1", "~/app/app.conf"));
    assert_eq!(content(&site, PI2, "app.conf"), "here");
    let aside = &set_aside(&site, PI2, "app.conf")[0];
    assert_has(&output.out, &[aside]);
    assert_eq!(content(&site, PI2, aside), "broken");
}

#[test]
fn edits_of_different_files_are_merged_whatever_the_clocks_say() {
    let mut site = moved_away();
    put_at(&site, PI2, "conf/sites/b", "there", SystemTime::now() + Duration::from_secs(86_400));
    symlink("b", site.path(PI2, "~/app/conf/sites/link")).unwrap();
    put_at(&site, PI1, "conf/a", "here", UNIX_EPOCH);
    fs::remove_file(site.path(PI1, "~/app/conf/sites/c")).unwrap();
    site.cluster.nodes[PI1].stop_daemon();
    site.cluster.nodes[PI1].start_daemon();
    site.wait_for_output("node ls --format {{.Status}}", "Ready\nReady\n");

    assert_has(&site.run("compose up -d").err, &["conf/sites/b", "conf/sites/link"]);
    assert_eq!(site.read("db", "/conf/a /conf/sites/link"), "herethere");
    assert!(!site.path(PI2, "~/app/conf/sites/c").exists());
    site.put(PI1, "~/app/conf/a", "1");
    site.run("compose restart");
    assert_eq!(site.read("db", "/conf/a /conf/sites/b"), "1there");
    assert_eq!(set_aside(&site, PI2, "conf"), [""; 0]);
}

#[test]
fn a_file_that_both_sides_have_edited_is_refused_with_a_command_for_either_side() {
    let site = moved_away();
    for (winner, loser, name) in [(PI1, PI2, "pi1"), (PI2, PI1, "pi2")] {
        let text = |node: usize| format!("{node} for {name}");
        site.put(PI1, "~/app/conf/a", &text(PI1));
        site.put(PI2, "~/app/conf/a", &text(PI2));
        site.put(loser, "~/app/conf/sites/b", name);
        site.run("compose stop");
        site.fails("compose start");
        site.fails("compose restart");
        site.fails("volume sync ./conf pi2");
        let refusal = site.fails("compose up -d");
        assert_has(&refusal, &["conf/a", "both"]);
        assert_eq!(content(&site, PI2, "conf/a"), text(PI2));

        let verb = format!("volume sync --prefer {name}");
        let output = site.run(&site.remedy(&refusal, &verb, "~/app/conf")).out;
        let aside = set_aside(&site, loser, "conf").pop().unwrap();
        assert_has(&output, &[&aside]);
        assert_eq!(content(&site, loser, &format!("{aside}/a")), text(loser));
        assert!(!site.run("compose up -d").err.contains("conf"));
        assert_eq!(site.read("db", "/conf/a /conf/sites/b"), text(winner) + name);
    }
    assert_has(&site.fails("volume sync ./data pi2"), &["services write"]);
}

#[test]
fn a_move_keeps_the_edits_of_both_nodes_and_lists_what_it_sets_aside() {
    for has_standby in [false, true] {
        let site = deployed();
        if has_standby {
            site.run("compose standby add");
        }
        site.put(PI1, "~/app/conf/a", "not deployed");
        site.run("compose move pi2");
        put_at(&site, PI1, "app.conf", "older", UNIX_EPOCH);
        site.put(PI1, "~/app/conf/a", "here");
        site.put(PI1, "~/app/conf/sites/c", "both here");
        site.put(PI2, "~/app/conf/sites/b", "there");
        site.put(PI2, "~/app/conf/sites/c", "both there");

        let output = site.run("compose move");
        let plan = output.out + &output.err;
        let line = |file: &str| plan.lines().find(|line| line.contains(file)).expect(&plan);
        assert_has(line("conf/a"), &["changed on pi1"]);
        assert_has(line("sites/b"), &["changed on pi2", "conf.replaced-"]);
        assert_has(line("sites/c"), &["WARNING", "both", "conf.replaced-"]);
        let files = "/app.conf /conf/a /conf/sites/b /conf/sites/c";
        assert_eq!(site.read("db", files), "olderherethereboth there", "{plan}");
        let aside = &set_aside(&site, PI1, "conf")[0];
        assert_eq!(content(&site, PI1, &format!("{aside}/sites/c")), "both here");
    }
}

#[test]
fn an_edit_is_recognized_after_a_volume_move_and_after_the_loss_of_its_node() {
    let mut site = deployed();
    site.put(PI1, "~/app/app.conf", "2");
    site.run("volume move ./data pi2");
    site.wait_on("db", PI2);
    site.put(PI1, "~/app/app.conf", "3");
    site.run("compose up -d");
    assert_eq!(site.read("db", "/app.conf"), "3");

    site.run("compose standby add");
    site.put(PI1, "~/app/conf/a", "here");
    site.switch_off(PI2);
    site.run("volume promote --force ./data");
    site.wait_on("db", PI1);
    assert_eq!(site.read("db", "/app.conf /conf/a"), "3here");
}

/// Release 0.9.0 has recorded no baselines.
#[test]
fn without_a_baseline_no_side_wins_silently() {
    let site = moved_away();
    let forget = || {
        fs::remove_dir_all(site.cluster.nodes[PI1].data_root().join("node/bind-baselines"))
            .unwrap();
    };
    forget();
    site.put(PI1, "~/app/app.conf", "2");
    let refusal = site.fails("compose up -d");
    assert_has(&refusal, &["app.conf", "no record"]);
    site.run(&site.remedy(&refusal, "volume sync --prefer pi1", "~/app/app.conf"));
    site.run("compose up -d");
    assert_eq!(site.read("db", "/app.conf"), "2");
    site.put(PI1, "~/app/conf/a", "2");
    site.run("compose up -d");
    assert_eq!(site.read("db", "/conf/a"), "2");

    forget();
    site.put(PI1, "~/app/conf/a", "3");
    let output = site.run("compose move");
    assert_has(&(output.out + &output.err), &["conf/a", "no record", "conf.replaced-"]);
    assert_eq!(content(&site, PI1, &format!("{}/a", set_aside(&site, PI1, "conf")[0])), "3");
}
