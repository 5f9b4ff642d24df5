//! A deploy or a backup refuses if it lacks a file that the running version has read.

use std::fs;
use std::process::Command;

use crate::node::{CommandOutput, run_checked};
use crate::site::{PI1, Site};
use crate::standbys::project_commands::assert_has;

const UP: &str = "compose up -d";
const BACKUP: &str = "compose backup ../backup";

/// A service whose password has a default, and the `.env` that sets the password.
fn site_with_password() -> Site {
    let site = Site::new(1);
    site.compose_file(&[
        "db: image: plain, environment: ['KEY=${KEY:-changeme}']",
        "web: image: plain",
    ]);
    site.put(PI1, "~/app/.env", "KEY=secret\n");
    site
}

fn remove(site: &Site, name: &str) {
    fs::remove_file(site.path(PI1, &format!("~/app/{name}"))).unwrap();
}

fn content(site: &Site, name: &str) -> String {
    fs::read_to_string(site.path(PI1, &format!("~/app/{name}"))).unwrap()
}

#[track_caller]
fn assert_password(site: &Site, expected: &str) {
    assert_eq!(site.run("compose exec -T db sh -c 'printf $KEY'").out, expected);
}

/// Runs a command that must refuse because of the file `name`, and returns its error.
#[track_caller]
fn assert_refused(site: &Site, line: &str, name: &str) -> String {
    let refusal = site.fails(line);
    assert_has(&refusal, &[&format!("read {name}, but"), "nothing was changed", "--trust-folder"]);
    refusal
}

#[test]
fn a_lost_env_file_stops_every_deploy_and_backup_until_it_is_back() {
    let site = site_with_password();
    site.run(UP);
    remove(&site, ".env");
    let edited = content(&site, "compose.yaml") + "# an edit\n";
    site.put(PI1, "~/app/compose.yaml", &edited);
    for line in [UP, "compose up -d web", "compose create", "compose run --rm -T db true", BACKUP] {
        assert_refused(&site, line, ".env");
    }
    assert_password(&site, "secret");
    assert!(!site.path(PI1, "~/backup").exists());

    site.run("compose down");
    site.put(PI1, "~/app/.env", "\n");
    site.follow(&assert_refused(&site, UP, ".env"), "compose checkout");
    assert_eq!(content(&site, "compose.yaml"), edited);
    site.run(UP);
    assert_password(&site, "secret");
    site.run(BACKUP);

    remove(&site, ".env");
    site.run("compose up -d --trust-folder");
    assert_password(&site, "changeme");
    site.run(UP);
    assert_has(&site.run(BACKUP).err, &["the backup drops ./.env"]);
}

#[test]
fn a_project_past_the_size_of_the_record_still_notices_a_lost_file() {
    let site = site_with_password();
    let large = "# comment\n".repeat(53_000) + "services: {db: {environment: [MODE=strict]}}\n";
    site.put(PI1, "~/app/compose.override.yaml", &large);
    site.run(UP);
    remove(&site, ".env");
    site.follow(&assert_refused(&site, UP, ".env"), "compose checkout");
    site.run(UP);
    assert_password(&site, "secret");

    remove(&site, "compose.override.yaml");
    for line in [UP, BACKUP] {
        assert_has(&assert_refused(&site, line, "compose.override.yaml"), &["from a backup"]);
    }
    site.run("compose -f compose.yaml up -d");
    site.put(PI1, "~/app/.env", &("# comment\n".repeat(53_000) + "KEY=secret\n"));
    site.run(UP);
    remove(&site, ".env");
    assert_has(&assert_refused(&site, UP, ".env"), &["from a backup"]);
}

#[test]
fn each_kind_of_input_file_comes_back_with_the_printed_command() {
    let site = Site::new(1);
    let file = "
secrets: {token: {file: token}}
services:
  db:
    image: plain
    secrets: [token]
    env_file: [{path: optional.env, required: false}, required.env, ../outside.env]
";
    let files = [
        ("compose.yaml", file),
        ("compose.override.yaml", "services: {db: {user: '5'}}"),
        (".env", "COMPOSE_PROJECT_NAME=shop"),
        ("optional.env", "A=1"),
        ("required.env", "B=1"),
        ("../outside.env", "C=1"),
        ("token", "hidden"),
    ];
    files.iter().for_each(|(name, text)| site.put(PI1, &format!("~/app/{name}"), text));
    site.run(UP);
    for (name, text) in files {
        remove(&site, name);
        let shown = site.expand(&name.replace("..", "~"));
        assert_refused(&site, BACKUP, &shown);
        site.follow(&assert_refused(&site, UP, &shown), "compose checkout");
        assert_eq!(content(&site, name), text);
    }
    assert_eq!(site.run("service ls --format {{.Name}}").out, "shop_db\n");

    site.put(PI1, "~/app/token", "edited");
    assert_has(&site.fails("compose checkout --only token shop"), &["differs", "--force"]);
    assert_has(&site.fails("compose checkout --only typo shop"), &["no copy of typo", "/token"]);
}

#[test]
fn a_file_that_the_project_no_longer_needs_may_go() {
    let site = site_with_password();
    site.run(UP);
    site.compose_file(&["db: image: plain, environment: [KEY=inline]"]);
    remove(&site, ".env");
    let [old, new] = ["yaml", "yml"].map(|it| site.path(PI1, &format!("~/app/compose.{it}")));
    fs::rename(old, new).unwrap();
    site.run(UP);
    assert_password(&site, "inline");
    site.run(BACKUP);
}

#[test]
fn a_failed_deploy_keeps_the_files_of_the_running_version() {
    let site = site_with_password();
    site.run(UP);
    let running = content(&site, "compose.yaml");
    site.compose_file(&["db: image: plain, command: [/missing]"]);
    remove(&site, ".env");
    site.fails(UP);
    site.run("compose checkout --force app");
    assert_eq!(
        [content(&site, "compose.yaml"), content(&site, ".env")],
        [running, "KEY=secret\n".into()]
    );
}

#[test]
fn the_files_of_a_first_deploy_that_fails_halfway_are_protected() {
    let site = site_with_password();
    site.put(PI1, "~/app/compose.override.yaml", "services: {web: {command: [/missing]}}");
    site.fails(UP);
    assert_password(&site, "secret");
    remove(&site, ".env");
    assert_refused(&site, UP, ".env");
}

#[test]
fn a_partial_deploy_keeps_the_files_of_the_other_services() {
    let site = Site::new(1);
    site.compose_file(&[
        "db: image: plain, env_file: [{path: db.env, required: false}]",
        "tool: image: plain, profiles: [tools], env_file: [{path: tool.env, required: false}]",
        "web: image: plain",
    ]);
    site.put(PI1, "~/app/db.env", "KEY=secret");
    site.put(PI1, "~/app/tool.env", "KEY=secret");
    site.run("compose --profile tools up -d");
    remove(&site, "db.env");
    remove(&site, "tool.env");
    site.run("compose up -d web");
    site.follow(&assert_refused(&site, UP, "db.env"), "compose checkout");
    site.run(UP);
    assert_refused(&site, "compose --profile tools up -d", "tool.env");
}

#[test]
fn a_deploy_that_omits_the_env_file_option_refuses() {
    let site = site_with_password();
    remove(&site, ".env");
    site.put(PI1, "~/app/prod.env", "KEY=secret");
    site.run("compose --env-file prod.env up -d");
    assert_has(&assert_refused(&site, UP, "prod.env"), &["Add --env-file prod.env"]);
    remove(&site, "prod.env");
    site.follow(&assert_refused(&site, BACKUP, "prod.env"), "compose checkout");
    site.run(BACKUP);
}

#[test]
fn a_stack_deploy_refuses_without_its_env_file() {
    let site = site_with_password();
    let deploy = "stack deploy --resolve-image never -c compose.yaml shop";
    site.run(deploy);
    site.run("stack rm shop");
    remove(&site, ".env");
    site.follow(&assert_refused(&site, deploy, ".env"), "compose checkout");
    assert_eq!(content(&site, ".env"), "KEY=secret\n");
    assert_has(&site.run("compose checkout shop").err, &["skep stack deploy -c compose.yaml shop"]);
    remove(&site, ".env");
    site.run(&format!("{deploy} --trust-folder"));
    site.run(deploy);
}

#[test]
fn a_clone_without_the_env_file_gets_it_from_the_daemon_that_it_names() {
    let site = site_with_password();
    site.run(UP);
    let clone = site.node().dir.join("laptop/app");
    fs::create_dir_all(&clone).unwrap();
    fs::copy(site.path(PI1, "~/app/compose.yaml"), clone.join("compose.yaml")).unwrap();
    let run = |line: &str| {
        let mut command = site.node().command(crate::node::SKEP);
        command.args(line.split(' ')).env_remove("SKEP_HOST").current_dir(&clone);
        CommandOutput::from_output(command.output().unwrap())
    };
    let host = format!("-H unix://{}", site.node().socket().display());
    let refusal = run(&format!("{host} {UP}"));
    assert_eq!(refusal.code, 1, "{refusal:?}");
    let remedy = site.remedy(&refusal.err, &host, ".env");
    assert_eq!(run(&remedy).code, 0, "{remedy}");
    assert_eq!(run(&format!("{host} {UP}")).code, 0);
    assert_password(&site, "secret");
}

#[test]
fn a_restored_backup_starts_without_the_files_of_a_later_deploy() {
    let site = site_with_password();
    site.run(UP);
    site.run(BACKUP);
    site.put(PI1, "~/app/compose.override.yaml", "services: {db: {environment: [KEY=later]}}");
    site.run(UP);
    site.run("compose down");
    remove(&site, "compose.override.yaml");
    site.follow(&site.run("compose restore --force ../backup").out, "compose up");
    assert_password(&site, "secret");
    remove(&site, ".env");
    assert_refused(&site, UP, ".env");
}

#[test]
fn a_lost_env_file_stops_a_deploy_whose_compose_file_comes_from_a_pipe() {
    let site = site_with_password();
    let [file, pipe] = ["~/app/compose.yaml", "~/app/pipe"].map(|it| site.path(PI1, it));
    nix::unistd::mkfifo(&pipe, nix::sys::stat::Mode::S_IRWXU).unwrap();
    let [file, pipe] = [file.display(), pipe.display()];
    for line in [
        format!("compose -f - up -d <{file}"),
        format!("compose -f pipe up -d & cat {file} >{pipe}; wait $!"),
    ] {
        site.run(&line);
        remove(&site, ".env");
        site.follow(&assert_refused(&site, &line, ".env"), "compose checkout");
        site.run(&line);
        assert_password(&site, "secret");
    }
    let refusal = site.fails(&format!("compose -f - backup ../backup <{file}"));
    assert_has(&refusal, &["comes from a pipe"]);

    let piped = format!("--env-file pipe up -d & echo KEY=piped >{pipe}; wait $!");
    site.run(&format!("compose {piped}"));
    // `.env` has only another value, and a failed decryption delivers none.
    for line in [UP.to_owned(), format!("compose {}", piped.replace("KEY=piped", ""))] {
        assert_has(&site.fails(&line), &["took KEY from a shell or a pipe"]);
    }
    assert_password(&site, "piped");
    let backup = site.run(&format!("compose {}", piped.replace("up -d", "backup ../backup")));
    assert_has(&backup.err, &["values of KEY"]);
    site.run("compose down");
    site.run("compose checkout --forget app");
    assert_has(&site.run("compose restore --force ../backup").out, &["Put the values of KEY"]);
    site.run(&format!("compose {piped}"));
    assert_password(&site, "piped");
}

#[test]
fn a_restored_project_does_not_start_without_the_variables_of_its_shell() {
    // The second file does not even load without its variables.
    for (other, has_record) in [("${OTHER:-}", true), ("${OTHER:?}", false)] {
        let site = Site::new(1);
        let variables = format!("['KEY=${{KEY:-}}', 'OTHER={other}']");
        site.compose_file(&[
            format!("db: image: plain, environment: {variables}"),
            "web: image: plain".into(),
        ]);
        site.put(PI1, "~/app/.env", "KEY=changeme\n");
        let node = site.node();
        let run_with = |line: &str, variables: &[(&str, &str)]| {
            run_checked(node.command(&node.program).args(line.split(' ')).envs(variables.to_vec()));
        };
        run_with(UP, &[("KEY", "secret"), ("OTHER", "1")]);
        // `db` keeps the value that this deploy lacks.
        run_with("compose up -d web", &[("OTHER", "1")]);
        run_with(BACKUP, &[("OTHER", "1")]);
        site.run("compose -p app down");
        if !has_record {
            site.run("compose checkout --forget app");
        }
        let restored = site.run("compose restore --force ../backup").out;
        assert_has(&restored, &["Put the values of KEY, OTHER into its env file, and start it"]);
        // `db` has yet to get the value.
        run_with("compose up -d web", &[("KEY", "secret"), ("OTHER", "1")]);
        for key in ["", "KEY=", "KEY=changeme"] {
            site.put(PI1, "~/app/.env", &format!("OTHER=1\n{key}\n"));
            for line in [UP, "compose run --rm db true"] {
                assert_has(&site.fails(line), &["took KEY from a shell", "nothing was changed"]);
            }
        }
        site.put(PI1, "~/app/.env", "OTHER=1\nKEY=secret\n");
        site.run(UP);
        assert_password(&site, "secret");
    }
}

#[test]
fn a_restored_project_needs_its_env_file_but_no_variable_that_a_file_has_got() {
    let site = site_with_password();
    remove(&site, ".env");
    site.put(PI1, "~/app/prod.env", "KEY=secret\n");
    site.compose_file(&["db: image: plain, environment: ['KEY=${KEY:-changeme}', 'TAG=${TAG:-}']"]);
    let (node, up) = (site.node(), "compose --env-file prod.env up -d");
    run_checked(node.command(&node.program).args(up.split(' ')).env("TAG", "2"));
    site.put(PI1, "~/app/prod.env", "KEY=secret\nTAG=placeholder\n");
    assert_has(&site.run(BACKUP).err, &["took the values of TAG"]);
    site.put(PI1, "~/app/prod.env", "KEY=secret\nTAG=2\n");
    assert!(!site.run(BACKUP).err.contains("TAG"));
    site.run("compose down --volumes");
    site.run("compose restore --force ../backup");
    assert_has(&site.fails(UP), &["Add --env-file prod.env"]);
    site.run(up);
    assert_password(&site, "secret");
}

#[test]
fn a_checkout_warns_of_a_rollback_that_the_deploy_did_not_wait_for() {
    let site = Site::new(1);
    let keys =
        "command: [sh, -c, '${SCRIPT}'], deploy: {update_config: {failure_action: rollback}}";
    site.put(PI1, "~/app/compose.yaml", &format!("services:\n  web: {{image: plain, {keys}}}\n"));
    for (script, flag) in [("sleep 999", "--detach=false"), ("exit 3", "")] {
        site.put(PI1, "~/app/.env", &format!("SCRIPT={script}\n"));
        site.run(&format!("stack deploy --resolve-image never -c compose.yaml {flag} app"));
    }
    let state = "service inspect -f {{.UpdateStatus.State}} app_web";
    site.wait_for_output(state, "rollback_completed\n");
    assert_has(&site.run("compose checkout -o ../other app").err, &["app_web was rolled back"]);
}

#[test]
fn a_program_that_has_run_and_failed_protects_its_deploy_until_a_fix_outdates_its_folder() {
    let mut site = Site::new(1);
    let write = |site: &Site, script: &str| {
        fs::create_dir_all(site.path(PI1, &format!("~/{}", site.folder))).unwrap();
        let file = format!(
            "name: app\nservices:\n  \
             migrate: {{image: plain, pull_policy: never, command: [sh, -c, '{script}']}}\n"
        );
        site.put(PI1, &format!("~/{}/compose.yaml", site.folder), &file);
    };
    write(&site, "true");
    site.run(UP);
    write(&site, "exit 3");
    site.fails(UP);

    site.folder = "clone";
    write(&site, "true");
    let piped = format!("compose -f - up -d <{}", site.path(PI1, "~/clone/compose.yaml").display());
    for line in [UP, &piped] {
        assert_has(&site.fails(line), &["has changed", "has not succeeded"]);
    }
    write(&site, "exit 0");
    site.run("compose up -d --trust-folder");
    site.folder = "app";
    assert_has(&site.fails(UP), &["this folder is outdated"]);

    // The managers have no file of a piped deploy, but they still know that it has failed.
    site.folder = "clone";
    write(&site, "exit 4");
    site.fails(&piped);
    site.folder = "app";
    write(&site, "exit 0");
    assert_has(&site.fails(UP), &["has not succeeded"]);
}

#[test]
fn the_folder_of_a_partly_failed_deploy_gets_the_files_that_its_services_run() {
    let site = Site::new(1);
    let file = "services:\n  \
        db: {image: plain, pull_policy: never, environment: ['KEY=${KEY:-changeme}']}\n  \
        import: {image: plain, pull_policy: never, command: [sh, -c, 'exit ${STATUS:-0}']}\n";
    site.put(PI1, "~/app/compose.yaml", file);
    site.put(PI1, "~/app/.env", "KEY=old\n");
    site.run(UP);
    let newer = "KEY=new\nSTATUS=3\n";
    site.put(PI1, "~/app/.env", newer);
    site.fails(UP);
    assert_password(&site, "new");

    remove(&site, ".env");
    site.follow(&assert_refused(&site, UP, ".env"), "compose checkout");
    assert_eq!(content(&site, ".env"), newer);

    remove(&site, ".env");
    for checkout in ["compose checkout --only .env app", "compose checkout --force app"] {
        site.run(checkout);
        site.follow(&site.fails(UP), "compose checkout --failed");
        assert_eq!(content(&site, ".env"), newer);
        assert_password(&site, "new");
    }

    // The folder has had the files of the failed deploy again, so a fix needs no flag.
    site.put(PI1, "~/app/.env", "KEY=new\n");
    site.run(UP);
}

#[test]
fn no_older_clone_undoes_a_deploy_that_was_killed() {
    let mut site = Site::new(1);
    let file = |key: &str, check: &str| {
        format!(
            "name: app\nservices:\n  db: {{image: plain, pull_policy: never, environment: [KEY={key}]}}\n  \
             web:\n    image: plain\n    pull_policy: never\n    \
             healthcheck: {{test: '{check}', interval: 1s, start_period: 1h}}\n"
        )
    };
    site.put(PI1, "~/app/compose.yaml", &file("old", "true"));
    site.run(UP);
    site.put(PI1, "~/app/compose.yaml", &file("new", "false"));
    let mut deploy = crate::standbys::interruptions::spawn(&site, "compose up --wait");
    site.wait_for_output("compose exec -T db sh -c 'echo $KEY'", "new\n");
    deploy.kill().unwrap();
    deploy.wait().unwrap();

    fs::create_dir(site.path(PI1, "~/clone")).unwrap();
    site.folder = "clone";
    for older in [file("old", "true") + "# An edit\n", file("oldest", "exit 0")] {
        site.put(PI1, "~/clone/compose.yaml", &older);
        assert_has(&site.fails(UP), &["folder may lack", "db, web", "checkout --failed"]);
        assert_password(&site, "new");
    }
    // A clone with the same files as the killed deploy is no older than it.
    site.put(PI1, "~/clone/compose.yaml", &file("new", "false"));
    site.run("compose run -T --rm db true");

    site.put(PI1, "~/clone/compose.yaml", &file("old", "true"));
    site.follow(&site.fails(UP), "compose checkout --failed");
    site.put(PI1, "~/clone/compose.yaml", &file("fixed", "true"));
    site.run(UP);
    assert_password(&site, "fixed");
}

#[test]
fn a_deploy_that_fails_keeps_the_files_of_one_that_has_succeeded_meanwhile() {
    let site = Site::new(1);
    let gate = site.path(PI1, "~/gate");
    fs::create_dir(&gate).unwrap();
    let write = |key: &str, script: &str| {
        let file = format!(
            "services:\n  db: {{image: plain, pull_policy: never, environment: [KEY={key}]}}\n  \
             import: {{image: plain, pull_policy: never, command: [sh, -c, '{script}'], \
             volumes: ['{}:/gate:ro']}}\n  \
             web: {{image: plain, pull_policy: never, \
             depends_on: {{import: {{condition: service_completed_successfully}}}}}}\n",
            gate.display()
        );
        site.put(PI1, "~/app/compose.yaml", &file);
    };
    let script = "until test -e /gate/open; do sleep 0.1; done; exit 3";
    write("old", "true");
    site.run(UP);
    write("failing", script);
    let mut failing = crate::standbys::interruptions::spawn(&site, UP);
    site.wait_for_output("compose exec -T db sh -c 'echo $KEY'", "failing\n");
    write("newest", script);
    site.run("compose up -d db");
    fs::write(gate.join("open"), "").unwrap();
    assert!(!failing.wait().unwrap().success());

    site.run("compose checkout -o ../other app");
    let recorded = fs::read_to_string(site.path(PI1, "~/other/compose.yaml")).unwrap();
    assert_has(&recorded, &["KEY=newest"]);
}

#[test]
fn a_checkout_after_a_partly_failed_deploy_does_not_downgrade_the_services() {
    let mut site = Site::new(1);
    let write = |site: &Site, key: &str, script: &str| {
        let file = format!(
            "name: app\nservices:\n  db: {{image: plain, pull_policy: never, environment: [KEY={key}]}}\n  \
             import: {{image: plain, pull_policy: never, command: [sh, -c, '{script}']}}\n"
        );
        site.put(PI1, "~/app/compose.yaml", &file);
    };
    write(&site, "old", "true");
    site.run(UP);
    write(&site, "new", "exit 3");
    site.fails(UP);
    site.fails(UP);
    assert_password(&site, "new");

    fs::create_dir(site.path(PI1, "~/other")).unwrap();
    site.folder = "other";
    let warning = site.run("compose checkout -o . app").err;
    assert_has(&warning, &["has changed app_db, app_import and has not succeeded"]);
    for line in [BACKUP, "compose run -T --rm db true"] {
        assert_has(&site.fails(line), &["has not succeeded"]);
    }
    // An edit does not bring the failed deploy's changes into the folder.
    site.put(PI1, "~/other/compose.override.yaml", "services: {db: {labels: [edited=yes]}}");
    let refusal = site.fails(UP);
    assert_password(&site, "new");
    site.follow(&refusal, "compose checkout --failed");
    let backup = site.run(BACKUP).err;
    assert_has(&backup, &["has an edit whose deploy has failed"]);
    let files = ["app", "other"].map(|it| site.path(PI1, &format!("~/{it}/compose.yaml")));
    assert_eq!(fs::read(&files[0]).unwrap(), fs::read(&files[1]).unwrap());

    // In the folder of the failed deploy, the old files undo it.
    site.folder = "app";
    write(&site, "old", "true");
    site.run(UP);
    assert_password(&site, "old");
    assert_has(&site.fails("compose checkout --failed app"), &["no files of a failed deploy"]);
}

#[test]
fn a_lost_file_of_a_bind_stops_a_deploy_and_comes_back_from_the_standby() {
    let site = Site::new(2);
    site.compose_file(&["db: image: plain, volumes: ['data:/data', './app.conf:/app.conf:ro']"]);
    site.put(PI1, "~/app/app.conf", "port 80\n");
    site.run(UP);
    site.run("compose standby add");
    remove(&site, "app.conf");
    let refusal = site.fails(UP);
    let copied = site.run(&site.remedy(&refusal, "volume restore", "~/app/app.conf")).err;
    site.run(&site.remedy(&copied, "volume export", "rescued"));
    let mut unpack = Command::new("tar");
    unpack.arg("-xOf").arg(site.path(PI1, "~/app/rescued.tar"));
    let copy = String::from_utf8(unpack.output().unwrap().stdout).unwrap();
    assert_eq!(copy, "port 80\n");
    site.put(PI1, "~/app/app.conf", &copy);
    site.run(UP);
}
