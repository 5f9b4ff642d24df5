//! `compose backup` has the files and the data that the project uses, and drops none silently.

use std::fs;
use std::os::unix::fs::symlink;
use std::process::Command;

use crate::node::{CommandOutput, remedies, run_checked};
use crate::site::{PI1, PI2, Site};
use crate::standbys::project_commands::assert_has;

const BACKUP: &str = "compose backup ../backup";
const RESTORE: &str = "compose restore --force ../backup";

fn change_to(site: &mut Site, folder: &'static str) {
    fs::create_dir_all(site.path(site.manager, &format!("~/{folder}"))).unwrap();
    site.folder = folder;
}

/// A running project with the row `first` in the volume `data`, and its backup.
fn saved_database() -> Site {
    let site = Site::new(1);
    site.compose_file(&["db: image: plain, environment: [A=1], volumes: ['data:/data']"]);
    site.run("compose up -d");
    site.run("compose exec -T db sh -c 'printf first >/data/rows'");
    assert_no_warning(&site.run(BACKUP));
    site
}

/// The loader's warnings about the unused volumes of [`Site::compose_file`] do not count.
#[track_caller]
fn assert_no_warning(output: &CommandOutput) {
    let mut warnings = output.err.lines().filter(|line| line.contains("WARNING"));
    assert!(warnings.all(|line| line.contains("no service uses this volume")), "{output:?}");
}

#[test]
fn linked_files_are_saved_with_their_content() {
    let mut site = Site::new(1);
    let file = "
secrets: {token: {file: keys/token}}
services:
  db: {image: plain, env_file: [app.env, own.env], environment: [A=$A], secrets: [token]}
";
    site.put(PI1, "~/dot/compose.yaml", file);
    site.put(PI1, "~/app/prod.env", "C=own\n");
    let write_files = |site: &Site, word: &str| {
        site.put(PI1, "~/dot/shop.env", &format!("A={word}\n"));
        site.put(PI1, "~/dot/app.env", &format!("B={word}\n"));
        site.put(PI1, "~/dot/keys/token", word);
    };
    write_files(&site, "first");
    for (link, target) in [
        ("compose.yaml", "../dot/compose.yaml"),
        (".env", "~/dot/shop.env"),
        ("app.env", "../dot/app.env"),
        ("keys", "../dot/keys"),
        ("own.env", "prod.env"),
    ] {
        symlink(site.expand(target), site.path(PI1, "~/app").join(link)).unwrap();
    }
    site.run("compose up -d");
    site.run(BACKUP);
    assert_no_warning(&site.run(BACKUP));
    let restore_and_check = |site: &Site| {
        site.run(RESTORE);
        site.run("compose up -d");
        let script = "compose exec -T db sh -c 'echo $A $B $C; cat /run/secrets/token'";
        assert_eq!(site.run(script).out, "first first own\nfirst");
        site.run("compose down");
    };

    write_files(&site, "second");
    change_to(&mut site, "try");
    restore_and_check(&site);
    assert!(site.path(PI1, "~/try/own.env").is_symlink());
    assert_eq!(fs::read_to_string(site.path(PI1, "~/dot/shop.env")).unwrap(), "A=second\n");
    assert_eq!(fs::read_to_string(site.path(PI1, "~/dot/keys/token")).unwrap(), "second");

    site.folder = "app";
    site.run("compose down");
    fs::remove_dir_all(site.path(PI1, "~/dot")).unwrap();
    restore_and_check(&site);
    site.run(BACKUP);
}

#[test]
fn backups_after_a_takeover_keep_the_files_that_checkout_does_not_write() {
    let mut site = Site::with_all_kinds(2);
    site.put(PI1, "~/app/scripts/notes.txt", "mine");
    site.put(PI1, "~/app/license.txt", "on both nodes");
    site.put(PI1, "~/app/draft.txt", "deleted on purpose");
    site.promote_second();
    site.run("compose standby add --interval 1s");
    site.run(BACKUP);
    fs::remove_file(site.path(PI1, "~/app/draft.txt")).unwrap();
    assert_no_warning(&site.run(BACKUP));
    site.node().wait("a working standby", || site.problems().is_empty().then_some(()));
    let mut copy = Command::new("cp");
    run_checked(copy.arg("-a").arg(site.path(PI1, "~/backup")).arg(site.path(PI2, "~/backup")));
    site.lose(PI1);
    site.run("takeover --force");
    site.run("compose checkout --force app");
    // An old copy of the folder would have such a file, with its original time.
    let [original, old_copy] = [PI1, PI2].map(|n| site.path(n, "~/app/license.txt"));
    run_checked(Command::new("cp").arg("-a").args([original, old_copy]));
    crate::data_kinds::KINDS.iter().for_each(|kind| site.wait_on(kind.service, PI2));
    for _night in 0..2 {
        assert_has(&site.run(BACKUP).err, &["1 in all, such as scripts/notes.txt"]);
    }

    change_to(&mut site, "try");
    let restored = site.run(RESTORE).err;
    let folder = restored.split_whitespace().find(|word| word.starts_with("./folder-"));
    let notes = site.path(PI2, "~/try").join(folder.expect(&restored)).join("scripts/notes.txt");
    assert_eq!(fs::read_to_string(notes).unwrap(), "mine");

    site.folder = "app";
    site.put(PI2, "~/app/scripts/notes.txt", "mine");
    let saved = site.run(BACKUP).err;
    assert!(!saved.contains("earlier"), "{saved}");
}

#[test]
fn only_replace_lets_a_backup_exclude_data_that_the_previous_one_has() {
    let site = saved_database();
    site.run("compose down --volumes");
    site.run("compose up -d");
    let refusal = site.fails(BACKUP);
    assert!(!refusal.contains("--exclude"), "{refusal}");
    let excluding = "compose backup --exclude data ../backup";
    let refusal = site.fails(excluding);
    assert_has(&refusal, &["volume data, which is excluded now"]);
    let replace = remedies(&refusal).find(|command| command.contains("--replace")).unwrap();
    assert_has(&site.run(replace).err, &["the backup drops volume data"]);
    site.run(excluding);
}

#[test]
fn empty_data_in_the_place_of_dropped_data_does_not_replace_the_backup() {
    let site = saved_database();
    let deploy = |mounts: &str| {
        site.run("compose down");
        site.compose_file(&[format!("db: image: plain, volumes: [{mounts}]")]);
        site.run("compose up -d");
    };
    for (mount, name) in [("'dta:/data'", "volume dta"), ("'./data:/data'", "./data")] {
        deploy(mount);
        site.run("compose exec -T db sh -c 'printf new >/data/rows'");
        let texts = [&format!("app_data, in whose place {name} has"), "correct the file"];
        assert_has(&site.fails(BACKUP), &texts);
    }
    deploy("'data:/data'");
    site.run(BACKUP);
    deploy("'logs:/logs'");
    assert_has(&site.run(BACKUP).err, &["the backup drops volume app_data"]);
}

#[test]
fn a_backup_and_its_restore_name_an_edit_that_was_not_deployed() {
    let mut site = saved_database();
    site.compose_file(&["db: image: plain, environment: [A=1], volumes: ['dta:/data']"]);
    let texts = ["compose.yaml has an edit that was not deployed", "at /data, but the saved files"];
    assert_has(&site.run(BACKUP).err, &texts);
    change_to(&mut site, "try");
    assert_has(&site.run(RESTORE).err, &texts);
}

#[test]
fn a_backup_and_its_restore_name_what_came_from_the_shell() {
    let mut site = Site::new(1);
    site.put(PI1, "~/app/real/rows", "first");
    site.compose_file(&[
        "db: image: plain, environment: ['PW=${PW:-default}'], volumes: ['${DATA:-./data}:/data']",
    ]);
    let run_with_variables = |line: &str| {
        let mut command = site.node().command(&site.node().program);
        command.args(line.split(' ')).envs([("PW", "hunter2"), ("DATA", "./real")]);
        CommandOutput::from_output(run_checked(&mut command))
    };
    run_with_variables("compose up -d");
    let texts = ["values of PW that", "/real at /data, but the saved files mount"];
    for saved in [run_with_variables(BACKUP), site.run(BACKUP)] {
        assert_has(&saved.err, &texts);
        assert!(!saved.err.contains("hunter2"), "{saved:?}");
    }
    change_to(&mut site, "try");
    assert_has(&site.run(RESTORE).err, &texts);

    site.folder = "app";
    site.run("compose down");
    assert_has(&site.run(BACKUP).err, &["/real, but the saved files do not mount it"]);
}

#[test]
fn a_backup_names_the_variables_that_up_took_from_its_shell_also_after_down() {
    let mut site = Site::new(1);
    let file = "
secrets: {token: {environment: TOKEN}}
services:
  db:
    image: plain
    environment: ['PW=${PW:-default}', 'ZONE=${ZONE:-UTC}', SAVED, OVERRIDDEN, 'DIR=$HOME']
    command: [sleep, '${TIME:-1000}']
    secrets: [token]
";
    site.put(PI1, "~/app/compose.yaml", file);
    site.put(PI1, "~/app/.env", "SAVED=2000\nOVERRIDDEN=1\nTOKEN=1\n");
    let mut up = site.node().command(&site.node().program);
    let names = ["PW", "SAVED", "OVERRIDDEN", "TIME", "TOKEN", "UNUSED"];
    run_checked(up.args(["compose", "up", "-d"]).envs(names.map(|name| (name, "2000"))));
    let texts = ["took the values of OVERRIDDEN, PW, TIME, TOKEN from its shell"];
    assert_has(&site.run(BACKUP).err, &texts);
    site.run("compose down");
    assert_has(&site.run(BACKUP).err, &texts);
    change_to(&mut site, "try");
    assert_has(&site.run(RESTORE).err, &texts);

    site.folder = "app";
    site.run("compose up -d");
    site.run("compose down");
    assert_no_warning(&site.run(BACKUP));
}

#[test]
fn a_bind_below_pwd_is_restored_into_the_new_folder() {
    let mut site = Site::new(1);
    site.put(PI1, "~/app/data/rows", "first");
    site.compose_file(&["db: image: plain, volumes: ['${PWD}/data:/data']"]);
    site.run("compose up -d");
    site.run(BACKUP);
    site.put(PI1, "~/app/data/rows", "second");
    change_to(&mut site, "try");
    site.run(RESTORE);
    site.run("compose up -d");
    assert_eq!(site.read("db", "/data/rows"), "first");
    assert_eq!(fs::read_to_string(site.path(PI1, "~/app/data/rows")).unwrap(), "second");
}

#[test]
fn down_rmi_in_a_copy_leaves_the_images_of_the_original_on_all_nodes() {
    let mut site = Site::new(2);
    site.compose_file(&["db: image: plain, volumes: ['data:/data']"]);
    site.run("compose up -d");
    site.run(BACKUP);
    change_to(&mut site, "try");
    site.run(RESTORE);
    site.run("compose up -d");
    assert_has(&site.run("compose down --volumes --rmi all").err, &["service app_db uses it"]);
    for node in &site.cluster.nodes {
        node.ok(&["image", "inspect", "plain"]);
    }
}

#[test]
fn data_that_a_running_service_has_lost_does_not_replace_the_backup() {
    let site = saved_database();
    site.put(PI1, "~/photo", &"pixel".repeat(200_000));
    let photo = site.path(PI1, "app_data").join("photo");
    fs::copy(site.path(PI1, "~/photo"), &photo).unwrap();
    site.run(BACKUP);
    fs::remove_file(photo).unwrap();
    assert_has(&site.fails(BACKUP), &["volume data, which has shrunk from"]);
}

#[test]
fn a_bind_around_the_folder_does_not_hide_the_data_of_an_inactive_service() {
    let site = Site::new(1);
    site.put(PI1, "~/reports/rows", "first");
    site.compose_file(&[
        "files: image: plain, volumes: ['~:/home']",
        "tool: image: plain, profiles: [tools], volumes: ['~/reports:/reports']",
    ]);
    site.run("compose up -d");
    assert_has(&site.run(BACKUP).err, &["/reports: no deployed service uses it"]);
}

#[test]
fn the_claim_of_a_removed_service_around_the_folder_does_not_stop_a_restore() {
    let mut site = Site::new(1);
    site.put(PI1, "~/app/data/rows", "first");
    site.compose_file(&["db: image: plain, volumes: ['./data:/data']"]);
    site.run("compose up -d");
    site.run(BACKUP);
    let browser = site.expand("services: {files: {image: plain, volumes: ['~:/srv']}}");
    site.put(PI1, "~/browser/compose.yaml", &browser);
    site.folder = "browser";
    site.run("compose up -d");
    site.run("compose down");
    change_to(&mut site, "try");
    site.run(RESTORE);
    assert_eq!(fs::read_to_string(site.path(PI1, "~/try/data/rows")).unwrap(), "first");
}

#[test]
fn a_bind_that_a_link_leads_out_of_another_bind_is_saved() {
    for outer in [".", "./data"] {
        let mut site = Site::new(1);
        site.put(PI1, "~/disk/rows", "first");
        site.put(PI1, "~/app/data/photo", "first");
        symlink(site.expand("~/disk"), site.path(PI1, "~/app/data/db")).unwrap();
        site.compose_file(&[format!(
            "db: image: plain, volumes: ['{outer}:/app', './data/db:/db']"
        )]);
        site.run("compose up -d");
        site.run(BACKUP);
        site.run(BACKUP);
        site.put(PI1, "~/disk/rows", "second");
        change_to(&mut site, "try");
        if outer == "./data" {
            // The link arrives with the first archive.
            assert_has(&site.fails(RESTORE), &["now leads to", "run it again"]);
        }
        site.run(RESTORE);
        site.run("compose up -d");
        assert_eq!(site.read("db", "/db/rows"), "first", "{outer}");
        site.run("compose exec -T db sh -c 'printf copy >/db/rows'");
        site.run("compose down");
        assert_eq!(fs::read_to_string(site.path(PI1, "~/disk/rows")).unwrap(), "second");

        site.folder = "app";
        site.run("compose down");
        site.run(RESTORE);
        assert_eq!(fs::read_to_string(site.path(PI1, "~/disk/rows")).unwrap(), "first");
    }
}
