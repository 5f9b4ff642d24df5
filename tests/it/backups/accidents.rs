//! `compose backup` never destroys the last good backup, and is never refused in ordinary life.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::data_kinds::KINDS;
use crate::node::{CommandOutput, remedies, run_checked};
use crate::site::{PI1, PI2, Site};
use crate::standbys::project_commands::assert_has;

const BACKUP: &str = "compose backup ../backup";

/// The paths and contents of all files in the backup's folder.
fn snapshot(folder: &Path) -> Vec<(PathBuf, Vec<u8>)> {
    let found = run_checked(Command::new("find").arg(folder).args(["-type", "f"])).stdout;
    let mut paths = Vec::from_iter(str::from_utf8(&found).unwrap().lines().map(PathBuf::from));
    paths.sort();
    paths.into_iter().map(|path| (path.clone(), fs::read(path).unwrap())).collect()
}

/// Runs the backup on two nights. Both must refuse, and change nothing. Returns the error.
#[track_caller]
fn assert_refused(site: &Site, texts: &[&str]) -> String {
    let folder = site.path(PI1, "~/backup");
    let before = snapshot(&folder);
    let errors = [site.fails(BACKUP), site.fails(BACKUP)];
    errors.iter().for_each(|error| assert_has(error, texts));
    assert!(snapshot(&folder) == before, "a refused backup has changed its folder");
    errors[1].clone()
}

/// Runs the three printed commands that return to the backup.
fn restore_as_printed(site: &Site, refusal: &str) {
    let commands = remedies(refusal).skip_while(|command| !command.ends_with(" down"));
    let commands = Vec::from_iter(commands.take(3));
    assert_eq!(commands.len(), 3, "{refusal}");
    commands.into_iter().for_each(|command| _ = site.run(command));
}

/// Runs the printed backup command that has this text.
fn save_as_printed(site: &Site, refusal: &str, text: &str) {
    site.run(remedies(refusal).find(|command| command.contains(text)).expect(refusal));
}

/// A project whose service initializes its empty bind `./data`, as a database does.
fn database_in_bind(mounts: &str) -> Site {
    let site = Site::new(1);
    let script = "test -e /data/rows || printf new >/data/rows; exec sleep 1000";
    site.compose_file(&[format!(
        "db: image: plain, volumes: [{mounts}], command: [sh, -c, '{script}']"
    )]);
    start_database(&site, "compose up -d");
    site.put(PI1, "~/app/data/rows", "old");
    site
}

fn start_database(site: &Site, line: &str) {
    site.run(line);
    let rows = site.path(PI1, "~/app/data/rows");
    site.node().wait("the database", || rows.exists().then_some(()));
}

#[test]
fn recreated_data_of_every_kind_does_not_replace_the_backup() {
    let site = Site::with_all_kinds(1);
    site.run(BACKUP);
    site.run("compose down --volumes");
    assert_refused(&site, &["volume data, which the project has lost", "app_image_data_1, which"]);
    for bind in ["~/app/data", "~/files"] {
        fs::remove_dir_all(site.path(PI1, bind)).unwrap();
    }
    site.run("compose up -d");
    site.write_all(PI1, "later");
    let recreated = ["volume data", "app_image_data_1", "./data", "/files"]
        .map(|name| format!("{name}, which has been recreated"));
    let refusal = assert_refused(&site, &recreated.each_ref().map(String::as_str));

    save_as_printed(&site, &refusal, "backup-2");
    restore_as_printed(&site, &refusal);
    site.assert_all_serve(PI1, "first");
    site.run(BACKUP);
    assert_has(&site.fails("compose backup ../backup-2"), &["has been recreated"]);
}

#[test]
fn the_backup_of_a_project_that_has_lost_everything_leads_to_a_restore() {
    let site = Site::new(1);
    site.compose_file(&["db: image: plain, volumes: ['data:/data']"]);
    assert_has(&site.fails(BACKUP), &["has not been deployed"]);
    site.run("compose up -d");
    site.run("compose exec -T db sh -c 'printf old >/data/rows'");
    site.run(BACKUP);
    site.run("compose down --volumes");
    let refusal = assert_refused(&site, &["was kept", "no services and no data"]);
    restore_as_printed(&site, &refusal);
    assert_eq!(site.read("db", "/data/rows"), "old");
}

#[test]
fn an_emptied_bind_does_not_replace_the_backup_until_the_user_says_so() {
    let site = database_in_bind("'./data:/data'");
    site.put(PI1, "~/app/data/.settings", "hidden files outlast 'rm -r data/*'");
    site.run(BACKUP);
    fs::remove_file(site.path(PI1, "~/app/data/rows")).unwrap();
    assert_refused(&site, &["./data, which is empty now"]);
    start_database(&site, "compose restart");
    let refusal = assert_refused(&site, &["./data, which has been recreated"]);
    save_as_printed(&site, &refusal, "--replace");
    site.run(BACKUP);
}

#[test]
fn a_recreated_bind_inside_another_does_not_replace_the_backup() {
    let site = database_in_bind("'.:/app', './data:/data'");
    site.run(BACKUP);
    site.run("compose stop");
    fs::remove_file(site.path(PI1, "~/app/data/rows")).unwrap();
    start_database(&site, "compose start");
    let refusal = assert_refused(&site, &["./data, which has been recreated"]);
    restore_as_printed(&site, &refusal);
    assert_eq!(site.read("db", "/data/rows"), "old");
    site.run(BACKUP);
}

#[test]
fn a_shrunken_bind_inside_another_does_not_replace_the_backup() {
    for outer in [".", "./data"] {
        let site = Site::new(1);
        let rows = "row\n".repeat(50_000);
        site.put(PI1, "~/app/data/photo", &rows);
        site.put(PI1, "~/app/data/db/rows", &rows);
        site.put(PI1, "~/app/data/db/log", "a line");
        site.put(PI1, "~/app/data/queue/job", &"word".repeat(2_000));
        site.compose_file(&[format!(
            "db: image: plain, volumes: ['{outer}:/app', './data/db:/db', './data/queue:/queue']"
        )]);
        site.run("compose up -d");
        site.run(BACKUP);
        // A few kilobytes come and go in ordinary use.
        site.put(PI1, "~/app/data/queue/job", "1");
        site.run(BACKUP);
        fs::remove_file(site.path(PI1, "~/app/data/db/rows")).unwrap();
        let refusal = assert_refused(&site, &["./data/db, which has shrunk from"]);
        restore_as_printed(&site, &refusal);
        assert!(site.read("db", "/db/rows") == rows);
        site.run(BACKUP);
    }
}

#[test]
fn files_that_the_project_reads_are_protected_like_its_data() {
    let site = Site::new(1);
    let files = [("site/photo", "a photo"), ("app.conf", "a setting"), (".env", "KEY=secret")];
    let write = |(name, text): (&str, &str)| site.put(PI1, &format!("~/app/{name}"), text);
    files.into_iter().for_each(write);
    site.compose_file(&[
        "web: image: plain, volumes: ['./site:/site:ro', './app.conf:/app.conf:ro']",
    ]);
    site.run("compose up -d");
    site.run(BACKUP);
    for (file, name) in files.into_iter().zip(["./site", "./app.conf", "./.env"]) {
        match name {
            "./app.conf" => write((file.0, "")),
            _ => fs::remove_file(site.path(PI1, &format!("~/app/{}", file.0))).unwrap(),
        }
        let refusal = assert_refused(&site, &[&format!("it has {name}, which")]);
        let command = refusal.split('\'').find(|it| it.starts_with("tar ")).expect(&refusal);
        // Only skep sees the node's disk at the home directory.
        let command =
            command.replace(&site.expand("~/"), &site.path(PI1, "~/").display().to_string());
        run_checked(Command::new("sh").args(["-c", &command]).current_dir(site.path(PI1, "~/app")));
        assert_eq!(fs::read_to_string(site.path(PI1, "~/app").join(file.0)).unwrap(), file.1);
        site.run(BACKUP);
    }
    let refusal = site.fails("compose backup --exclude ./site ../backup");
    assert_has(&refusal, &["./site, which is excluded now"]);

    // The project uses no variable of `.env`, so a deploy shows that the file may go.
    fs::remove_file(site.path(PI1, "~/app/.env")).unwrap();
    site.run("compose up -d");
    assert_has(&site.run(BACKUP).err, &["the backup drops ./.env"]);
    site.run(BACKUP);
}

#[test]
fn a_read_only_bind_stays_in_the_backup_when_it_grows() {
    let site = Site::new(1);
    site.put(PI1, "~/app/site/photo", "a photo");
    site.compose_file(&["web: image: plain, volumes: ['./site:/site:ro']"]);
    site.run("compose up -d");
    site.run(BACKUP);
    let film = fs::File::create(site.path(PI1, "~/app/site/film")).unwrap();
    std::io::copy(&mut std::io::Read::take(std::io::repeat(1), 257 << 20), &mut &film).unwrap();
    assert_has(&site.run("compose backup ../first").err, &["leaves out ./site"]);
    let output = site.run(BACKUP);
    assert!(!output.err.contains("leaves out") && output.out.contains("(27"), "{output:?}");

    // The bind is small enough for the folder's archive again.
    fs::remove_file(site.path(PI1, "~/app/site/film")).unwrap();
    assert_has(&site.fails(BACKUP), &["./site, which has shrunk"]);
}

#[test]
fn a_read_only_bind_that_the_user_has_removed_is_named_once() {
    let site = Site::new(1);
    site.put(PI1, "~/app/site/photo", "a photo");
    site.put(PI1, "~/app/theme/style", "a style");
    site.compose_file(&["web: image: plain, volumes: ['./site:/site:ro', './theme:/theme:ro']"]);
    site.run("compose up -d");
    site.run(BACKUP);
    site.compose_file(&["web: image: plain"]);
    site.run("compose up -d");
    fs::remove_dir_all(site.path(PI1, "~/app/site")).unwrap();
    let warnings = site.run(BACKUP).err;
    assert_has(&warnings, &["the backup drops ./site"]);
    assert!(!warnings.contains("theme"), "the folder still has it: {warnings}");
    assert!(!site.run(BACKUP).err.contains("drops"));
}

#[test]
fn a_small_database_that_is_deleted_does_not_replace_the_backup() {
    let site = site_with_existing_data(&"row\n".repeat(5_000));
    site.put(PI1, "~/app/data/log", "a line");
    site.run(BACKUP);
    fs::remove_file(site.path(PI1, "~/app/data/rows")).unwrap();
    assert_refused(&site, &["./data, which has shrunk from 20kB to 6B"]);
}

#[test]
fn a_damaged_standby_copy_does_not_replace_the_backup() {
    let site = Site::new(2);
    site.compose_file(&["db: image: db, volumes: [data:/data]"]);
    site.run("compose up -d");
    site.run("compose exec -T db sh -c 'echo text >/data/rows; echo text >/data/gone'");
    site.run("volume move app_data pi2");
    site.run("volume standby add app_data");
    site.run(BACKUP);
    site.shut_down(PI2);
    site.copies(PI1, "gone").iter().for_each(|it| fs::remove_file(it).unwrap());
    site.run("volume promote -f --allow-damaged app_data");
    site.wait_on("db", PI1);
    assert_refused(&site, &["which now comes from a damaged standby copy"]);
}

/// The data has never been empty, so it has no origin, like all data from release 0.9.0.
fn site_with_existing_data(rows: &str) -> Site {
    let site = Site::new(1);
    site.put(PI1, "~/app/data/rows", rows);
    site.compose_file(&["db: image: plain, volumes: ['./data:/data']"]);
    site.run("compose up -d");
    site
}

#[test]
fn data_without_an_origin_is_protected_too() {
    let rows = "row\n".repeat(50_000);
    let site = site_with_existing_data(&rows);
    site.run(BACKUP);
    site.put(PI1, "~/app/data/rows", "none");
    assert_refused(&site, &["./data, which has shrunk from"]);
    fs::remove_file(site.path(PI1, "~/app/data/rows")).unwrap();
    site.run("compose restart");
    site.put(PI1, "~/app/data/rows", &rows.replace("row", "new"));
    let refusal = assert_refused(&site, &["./data, which has been recreated"]);
    restore_as_printed(&site, &refusal);
    assert!(site.read("db", "/data/rows") == rows);
    site.run(BACKUP);
}

#[test]
fn a_fresh_cluster_replaces_the_backup_only_after_its_restore() {
    let old = site_with_existing_data("old");
    old.run(BACKUP);
    let fresh = site_with_existing_data("new");
    let copy = fresh.path(PI1, "~/backup");
    run_checked(Command::new("cp").arg("-a").arg(old.path(PI1, "~/backup")).arg(copy));
    let refusal = assert_refused(&fresh, &["./data, which was not restored on this new cluster"]);
    restore_as_printed(&fresh, &refusal);
    assert_eq!(fresh.read("db", "/data/rows"), "old");
    fresh.run(BACKUP);
}

#[test]
fn moves_switchovers_and_takeovers_are_no_accidents() {
    let mut site = Site::with_all_kinds(2);
    site.run(BACKUP);
    site.run("compose move pi2");
    site.write_all(PI2, "moved");
    site.run(BACKUP);
    site.promote_second();
    site.run("compose standby add --interval 1s");
    site.run("compose move pi1");
    site.write_all(PI1, "switched");
    site.run(BACKUP);

    site.node().wait("a working standby", || site.problems().is_empty().then_some(()));
    let mut copy = Command::new("cp");
    run_checked(copy.arg("-a").arg(site.path(PI1, "~/backup")).arg(site.path(PI2, "~/backup")));
    site.lose(PI1);
    site.run("takeover --force");
    site.run("compose checkout --force app");
    KINDS.iter().for_each(|kind| site.wait_on(kind.service, PI2));
    site.run(BACKUP);
}

#[test]
fn a_restore_point_from_before_the_accident_ends_the_refusal() {
    let site = Site::with_all_kinds(2);
    site.run("compose standby add --interval 1h");
    site.run(BACKUP);
    let points = site.run("volume history -q app_data").out;
    site.run_for_all("compose exec -T SERVICE busybox rm /data/rows");
    site.run("compose restart");
    site.write_all(PI1, "later");
    assert_refused(&site, &["volume data, which has been recreated"]);
    let point = points.lines().next().unwrap();
    site.run(&format!("volume restore --force --at {point} app_data"));
    site.assert_all_serve(PI1, "first");
    site.run(BACKUP);
}

#[test]
fn a_bind_inside_the_mounted_folder_keeps_its_origin_in_a_move() {
    let site = Site::new(2);
    site.compose_file(&["db: image: plain, volumes: ['.:/app', './data:/data']"]);
    site.run("compose up -d");
    site.run("compose exec -T db sh -c 'printf first >/data/rows'");
    site.run(BACKUP);
    site.run("compose move pi2");
    site.run("compose move pi1");
    site.run(BACKUP);
}

#[test]
fn new_and_dropped_volumes_are_no_accidents() {
    let site = Site::new(1);
    site.compose_file(&["db: image: plain, volumes: ['data:/data', 'logs:/logs', 'cache:/run']"]);
    site.run("compose up -d");
    site.run("compose exec -T db sh -c 'echo 1 | tee /data/rows /logs/log /run/db.pid'");
    site.run(BACKUP);
    site.run("compose down");
    site.run("volume rm app_logs app_cache");
    site.compose_file(&["db: image: plain, volumes: ['data:/data', 'dta:/new', 'cache:/run']"]);
    site.run("compose up -d");
    site.run(BACKUP);
    site.run("compose exec -T db sh -c 'echo 1 >/new/rows'");
    site.run("compose restart");
    site.run(BACKUP);
}

#[test]
fn an_unfinished_update_keeps_the_backup_and_fails_the_check_also_after_down() {
    let site = database_in_bind("'./data:/data'");
    site.run(BACKUP);
    let (dir, tarball) = (&site.node().dir, site.node().dir.join("broken.tar"));
    let config = serde_json::json!({"Env": ["PATH=/nowhere"], "Created": "2090-01-01T00:00:00Z"});
    crate::busybox::archive(&tarball, "plain:latest", &dir.join("busybox-root"), &config);
    let interrupt_update = || {
        site.node().ok(&["image", "load", "-q", "-i", tarball.to_str().unwrap()]);
        assert_has(&site.fails("compose update --loaded --retry"), &["The new images stay"]);
        assert_refused(&site, &["the update of db is unfinished"]);
        site.run("compose down");
        assert_has(&site.problems(), &["is down, and the update of app_db is unfinished"]);
        assert_refused(&site, &["the update of db is unfinished"])
    };
    let refusal = interrupt_update();
    assert_has(&site.run("compose backup ../other").err, &["WARNING: the update of db"]);
    restore_as_printed(&site, &refusal);
    assert_eq!(site.problems(), "");
    site.run(BACKUP);

    interrupt_update();
    let problem = site.problems();
    site.run(remedies(&problem).find(|command| command.ends_with("create")).unwrap());
    assert_has(&site.problems(), &["see the choices, with 'skep compose -p app update'"]);
    site.run("compose down");
    site.run(remedies(&problem).find(|command| command.ends_with("--volumes")).unwrap());
    assert_eq!(site.problems(), "");
}

#[test]
fn an_interrupted_restore_keeps_the_backup_and_fails_the_check() {
    let site = Site::with_all_kinds(1);
    site.run(BACKUP);
    site.run("compose down");
    // No import replaces a volume that is a symbolic link.
    let interrupt_restore = || {
        let (volume, moved) = (site.path(PI1, "app_data"), site.path(PI1, "~/moved"));
        fs::rename(&volume, &moved).unwrap();
        std::os::unix::fs::symlink(&moved, &volume).unwrap();
        site.fails("compose restore --force ../backup");
        fs::remove_file(&volume).unwrap();
        fs::rename(&moved, &volume).unwrap();
        assert_refused(&site, &["the restore of project app has not ended"]);
        for line in ["compose up -d", "compose run --rm -T named true"] {
            assert_has(&site.fails(line), &["the restore of project app has not ended"]);
        }
        site.problems()
    };
    site.follow(&interrupt_restore(), "compose -p app restore");
    assert_eq!(site.problems(), "");
    site.run(BACKUP);

    let problem = interrupt_restore();
    site.run(remedies(&problem).find(|command| command.ends_with("--volumes")).unwrap());
    assert_eq!(site.problems(), "");
    assert_refused(&site, &["which the project has lost"]);
}

#[test]
fn no_archive_is_written_below_a_disk_that_is_not_mounted() {
    let site = database_in_bind("'./data:/data'");
    let (point, fstab) = (site.path(PI1, "~/usb"), site.path(PI1, "~/fstab"));
    fs::create_dir(&point).unwrap();
    std::os::unix::fs::symlink(&point, site.path(PI1, "~/link")).unwrap();
    fs::write(&fstab, format!("/dev/sdz1 {} ext4 nofail 0 2\n", point.display())).unwrap();
    let run = |line: &str| {
        let mut command = site.node().command(&site.node().program);
        command.args(line.split(' ')).env("LIBMOUNT_FSTAB", &fstab);
        CommandOutput::from_output(command.output().unwrap())
    };
    let commands = ["compose backup", "volume export ./data -o", "backup", "image save plain -o"];
    for command in commands {
        for folder in [point.to_str().unwrap(), "../link"] {
            let refusal = run(&format!("{command} {folder}/copy"));
            assert_eq!(refusal.code, 1, "{command}: {refusal:?}");
            assert_has(&refusal.err, &["usb is in /etc/fstab but not mounted"]);
        }
    }
    assert_eq!(fs::read_dir(&point).unwrap().count(), 0);
    assert_eq!(run(BACKUP).code, 0);
}

/// Starts `backup --stop`, and returns once the service has begun to stop. It exits when `go` exists.
fn begin_stopping_backup(site: &Site) -> Child {
    let wait_for = |name: &str| {
        let path = site.path(PI1, "~/app/data").join(name);
        site.node().wait(name, || fs::remove_file(&path).ok());
    };
    wait_for("ready");
    let mut command = site.node().command(&site.node().program);
    command.args(["compose", "backup", "--stop", "../backup"]).stderr(Stdio::piped());
    let backup = command.spawn().unwrap();
    wait_for("stopping");
    backup
}

fn site_that_stops_slowly() -> Site {
    let site = Site::new(1);
    let script = "trap \"touch /data/stopping; until rm /data/go; do sleep 0.1; done; exit\" TERM; \
                  touch /data/ready; sleep 9999 & wait";
    let keys = "image: plain, stop_signal: SIGTERM, volumes: ['./data:/data']";
    site.compose_file(&[
        format!("db: {keys}, command: [sh, -c, '{script}']"),
        "idle: image: plain".to_owned(),
    ]);
    site.put(PI1, "~/app/data/rows", "first");
    site.run("compose up -d");
    site.run("compose stop idle");
    site
}

#[test]
fn a_refused_backup_says_that_it_could_not_start_a_service_again() {
    let site = Site::new(1);
    site.put(PI1, "~/app/data/rows", "first");
    site.compose_file(&[
        "db: image: plain, volumes: ['./data:/data'], command: [sh, -c, 'cat /data/rows && exec sleep 1000'], \
         healthcheck: {test: [CMD, cat, /data/rows], interval: 100ms, retries: 1000}",
        "web: image: plain, depends_on: {db: {condition: service_healthy}}",
    ]);
    site.run("compose up -d");
    site.run(BACKUP);
    fs::remove_file(site.path(PI1, "~/app/data/rows")).unwrap();
    let errors = site.fails("compose backup --stop ../backup");
    assert_has(&errors, &["./data, which", "WARNING: not all services have started again"]);
}

#[test]
fn services_that_a_killed_backup_has_stopped_fail_the_check_until_they_start() {
    let site = site_that_stops_slowly();
    let kill_backup = || {
        let mut backup = begin_stopping_backup(&site);
        assert_eq!(site.problems(), "", "a running backup is no problem");
        backup.kill().unwrap();
        backup.wait().unwrap();
        site.put(PI1, "~/app/data/go", "");
        site.wait_for_output("compose ps --services --status running -q", "");
        assert_has(&site.problems(), &["a backup has stopped db, and has not ended"]);
    };
    kill_backup();
    site.run(BACKUP);
    assert_eq!(site.run("compose ps --services").out, "db\n");
    assert_eq!(site.problems(), "");

    kill_backup();
    site.follow(&site.problems(), "compose -p app start");
    assert_eq!(site.run("compose ps --services").out, "db\n");
    assert_eq!(site.problems(), "");
    site.put(PI1, "~/app/data/go", "");
    site.run("compose stop -t 0");
    assert_eq!(site.problems(), "", "the user's own stop is no problem");
    site.run(BACKUP);
    assert_eq!(site.run("compose ps --services").out.trim(), "");
}

#[test]
fn ctrl_c_says_that_the_backup_was_interrupted() {
    let site = site_that_stops_slowly();
    let backup = begin_stopping_backup(&site);
    kill(Pid::from_raw(backup.id().cast_signed()), Signal::SIGINT).unwrap();
    site.put(PI1, "~/app/data/go", "");
    let errors = String::from_utf8(backup.wait_with_output().unwrap().stderr).unwrap();
    assert_has(&errors, &["./data: the backup was interrupted", "No new backup was written"]);
    assert_eq!(site.run("compose ps --services").out, "db\n");
}
