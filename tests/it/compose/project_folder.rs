//! What the user does in a project's folder takes effect, or the next command says why not.

use std::fs;
use std::os::unix::fs::symlink;

use crate::site::{PI1, PI2, Site};
use crate::standbys::project_commands::assert_has;

const DB: &str = "db: image: plain, volumes: ['./data:/data', './app.conf:/app.conf:ro']";

/// A project whose `/data/rows` is `live`.
fn deployed(services: &[&str]) -> Site {
    let site = Site::new(2);
    site.put(PI1, "~/app/app.conf", "first");
    site.compose_file(services);
    site.run("compose up -d");
    site.run("compose exec -T db sh -c 'printf live >/data/rows'");
    site
}

fn move_away(site: &Site) {
    site.run("compose move pi2");
    site.node().wait("the old files are set aside", || {
        (!site.path(PI1, "~/app/data").exists()).then_some(())
    });
}

/// The fixture's file declares volumes that no service uses.
#[track_caller]
fn up_without_warning(site: &Site) {
    let output = site.run("compose up -d").err;
    let is_warning =
        |line: &str| line.contains("WARNING") && !line.contains("no service uses this volume");
    assert!(!output.lines().any(is_warning), "{output}");
}

#[test]
fn an_unpacked_backup_is_refused_while_the_data_is_away() {
    let site = deployed(&[DB]);
    for (has_standby, remedy, expected) in [
        (false, "compose move", "live"),
        (false, "compose down", "backup"),
        (true, "compose down", "backup"),
    ] {
        if has_standby {
            site.run("compose standby add");
        }
        site.run("compose exec -T db sh -c 'printf live >/data/rows'");
        move_away(&site);
        site.put(PI1, "~/app/data/.gitkeep", "");
        site.run("compose up -d");
        site.run("compose stop");
        site.put(PI1, "~/app/data/rows", "backup");
        assert_has(&site.fails("compose start"), &["have no effect"]);
        let refusal = site.fails("compose up -d");
        let text = if remedy == "compose move" {
            refusal.split("To use").next().unwrap()
        } else {
            &refusal
        };
        site.follow(text, remedy);
        site.run("compose up -d");
        site.wait_on("db", PI1);
        assert_eq!(site.read("db", "/data/rows"), expected, "{remedy}");
    }
    site.node().wait("a working standby", || site.problems().is_empty().then_some(()));
}

#[test]
fn a_renamed_folder_does_not_start_empty_silently() {
    let mut site = deployed(&[DB, "cache: image: plain, volumes: ['cache:/data']"]);
    site.run("compose exec -T cache touch /data/row");
    let rename = |site: &mut Site, to: &'static str| {
        fs::rename(
            site.path(PI1, &format!("~/{}", site.folder)),
            site.path(PI1, &format!("~/{to}")),
        )
        .unwrap();
        site.folder = to;
    };
    move_away(&site);
    site.run("compose down");
    assert_has(&site.run("compose create").err, &["keeps its data on pi2: 'skep compose move'"]);
    site.run("compose down");
    rename(&mut site, "store");
    assert_has(&site.fails("compose up -d"), &["would start empty", "has stayed on pi2"]);
    rename(&mut site, "app");
    site.run("compose move");
    site.run("compose standby add --exclude cache");
    rename(&mut site, "store");
    site.folder = "unrelated";
    let file = fs::read_to_string(site.path(PI1, "~/store/compose.yaml")).unwrap();
    site.put(PI1, "~/unrelated/compose.yaml", &file.replace("  cache: {", "  other: {"));
    site.put(PI1, "~/unrelated/app.conf", "other");
    assert!(!site.run("compose up -d").err.contains("does not follow"));
    site.run("compose down -t 0");
    site.folder = "store";
    let warnings = site.run("compose up -d").err;
    assert_eq!(site.read("db", "/data/rows"), "live");
    assert_has(&warnings, &["volume cache starts empty", "add 'name: app'"]);
    site.follow(
        warnings.lines().find(|it| it.contains("does not follow")).expect(&warnings),
        "compose standby add",
    );
    assert_eq!(site.problems(), "");
}

/// Deploys a further service from a checkout on pi2, and returns to pi1.
fn deploy_from_other_folder(site: &mut Site) {
    site.run("node promote pi2");
    site.manager = PI2;
    site.node()
        .wait("the promotion", || (site.try_run("compose checkout app").code == 0).then_some(()));
    site.compose_file(&[DB, "web: image: plain"]);
    site.run("compose up -d");
    site.manager = PI1;
}

#[test]
fn a_checkout_in_another_place_is_outdated_after_the_next_deploy() {
    let mut site = Site::new(1);
    site.compose_file(&["db: image: plain"]);
    site.run("compose -p app up -d");
    site.run("compose checkout -o ../copy app");
    site.compose_file(&["db: image: plain, command: sleep 9999"]);
    site.run("compose -p app up -d");
    site.folder = "copy";
    for command in ["up -d", "backup ../backup"] {
        assert_has(&site.fails(&format!("compose -p app {command}")), &["folder is outdated"]);
    }
    site.run("compose checkout --force -o . app");
    site.run("compose -p app backup ../backup");
}

#[test]
fn a_restored_folder_is_not_outdated() {
    let mut site = deployed(&[DB]);
    site.run("compose backup ../backup");
    deploy_from_other_folder(&mut site);
    site.run("compose down --remove-orphans");
    site.run("compose restore ../backup");
    site.run("compose up -d");
    assert_eq!(site.read("db", "/data/rows"), "live");
}

#[test]
fn an_outdated_folder_does_not_replace_newer_files() {
    let mut site = deployed(&[DB]);
    deploy_from_other_folder(&mut site);
    let refusal = site.fails("compose up -d");
    assert_has(&refusal, &["this folder is outdated", "on pi2", "--trust-folder"]);
    site.fails("compose backup ../backup");
    site.follow(&refusal, "compose checkout");
    site.compose_file(&[DB, "web: image: plain, command: sleep 9999"]);
    up_without_warning(&site);

    site.manager = PI2;
    site.fails("compose up -d");
    site.run("compose up -d --trust-folder");
    site.manager = PI1;
    site.compose_file(&[DB]);
    assert_has(&site.run("compose up -d").err, &["whose changes this folder may lack"]);

    site.put(PI1, "~/elsewhere.yaml", "mine");
    fs::remove_file(site.path(PI1, "~/app/compose.yaml")).unwrap();
    symlink("../elsewhere.yaml", site.path(PI1, "~/app/compose.yaml")).unwrap();
    assert_has(&site.fails("compose checkout --force app"), &["leads out of the folder"]);
    assert_eq!(fs::read_to_string(site.path(PI1, "~/elsewhere.yaml")).unwrap(), "mine");
}

#[test]
fn a_plain_restart_applies_an_edit_while_the_service_is_away() {
    let site = deployed(&[DB]);
    move_away(&site);
    site.put(PI1, "~/app/app.conf", "second");
    site.run("restart -t 0 app-db-1");
    assert_eq!(site.read("db", "/app.conf"), "second");
}

#[test]
fn a_new_service_on_another_node_gets_its_binds_as_they_are_here() {
    let site = Site::new(2);
    site.put(PI1, "~/app/config/mosquitto.conf", "listener");
    site.put(PI1, "~/app/uploads.ini", "size");
    fs::create_dir(site.path(PI1, "~/app/data")).unwrap();
    std::os::unix::fs::chown(site.path(PI1, "~/app/data"), Some(1883), None).unwrap();
    site.compose_file(&["broker: image: plain, user: '1883', deploy: {placement: {constraints: [node.hostname==pi2]}}, \
         volumes: ['./config:/config', './data:/data', './uploads.ini:/uploads.ini:ro']"]);
    up_without_warning(&site);
    assert_eq!(site.read("broker", "/config/mosquitto.conf /uploads.ini"), "listenersize");
    site.run("compose exec -T broker touch /data/row");
    site.put(PI2, "~/app/config/state", "written");
    up_without_warning(&site);
    site.put(PI1, "~/app/config/mosquitto.conf", "edited");
    assert_has(&site.run("compose up -d").err, &["have no effect"]);
}

#[test]
fn newer_configuration_outlasts_a_move_after_down_and_an_edit_of_another_file() {
    let site = Site::new(2);
    site.put(PI1, "~/app/conf/a", "first");
    site.compose_file(&["db: image: plain, volumes: ['./data:/data', './conf:/conf:ro']"]);
    site.run("compose up -d");
    site.run("compose move pi2");
    site.put(PI2, "~/app/conf/a", "there");
    site.run("compose down -t 0");
    site.put(PI1, "~/app/conf/b", "new");
    assert_has(&site.run("compose up -d").err, &["./conf/a changed on pi2"]);
    assert_eq!(site.read("db", "/conf/a"), "there");

    site.run("volume sync ./conf pi2");
    site.put(PI1, "~/app/conf/a", "here");
    site.run("compose down -t 0");
    site.run("compose move");
    site.run("compose up -d");
    assert_eq!(site.read("db", "/conf/a /conf/b"), "herenew");
}

#[test]
fn a_folder_that_has_moved_and_is_deployed_again_concerns_no_other_project() {
    let web = "web: image: plain, volumes: ['./Caddyfile:/Caddyfile:ro']";
    let mut site = deployed(&["db: image: plain, volumes: ['data:/data']"]);
    site.put(PI1, "~/app/Caddyfile", "first");
    site.compose_file(&["db: image: plain, volumes: ['data:/data']", web]);
    site.run("compose up -d");
    site.run("compose standby add");
    site.run("compose down -t 0");
    fs::create_dir_all(site.path(PI1, "~/stacks/other")).unwrap();
    fs::rename(site.path(PI1, "~/app"), site.path(PI1, "~/stacks/app")).unwrap();
    site.folder = "stacks/app";
    up_without_warning(&site);
    let file = |folder| site.path(PI1, &format!("~/stacks/{folder}/compose.yaml"));
    fs::copy(file("app"), file("other")).unwrap();
    site.put(PI1, "~/stacks/other/Caddyfile", "other");
    site.folder = "stacks/other";
    up_without_warning(&site);
}
