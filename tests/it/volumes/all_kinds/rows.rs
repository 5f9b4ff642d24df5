//! The chores and accidents.

use std::fs;
use std::process::Command;

use crate::cluster::{address, task_nodes};
use crate::daemon::crash_recovery::power_cut;
use crate::data_kinds::{KINDS, Kind};
use crate::node::run_checked;
use crate::site::{PI1, PI2, PI3, Site};
use crate::volumes::data_safety::copy_tree;

const EXPORT: &str = "volume export -o SERVICE.tar DATA";
const ADD_STANDBY: &str = "volume standby add --node pi2 --max-pause 20s DATA";

fn binds() -> impl Iterator<Item = &'static Kind> {
    KINDS.iter().filter(|kind| kind.is_bind())
}

/// Leaves the content `second` on pi2.
fn move_to_worker(site: &Site) {
    site.run_for_all("volume move DATA pi2");
    site.assert_all_serve(PI2, "first");
    site.write_all(PI2, "second");
}

/// Waits until a node has renamed its binds, and checks that it has kept their content.
pub(crate) fn assert_set_aside(site: &Site, n: usize, version: &str) {
    for kind in binds() {
        let path = site.path(n, kind.name);
        site.node().wait(&format!("{} is set aside", kind.name), || (!path.exists()).then_some(()));
        let prefix = format!("{}.replaced-", path.display());
        let siblings = fs::read_dir(path.parent().unwrap()).unwrap().map(|it| it.unwrap().path());
        let aside = siblings.filter(|it| it.to_str().unwrap().starts_with(&prefix));
        let found: Vec<_> = aside.map(|it| fs::read_to_string(it.join("rows")).unwrap()).collect();
        assert_eq!(found, [kind.content(version)]);
    }
}

/// Puts files at the paths on pi1 that the services have left, as a restored project folder does.
fn refill_old_paths(site: &Site) {
    site.node().wait("the old files are gone", || {
        binds().all(|it| !site.path(PI1, it.name).exists()).then_some(())
    });
    binds().for_each(|kind| site.put(PI1, &format!("{}/rows", kind.name), "outdated"));
}

fn delete_all(site: &Site, n: usize) {
    for kind in &KINDS {
        let path = site.path(n, kind.name);
        fs::remove_dir_all(if kind.is_bind() { &path } else { path.parent().unwrap() }).unwrap();
    }
}

/// Imports each export on `host`, and runs the release that `message` or the import recommends.
fn import_and_release(site: &Site, host: &str, message: Option<&str>) {
    for kind in &KINDS {
        let (service, data) = (kind.service, kind.argument());
        let import = site.run(&format!("volume import --node {host} -i {service}.tar {data}"));
        let release = site.remedy(message.unwrap_or(&import.err), "volume release --to", kind.name);
        site.run(&release.replace("NODE", host));
    }
}

pub(crate) fn down_and_up(site: &mut Site) {
    site.run("compose down");
    site.run("compose up -d");
    site.assert_all_serve(PI1, "first");
    move_to_worker(site);
    refill_old_paths(site);
    site.run("compose down");
    assert!(site.fails("compose up -d").contains("the files on this node have no effect"));
    fs::remove_dir_all(site.path(PI1, "~/app/data")).unwrap();
    site.run("compose up -d");
    site.assert_all_serve(PI2, "second");
}

pub(crate) fn move_and_back(site: &mut Site) {
    move_to_worker(site);
    assert_set_aside(site, PI1, "first");
    site.run_for_all("volume move DATA pi1");
    site.assert_all_serve(PI1, "second");
    assert_set_aside(site, PI2, "second");
}

pub(crate) fn drain(site: &mut Site) {
    let warnings = site.run("node update --availability drain pi1").err;
    let verb = "node update --availability drain --move-volumes";
    assert_eq!(warnings.matches(verb).count(), KINDS.len(), "{warnings}");
    site.run(&site.remedy(&warnings, verb, "pi1"));
    site.assert_all_serve(PI2, "first");
    site.write_all(PI2, "second");
    site.run("node update --availability active pi1");
    site.run(&format!("{verb} pi2"));
    site.assert_all_serve(PI1, "second");
}

pub(crate) fn export_and_import(site: &mut Site) {
    move_to_worker(site);
    let listed =
        site.run("volume ls --cluster --binds --filter claimed=true --format {{.Name}}").out;
    assert_eq!(listed, site.expand("~/app/data\n~/files\napp_data\napp_image_data_1\n"));
    site.run_for_all(EXPORT);
    site.write_all(PI2, "third");
    for kind in &KINDS {
        let import = format!("volume import -i {}.tar {}", kind.service, kind.argument());
        let in_use = site.fails(&format!("{import} --replace"));
        let stop = site.remedy(&in_use, "service scale", "SERVICE=0");
        site.run(&stop.replace("SERVICE", &format!("app_{}", kind.service)));
        site.node().wait_running(&format!("app_{}", kind.service), 0);
        let not_empty = site.fails(&import);
        assert!(not_empty.contains("--replace"), "{not_empty}");
        site.run(&format!("{import} --replace"));
    }
    site.run_for_all("service scale -d app_SERVICE=1");
    site.assert_all_serve(PI2, "second");
}

pub(crate) fn promotion(site: &mut Site) {
    site.run_for_all(ADD_STANDBY);
    site.write_all(PI1, "second");
    site.run_for_all("volume promote DATA");
    site.assert_all_serve(PI2, "second");
    site.write_all(PI2, "third");
    site.run_for_all(EXPORT);
    for kind in &KINDS {
        let archive = site.path(PI1, &format!("~/app/{}.tar", kind.service));
        let content = run_checked(Command::new("tar").arg("-xOf").arg(archive)).stdout;
        assert_eq!(String::from_utf8_lossy(&content), kind.content("third"));
    }
    site.assert_no_spare_copy(PI1);
}

pub(crate) fn restore_of_deleted_data(site: &mut Site) {
    site.run_for_all(&format!("{ADD_STANDBY} --interval 1h"));
    site.run_for_all("compose exec -T SERVICE busybox rm /data/rows");
    KINDS.iter().for_each(|kind| fs::remove_dir(site.path(PI1, kind.name)).unwrap());
    for data in KINDS.iter().map(Kind::argument) {
        let points = site.run(&format!("volume history -q {data}")).out;
        site.run(&format!("volume restore --at {} {data}", points.lines().next().unwrap()));
    }
    site.assert_all_serve(PI1, "first");
}

/// A volume loses its identity with its directory, so only a promotion brings it back.
pub(crate) fn promotion_of_deleted_data(site: &mut Site) {
    site.run_for_all(&format!("{ADD_STANDBY} --interval 1h"));
    site.run("compose stop");
    delete_all(site, PI1);
    site.fails("compose start");
    for kind in &KINDS {
        let promote = match kind.is_bind() {
            // The node reports a missing path, and recommends an import.
            true => format!("volume promote {}", kind.argument()),
            false => site.task_remedy(kind, "volume promote"),
        };
        site.run(&format!("{promote} --force"));
    }
    site.assert_all_serve(PI2, "first");
}

pub(crate) fn loss_of_the_promoted_node(site: &mut Site) {
    site.run_for_all(&format!("{ADD_STANDBY} --interval 1s"));
    site.run_for_all("volume promote DATA");
    site.write_all(PI2, "second");
    // pi1 is the standby now. The second round from here begins after the write.
    let rounds = || {
        let all = site.node().api("/skep/standbys");
        [0, 1, 2, 3].map(|n| all[n]["LastRound"]["Number"].as_u64().unwrap_or(0))
    };
    let before = rounds();
    site.node().wait("two rounds", || {
        rounds().iter().zip(before).all(|(now, before)| *now >= before + 2).then_some(())
    });
    refill_old_paths(site);
    site.switch_off(PI2);
    site.run("node rm pi2");
    site.run("compose down");
    let up = site.try_run("compose up -d");
    for kind in &KINDS {
        let service = format!("app_{}", kind.service);
        assert!(task_nodes(site.node(), &service).is_empty(), "{service} runs: {up:?}");
        site.run(&site.remedy(&up.err, "volume promote", kind.name));
    }
    site.run("compose up -d");
    site.assert_all_serve(PI1, "second");
}

pub(crate) fn dead_node_without_a_standby(site: &mut Site) {
    move_to_worker(site);
    site.run_for_all(EXPORT);
    site.switch_off(PI2);
    import_and_release(site, "pi3", None);
    site.assert_all_serve(PI3, "second");
}

pub(crate) fn data_deleted_under_a_stopped_service(site: &mut Site) {
    site.run_for_all(EXPORT);
    site.run("compose stop");
    delete_all(site, PI1);
    site.fails("compose start");
    for kind in &KINDS {
        let import = site.task_remedy(kind, "volume import");
        assert!(!site.path(PI1, kind.name).exists(), "{} was created empty", kind.name);
        site.run(&format!("{import} -i {}.tar", kind.service));
    }
    site.assert_all_serve(PI1, "first");
}

pub(crate) fn mistyped_source(site: &mut Site) {
    site.compose_file(&KINDS.map(|kind| kind.definition(kind.mistyped_source)));
    let refusal = site.fails("compose up -d");
    site.assert_all_serve(PI1, "first");
    // The user insists on empty data, and later corrects the file.
    for kind in &KINDS {
        site.run(&site.remedy(&refusal, "service rm", &format!("app_{}", kind.service)));
    }
    site.run("compose up -d");
    site.run_for_all("compose exec -T SERVICE test ! -e /data/rows");
    site.compose_file(&KINDS.map(|kind| kind.definition(kind.source)));
    site.run("compose up -d");
    site.assert_all_serve(PI1, "first");
}

pub(crate) fn constraint_that_excludes_the_data(site: &mut Site) {
    let constraint = ", deploy: {placement: {constraints: [node.hostname==pi2]}}";
    site.compose_file(&KINDS.map(|kind| kind.definition(kind.source) + constraint));
    let refusal = site.fails("compose up -d");
    site.assert_all_serve(PI1, "first");
    for kind in &KINDS {
        site.run(&site.remedy(&refusal, "volume move", kind.name));
    }
    site.run("compose up -d");
    site.assert_all_serve(PI2, "first");
}

pub(crate) fn old_disk_image_after_a_move(site: &mut Site) {
    let copy_card = |site: &mut Site, from: &str, to: &str| {
        site.switch_off(PI2);
        let dir = site.cluster.nodes[PI2].dir.clone();
        for tree in ["data", "disk"] {
            copy_tree(&dir.join(format!("{tree}{from}")), &dir.join(format!("{tree}{to}")));
        }
        site.cluster.reattach_interface(PI2);
        run_checked(site.node().command("ip").args(["neigh", "flush", "all"]));
        site.cluster.nodes[PI2].start_daemon();
        site.cluster.wait_state(PI1, PI2, "ready");
    };
    move_to_worker(site);
    copy_card(site, "", ".image");
    site.run_for_all("volume move DATA pi1");
    site.write_all(PI1, "third");
    site.run_for_all("volume move DATA pi2");
    site.assert_all_serve(PI2, "third");
    copy_card(site, ".image", "");
    for kind in &KINDS {
        site.run(&site.task_remedy(kind, "volume release --to pi2"));
    }
    site.assert_all_serve(PI2, "second");
}

pub(crate) fn cluster_restore_from_nothing(site: &mut Site) {
    site.cluster.nodes[PI2].ok(&["leave"]);
    site.cluster.wait_state(PI1, PI2, "down");
    site.run("node rm pi2");
    site.put(PI1, "~/app/passphrase", "correct horse battery staple");
    site.run("backup --passphrase-file passphrase cluster.skep");
    site.run_for_all(EXPORT);
    power_cut(&mut site.cluster.nodes[PI1]);
    let files = fs::read_dir(site.path(PI1, "~/app")).unwrap().map(Result::unwrap);
    for file in files.filter(|it| it.path().is_file()) {
        fs::copy(file.path(), site.path(PI2, "~/app").join(file.file_name())).unwrap();
    }

    site.manager = PI2;
    let options = format!("--advertise-addr {} --passphrase-file passphrase", address(PI2));
    site.run(&format!("restore {options} cluster.skep"));
    let status = site.run("restore --status").out;
    site.run(&site.remedy(&status, "node rm", "ID").replace("ID", "pi1"));
    import_and_release(site, "pi2", Some(&site.run("restore --status").out));
    site.assert_all_serve(PI2, "first");
    let status = site.run("restore --status").out;
    assert!(!status.contains("'skep "), "{status}");
}
