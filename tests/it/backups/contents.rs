//! `compose backup` saves all that a project has, as it was deployed, or names what it leaves out.

use std::fs;
use std::path::Path;
use std::process::Command;

use crate::node::run_checked;
use crate::site::{PI1, PI2, Site};
use crate::standbys::project_commands::assert_has;

/// The paths in all archives of a backup.
fn members(backup: &Path) -> String {
    let mut find = Command::new("find");
    find.arg(backup).args(["-name", "*.tar", "-exec", "tar", "-tf", "{}", ";"]);
    String::from_utf8(run_checked(&mut find).stdout).unwrap()
}

#[test]
fn data_that_only_compose_run_uses_is_saved_or_named() {
    let site = Site::new(2);
    site.run("node update --availability pause pi2");
    site.compose_file(&[
        "db: image: plain, volumes: ['data:/data']",
        "tool: image: plain, profiles: [tools], volumes: ['cache:/cache', '~/reports:/reports']",
    ]);
    site.run("compose up -d");
    site.run("compose run -T --rm tool sh -c 'printf kept | tee /cache/rows /reports/report'");
    site.run("node update --availability active pi2");
    let saved = site.run("compose backup ../backup");
    assert_has(&saved.err, &["/reports: no deployed service uses it; --include saves it"]);
    site.run("compose backup --include ~/reports ../backup");
    assert_has(&members(&site.path(PI1, "~/backup")), &["./rows", "./report"]);

    site.run("compose down");
    site.run("volume rm app_cache");
    assert_has(&site.fails("compose backup ../backup"), &["app_cache, which the project has lost"]);
    site.run("compose restore --force ../backup");
    site.run("compose up -d");
    site.run("compose backup ../backup");
    assert_has(&members(&site.path(PI1, "~/backup")), &["./rows"]);
    assert_eq!(site.run("compose run -T --rm tool cat /cache/rows").out, "kept");

    site.run("compose standby add");
    site.run("compose move pi2");
    assert_eq!(fs::read_to_string(site.path(PI2, "app_cache").join("rows")).unwrap(), "kept");
}

#[test]
fn a_backup_without_options_saves_the_project_as_it_was_deployed() {
    let mut site = Site::new(1);
    site.compose_file(&[
        "db: image: plain",
        "extra: image: plain, profiles: [extra]",
        "tool: image: plain, profiles: [tools]",
    ]);
    site.put(PI1, "~/app/prod.yaml", "services: {db: {volumes: ['data:/data']}}");
    site.run("compose -f compose.yaml -f prod.yaml --profile extra up -d");
    site.run("compose -f compose.yaml -f prod.yaml up -d");
    site.run("compose exec -T db sh -c 'printf first >/data/rows'");
    site.run("compose backup ../backup");

    fs::create_dir(site.path(PI1, "~/copy")).unwrap();
    site.folder = "copy";
    site.follow(&site.run("compose restore --force ../backup").out, "compose");
    assert_eq!(site.read("db", "/data/rows"), "first");
    assert_eq!(site.run("compose -p copy ps --services").out, "db\nextra\n");
}

#[test]
fn a_backup_names_external_secrets_and_a_definition_that_was_rolled_back() {
    let mut site = Site::new(1);
    let write = |command: &str| {
        let keys = "secrets: [token], deploy: {update_config: {failure_action: rollback}}";
        site.compose_file(&[format!("web: image: plain, command: {command}, {keys}")]);
        let file = fs::read_to_string(site.path(PI1, "~/app/compose.yaml")).unwrap();
        site.put(PI1, "~/app/compose.yaml", &(file + "secrets: {token: {external: true}}\n"));
    };
    site.run("secret create token -");
    write("sleep 9999");
    site.run("compose up -d");
    write("sh -c 'exit 3'");
    site.fails("compose up --wait");
    let state = "service inspect -f {{.UpdateStatus.State}} app_web";
    site.wait_for_output(state, "rollback_completed\n");
    let warnings = site.run("compose backup ../backup").err;
    assert_has(&warnings, &["external secret token", "service web was rolled back"]);

    // The corrected file has the definition that already runs.
    write("sleep 9999");
    let container = site.run("compose ps -q").out;
    site.run("compose up -d");
    assert_eq!(site.run("compose ps -q").out, container);
    let warnings = site.run("compose backup ../backup").err;
    assert!(!warnings.contains("service web"), "{warnings}");
    assert_eq!(site.problems(), "");

    // A restart ends the report of a rollback, but the files still differ.
    write("sh -c 'exit 4'");
    site.fails("compose up --wait");
    site.wait_for_output(state, "rollback_completed\n");
    site.run("compose restart");
    let warnings = site.run("compose backup ../backup").err;
    assert_has(&warnings, &["compose.yaml has an edit whose deploy has failed"]);

    write("sleep 9999");
    site.run("service update -d --workdir /bin app_web");
    let warnings = site.run("compose backup ../backup").err;
    assert_has(&warnings, &["service web differs from the saved files in its working directory"]);

    fs::create_dir(site.path(PI1, "~/empty")).unwrap();
    site.folder = "empty";
    site.follow(&site.fails("compose -p app backup ../other"), "compose checkout");
    site.run("compose -p app backup ../other");
}

#[test]
fn a_backup_leaves_out_other_backups_in_the_folder_and_in_binds() {
    let site = Site::new(1);
    site.compose_file(&["db: image: plain, volumes: ['~/files:/data']"]);
    site.put(PI1, "~/app/backups/notes.txt", "mine");
    site.put(PI1, "~/files/rows", "first");
    site.run("compose up -d");
    site.run("compose backup backups/mon");
    let mut copy = Command::new("cp");
    run_checked(
        copy.arg("-a").arg(site.path(PI1, "~/app/backups/mon")).arg(site.path(PI1, "~/files")),
    );
    let saved = site.run("compose backup backups/tue");
    assert_eq!(saved.err.matches("it is another backup").count(), 2, "{saved:?}");
    let members = members(&site.path(PI1, "~/app/backups/tue"));
    assert_has(&members, &["./backups/notes.txt", "./rows"]);
    assert!(!members.contains("archives-") && !members.contains("mon/manifest"), "{members}");
}

/// Renames everything below `directory`.
fn rename_all(directory: &Path, change: fn(&str) -> String) {
    for entry in Vec::from_iter(fs::read_dir(directory).unwrap().flatten()) {
        let renamed = directory.join(change(entry.file_name().to_str().unwrap()));
        fs::rename(entry.path(), &renamed).unwrap();
        if renamed.is_dir() {
            rename_all(&renamed, change);
        }
    }
}

#[test]
fn a_backup_survives_a_copy_through_another_system() {
    let site = Site::new(1);
    site.put(PI1, "~/app/Data/rows", "first");
    site.compose_file(&["db: image: plain, volumes: ['./Data:/data']"]);
    site.run("compose up -d");
    let backup = site.path(PI1, "~/backup");
    for change in [str::to_lowercase, str::to_uppercase] {
        site.run("compose backup ../backup");
        let manifest = fs::read_to_string(backup.join("manifest.json")).unwrap();
        site.put(
            PI1,
            "~/backup/manifest.json",
            &format!("\u{feff}{}", manifest.replace('\n', "\r\n")),
        );
        rename_all(&backup, change);
        site.put(PI1, "~/app/Data/rows", "second");
        site.run("compose down");
        site.run("compose restore --force ../backup");
        site.run("compose up -d");
        assert_eq!(site.read("db", "/data/rows"), "first");
    }
    site.run("compose backup ../backup");
    assert_eq!(fs::read_dir(&backup).unwrap().count(), 2);
}

#[test]
fn a_manifest_that_cannot_be_used_is_refused_with_its_cause() {
    let site = Site::new(1);
    let many_entries =
        format!("{{\"Checksum\": \"0\", \"Data\": [{}{{}}]}}", "{},".repeat(1 << 20));
    fs::create_dir(site.path(PI1, "~/backup")).unwrap();
    for (bytes, cause) in [
        (many_entries.into_bytes(), "too large"),
        (vec![b' '; 5 << 20], "too large"),
        (b"{\n\xff".to_vec(), "line 2 is no text"),
    ] {
        fs::write(site.path(PI1, "~/backup/manifest.json"), bytes).unwrap();
        assert_has(&site.fails("compose restore ../backup"), &[cause, "nothing was changed"]);
    }
}
