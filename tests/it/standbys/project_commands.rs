//! `compose standby` and `compose move`.

use crate::data_kinds::KINDS;
use crate::site::{PI1, PI2, PI3, Site};

const WEB: &str = "web: image: plain";
const DB: &str = "db: image: plain, volumes: ['./data:/data']";
const PROXY: &str = "proxy: image: plain, volumes: ['./Caddyfile:/Caddyfile:ro']";
const TIED: &str = "tied: image: plain, volumes: ['logs:/data'], deploy: {placement: {constraints: [node.hostname==pi1]}}";

#[track_caller]
pub(crate) fn assert_has(text: &str, parts: &[&str]) {
    parts.iter().for_each(|part| assert!(text.contains(part), "no {part:?} in: {text}"));
}

impl Site {
    fn copied(&self) -> String {
        let listed = self.run("compose standby ls --format '{{.Node}}:{{.Volumes}}'").out;
        listed.trim().replace(&self.expand("~"), "~")
    }
}

#[test]
fn one_standby_protects_every_kind_of_data_also_after_later_deploys() {
    let mut site = Site::new(2);
    site.run("node promote pi2");
    site.put(PI1, "~/app/Caddyfile", "first");
    site.compose_file(&[DB, PROXY, WEB, TIED]);
    site.run("compose up -d");
    site.run("volume standby add --interval 1s ./data");
    assert_has(&site.problems(), &["project app: no standby copies", "/app/Caddyfile"]);
    assert_has(&site.run("compose up -d").err, &["WARNING: no standby copies"]);
    assert_has(&site.fails("compose standby add --exclude dta"), &["is not a separate mount"]);
    assert_has(
        &site.run("compose standby add").err,
        &["leaves out logs: the constraints of service tied"],
    );
    assert_eq!(
        (site.copied().as_str(), site.problems().as_str()),
        ("pi2:~/app/Caddyfile,~/app/data", "")
    );
    assert_eq!(site.run("compose standby ls --format '{{.Interval}}'").out, "1s\n");

    let kinds = KINDS.map(|kind| kind.definition(kind.source));
    site.compose_file(&[&kinds[..], &[PROXY, WEB].map(String::from)].concat());
    assert_has(&site.run("compose up -d --remove-orphans").err, &["Adding app_image_data_1 to"]);
    site.write_all(PI1, "second");
    site.run("compose stop");
    site.run("compose start");
    let rounds = || site.node().api("/skep/standbys")[0]["LastRound"]["Number"].as_u64().unwrap();
    let start = rounds();
    site.node().wait("two rounds", || (rounds() > start + 1).then_some(()));
    assert_eq!(site.copied(), "pi2:~/app/Caddyfile,~/app/data,~/files,app_data,app_image_data_1");

    crate::daemon::crash_recovery::power_cut(&mut site.cluster.nodes[PI1]);
    site.manager = PI2;
    site.node().wait("the takeover", || (site.try_run("takeover --force").code == 0).then_some(()));
    site.run("compose checkout app");
    site.assert_all_serve(PI2, "second");
    site.wait_on("proxy", PI2);
    assert_eq!(site.read("proxy", "/Caddyfile"), "first");
}

#[test]
fn each_alarm_about_a_projects_standby_names_the_command_that_ends_it() {
    let site = Site::new(2);
    site.compose_file(&[DB, "cache: image: plain, volumes: ['cache:/data']"]);
    assert_has(&site.fails("compose standby add"), &["not deployed"]);
    site.run("compose up -d");
    assert_has(&site.run("compose standby add --exclude cache").err, &["leaves out cache"]);
    site.run("volume standby rm ./data");
    let problem = site.problems();
    assert_has(&problem, &["no standby copies", "compose -p app standby rm"]);
    site.run(&site.remedy(&problem, "compose -p app standby add", "add"));
    assert_eq!((site.copied().as_str(), site.problems().as_str()), ("pi2:~/app/data", ""));
    site.run("compose standby add --include cache");
    assert_eq!(site.copied(), "pi2:~/app/data,app_cache");

    site.compose_file(&[DB, &TIED.replace("tied", "cache").replace("logs", "cache")]);
    site.follow(&site.run("compose up -d").err, "compose -p app standby rm");
    assert_eq!((site.copied().as_str(), site.problems().as_str()), ("pi2:~/app/data", ""));
    site.run("compose standby rm");
    site.run("compose up -d");
    assert_eq!((site.copied().as_str(), site.problems().as_str()), ("", ""));

    let wanted = "{type: bind, source: ./data, target: /data, x-skep: {standby: true}}";
    site.compose_file(&[format!("db: image: plain, volumes: [{wanted}]")]);
    site.run("node update --availability pause pi2");
    site.fails("compose up -d --remove-orphans");
    assert_has(&site.problems(), &["which was never created"]);
    site.run("node update --availability active pi2");
    site.run("compose up -d");
    site.node().wait("the first copy", || site.problems().is_empty().then_some(()));
}

#[test]
fn down_with_volumes_names_the_standby_that_stays() {
    let site = Site::new(2);
    for mounts in ["'data:/data'", "'data:/data', './data:/other'"] {
        site.compose_file(&[format!("db: image: plain, volumes: [{mounts}]")]);
        site.run("compose up -d");
        site.run("compose standby add");
        site.follow(&site.run("compose down --volumes").err, "volume standby rm");
        site.wait_for_output("volume standby ls --format {{.Node}}", "");
    }
}

#[test]
fn a_backup_job_says_where_its_output_is_and_follows_the_data_back() {
    let site = Site::new(2);
    site.compose_file(&[DB]);
    site.run("compose up -d");
    site.run("compose move --force pi2");
    let job = "services: {backup: {image: plain, volumes: ['./data:/data', './out:/out']}}";
    site.put(PI1, "~/app/backup.yaml", job);
    let backup = "compose -f backup.yaml run --rm backup touch /out/archive";
    assert_has(&site.run(backup).err, &["its files in ./out are there", "'skep compose move'"]);
    site.run("compose move --force");
    site.run(backup);
    assert!(site.path(PI1, "~/app/out/archive").exists());
}

#[test]
fn a_project_starts_together_and_moves_as_a_whole() {
    let site = Site::new(3);
    let others = [
        WEB,
        "gateway: image: plain, extra_hosts: ['host:host-gateway']",
        TIED,
        "many: image: plain, scale: 3",
    ];
    site.compose_file(
        &[&KINDS.map(|kind| kind.definition(kind.source))[..], &others.map(String::from)].concat(),
    );
    site.run("compose up -d");
    site.write_all(PI1, "first");
    site.wait_on("web", PI1);
    let spread =
        std::collections::BTreeSet::from_iter(crate::cluster::task_nodes(site.node(), "app_many"));
    assert!(spread.len() > 1, "{spread:?}");

    site.cluster.nodes[PI2].ok(&["volume", "create", "app_data"]);
    std::fs::write(site.path(PI2, "app_data").join("rows"), "other").unwrap();
    let refusal = site.fails("compose move pi2");
    assert_has(&refusal, &["nothing was changed"]);
    site.run(&site.remedy(&refusal, "volume rm", "app_data"));
    assert_has(&site.fails("compose move pi2 </dev/null"), &["nothing was changed"]);
    site.assert_all_serve(PI1, "first");

    let question = site.run("compose move pi2").out;
    assert_has(
        &question,
        &["renamed to NAME.replaced", "  logs stays on pi1", "service gateway may stop working"],
    );
    assert_has(&question, &["  data (", "  ./data ("]);
    site.assert_all_serve(PI2, "first");
    ["web", "gateway"].iter().for_each(|it| site.wait_on(it, PI2));
    let ids = site.run("compose ps -q").out;
    assert_eq!(site.run("compose move pi2").out, "Project app is on pi2\n");
    assert!(!site.run("compose up -d").err.contains("Updating"));
    assert_eq!(site.run("compose ps -q").out, ids);

    site.run("compose standby add --node pi3");
    site.write_all(PI2, "second");
    site.run("compose down");
    site.run("compose move --force pi3");
    site.run("compose up -d");
    site.assert_all_serve(PI3, "second");
}

#[test]
fn a_drained_node_gets_its_project_back_with_the_printed_command() {
    let site = Site::new(2);
    site.compose_file(&[DB, WEB]);
    site.run("compose up -d");
    site.run("compose standby add");
    site.run("compose exec -T db sh -c 'echo row >/data/rows'");
    site.run("node update --availability drain --move-volumes pi1");
    site.wait_on("web", PI2);
    let hint = site.run("node update --availability active pi1").err;
    assert_has(&site.try_run("check --cluster").out, &["'skep compose -p app move pi1'"]);
    site.follow(&hint, "compose -p app move");
    ["db", "web"].iter().for_each(|it| site.wait_on(it, PI1));
    assert_eq!(std::fs::read_to_string(site.path(PI1, "~/app/data/rows")).unwrap(), "row\n");
    assert!(!site.try_run("check --cluster").out.contains("brings it back"));
}

#[test]
fn a_tool_that_mounts_the_parent_folder_joins_no_projects() {
    let mut site = Site::new(2);
    let file = |mount| {
        format!(
            "volumes: {{logs: }}\nservices: {{db: {{image: plain, pull_policy: never, volumes: ['{mount}:/data', 'logs:/logs']}}}}"
        )
    };
    for (folder, mount) in [("app", "../stacks"), ("stacks/a", "./data"), ("stacks/b", "./data")] {
        site.put(PI1, &format!("~/{folder}/compose.yaml"), &file(mount));
        site.folder = folder;
        site.run("compose up -d");
        site.run("compose exec -T db touch /data/row");
    }
    site.run("compose standby add");
    assert_has(&site.fails("compose -p app standby add"), &["contains other projects"]);
    assert_eq!(site.copied(), "pi2:~/stacks/b/data,b_logs");
    site.folder = "stacks/a";
    let nodes = |site: &Site| {
        ["app_db", "a_db", "b_db"]
            .map(|it| crate::cluster::task_nodes(site.node(), it) == [site.cluster.id(PI1)])
    };
    site.run("compose move pi2");
    site.node().wait("only a on pi2", || (nodes(&site) == [true, false, true]).then_some(()));
    site.node().wait("the old files are set aside", || {
        (!site.path(PI1, "~/stacks/a/data").exists()).then_some(())
    });
    site.run("compose move");
    site.node().wait("all on pi1", || (nodes(&site) == [true; 3]).then_some(()));
    assert!(site.path(PI1, "~/stacks/a/data/row").exists());
    assert_eq!(site.problems(), "");
}

#[test]
fn a_move_without_the_file_has_one_name_for_each_service() {
    let site = Site::new(2);
    site.compose_file(&["db: image: plain, volumes: ['./data:/data']"]);
    site.run("compose up -d");
    let moved = site.run("compose -p app move pi2");
    assert_has(&moved.out, &["new containers: db."]);
    assert_has(&moved.err, &["with service db\n"]);
}
