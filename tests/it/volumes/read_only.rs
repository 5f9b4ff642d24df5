//! A node whose card has turned read-only is reported and gets no tasks, and its data can leave it.

use std::fs::{self, File};
use std::process::Command;

use crate::cluster::task_nodes;
use crate::data_kinds::KINDS;
use crate::node::{CommandOutput, Node, run_checked};
use crate::site::{PI1, PI2, PI3, Site};

/// The directories of a node that are on its card: the data root, and the disk behind `~`.
const CARD: [&str; 2] = ["data", "disk"];

pub(crate) fn node_on_card() -> Node {
    Node::start_prepared(&[], |dir| {
        for name in CARD {
            let (image, point) = (dir.join(format!("{name}.img")), dir.join(name));
            File::create(&image).unwrap().set_len(3 << 30).unwrap();
            fs::create_dir(&point).unwrap();
            let script = r#"mkfs.ext4 -qF -J size=4 -E lazy_itable_init=1 "$1" &&
                mount -o loop,errors=remount-ro,noinit_itable "$1" "$2""#;
            run_checked(Command::new("sh").args(["-c", script, "sh"]).args([image, point]));
        }
    })
}

/// Imitates a write error.
fn fail_card(node: &Node) {
    // A busy program has pages that never reach the card.
    for directory in ["data/volumes/app_data/_data", "disk/files"] {
        fs::write(node.dir.join(directory).join("dirty"), [1; 100_000]).unwrap();
    }
    for name in CARD {
        run_checked(Command::new("mount").args(["-o", "remount,abort"]).arg(node.dir.join(name)));
    }
}

/// Checks and mounts the file systems, as a boot does. It uses copies, because the mount namespaces
/// of other nodes keep the failed ones.
fn repair_card(node: &Node) {
    for name in CARD {
        let script = r#"cp --sparse=always "$1" "$1.new" && { e2fsck -fy "$1.new" || [ $? = 1 ]; } &&
            mount -o loop,noinit_itable "$1.new" "$2""#;
        let (image, point) = (node.dir.join(format!("{name}.img")), node.dir.join(name));
        run_checked(Command::new("sh").args(["-c", script, "sh"]).args([image, point]));
    }
}

/// All kinds of data are on pi2, which has a card.
fn site(count: usize) -> Site {
    let nodes = (0..count).map(|n| if n == PI2 { node_on_card() } else { Node::start() });
    let site = Site::from_nodes(nodes.collect()).deploy_all_kinds();
    site.run("compose move pi2");
    site.write_all(PI2, "second");
    site
}

fn containers(site: &Site) -> String {
    site.run("service ps -q --filter desired-state=running app_named app_relative").out
}

/// Checks that a move from pi2 promises no change on its card.
#[track_caller]
fn assert_keeps_old_files(output: &CommandOutput) {
    let text = format!("{}{}", output.out, output.err);
    assert!(text.contains("The old files stay on pi2"), "{text}");
    let promises =
        ["DATE-N on pi2", "the old files on pi2", "become the new standby", "so only pi1"];
    assert!(!promises.iter().any(|it| text.contains(it)), "{text}");
}

#[test]
fn a_read_only_node_is_reported_and_gets_no_new_task() {
    let site = site(2);
    let worker = &site.cluster.nodes[PI2];
    assert_eq!(site.node_problems(), "");
    fail_card(worker);
    let cause = format!("the data root {} is read-only", worker.data_root().display());
    let info = worker.skep(&["info"]).err;
    assert!(info.contains(&cause) && info.contains("skep compose move NODE"), "{info}");
    assert!(worker.fails(&["check"]).out.contains(&cause));
    assert!(site.node_problems().contains("is read-only"));

    site.run("service create -q --name web --replicas 6 skep/hello");
    assert_eq!(task_nodes(site.node(), "web"), vec![site.cluster.id(PI1); 6]);
    site.run("service create -q --name db --mount src=fresh,dst=/data plain");
    let running = site.run("service ps -q db").out;
    let refusal = site.fails("volume move fresh pi2");
    assert!(refusal.contains(&cause), "{refusal}");
    assert_eq!(site.run("service ps -q db").out, running);
    site.run("service create -d --name pinned --constraint node.hostname==pi2 skep/hello");
    site.node().wait("the scheduler names the cause", || {
        let error = site.run("service ps --no-trunc --format {{.Error}} pinned").out;
        error.contains("data root read-only or on an overlay on 1 node").then_some(())
    });
}

#[test]
fn data_is_rescued_from_a_read_only_node() {
    let site = site(2);
    fail_card(&site.cluster.nodes[PI2]);
    let running = containers(&site);
    let refusal = site.fails("compose backup --stop ~/backup");
    assert!(
        refusal.contains("nothing was stopped")
            && refusal.contains("a volume: repeat the backup without --stop"),
        "{refusal}"
    );
    site.run("compose backup ~/backup");
    site.run("volume export -o ~/data.tar app_data");
    assert!(site.fails("volume import --replace -i ~/data.tar app_data").contains("app_data"));
    site.compose_file(&KINDS.map(|kind| kind.definition(kind.source) + ", environment: [A=1]"));
    assert!(site.fails("compose up -d -t 1").contains("nothing was stopped"));
    assert_eq!(containers(&site), running);
    site.assert_all_serve(PI2, "second");

    // This update cannot finish on the node.
    site.run("service update -d --force app_named");
    site.node().wait("the new task is pending", || site.node().tasks("app_named", "pending").pop());
    assert!(site.run("volume move app_data pi1").err.contains("pi2 could not record this move"));
    site.run("compose move pi1");
    site.assert_all_serve(PI1, "second");
    assert_eq!(site.read("named", "/data/dirty").len(), 100_000);
    assert!(!site.node_problems().contains("OUTDATED-COPY"));
    site.write_all(PI1, "third");
    site.run("compose down");
}

#[test]
fn a_rescued_card_that_boots_again_keeps_and_reports_its_old_copy() {
    let mut site = site(2);
    for name in CARD {
        run_checked(Command::new("sync").arg("-f").arg(site.cluster.nodes[PI2].dir.join(name)));
    }
    fail_card(&site.cluster.nodes[PI2]);
    assert_keeps_old_files(&site.run("compose move pi1"));
    site.write_all(PI1, "third");
    site.switch_off(PI2);
    repair_card(&site.cluster.nodes[PI2]);
    site.cluster.nodes[PI1].stop_daemon();
    site.boot(PI2);
    let worker = &site.cluster.nodes[PI2];
    for kind in &KINDS {
        let (container, script) = (format!("app-{}-1", kind.service), "echo late >/data/late");
        let write = || worker.skep(&["exec", &container, "sh", "-c", script]);
        worker.wait("an old task accepts a write", || (write().code == 0).then_some(()));
    }
    site.cluster.nodes[PI1].start_daemon();
    site.cluster.wait_state(PI1, PI2, "ready");
    site.assert_all_serve(PI1, "third");
    let problems = site.service_problems();
    for kind in &KINDS {
        let alarm = format!("service app_{}: a move has left an old copy of", kind.service);
        assert!(problems.contains(&alarm), "{problems}");
    }
    let worker = &site.cluster.nodes[PI2];
    let found = run_checked(Command::new("find").arg(&worker.dir).args(["-name", "late"]));
    assert_eq!(String::from_utf8(found.stdout).unwrap().lines().count(), KINDS.len());

    let export = site.remedy(&problems, "volume export", "app_data");
    site.run(&export.replace("FILE", "~/old.tar"));
    run_checked(Command::new("grep").args(["-qa", "late"]).arg(site.path(PI1, "~/old.tar")));
    let refusal = site.fails("compose move pi2");
    assert!(refusal.contains("skep volume export --node pi2"), "{refusal}");
    // The refusal names the first volume, and the order follows the services' random IDs.
    let (volume, alarm) = if refusal.contains("app_data") {
        ("app_data", "service app_named")
    } else {
        ("app_image_data_1", "service app_image")
    };
    let remove = site.remedy(&refusal, "volume rm", volume);
    site.node().wait("the volume is unused", || (site.try_run(&remove).code == 0).then_some(()));
    site.node().wait("its alarm ends", || (!site.service_problems().contains(alarm)).then_some(()));
    site.run(&site.remedy(&problems, "volume move --cancel", "~/files"));
    let remaining = site.service_problems();
    assert!(
        remaining.contains("app_relative") && !remaining.contains("app_absolute"),
        "{remaining}"
    );
    site.assert_all_serve(PI1, "third");
    site.switch_off(PI2);
    site.run(&site.remedy(&problems, "node rm", "pi2"));
    assert_eq!(site.service_problems(), "");
}

#[test]
fn a_standby_takes_over_from_a_read_only_node_and_no_restore_stops_its_services() {
    let site = site(2);
    site.run("compose standby add --node pi1 --interval 1s --max-pause 20s");
    site.write_all(PI2, "third");
    fail_card(&site.cluster.nodes[PI2]);
    let running = containers(&site);
    let refusal = site.fails("volume restore --at 0s app_data");
    assert!(refusal.contains("read-only"), "{refusal}");
    assert_eq!(containers(&site), running);
    assert_keeps_old_files(&site.run("compose move pi1"));
    site.assert_all_serve(PI1, "third");
}

#[test]
fn a_read_only_manager_is_reported_and_its_data_is_rescued() {
    let mut site = site(3);
    site.run("node promote pi2 pi3");
    site.wait_for_output("node ls --format {{.ManagerStatus}}", "Leader\nReachable\nReachable\n");
    fail_card(&site.cluster.nodes[PI2]);
    for manager in [PI1, PI2, PI3] {
        site.manager = manager;
        assert!(site.node_problems().contains("is read-only"));
    }
    site.manager = PI2;
    site.run("compose -p app move pi1");
    site.manager = PI1;
    site.assert_all_serve(PI1, "second");
}

#[test]
fn a_read_only_sole_manager_refuses_a_move_and_exports_its_data() {
    let site = Site::from_nodes(vec![node_on_card(), Node::start()]).deploy_all_kinds();
    fail_card(site.node());
    let running = containers(&site);
    let refusal = site.fails("compose move pi2");
    assert!(refusal.contains("Read-only file system"), "{refusal}");
    assert_eq!(containers(&site), running);
    site.assert_all_serve(PI1, "first");
    assert!(site.node().skep(&["info"]).err.contains("skep takeover FILE"));
    let folder = site.node().dir.join("rescued");
    site.run(&format!("compose backup {}", folder.display()));
    let saved = run_checked(Command::new("grep").args(["-rhao", "[a-z]*-first"]).arg(folder));
    let saved = String::from_utf8(saved.stdout).unwrap();
    assert!(KINDS.iter().all(|kind| saved.contains(&kind.content("first"))), "{saved}");
    assert!(site.node_problems().contains("is read-only"));
}

#[test]
fn the_read_only_follower_of_two_managers_is_demoted_and_rescued() {
    let site = site(2);
    site.promote_second();
    fail_card(&site.cluster.nodes[PI2]);
    let warning = site.cluster.nodes[PI2].skep(&["info"]).err;
    site.run(&site.remedy(&warning, "node demote", "pi2"));
    site.run("compose move pi1");
    site.assert_all_serve(PI1, "second");
}

#[test]
fn data_is_rescued_from_a_read_only_disk_beside_a_healthy_data_root() {
    let site = site(2);
    let worker = &site.cluster.nodes[PI2];
    run_checked(Command::new("mount").args(["-o", "remount,abort"]).arg(worker.dir.join("disk")));
    let problems = site.node_problems();
    let is_reported = |service| problems.contains(&format!("service app_{service} writes to"));
    assert!(is_reported("absolute") && !is_reported("named"), "{problems}");
    site.run("compose move pi1");
    site.assert_all_serve(PI1, "second");
}
