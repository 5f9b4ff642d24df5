//! The files that `compose up` leaves with the managers, and `compose checkout`.

use std::fs;
use std::os::unix::fs::{MetadataExt, chown};

use crate::site::{PI1, Site};

#[test]
fn a_project_is_checked_out_as_its_last_up_read_it() {
    let site = Site::new(1);
    let compose = "services: {db: {image: $IMAGE, pull_policy: never, secrets: [key], \
                   env_file: [conf/db.env, ../shared.env]}}\r\nsecrets: {key: {file: key}}\r\n";
    let files = [
        ("my app.yaml", compose),
        (".env", "IMAGE=plain # hunter2"),
        ("conf/db.env", "A=1"),
        ("key", "\0"),
    ];
    files.iter().for_each(|(name, text)| site.put(PI1, &format!("~/app/{name}"), text));
    site.put(PI1, "~/shared.env", "B=2");
    let up = "compose -f my\\ app.yaml up";
    site.run(&format!("{up} -d"));
    // Neither a dry run nor a refused deploy replaces the files.
    site.put(PI1, "~/app/.env", "IMAGE=db");
    site.run(&format!("{up} --dry-run"));
    site.put(PI1, "~/app/.env", "IMAGE=typo");
    site.fails(&format!("{up} -d"));
    site.run("compose -p app down");

    fs::remove_dir_all(site.path(PI1, "~/app/conf")).unwrap();
    assert!(site.fails("compose checkout app").contains(".env\" differs"));
    assert!(!site.path(PI1, "~/app/conf").exists());
    assert!(site.run("compose checkout --force app").err.contains(up));
    site.run(&format!("{up} -d"));

    fs::remove_file(site.path(PI1, "~/shared.env")).unwrap();
    chown(site.path(PI1, "~/app"), Some(1000), None).unwrap();
    assert!(site.run("compose checkout -o copy app").err.contains("copy/outside/"));
    for (name, text) in files {
        let path = site.path(PI1, &format!("~/app/copy/{name}"));
        assert_eq!(fs::read_to_string(&path).unwrap(), text);
        // The source of a secret keeps its mode, inside a private directory.
        let mode = if name == "key" { 0o644 } else { 0o600 };
        assert_eq!(path.metadata().map(|it| (it.uid(), it.mode() & 0o777)).unwrap(), (1000, mode));
        assert_eq!(path.parent().unwrap().metadata().unwrap().mode() & 0o777, 0o700);
    }
    let read_only = format!("-H unix://{}/ro.sock", site.node().exec_root().display());
    assert!(site.fails(&format!("{read_only} compose checkout app")).contains("not allowed"));
    site.run("compose -p app down -v");
    assert!(site.fails("compose checkout app").contains("have no files of project"));
}

#[test]
fn an_outdated_file_is_deleted_if_the_new_one_is_too_large() {
    let site = Site::new(1);
    site.compose_file(&["db: image: plain"]);
    site.run("compose up -d");
    site.run("compose checkout --forget app");
    site.fails("compose checkout app");
    site.put(PI1, "~/app/.env", "VERSION=old\n");
    site.run("compose up -d");
    site.run("compose checkout app");
    site.put(PI1, "~/app/.env", &"# comment\n".repeat(53_000));
    assert!(site.run("compose up -d").err.contains("exceed 512 KiB"));
    assert!(site.run("compose checkout -o ../copy app").err.contains("app/.env: take"));
    assert!(site.path(PI1, "~/copy/compose.yaml").exists());
    assert!(!site.path(PI1, "~/copy/.env").exists());
    site.run("compose checkout --force app");
    assert!(site.path(PI1, "~/app/.env").exists());
}
