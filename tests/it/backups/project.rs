//! `compose backup` and `compose restore`.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::data_kinds::KINDS;
use crate::node::run_checked;
use crate::site::{PI1, PI2, Site};
use crate::standbys::project_commands::assert_has;

/// The manifest, and then the archives.
fn files(backup: &Path) -> Vec<PathBuf> {
    let found = run_checked(Command::new("find").arg(backup).args(["-type", "f"])).stdout;
    let mut files = Vec::from_iter(String::from_utf8(found).unwrap().lines().map(PathBuf::from));
    files.sort_by_key(|it| (!it.ends_with("manifest.json"), it.clone()));
    files
}

/// The names, sizes and contents of all files.
fn listing(directory: &Path) -> Vec<(PathBuf, Vec<u8>)> {
    files(directory).into_iter().map(|it| (it.clone(), fs::read(it).unwrap())).collect()
}

#[test]
fn a_backup_from_all_nodes_restores_on_a_fresh_machine_under_another_path() {
    let site = Site::with_all_kinds(2);
    site.put(PI1, "~/app/scripts/notes.txt", "mine");
    site.put(PI1, "~/app/junk/large", "junk");
    site.run("volume move ./data pi2");
    site.run("volume move app_data pi2");
    site.run("compose backup --exclude ./junk ./backup");
    let backup = site.path(PI1, "~/app/backup");
    let saved = files(&backup);
    assert!(saved.iter().chain([&backup]).all(|it| it.metadata().unwrap().mode() & 0o077 == 0));
    let names = run_checked(Command::new("tar").arg("-tf").arg(&saved[1])).stdout;
    let mut names = Vec::from_iter(str::from_utf8(&names).unwrap().lines());
    names.sort_unstable();
    assert_eq!(names, ["./", "./compose.yaml", "./scripts/", "./scripts/notes.txt"]);

    let mut fresh = Site::new(1);
    fresh.run("image rm plain db");
    fs::create_dir_all(fresh.path(PI1, "~/new/store")).unwrap();
    fresh.folder = "new/store";
    let restore = format!("compose restore {}", backup.display());
    assert_has(
        &fresh.try_run(&format!("{restore} </dev/null")).out,
        &["/files on pi1 is written, outside this directory"],
    );
    assert_eq!(fs::read_dir(fresh.path(PI1, "~/new/store")).unwrap().count(), 0);
    fresh.follow(&fresh.run(&restore).out, "compose up");
    for kind in &KINDS {
        assert_eq!(fresh.read(kind.service, "/data/rows"), kind.content("first"));
    }
    assert_eq!(
        fs::read_to_string(fresh.path(PI1, "~/new/store/scripts/notes.txt")).unwrap(),
        "mine"
    );
    assert_eq!(fresh.run("volume ls -q").out, "store_data\nstore_image_data_1\n");
}

#[test]
fn a_restore_in_place_asks_and_keeps_the_data_on_its_node() {
    let site = Site::with_all_kinds(2);
    site.run("compose move pi2");
    site.run("compose standby add --interval 1s");
    site.run("compose stop image");
    site.run("compose backup --stop ../backup");
    assert_eq!(site.run("compose ps --services").out.lines().count(), 3);
    site.run("compose start");
    site.write_all(PI2, "second");
    let file = site.path(PI1, "~/app/compose.yaml");
    fs::write(&file, fs::read_to_string(&file).unwrap() + "# edited\n").unwrap();
    site.follow(&site.fails("compose restore ../backup"), "compose -p app down");
    let question = site.try_run("compose restore ../backup </dev/null");
    assert_has(&question.out, &["compose.yaml is renamed", "volume app_data on pi2 is deleted"]);
    site.run("compose up -d");
    site.assert_all_serve(PI2, "second");

    site.run("compose down");
    site.run("compose restore --force ../backup");
    site.run("compose up -d");
    site.assert_all_serve(PI2, "first");
    let kept = files(&site.path(PI1, "~/app"))
        .into_iter()
        .find(|it| it.to_string_lossy().contains("compose.yaml.replaced-"));
    assert!(fs::read_to_string(kept.unwrap()).unwrap().ends_with("# edited\n"));
    site.node().wait("a working standby", || site.problems().is_empty().then_some(()));
}

#[test]
fn a_damaged_backup_changes_nothing_and_a_failed_one_keeps_the_previous() {
    let mut site = Site::with_all_kinds(2);
    site.run("compose backup ../backup");
    site.run("compose backup ../backup");
    let backup = site.path(PI1, "~/backup");
    assert_eq!(fs::read_dir(&backup).unwrap().count(), 2);
    assert_has(&site.fails("compose -p other backup ../backup"), &["has not been deployed"]);
    assert_has(&site.fails("compose backup .."), &["has other files"]);
    assert_has(&site.fails("compose backup ./data/backup"), &["would contain itself"]);
    assert_has(
        &site.fails("compose backup --exclude ./dta ../backup"),
        &["neither a separate mount"],
    );
    site.run("volume move ./data pi2");
    site.switch_off(PI2);
    let before = listing(&backup);
    assert_has(&site.fails("compose backup ../backup"), &["is down", "--exclude"]);
    assert_eq!(listing(&backup), before);

    fs::create_dir(site.path(PI1, "~/copy")).unwrap();
    site.folder = "copy";
    for (path, bytes) in &before {
        let mut flipped = bytes.clone();
        flipped[bytes.len() / 2] ^= 1;
        for damaged in [Some(&flipped[..]), Some(&bytes[..bytes.len() - 1]), None] {
            damaged.map_or_else(|| fs::remove_file(path), |it| fs::write(path, it)).unwrap();
            let refusal = site.fails("compose restore --force ../backup");
            assert!(
                refusal.contains("nothing was changed") || refusal.contains("no complete backup"),
                "{refusal}"
            );
        }
        fs::write(path, bytes).unwrap();
    }
    assert_eq!(fs::read_dir(site.path(PI1, "~/copy")).unwrap().count(), 0);
    assert!(!site.run("volume ls -q").out.contains("copy_"));
}

#[test]
fn up_refuses_a_restore_that_has_not_ended() {
    let site = Site::with_all_kinds(1);
    site.run("compose backup ../backup");
    site.run("compose down");
    // No import replaces a volume that is a symbolic link.
    let volume = site.path(PI1, "app_data");
    fs::rename(&volume, site.path(PI1, "~/moved")).unwrap();
    std::os::unix::fs::symlink(site.path(PI1, "~/moved"), &volume).unwrap();
    assert_has(&site.fails("compose restore --force ../backup"), &["The restore is incomplete"]);
    let refusal = site.fails("compose up -d");
    fs::remove_file(&volume).unwrap();
    fs::rename(site.path(PI1, "~/moved"), &volume).unwrap();
    site.follow(&refusal, "compose -p app restore");
    site.run("compose up -d");
    site.assert_all_serve(PI1, "first");
}

#[test]
fn the_mounts_of_one_service_show_one_instant() {
    let site = Site::new(1);
    let script = "i=0; while :; do i=$$((i+1)); echo $$i >>/a/log; echo $$i >>/b/log; done";
    site.compose_file(&[format!(
        "db: image: plain, volumes: ['./data:/a', 'data:/b'], command: [sh, -c, '{script}']"
    )]);
    site.run("compose up -d");
    site.node()
        .wait("the first rows", || site.path(PI1, "app_data").join("log").exists().then_some(()));
    site.run("compose backup ../backup");
    let count = |archive: &PathBuf| {
        run_checked(Command::new("tar").arg("-xOf").arg(archive).arg("./log"))
            .stdout
            .split(|it| *it == b'\n')
            .count()
    };
    let saved = files(&site.path(PI1, "~/backup"));
    let counts = Vec::from_iter(
        saved.iter().filter(|it| it.to_string_lossy().ends_with("data.tar")).map(count),
    );
    assert!(counts.len() == 2 && counts[0].abs_diff(counts[1]) <= 1, "{counts:?}");
}

#[test]
fn a_folder_that_is_data_itself_is_restored_whole() {
    let site = Site::new(1);
    site.compose_file(&["db: image: plain, volumes: ['.:/app', './data:/data']"]);
    site.run("compose up -d");
    site.run("compose exec -T db sh -c 'printf first >/data/rows'");
    site.run("compose backup ../backup");
    site.run("compose exec -T db sh -c 'printf second >/data/rows; printf second >/data/wal'");
    site.run("compose down");
    site.run("compose restore ../backup");
    site.run("compose up -d");
    assert_eq!(site.run("compose exec -T db sh -c 'cat /data/*'").out, "first");
}

#[test]
fn restored_configuration_outlasts_a_move_to_a_node_with_a_later_edit() {
    let site = Site::new(2);
    site.put(PI1, "~/app/app.conf", "first");
    site.compose_file(&["db: image: plain, volumes: ['data:/data', './app.conf:/app.conf:ro']"]);
    site.run("compose up -d");
    site.run("compose backup ../backup");
    site.put(PI1, "~/app/app.conf", "broken");
    site.run("compose move pi2");
    site.run("compose move pi1");
    site.run("compose down -t 0");
    site.run("compose restore ../backup");
    site.run("compose up -d");
    site.run("compose move pi2");
    assert_eq!(site.read("db", "/app.conf"), "first");
}

#[test]
fn a_restore_replaces_a_mounted_directory_as_a_whole() {
    let site = Site::new(1);
    site.put(PI1, "~/app/conf/a.conf", "first");
    site.put(PI1, "~/app/same/b.conf", "first");
    site.compose_file(&["db: image: plain, volumes: ['./conf:/conf:ro', './same:/same:ro']"]);
    site.run("compose up -d");
    site.run("compose backup ../backup");
    site.put(PI1, "~/app/conf/a.conf", "broken");
    site.put(PI1, "~/app/conf/z.conf", "broken");
    site.run("compose down -t 0");
    let restored = site.run("compose restore ../backup");
    assert!(!format!("{restored:?}").contains("same is renamed"), "{restored:?}");
    site.run("compose up -d");
    assert_eq!(site.run("compose exec -T db sh -c 'cat /conf/*'").out, "first");
}

#[test]
fn a_backup_has_the_folders_configuration_wherever_its_service_runs() {
    let site = Site::new(2);
    site.put(PI1, "~/app/app.conf", "first");
    site.compose_file(&["db: image: plain, volumes: ['data:/data', './app.conf:/app.conf:ro']"]);
    site.run("compose up -d");
    site.run("compose move pi2");
    site.put(PI1, "~/app/app.conf", "edited");
    site.run("compose backup ../backup");
    site.put(PI1, "~/app/app.conf", "broken");
    site.run("compose restart -t 0");
    site.run("compose down -t 0");
    site.run("compose restore ../backup");
    site.run("compose up -d");
    site.wait_on("db", PI2);
    assert_eq!(site.read("db", "/app.conf"), "edited");

    site.put(PI2, "~/app/app.conf", "edited there");
    assert_has(&site.run("compose backup ../backup").err, &["uses a newer version on pi2"]);
    site.run("compose down -t 0 --volumes");
    let before = listing(&site.path(PI1, "~/backup"));
    assert_has(
        &site.fails("compose backup ../backup"),
        &["volume data, which the project has lost"],
    );
    assert_eq!(listing(&site.path(PI1, "~/backup")), before);
}

#[test]
fn a_backup_starts_the_services_again_after_its_terminal_has_closed() {
    let site = Site::new(1);
    let script = "trap \"touch /data/stopping; until rm /data/go; do sleep 0.1; done; exit\" TERM; \
                  touch /data/ready; sleep 9999 & wait";
    site.compose_file(&[format!(
        "db: image: plain, stop_signal: SIGTERM, volumes: ['./data:/data'], command: [sh, -c, '{script}']"
    )]);
    site.run("compose up -d");
    let wait_for = |name: &str| {
        let path = site.path(PI1, "~/app/data").join(name);
        site.node().wait(name, || fs::remove_file(&path).ok());
    };
    wait_for("ready");
    let mut command = site.node().command(&site.node().program);
    command.args(["compose", "backup", "--stop", "../backup"]);
    let mut backup = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    wait_for("stopping");
    drop((backup.stdout.take(), backup.stderr.take()));
    kill(Pid::from_raw(backup.id().cast_signed()), Signal::SIGHUP).unwrap();
    site.put(PI1, "~/app/data/go", "");
    assert!(backup.wait().unwrap().success());
    wait_for("ready");
}
