//! `compose restore` touches only its own project.

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::process::Command;

use nix::sys::stat::{Mode, SFlag, makedev, mknod};
use skep_model::engine::project_backup::Manifest;

use crate::node::run_checked;
use crate::site::{PI1, PI2, Site};
use crate::standbys::project_commands::assert_has;

/// The mount targets of [`shared_site`].
const TARGETS: [&str; 7] = ["link", "absolute", "parent", "fixed", "external", "data", "inside"];

/// A running project with each kind of data that a copy of its files would also name.
fn shared_site(nodes: usize, header: &str) -> Site {
    let site = Site::new(nodes);
    fs::create_dir(site.path(PI1, "~/disk")).unwrap();
    symlink(site.expand("~/disk"), site.path(PI1, "~/app/ssd")).unwrap();
    site.put(PI1, "~/disk/app.conf", "first");
    site.put(PI1, "~/shared.env", "WORD=first\n");
    site.run("volume create outer");
    let file = "
volumes: {data: , fixed: {name: fixed}, external: {name: outer, external: true}}
services:
  db:
    image: plain
    restart: always
    env_file: ../shared.env
    volumes: [./ssd/db:/link, '~/absolute:/absolute', ../parent:/parent, fixed:/fixed,
      external:/external, data:/data, ./inside:/inside, './ssd/app.conf:/app.conf:ro',
      '~/excluded:/excluded']
";
    site.put(PI1, "~/app/compose.yaml", &site.expand(&format!("{header}{file}")));
    site.run("compose up -d");
    write_rows(&site, "first");
    site.run("compose backup --exclude ~/excluded ../backup");
    write_rows(&site, "second");
    site.put(PI1, "~/shared.env", "WORD=second\n");
    site
}

fn write_rows(site: &Site, rows: &str) {
    let targets = TARGETS.join(" ");
    site.run(&format!(
        "compose exec -T db sh -c 'for it in {targets} excluded; do printf {rows} >/$it/rows; done'"
    ));
}

#[track_caller]
fn assert_rows(site: &Site, rows: &str) {
    let files = TARGETS.map(|target| format!("/{target}/rows")).join(" ");
    assert_eq!(site.read("db", &files), rows.repeat(TARGETS.len()));
}

/// The inodes and times of the original's files.
fn original_state(site: &Site) -> String {
    let paths = ["~/app", "~/disk", "~/absolute", "~/parent", "~/excluded", "~/shared.env"];
    let paths = paths.into_iter().chain(["fixed", "outer", "app_data"]);
    let mut find = Command::new("find");
    find.args(paths.map(|path| site.path(PI1, path))).args(["-printf", "%p %i %T@ %s\n"]);
    String::from_utf8(run_checked(&mut find).stdout).unwrap()
}

fn change_to(site: &mut Site, folder: &'static str) {
    fs::create_dir_all(site.path(PI1, &format!("~/{folder}"))).unwrap();
    site.folder = folder;
}

#[test]
fn a_rehearsal_changes_no_data_of_a_running_stopped_or_removed_original() {
    let mut site = shared_site(1, "");
    for (command, folder) in [("ps", "one"), ("stop", "two"), ("down", "three")] {
        site.run(&format!("compose {command}"));
        let before = original_state(&site);
        change_to(&mut site, folder);
        let restored = site.run("compose restore --force ../backup");
        assert_eq!(original_state(&site), before, "{restored:?}");
        assert_has(&restored.err, &["/ssd/db stays with project app", "shared.env stays with"]);
        site.run("compose up -d");
        assert_rows(&site, "first");
        write_rows(&site, "rehearsal");
        site.run("compose down --volumes");
        assert_eq!(original_state(&site), before);
        site.folder = "app";
    }
    site.run("compose up -d");
    assert_rows(&site, "second");

    // The copies do not keep the original from its own restore.
    site.run("compose down");
    site.run("compose restore --force ../backup");
    site.run("compose up -d");
    assert_rows(&site, "first");
    assert_eq!(fs::read_to_string(site.path(PI1, "~/shared.env")).unwrap(), "WORD=first\n");
    assert!(!site.path(PI1, "~/app/restored-data").exists());
}

#[test]
fn a_rehearsal_of_a_project_with_a_fixed_name_needs_another_name() {
    let mut site = shared_site(1, "name: app");
    site.run("compose down");
    assert_has(
        &site.fails("compose -p other restore --force ../backup"),
        &["belongs to project app"],
    );
    let before = original_state(&site);
    change_to(&mut site, "try");
    let refusal = site.fails("compose restore --force ../backup");
    site.follow(&refusal, "compose -p app-copy restore");
    site.run("compose up -d");
    assert_rows(&site, "first");
    site.run("compose down --volumes");
    assert_eq!(original_state(&site), before);

    fs::rename(site.path(PI1, "~/app"), site.path(PI1, "~/old")).unwrap();
    change_to(&mut site, "again");
    site.run("compose -p again restore --force ../backup");
    for name in ["fixed", "~/absolute"] {
        assert_eq!(fs::read_to_string(site.path(PI1, name).join("rows")).unwrap(), "second");
    }
    change_to(&mut site, "app");
    site.run("compose restore --force ../backup");
    site.run("compose up -d");
    assert_rows(&site, "first");
}

/// The binds of [`site_below`] that the project writes to, in `~/sites`.
const BINDS: [&str; 4] = ["db", "reports", "media/small", "later"];

/// A running project in `~/sites/app`, and a backup that leaves out `../media`. Its service `db` also
/// has these `mounts`.
fn site_below(mounts: &str) -> Site {
    let mut site = Site::new(1);
    let file = format!(
        "
volumes: {{unused: {{name: unused}}}}
services:
  db: {{image: plain, volumes: ['~/sites/db:/db', '~/sites/media:/media', {mounts}]}}
  tool:
    image: plain
    profiles: [tools]
    volumes: ['~/sites/reports:/reports', '~/sites/media/small:/small', '~/sites/later:/later',
      unused:/unused]
"
    );
    site.put(PI1, "~/sites/app/compose.yaml", &site.expand(&file));
    site.folder = "sites/app";
    let write_rows = |bind: &&str| site.put(PI1, &format!("~/sites/{bind}/rows"), "first");
    let (later, earlier) = BINDS.split_last().unwrap();
    earlier.iter().for_each(write_rows);
    site.run("compose up -d");
    site.run("compose backup --exclude ../media ~/backup");
    write_rows(later);
    site
}

/// Restores a copy into the current folder, and writes to all its binds with `run` and `up`.
#[track_caller]
fn assert_copy_has_its_own_binds(site: &Site) {
    site.run("compose -p other restore --force ~/backup");
    let write = "sh -c 'echo copy | tee /reports/rows /small/rows /later/rows'";
    site.run(&format!("compose -p other run --rm -T tool {write}"));
    site.run("compose -p other --profile tools up -d");
    site.run(&format!("compose -p other exec -T tool {write}"));
    site.run("compose -p other exec -T db sh -c 'echo copy >/db/rows'");
    for bind in BINDS {
        let rows = fs::read_to_string(site.path(PI1, &format!("~/sites/{bind}/rows")));
        assert_eq!(rows.unwrap(), "first", "{bind}");
    }
    site.fails("volume inspect unused");
}

#[test]
fn a_copy_writes_to_no_bind_below_one_that_the_backup_has_left_out() {
    let mut site = site_below("'~/sites:/sites'");
    change_to(&mut site, "try");
    assert_copy_has_its_own_binds(&site);
}

#[test]
fn a_copy_inside_a_bind_of_the_original_writes_to_none_of_the_others() {
    let mut site = site_below("'~/sites:/sites'");
    change_to(&mut site, "sites/try");
    let refusal = site.fails("compose -p other restore --force ~/backup");
    site.run("compose -p app stop");
    assert_copy_has_its_own_binds(&site);
    assert_has(&refusal, &[&site.expand("or restore into a directory outside ~/sites")]);
}

#[test]
fn a_copy_writes_to_no_bind_that_the_original_has_first_used_after_the_backup() {
    let mut site = site_below("");
    change_to(&mut site, "try");
    assert_copy_has_its_own_binds(&site);
}

#[test]
fn a_rehearsal_leaves_the_claims_and_the_standby_of_an_original_on_another_node() {
    let mut site = Site::with_all_kinds(2);
    site.run("compose move pi2");
    site.run("compose standby add");
    site.run("compose backup ../backup");
    site.write_all(PI2, "second");
    site.run("compose down");
    change_to(&mut site, "try");
    site.follow(&site.run("compose restore --force ../backup").out, "compose");
    assert_eq!(site.read("absolute", "/data/rows"), crate::data_kinds::KINDS[3].content("first"));
    site.folder = "app";
    site.run("compose up -d");
    site.assert_all_serve(PI2, "second");
    site.node().wait("a working standby", || site.problems().is_empty().then_some(()));
}

#[test]
fn a_link_on_another_node_does_not_lead_a_rehearsal_to_the_original() {
    let mut site = Site::new(2);
    site.compose_file(&[
        "db: image: plain, volumes: ['../data:/data'], deploy: {placement: {constraints: [node.hostname==pi2]}}",
    ]);
    site.run("compose up -d");
    site.run("compose exec -T db sh -c 'printf first >/data/rows'");
    site.run("compose backup ../backup");
    site.run("compose exec -T db sh -c 'printf second >/data/rows'");
    site.run("compose stop");
    symlink(site.expand("~"), site.path(PI2, "~/tests")).unwrap();
    change_to(&mut site, "tests/try");
    site.run("compose restore --force ~/backup");
    assert_eq!(fs::read_to_string(site.path(PI2, "~/data/rows")).unwrap(), "second");
    site.run("compose up -d");
    assert_eq!(site.read("db", "/data/rows"), "first");
}

#[test]
fn a_restore_asks_before_a_link_or_a_parent_component_leads_outside() {
    let site = Site::new(1);
    fs::create_dir(site.path(PI1, "~/disk")).unwrap();
    symlink("../disk", site.path(PI1, "~/app/ssd")).unwrap();
    site.compose_file(&["db: image: plain, volumes: ['./ssd/db:/db', './data:/data']"]);
    site.run("compose up -d");
    site.run("compose exec -T db sh -c 'touch /db/rows; ln -s ../../escape /data/link'");
    site.run("compose backup ../backup");

    let mut fresh = Site::new(1);
    change_to(&mut fresh, "try");
    let backup = site.path(PI1, "~/backup");
    let restore = format!("compose restore {} </dev/null", backup.display());
    let assert_asks = |path: &str| {
        let question = fresh.try_run(&restore).out;
        assert_has(&question, &[&fresh.expand(&format!("{path} on pi1 is written, outside"))]);
        assert!(!fresh.path(PI1, path).exists());
    };
    assert_asks("~/disk/db");

    let rename_database = |name: &str| {
        let path = backup.join("manifest.json");
        let mut manifest = Manifest::decode(&fs::read(&path).unwrap()).unwrap();
        manifest.data.sort_by_key(|data| data.source != "./data");
        manifest.data[1].source.clear();
        manifest.data[1].archive.name = fresh.expand(name);
        fs::write(path, manifest.encode()).unwrap();
    };
    rename_database("~/try/../elsewhere");
    assert_asks("~/elsewhere");

    // The link arrives with the first archive.
    rename_database("~/try/data/link/db");
    assert_has(&fresh.fails(&restore), &["now leads to", "run it again"]);
    assert_asks("~/escape/db");
}

#[test]
fn files_outside_the_folder_keep_their_relative_paths() {
    let mut site = Site::new(1);
    site.put(PI1, "~/shared.env", "WORD=first\n");
    site.put(PI1, "~/absolute.env", "OTHER=first\n");
    site.put(PI1, "~/keys/token", "first");
    site.put(PI1, "~/base.yaml", "services: {base: {image: plain, restart: always}}");
    let file = "
secrets: {token: {file: ../keys/token}}
services:
  db:
    extends: {file: ../base.yaml, service: base}
    env_file: [../shared.env, '~/absolute.env']
    secrets: [token]
    volumes: [./data:/data]
";
    site.put(PI1, "~/app/compose.yaml", &site.expand(file));
    site.run("compose up -d");
    site.run("compose backup ../backup");
    site.put(PI1, "~/shared.env", "WORD=second\n");
    site.put(PI1, "~/absolute.env", "OTHER=second\n");
    change_to(&mut site, "tests/try");
    site.run("compose restore --force ~/backup");
    site.run("compose up -d");
    let script = "compose exec -T db sh -c 'echo $WORD $OTHER; cat /run/secrets/token'";
    assert_eq!(site.run(script).out, "first second\nfirst");
    assert_eq!(fs::read_to_string(site.path(PI1, "~/shared.env")).unwrap(), "WORD=second\n");
}

#[test]
fn a_restore_replaces_configuration_that_was_edited_on_another_node() {
    let site = Site::new(2);
    site.put(PI1, "~/app/app.conf", "first");
    site.put(PI1, "~/app/conf/a.conf", "first");
    site.compose_file(&[
        "db: image: plain, volumes: ['data:/data', './app.conf:/app.conf:ro', './conf:/conf:ro']",
    ]);
    site.run("compose up -d");
    site.run("compose move pi2");
    site.run("compose backup ../backup");
    site.put(PI2, "~/app/app.conf", "broken");
    site.put(PI2, "~/app/conf/z.conf", "broken");
    site.run("compose down");
    assert_has(&site.run("compose restore ../backup").out, &["app.conf on pi2 is renamed"]);
    let started = site.run("compose up -d").err;
    assert!(!started.contains("no effect"), "{started}");
    site.wait_on("db", PI2);
    assert_eq!(site.run("compose exec -T db sh -c 'cat /app.conf /conf/*'").out, "firstfirst");
    let kept =
        run_checked(Command::new("grep").args(["-rl", "broken"]).arg(site.path(PI2, "~/app")));
    assert_eq!(String::from_utf8(kept.stdout).unwrap().lines().count(), 2);
}

#[test]
fn a_restore_gives_notice_of_setuid_files_and_device_nodes() {
    let mut site = Site::new(1);
    site.compose_file(&["db: image: plain, volumes: ['data:/data', './plain:/plain']"]);
    site.run("compose up -d");
    site.put(PI1, "~/app/plain/rows", &"row\n".repeat(10_000));
    site.put(PI1, "~/app/tool", &"text".repeat(10_000));
    fs::set_permissions(site.path(PI1, "~/app/tool"), fs::Permissions::from_mode(0o4644)).unwrap();
    let device = site.path(PI1, "app_data").join("null");
    mknod(&device, SFlag::S_IFCHR, Mode::S_IRUSR, makedev(1, 3)).unwrap();
    site.run("compose backup ../backup");
    change_to(&mut site, "try");
    let notices = site.run("compose restore ../backup").err;
    assert_has(&notices, &["1 in all, such as ./tool", "1 in all, such as ./null"]);
    assert_eq!(notices.matches("WARNING").count(), 2, "{notices}");
}
