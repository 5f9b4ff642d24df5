//! `skep compose update --from`, with folders that carry their images.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::Shutdown;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use serde_json::json;

use crate::busybox::{archive, busybox_archive};
use crate::cluster::Cluster;
use crate::compose::requests::requests_of;
use crate::node::{CommandOutput, Node, SKEP, run_checked};

pub(super) const QUICK: &str = "--monitor 1";

/// For a revision that must fail. The long period makes that independent of the machine's speed.
pub(super) const PATIENT: &str = "--monitor 60";

pub(super) const RESTORING: &str = "--restore-data";

/// The folder of one revision of the project `shop`.
pub(super) struct Folder(pub PathBuf);

impl Folder {
    /// In `services`, `*app` runs the image `app`. The config and the secret have the number.
    pub(super) fn new(node: &Node, number: u32, services: &str) -> Self {
        let path = node.dir.join(format!("revision-{number}"));
        fs::create_dir_all(path.join("images")).unwrap();
        let file = format!(
            "name: shop
x-app: &app {{image: app, stop_signal: SIGKILL, command: sleep 999, restart: always}}
configs: {{config: {{file: config}}}}
secrets: {{secret: {{file: secret}}}}
volumes: {{data: , new: }}
networks: {{extra: }}
services:{services}
x-skep: {{revision: {number}}}
"
        );
        fs::write(path.join("compose.yaml"), file).unwrap();
        fs::write(path.join("config"), format!("c{number} ")).unwrap();
        fs::write(path.join("secret"), format!("s{number} ")).unwrap();
        Self(path)
    }

    /// Adds the image `app`, in which `$V` is `version`. Later versions claim to be older.
    fn with_image(self, node: &Node, version: u32) -> Self {
        let path = self.0.join("images/app.tar");
        busybox_archive(&path, "app:latest", &node.dir);
        let created = format!("{}-01-01T00:00:00Z", 2090 - version);
        let config = json!({"Env": ["PATH=/bin", format!("V={version}")], "Created": created});
        archive(&path, "app:latest", &node.dir.join("busybox-root"), &config);
        self
    }

    pub(super) fn edit(&self, old: &str, new: &str) {
        let path = self.0.join("compose.yaml");
        fs::write(&path, fs::read_to_string(&path).unwrap().replace(old, new)).unwrap();
    }

    pub(super) fn command(&self, node: &Node, flags: &[&str]) -> Command {
        let mut command = node.command(SKEP);
        command.args(["compose", "update", "--from"]).arg(&self.0).stdin(Stdio::null());
        command.args(flags.iter().flat_map(|flag| flag.split(' ')));
        command
    }

    #[track_caller]
    pub(super) fn apply(&self, node: &Node, flags: &[&str], code: i32, text: &str) -> String {
        let output = CommandOutput::from_output(self.command(node, flags).output().unwrap());
        let all = format!("{}{}", output.err, output.out);
        assert!(output.code == code && all.contains(text), "status {}: {all}", output.code);
        all
    }
}

pub(super) fn exec(node: &Node, service: &str, script: &str) -> String {
    let output = node.ok(&["compose", "-p", "shop", "exec", service, "sh", "-c", script]);
    output.replace('\n', " ")
}

/// The config, secret and image version of the service `web`.
fn web(node: &Node) -> String {
    exec(node, "web", "cat /config /run/secrets/secret; echo v$V")
}

fn list(node: &Node, kind: &str) -> String {
    let names = node.ok(&[kind, "ls", "--format", "{{.Name}}"]);
    let mut names = Vec::from_iter(names.lines().filter_map(|it| it.strip_prefix("shop_")));
    names.sort_unstable();
    names.join(" ")
}

pub(super) fn revision(node: &Node) -> String {
    node.ok(&["compose", "ls", "-a", "--format", "{{.Revision}}"])
}

fn task_id(node: &Node, service: &str) -> String {
    node.wait_running(service, 1)[0]["ID"].to_string()
}

const WEB: &str = "\n  web: {<<: *app, configs: [config], secrets: [secret]}";

fn run_in(node: &Node, folder: &Path, line: &str) -> CommandOutput {
    let mut command = node.command(SKEP);
    command.current_dir(folder).args(line.split(' ')).stdin(Stdio::null());
    CommandOutput::from_output(command.output().unwrap())
}

#[test]
fn a_failed_revision_is_undone_as_a_whole_and_not_tried_again() {
    let node = Node::swarm();
    let idle = "\n  idle: {<<: *app, image: 'busybox:1'}";
    node.load_busybox("busybox:1");
    let old = format!("{WEB}{idle}\n  old: {{<<: *app, ports: ['8080:80']}}");
    let first = Folder::new(&node, 1, &old).with_image(&node, 1);
    first.apply(&node, &[QUICK], 0, "Project shop runs revision 1");
    let idle_task = task_id(&node, "shop_idle");
    let objects = || ["service", "config", "secret", "network"].map(|kind| list(&node, kind));
    let before = objects();

    let new = "\n  new: {<<: *app, ports: ['8080:80'], networks: [extra]";
    let bad = format!("{WEB}{idle}{new}, command: sh -c 'echo no table; exit 3'}}");
    let bad = Folder::new(&node, 2, &bad).with_image(&node, 2);
    bad.apply(&node, &[PATIENT], 1, "  | no table");
    assert_eq!((web(&node), objects()), ("c1 s1 v1".to_owned(), before));
    assert_eq!(exec(&node, "old", "echo $V"), "1");
    assert_eq!(revision(&node), "1 (2 failed)");
    assert_eq!(node.ok(&["run", "--rm", "app", "sh", "-c", "echo $V"]), "1", "the tag");
    let check = node.fails(&["check", "--cluster", "--strict"]).out;
    assert!(check.contains("project shop: revision 2 has failed"), "{check}");

    let store = || node.api("/swarm")["Version"].to_string() + &node.api("/services").to_string();
    let (before, web_task) = (store(), task_id(&node, "shop_web"));
    assert!(!bad.apply(&node, &[PATIENT], 1, "revision 2 has failed").contains("Loading"));
    first.apply(&node, &[QUICK], 0, "Nothing to do: project shop has revision 1");
    assert_eq!((store(), task_id(&node, "shop_web")), (before, web_task));

    let good = Folder::new(&node, 3, &format!("{WEB}{idle}{new}}}")).with_image(&node, 3);
    good.apply(&node, &[QUICK], 0, "Project shop runs revision 3");
    assert_eq!((web(&node), list(&node, "service")), ("c3 s3 v3".into(), "idle new web".into()));
    assert_eq!(task_id(&node, "shop_idle"), idle_task);
    first.apply(&node, &[QUICK], 0, "revision 1 is older than 3");
    let file = first.0.join("compose.yaml");
    let up = node.fails(&["compose", "-f", file.to_str().unwrap(), "up", "-d"]).err;
    assert!(up.contains("this folder has revision 1, and project shop has 3"), "{up}");
    let check = node.skep(&["check", "--cluster", "--strict"]).out;
    assert!(check.contains("project shop has revision 3") && !check.contains("failed:"), "{check}");
    let stored = node.api("/skep/project-files?name=shop");
    assert_eq!(stored["Directory"], good.0.to_str().unwrap());

    Folder::new(&node, 4, WEB).apply(&node, &[QUICK], 0, "runs revision 4");
    assert_eq!(web(&node), "c4 s4 v3");
}

/// A timer runs the command every minute, and one of those nodes may be metered.
#[test]
fn a_run_without_work_sends_no_request_to_the_nodes_of_the_tasks() {
    let node = Node::swarm();
    let [old, current] =
        [1, 2].map(|number| Folder::new(&node, number, WEB).with_image(&node, number));
    current.apply(&node, &[QUICK], 0, "runs revision 2");
    let bad =
        Folder::new(&node, 3, &format!("{WEB}\n  new: {{<<: *app, command: sh -c 'exit 3'}}"));
    bad.apply(&node, &[PATIENT], 1, "revision 3 has failed");
    for (folder, code) in [(old, 0), (current, 0), (bad, 1)] {
        let requests = requests_of(&node, folder.command(&node, &[RESTORING]), code);
        assert!(requests.iter().any(|it| it == "GET /services"), "{requests:#?}");
        assert!(!requests.iter().any(|it| it.contains("/skep/nodes/")), "{requests:#?}");
    }
}

/// A restore would start the saved revision on the data of the current one.
#[test]
fn a_backup_refuses_the_folder_of_an_older_or_failed_revision() {
    let node = Node::swarm();
    let [old, current] =
        [1, 2].map(|number| Folder::new(&node, number, WEB).with_image(&node, number));
    current.apply(&node, &[QUICK], 0, "runs revision 2");
    let bad =
        Folder::new(&node, 3, &format!("{WEB}\n  new: {{<<: *app, command: sh -c 'exit 3'}}"));
    bad.apply(&node, &[PATIENT], 1, "revision 3 has failed");
    let run_in = |folder: &Path, line: &str| run_in(&node, folder, line);
    for folder in [old, bad] {
        let refusal = run_in(&folder.0, "compose backup ../backup");
        assert!(refusal.code == 1 && refusal.err.contains("project shop runs 2"), "{refusal:?}");
    }
    let own = node.dir.join("own");
    fs::create_dir(&own).unwrap();
    for line in ["compose checkout --force -o . shop", "compose backup ../backup"] {
        let output = run_in(&own, line);
        assert_eq!(output.code, 0, "{output:?}");
    }
}

#[test]
fn a_nightly_backup_restores_its_revision_on_a_site_that_has_a_newer_one() {
    let node = Node::swarm();
    let run_in = |folder: &Path, line: &str| {
        let output = run_in(&node, folder, line);
        assert_eq!(output.code, 0, "{line}: {output:?}");
        output.err
    };
    let nightly = node.dir.join("nightly");
    fs::create_dir(&nightly).unwrap();
    let services = "\n  web: {<<: *app, environment: ['WORD=${WORD:-default}']}";
    let [first, second, third] = [1, 2, 3].map(|number| Folder::new(&node, number, services));
    let first = first.with_image(&node, 1);
    fs::write(first.0.join(".env"), "WORD=removed").unwrap();
    for folder in [&first, &second] {
        folder.apply(&node, &[QUICK, "--trust-folder"], 0, "runs revision");
        run_in(&nightly, "compose checkout --force -o . shop");
        let warnings = run_in(&nightly, "compose backup ../backup");
        let texts = ["WARNING: service", "lacks files"];
        assert!(!texts.iter().any(|text| warnings.contains(text)), "{warnings}");
    }
    third.apply(&node, &[QUICK], 0, "runs revision 3");

    run_in(&first.0, "compose down");
    let warnings = run_in(&first.0, "compose restore --force ../backup");
    assert!(warnings.contains(".env is renamed"), "{warnings}");
    third.apply(&node, &[QUICK], 1, "project shop is down");
    run_in(&first.0, "compose up --wait");
    assert_eq!([revision(&node), exec(&node, "web", "echo $WORD")], ["2", "default"]);
    second.apply(&node, &[QUICK], 0, "Nothing to do");
    third.apply(&node, &[QUICK], 0, "runs revision 3");
}

#[test]
fn a_refused_revision_fails_the_check_and_keeps_its_number() {
    let node = Node::swarm();
    let check = || node.skep(&["check", "--cluster", "--strict"]).out;
    let absent = "\n  web: {<<: *app, image: absent, pull_policy: never}";
    Folder::new(&node, 1, absent).apply(&node, &[QUICK], 1, "no node has the image");
    assert!(check().contains("project shop: revision 1 was refused"), "{}", check());
    node.ok(&["compose", "-p", "shop", "down"]);
    assert!(!check().contains("was refused"), "{}", check());

    Folder::new(&node, 1, WEB).with_image(&node, 1).apply(&node, &[QUICK], 0, "runs revision 1");
    let task = task_id(&node, "shop_web");
    for (services, text) in [
        ("\n  web: {<<: *app, volumes: ['./data:/data']}", "use a volume for data"),
        ("\n  web: {<<: *app, deploy: {mode: global}}", "mode"),
        (absent, "no node has the image"),
    ] {
        Folder::new(&node, 2, services).apply(&node, &[QUICK], 1, text);
        assert_eq!(revision(&node), "1 (2 refused)");
    }
    let moved = Folder::new(&node, 2, WEB);
    let subnet = "networks: {default: {ipam: {config: [{subnet: 10.77.0.0/24}]}}}";
    moved.edit("networks: {extra: }", subnet);
    moved.apply(&node, &[QUICK], 1, "a new name");
    assert_eq!((revision(&node), task_id(&node, "shop_web")), ("1 (2 refused)".to_owned(), task));
    assert!(check().contains("project shop: revision 2 was refused"), "{}", check());
    let unused = Folder::new(&node, 2, WEB);
    busybox_archive(&unused.0.join("images/typo.tar"), "app:lastest", &node.dir);
    unused.apply(&node, &[QUICK], 0, "app:lastest, which no service uses");
    assert!(!check().contains("was refused"), "{}", check());
}

#[test]
fn a_damaged_folder_changes_nothing() {
    let node = Node::swarm();
    let first = Folder::new(&node, 1, WEB).with_image(&node, 1);
    first.apply(&node, &[QUICK], 0, "runs revision 1");
    let task = task_id(&node, "shop_web");
    let next = Folder::new(&node, 2, WEB).with_image(&node, 2);
    // Returns the listed revision. Only a folder whose files load shows its project.
    let with_content = |name: &str, change: &dyn Fn(&[u8]) -> Vec<u8>, text: &str| {
        let (path, whole) = (next.0.join(name), fs::read(next.0.join(name)).unwrap());
        fs::write(&path, change(&whole)).unwrap();
        let output = next.apply(&node, &[QUICK], 1, text);
        assert!(!output.contains("is replaced by an empty string"), "{output}");
        fs::write(&path, whole).unwrap();
        first.apply(&node, &[QUICK], 0, "Nothing to do");
        let check = || node.skep(&["check", "--cluster", "--strict"]).out;
        assert!(check().contains(next.0.to_str().unwrap()), "{text}: {}", check());
        revision(&node)
    };
    let replace = |old: &'static str, new: &'static str| {
        move |file: &[u8]| String::from_utf8_lossy(file).replace(old, new).into_bytes()
    };
    let flip = |file: &[u8]| [&file[..90_000], &[!file[90_000]], &file[90_001..]].concat();
    let refused = "1 (2 refused)";
    let cut = |file: &[u8]| file[..file.len() / 2].to_vec();
    assert_eq!(with_content("images/app.tar", &cut, "cannot load"), refused);
    assert_eq!(with_content("images/app.tar", &flip, "cannot load"), refused);
    let latin_1 = |file: &[u8]| [file, b"\n# M\xfcnchen\n"].concat();
    assert_eq!(with_content("compose.yaml", &latin_1, "save it as UTF-8"), "1");
    for (old, new, text, listed) in [
        ("x-skep: {revision: 2}", "", "has no revision", "1"),
        ("revision: 2", "revison: 2", "revison", "1"),
        ("revision: 2", "revision: 2.1", "a whole number", "1"),
        ("revision: 2", "revision: 1", "with other files", "1 (1 refused)"),
        ("revision: 2}", "revision: 0}", "a whole number", "1"),
        ("name: shop", "", "has no project name", "1"),
        ("services:", "services: [", "compose.yaml", "1"),
        ("file: config", "file: absent", "absent", "1"),
        ("sleep 999", "sleep $TIME", "for the variable TIME", "1"),
    ] {
        assert_eq!(with_content("compose.yaml", &replace(old, new), text), listed, "{new}");
    }
    let sums = "sha256sum compose.yaml config secret images/* >SHA256SUMS";
    run_checked(Command::new("sh").args(["-c", sums]).current_dir(&next.0));
    let outdated = |_: &[u8]| b"c1 ".to_vec();
    assert_eq!(with_content("config", &outdated, "config has another checksum"), refused);
    assert_eq!(with_content("SHA256SUMS", &|_| Vec::new(), "is not listed"), refused);
    assert_eq!(task_id(&node, "shop_web"), task);
    assert_eq!(node.ok(&["run", "--rm", "app", "sh", "-c", "echo $V"]), "1", "the tag");
    next.apply(&node, &[QUICK], 0, "runs revision 2");
    assert_eq!(revision(&node), "2");
}

#[test]
fn a_change_without_a_new_number_fails_the_check() {
    let node = Node::swarm();
    node.load_busybox("app:latest");
    let check = || node.skep(&["check", "--cluster", "--strict"]).out;
    let first = Folder::new(&node, 1, WEB);
    first.apply(&node, &[QUICK], 0, "runs revision 1");
    let first = first.with_image(&node, 1);
    first.apply(&node, &[QUICK], 1, "with other files");
    assert_eq!(revision(&node), "1", "the copy only adds an archive");

    fs::write(first.0.join("config"), "edited").unwrap();
    first.apply(&node, &[QUICK], 1, "with other files");
    let host = node.ok(&["node", "ls", "--format", "{{.Hostname}}"]);
    let alarm = format!("{} on {host} differs from revision 1", first.0.display());
    assert!(check().contains(&alarm), "{}", check());
    let second = Folder::new(&node, 2, WEB);
    second.apply(&node, &[QUICK], 0, "runs revision 2");
    assert!(!check().contains("differs from"), "{}", check());

    // Nobody types `--retry` at a site: the alarm ends when its own folder is good again.
    fs::write(second.0.join("config"), "edited").unwrap();
    second.apply(&node, &[QUICK], 1, "with other files");
    first.apply(&node, &[QUICK], 0, "Nothing to do");
    assert_eq!(revision(&node), "2 (2 refused)");
    Folder::new(&node, 2, WEB).apply(&node, &[QUICK], 0, "Nothing to do");
    assert_eq!(revision(&node), "2");
}

#[test]
fn each_run_replaces_the_result_of_its_folder() {
    let node = Node::swarm();
    node.load_busybox("app:latest");
    let alarms = || {
        let report = node.skep(&["check", "--cluster", "--strict"]).out;
        Vec::from_iter(report.lines().filter(|it| it.contains("was refused")).map(str::to_owned))
    };
    let [old, current] = [1, 2].map(|number| Folder::new(&node, number, WEB));
    current.apply(&node, &[QUICK], 0, "runs revision 2");
    old.edit("name: shop", "nme: shop");
    old.apply(&node, &[QUICK], 1, "nme");
    current.edit("name: shop", "name: shpo");
    current.apply(&node, &[QUICK], 1, "has deployed project shop, and would now start the new");
    assert_eq!((alarms().len(), list(&node, "service")), (2, "web".to_owned()));
    old.edit("nme: shop", "name: shop");
    old.apply(&node, &[QUICK], 0, "Nothing to do");
    assert!(matches!(&alarms()[..], [only] if only.contains("revision-2")), "{:?}", alarms());
    current.apply(&node, &[QUICK, "--trust-folder"], 0, "Project shpo runs revision 2");
    assert_eq!(alarms(), [""; 0]);

    let removed = Folder::new(&node, 3, " [");
    removed.apply(&node, &[QUICK], 1, "compose.yaml");
    fs::remove_dir_all(&removed.0).unwrap();
    assert!(alarms()[0].contains("--retry"), "{:?}", alarms());
    old.apply(&node, &["--retry"], 0, "Nothing to do");
    assert_eq!(alarms(), [""; 0]);
}

#[test]
fn a_site_has_its_own_values_and_a_dry_run_changes_nothing() {
    let node = Node::swarm();
    node.load_busybox("app:latest");
    let services = "\n  web: {<<: *app, environment: ['WORDS=$SHARED $SITE']}";
    let [first, second] = [1, 2].map(|number| Folder::new(&node, number, services));
    fs::write(first.0.join(".env"), "SHARED=one\nSITE=default").unwrap();
    fs::write(second.0.join(".env"), "SHARED=two\nSITE=default").unwrap();
    fs::write(node.dir.join("site.env"), "SITE=harbour").unwrap();
    let run = |folder: &Folder, flags: &str| {
        let line =
            format!("compose --env-file site.env update --from {} {flags}", folder.0.display());
        let output = run_in(&node, &node.dir, &line);
        assert_eq!(output.code, 0, "{output:?}");
        output.out
    };
    assert!(run(&first, "--dry-run").contains("Would apply revision 1"));
    assert_eq!([list(&node, "service"), list(&node, "network")], ["", ""]);
    run(&first, QUICK);
    let preview = run(&second, "--dry-run");
    assert!(preview.contains("Would apply revision 2") && preview.contains("web"), "{preview}");
    assert_eq!([revision(&node), exec(&node, "web", "echo $WORDS")], ["1", "one harbour"]);
    run(&second, QUICK);
    assert_eq!(exec(&node, "web", "echo $WORDS"), "two harbour");
    fs::write(node.dir.join("site.env"), "SITE=market").unwrap();
    run(&second, "--dry-run");
    run(&second, QUICK);
    assert_eq!([revision(&node), exec(&node, "web", "echo $WORDS")], ["2", "two harbour"]);
    assert!(
        run_in(&node, &second.0, "compose --env-file config update --from .")
            .err
            .contains("outside")
    );
}

#[test]
fn a_revision_that_lacks_the_variables_of_the_running_one_is_refused() {
    let node = Node::swarm();
    node.load_busybox("app:latest");
    let services = "\n  web: {<<: *app, environment: ['WORD=${WORD:-default}']}";
    let [first, second, third] = [1, 2, 3].map(|number| Folder::new(&node, number, services));
    fs::write(first.0.join(".env"), "WORD=needed").unwrap();
    first.apply(&node, &[QUICK], 0, "runs revision 1");
    assert_eq!(run_in(&node, &first.0, "compose backup ../backup").code, 0);

    let refusal = second.apply(&node, &[QUICK], 1, "read .env, but");
    assert_eq!([revision(&node), exec(&node, "web", "echo $WORD")], ["1 (2 refused)", "needed"]);
    let checkout = crate::node::remedies(&refusal).next().unwrap();
    node.ok(&Vec::from_iter(checkout.split(' ')));
    second.apply(&node, &[QUICK], 0, "runs revision 2");
    assert_eq!(exec(&node, "web", "echo $WORD"), "needed");
    fs::remove_file(second.0.join(".env")).unwrap();
    let output = run_in(&node, &second.0, "compose backup ../backup");
    assert!(output.code == 1 && output.err.contains("read .env, but"), "{output:?}");

    // A site that nobody attends empties the file with a comment.
    fs::write(third.0.join(".env"), "# No variables.").unwrap();
    third.apply(&node, &[QUICK], 0, "runs revision 3");
    assert_eq!(exec(&node, "web", "echo $WORD"), "default");
    assert_eq!(run_in(&node, &third.0, "compose backup ../backup").code, 0);
}

/// A migration that appends its number to the data and then runs `rest`, and a `web` that needs it.
fn with_migration(node: &Node, number: u32, rest: &str) -> Folder {
    let services = format!(
        "
  web:
    <<: *app
    configs: [config]
    secrets: [secret]
    volumes: ['data:/data']
    depends_on: {{job: {{condition: service_completed_successfully}}}}
  job:
    image: app
    volumes: ['data:/data']
    command: sh -c 'echo {number} >/data/schema; {rest}'
  side{number}: *app"
    );
    Folder::new(node, number, &services)
}

fn start_with_standby(cluster: &Cluster) -> Folder {
    let node = &cluster.nodes[0];
    let first = with_migration(node, 1, "").with_image(node, 1);
    first.apply(node, &[QUICK], 0, "runs revision 1");
    node.ok(&["volume", "standby", "add", "--interval=1h", "--max-pause=20s", "shop_data"]);
    exec(node, "web", "echo row >/data/rows");
    first
}

#[track_caller]
fn assert_runs(node: &Node, number: u32) {
    let state = exec(node, "web", "cat /config /run/secrets/secret /data/schema /data/rows");
    assert_eq!(state, format!("c{number} s{number} {number} row"));
    assert_eq!(list(node, "service"), format!("job side{number} web"));
    node.wait_running(&format!("shop_side{number}"), 1);
}

#[test]
fn a_failure_on_data_is_restored_or_waits_for_a_newer_revision() {
    let cluster = Cluster::swarm(&["worker"]);
    let node = &cluster.nodes[0];
    let first = start_with_standby(&cluster);
    let harmful = with_migration(node, 2, "echo lost >/data/rows; exit 1");
    harmful.apply(node, &[QUICK, RESTORING], 1, "revision 2 has failed, and shop runs revision 1");
    let check = node.fails(&["check", "--cluster", "--strict"]).out;
    assert!(check.contains("--from DIR --restore-data --retry"), "{check}");
    assert_runs(node, 1);

    with_migration(node, 3, "exit 1").apply(node, &[QUICK], 1, "Revision 3 is unfinished");
    let choices = first.apply(node, &[QUICK, RESTORING], 1, "Revision 3 is unfinished");
    assert!(choices.contains("--restore-data --retry"), "{choices}");
    assert_eq!(revision(node), "1 (3 unfinished)");
    assert!(node.fails(&["compose", "-p", "shop", "update"]).err.contains("is unfinished"));
    let last = with_migration(node, 4, "exit 1").apply(node, &[QUICK, RESTORING], 1, "unfinished");
    let commands = Vec::from_iter(last.lines().filter_map(|it| it.strip_prefix("  skep ")));
    let restore =
        commands.iter().find(|it| it.ends_with("--rollback --restore-data")).expect(&last);
    let output = node.skep(&Vec::from_iter(restore.split(' ').chain(QUICK.split(' '))));
    assert!(
        output.code == 0 && output.err.contains("'skep volume restore shop_data --at"),
        "{output:?}"
    );
    assert_runs(node, 1);

    with_migration(node, 5, "exit 1").apply(node, &[QUICK], 1, "is unfinished");
    with_migration(node, 6, "").apply(node, &[QUICK], 0, "runs revision 6");
    assert_runs(node, 6);
}

#[test]
fn restore_data_never_migrates_the_only_copy() {
    let node = Node::swarm();
    with_migration(&node, 1, "").with_image(&node, 1).apply(&node, &[QUICK], 0, "runs revision 1");
    let broken = with_migration(&node, 2, "exit 1");
    broken.apply(&node, &[QUICK], 1, "has no restore point");
    let choices = broken.apply(&node, &[QUICK, RESTORING], 1, "a retry cannot use --restore-data");
    let retry = choices.lines().find(|line| line.ends_with("--retry")).expect(&choices);
    assert!(!retry.contains(RESTORING), "{choices}");
    let next = with_migration(&node, 3, "");
    next.apply(&node, &[QUICK, RESTORING], 1, "needs a current standby");
    next.apply(&node, &[QUICK], 0, "runs revision 3");
}

/// The standby has no round of its own for an hour.
#[test]
fn a_failover_after_a_revision_or_its_rollback_has_the_matching_data() {
    for (rest, code, number) in [("", 0, 2), ("echo lost >/data/rows; exit 1", 1, 1)] {
        let cluster = Cluster::swarm(&["worker"]);
        let node = &cluster.nodes[0];
        start_with_standby(&cluster);
        let text = format!("runs revision {number}");
        with_migration(node, 2, rest).apply(node, &[QUICK, RESTORING], code, &text);
        let copy = cluster.nodes.iter().map(|it| it.data_root().join("volumes/_standby"));
        let script = "cat $(find \"$@\" -name schema -o -name rows 2>/dev/null | sort)";
        let files = run_checked(Command::new("sh").args(["-c", script, "sh"]).args(copy));
        let files = String::from_utf8_lossy_owned(files.stdout);
        assert_eq!(Vec::from_iter(files.split_whitespace()), ["row", &number.to_string()]);
        // The extra round must not displace the points that outlast the history's size limit.
        let history = node.ok(&["volume", "history", "shop_data"]);
        assert_eq!(history.matches("update").count(), 1, "{history}");
    }
}

#[test]
fn a_rollback_waits_neither_for_the_failed_service_nor_for_a_failed_job() {
    let cluster = Cluster::swarm(&["worker"]);
    let node = &cluster.nodes[0];
    start_with_standby(&cluster);
    let once = "test ! -e /data/done && touch /data/done";
    with_migration(node, 2, once).apply(node, &[QUICK, RESTORING], 0, "runs revision 2");
    with_migration(node, 3, "exit 1").apply(node, &[QUICK], 1, "is unfinished");
    let crashing = with_migration(node, 4, "exit 1");
    crashing.edit("side4: *app", "side4: *app\n  side2: {<<: *app, command: 'false'}");
    crashing.apply(node, &[PATIENT], 1, "is unfinished");

    let line = "compose -p shop update --rollback --restore-data --monitor 1 --wait-timeout 60";
    let output = node.skep(&Vec::from_iter(line.split(' '))).err;
    assert!(output.contains("the previous revision fails too: service shop_job"), "{output}");
    assert!(!output.contains("--wait-timeout"), "{output}");
}

/// Forwards a command's requests to the daemon, until the write with a given number. From then on the
/// command reaches nothing, as if it had died there.
struct DyingLink {
    path: PathBuf,
    writes_left: Arc<AtomicUsize>,
}

impl DyingLink {
    fn new(node: &Node) -> Self {
        let (path, daemon) = (node.dir.join("link.sock"), node.socket());
        let (listener, writes_left) =
            (UnixListener::bind(&path).unwrap(), Arc::<AtomicUsize>::default());
        let shared = Arc::clone(&writes_left);
        std::thread::spawn(move || {
            for client in listener.incoming().map_while(Result::ok) {
                let (daemon, shared) = (daemon.clone(), Arc::clone(&shared));
                std::thread::spawn(move || Self::forward(client, &daemon, &shared));
            }
        });
        Self { path, writes_left }
    }

    fn forward(mut client: UnixStream, daemon: &Path, writes_left: &AtomicUsize) {
        let mut daemon = UnixStream::connect(daemon).unwrap();
        let (mut from, mut to) = (daemon.try_clone().unwrap(), client.try_clone().unwrap());
        std::thread::spawn(move || {
            let copied = std::io::copy(&mut from, &mut to);
            copied.and(to.shutdown(Shutdown::Write)).is_ok()
        });
        let mut buffer = vec![0; 1 << 16];
        while let Ok(length @ 1..) = client.read(&mut buffer) {
            let text = String::from_utf8_lossy(&buffer[..length.min(100)]);
            let is_query =
                ["/check", "/deploy-plan", "/compare"].iter().any(|it| text.contains(it));
            if (text.starts_with("POST /") || text.starts_with("DELETE /")) && !is_query {
                let left = writes_left.load(Ordering::SeqCst).saturating_sub(1);
                writes_left.store(left, Ordering::SeqCst);
            }
            let is_alive = writes_left.load(Ordering::SeqCst) > 0;
            if is_alive && daemon.write_all(&buffer[..length]).is_err() {
                break;
            }
        }
        daemon.shutdown(Shutdown::Both).unwrap_or_default();
    }

    /// Kills the command before its write with this number, from 1. Returns false if it has fewer.
    fn kill_at(&self, write: usize, mut command: Command, node: &Node) -> bool {
        self.writes_left.store(write, Ordering::SeqCst);
        command.env("SKEP_HOST", format!("unix://{}", self.path.display()));
        let mut child = command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
        let is_cut = || self.writes_left.load(Ordering::SeqCst) == 0;
        node.wait("the write", || (is_cut() || child.try_wait().unwrap().is_some()).then_some(()));
        child.kill().unwrap();
        child.wait().unwrap();
        is_cut()
    }
}

/// The command writes only until the leader has its plan. The next run has the first folder, as a fresh
/// card would.
#[test]
fn a_revision_whose_command_dies_at_any_write_ends_whole() {
    let cluster = Cluster::swarm(&["worker"]);
    let node = &cluster.nodes[0];
    let (first, link) = (start_with_standby(&cluster), DyingLink::new(node));
    let mut current = 1;
    for (write, number) in (1..).zip(2..) {
        let command = with_migration(node, number, "").command(node, &[QUICK, RESTORING]);
        let is_killed = link.kill_at(write, command, node);
        first.apply(node, &[QUICK, RESTORING], 0, "Nothing to do");
        let summary = revision(node);
        if summary != current.to_string() || !is_killed {
            current = number;
        }
        assert_eq!(summary, current.to_string());
        assert_runs(node, current);
        if !is_killed {
            return assert!(write > 3, "{write} writes");
        }
    }
}

#[test]
fn all_managers_run_at_once_and_the_loss_of_one_stops_nothing() {
    let cluster = Cluster::swarm(&["manager", "manager"]);
    let nodes = &cluster.nodes;
    nodes[0].ok(&["node", "update", "--availability", "pause", &cluster.id(2)]);
    for number in [1, 2] {
        let folder = Folder::new(&nodes[0], number, WEB).with_image(&nodes[0], number);
        let spawn = |node| {
            let mut command = folder.command(node, &[QUICK]);
            command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
        };
        let children = Vec::from_iter(nodes.iter().map(spawn));
        let ended = children.into_iter().map(|it| it.wait_with_output().unwrap());
        let outputs = Vec::from_iter(ended.map(CommandOutput::from_output));
        assert!(outputs.iter().all(|it| it.code == 0), "{outputs:?}");
        assert_eq!(web(&nodes[0]), format!("c{number} s{number} v{number}"));
    }

    // Each node applies an archive whose image it may have fetched, or loaded, before.
    for (number, node) in (3..).zip(nodes) {
        let folder = Folder::new(node, number, WEB).with_image(node, 2);
        assert!(!folder.apply(node, &[QUICK], 0, "runs revision").contains("Pulling"));
    }

    // The submitting node is cut off, and its command reports the result when it returns.
    let last = Folder::new(&nodes[0], 6, WEB);
    let mut command = last.command(&nodes[2], &["--monitor 5"]);
    let stale = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let config = ["compose", "-p", "shop", "exec", "web", "cat", "/config"];
    nodes[0].wait("revision 6", || nodes[0].skep(&config).out.contains("c6").then_some(()));
    cluster.set_link(2, "down");
    let second = Folder(nodes[0].dir.join("revision-2"));
    second.apply(&nodes[0], &[QUICK], 0, "revision 2 is older than 6");
    cluster.set_link(2, "up");
    assert_eq!(stale.wait_with_output().unwrap().status.code(), Some(0));
    assert_eq!((web(&nodes[0]), revision(&nodes[0])), ("c6 s6 v2".to_owned(), "6".to_owned()));
}

#[test]
fn plain_commands_on_another_manager_keep_the_image_of_a_revision() {
    let cluster = Cluster::swarm(&["manager"]);
    let [first, second] = &cluster.nodes[..] else { panic!("two nodes") };
    let services = format!("{WEB}\n  all: {{<<: *app, deploy: {{mode: global}}}}");
    let folder = |number| Folder::new(first, number, &services).with_image(first, number);
    folder(1).apply(second, &[QUICK], 0, "runs revision 1");
    let newest = folder(2);
    newest.apply(first, &[QUICK], 0, "runs revision 2");

    let update = second.skep(&["compose", "-p", "shop", "update"]).err;
    assert!(update.contains("shop_web: its image was built or loaded"), "{update}");
    first.ok(&["compose", "-p", "shop", "down"]);
    newest.apply(second, &[QUICK], 1, "project shop is down");
    let file = newest.0.join("compose.yaml");
    second.ok(&["compose", "-f", file.to_str().unwrap(), "up", "-d", "--wait"]);
    assert_eq!(web(first), "c2 s2 v2");
}

#[test]
fn the_image_of_a_failed_revision_reaches_no_later_service() {
    let cluster = Cluster::swarm(&["manager"]);
    let [first, second] = &cluster.nodes[..] else { panic!("two nodes") };
    // The second node never gets the first image, so it cannot give the tag back to that.
    first.ok(&["node", "update", "--availability", "pause", &cluster.id(1)]);
    let web = "\n  web: {<<: *app, command: sh -c 'test $$V != 2 && sleep 999'}";
    Folder::new(first, 1, web).with_image(first, 1).apply(first, &[QUICK], 0, "runs revision 1");
    Folder::new(first, 2, web).with_image(first, 2).apply(second, &[PATIENT], 1, "has failed");
    second.fails(&["image", "inspect", "app:latest"]);
    let next = Folder::new(first, 3, &format!("{web}\n  new: *app"));
    next.apply(second, &[QUICK], 0, "runs revision 3");
    assert_eq!(exec(first, "new", "echo $V"), "1");
}

#[test]
fn a_plain_update_takes_a_newer_loaded_image_if_asked() {
    let node = Node::swarm();
    let folder =
        Folder::new(&node, 1, "\n  web: {<<: *app, command: sh -c 'test $$V != 3 && sleep 999'}");
    let folder = folder.with_image(&node, 5);
    folder.apply(&node, &[QUICK], 0, "runs revision 1");
    let update = |version, flags: &str| {
        let archive =
            Folder::new(&node, 9, WEB).with_image(&node, version).0.join("images/app.tar");
        node.ok(&["image", "load", "-i", archive.to_str().unwrap()]);
        let line = format!("compose -p shop update {flags}");
        let output = node.skep(&Vec::from_iter(line.split(' ')));
        (output.code, exec(&node, "web", "echo $V"), output.err)
    };
    for (version, flags, code, runs, text) in [
        (4, "--monitor 1", 0, "5", "--loaded takes a newer one"),
        (4, "--loaded --monitor 1", 0, "4", "Updating service shop_web"),
        (3, "--loaded --monitor 60", 1, "4", "have their previous images"),
        (3, "--loaded --monitor 60", 1, "4", "has failed before"),
        (6, "--loaded --monitor 1", 0, "4", "is not a newer one"),
    ] {
        let result = update(version, flags);
        assert!((result.0, &*result.1) == (code, runs) && result.2.contains(text), "{result:?}");
    }
}
