//! Shutdowns, drains and switchovers lose nothing, and damage on a standby is named.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use crate::budgets::time_budget;
use crate::cluster::task_nodes;
use crate::data_kinds::KINDS;
use crate::node::Node;
use crate::site::{PI1, PI2, PI3, Site};
use crate::volumes::all_kinds::rows::assert_set_aside;

const ADD: &str = "volume standby add --interval 1h --max-pause 20s";
const DRAIN: &str = "node update --availability drain --move-volumes";

/// Saves to a bind source and a volume a second after its stop signal.
const SAVER: &str = "db: image: db, volumes: [./data:/data, logs:/logs], stop_signal: SIGTERM, \
    command: [sh, -c, 'trap \"sleep 1; echo saved >>/data/rows; echo saved >>/logs/rows; exit\" TERM; \
    sleep 1000 & wait']";

impl Site {
    /// Checks that a node has its old files only as a standby copy.
    #[track_caller]
    pub(crate) fn assert_no_spare_copy(&self, n: usize) {
        let volumes = self.cluster.nodes[n].data_root().join("volumes");
        for directory in [self.path(n, "~/"), self.path(n, "~/app"), volumes] {
            for name in fs::read_dir(directory).unwrap().map(|it| it.unwrap().file_name()) {
                let is_spare = ["data", "files", ".skep", ".replaced"]
                    .iter()
                    .any(|it| name.to_str().unwrap().contains(it));
                assert!(!is_spare, "{name:?}");
            }
        }
    }

    /// The files with this name in a node's standby copies.
    pub(crate) fn copies(&self, n: usize, name: &str) -> Vec<PathBuf> {
        let list =
            |path: PathBuf| fs::read_dir(path).into_iter().flatten().map(|it| it.unwrap().path());
        let members = list(self.cluster.nodes[n].data_root().join("volumes/_standby"))
            .flat_map(|it| list(it.join("data")));
        members.map(|it| it.join("_data").join(name)).filter(|it| it.exists()).collect()
    }

    fn newest_point(&self, data: &str) -> String {
        self.run(&format!("volume history -q {data}")).out.lines().next().unwrap().to_owned()
    }

    fn up(&self, service: &str) {
        self.compose_file(&[service]);
        self.run("compose up -d");
    }

    pub(crate) fn shut_down(&self, n: usize) {
        let node = &self.cluster.nodes[n];
        node.ok(&["system", "shutdown"]);
        node.wait("the daemon exits", || node.daemon_has_exited().then_some(()));
    }
}

/// Shuts the holder down, and reads the standby's copy without a manager.
fn shut_down_holder(nodes: usize, managers: usize, holder: usize, standby: usize) -> Site {
    let site = Site::new(nodes);
    (2..=managers).for_each(|n| _ = site.run(&format!("node promote pi{n}")));
    site.up(SAVER);
    if holder != PI1 {
        site.run(&format!("volume move ./data pi{}", holder + 1));
    }
    site.run("compose exec -T db sh -c 'echo old >/data/rows; echo old >/logs/rows'");
    site.run(&format!("{ADD} --node pi{} ./data", standby + 1));
    let start = Instant::now();
    site.shut_down(holder);
    time_budget(start.elapsed(), Duration::from_secs(8));
    for (data, new) in [("~/app/data", "bind"), ("app_logs", "named")] {
        site.cluster.nodes[standby].ok(&[
            "volume",
            "restore",
            "--node",
            "self",
            "--into",
            new,
            &site.expand(data),
        ]);
        assert_eq!(
            fs::read_to_string(site.path(standby, new).join("rows")).unwrap(),
            "old\nsaved\n"
        );
    }
    site
}

#[test]
fn the_only_manager_copies_its_last_writes_at_shutdown() {
    let mut site = shut_down_holder(2, 1, PI1, PI2);
    site.cluster.nodes[PI1].restart_after_exit();
    site.node().wait("the service runs again", || {
        (site.try_run("compose exec -T db cat /data/rows").out == "old\nsaved\n").then_some(())
    });
    site.switch_off(PI2);
    let start = Instant::now();
    site.shut_down(PI1);
    time_budget(start.elapsed(), Duration::from_secs(6));
    let log = site.node().daemon_log();
    assert!(
        log.lines().any(
            |it| it.contains("may lack the last writes") && it.contains("pi2 is not connected")
        ),
        "{log}"
    );
}

#[test]
fn a_worker_copies_its_last_writes_at_shutdown() {
    let site = shut_down_holder(2, 1, PI2, PI1);
    site.run("volume promote ./data");
    site.wait_on("db", PI1);
    assert_eq!(site.read("db", "/data/rows"), "old\nsaved\n");
}

#[test]
fn a_leader_and_a_follower_copy_their_last_writes_at_shutdown() {
    for (managers, holder, standby) in [(2, PI1, PI2), (2, PI2, PI1), (3, PI1, PI3)] {
        shut_down_holder(managers, managers, holder, standby);
    }
}

#[test]
fn the_last_round_outlasts_an_election() {
    let site = Site::new(2);
    site.promote_second();
    site.up(SAVER);
    site.run(&format!("{ADD} ./data"));
    site.cluster.set_link(PI2, "down");
    std::thread::scope(|scope| {
        scope.spawn(|| site.shut_down(PI1));
        site.node().wait_for_log("the host is shutting down");
        // The drop-out lasts longer than the writer takes to stop, and than a round is repeated.
        std::thread::sleep(Duration::from_secs(6));
        site.cluster.set_link(PI2, "up");
    });
    let rows = site.copies(PI2, "rows").into_iter().map(|it| fs::read_to_string(it).unwrap());
    assert_eq!(Vec::from_iter(rows), ["saved\n"; 2], "{}", site.node().daemon_log());
}

fn drain_and_switch_back(site: &mut Site) {
    site.run_for_all(&format!("{ADD} --node pi2 DATA"));
    let points = KINDS.map(|kind| site.newest_point(kind.argument()));
    site.write_all(PI1, "second");
    let inode = |path: &PathBuf| path.metadata().unwrap().ino();
    let original = inode(&site.path(PI1, "app_data").join("rows"));
    let drain = site.run(&format!("{DRAIN} pi1")).err;
    assert!(drain.contains("so only pi2 will have files there"), "{drain}");
    assert!(!drain.contains("WARNING") && !drain.contains("leader"), "{drain}");
    site.assert_all_serve(PI2, "second");
    site.assert_no_spare_copy(PI1);
    assert!(site.copies(PI1, "rows").iter().any(|it| inode(it) == original));
    for standby in site.node().api("/skep/standbys").as_array().unwrap() {
        assert!(
            standby["State"] == "current" && standby["LastRound"]["SentBytes"] == 0,
            "{standby}"
        );
    }
    site.run(&format!("{DRAIN} pi1"));
    site.write_all(PI2, "third");

    site.shut_down(PI1);
    site.cluster.nodes[PI1].restart_after_exit();
    [PI1, PI2].into_iter().for_each(|n| _ = site.cluster.wait_state(PI1, n, "ready"));
    let drained = site.fails("volume move ./data pi1");
    site.run(&site.remedy(&drained, "node update", "pi1"));
    site.run_for_all("volume move DATA pi1");
    site.assert_all_serve(PI1, "third");
    site.assert_no_spare_copy(PI2);
    for (kind, point) in KINDS.iter().zip(points) {
        site.run(&format!("volume restore --at {point} {}", kind.argument()));
    }
    site.assert_all_serve(PI1, "first");
}

#[test]
fn a_drain_switches_to_the_standby_and_keeps_the_history() {
    drain_and_switch_back(&mut Site::with_all_kinds(2));
}

#[test]
fn a_drain_with_two_managers_prefers_the_standby_to_a_third_node() {
    let mut site = Site::with_all_kinds(3);
    site.run("node promote pi2");
    drain_and_switch_back(&mut site);
}

#[test]
fn a_switchover_leaves_the_configuration_and_keeps_links_and_former_members() {
    let site = Site::new(2);
    let kept = ["~/app/app.conf", "~/app/site/index"];
    kept.iter().for_each(|it| site.put(PI1, it, "mine"));
    site.put(PI1, "~/app/single.db", "row");
    let service = |more| {
        format!(
            "db: image: db, volumes: [data:/data, ./app.conf:/app.conf, ./site:/site:ro, ./single.db:/single.db, {more}]"
        )
    };
    site.up(&service("logs:/logs"));
    site.run("compose exec -T db sh -c 'echo old >/logs/rows; echo old >/data/a; busybox ln /data/a /data/b'");
    site.run(&format!("{ADD} app_data"));
    let point = site.newest_point("app_data");
    site.up(&service(""));
    site.run("compose exec -T db sh -c 'echo new >/data/a'");
    for host in ["pi2", "pi1"] {
        site.run(&format!("volume move app_data {host}"));
        assert_eq!(site.read("db", "/data/b /single.db /app.conf"), "new\nrowmine");
        assert_eq!(kept.map(|it| fs::read_to_string(site.path(PI1, it)).unwrap()), ["mine"; 2]);
        assert_eq!(site.path(PI1, "~/app/single.db").exists(), host == "pi1");
    }
    site.assert_no_spare_copy(PI2);
    site.run(&format!("volume restore --at {point} --into former app_logs"));
    assert_eq!(fs::read_to_string(site.path(PI2, "former").join("rows")).unwrap(), "old\n");
    site.run(&format!("volume restore --at {point} app_data"));
    site.wait_on("db", PI1);
    assert_eq!(site.read("db", "/data/b"), "old\n");
}

#[test]
fn a_bind_on_the_mount_of_the_data_root_is_renamed_into_the_copy() {
    let site = Site::new(2);
    let real = site.node().dir.join("real");
    fs::create_dir(&real).unwrap();
    std::os::unix::fs::symlink(&real, site.path(PI1, "~/app/data")).unwrap();
    site.put(PI1, "~/app/data/rows", "old\n");
    let inode = real.join("rows").metadata().unwrap().ino();
    site.up(SAVER);
    site.run(&format!("{ADD} ./data"));
    site.run("volume move ./data pi2");
    assert!(
        !real.exists()
            && site.copies(PI1, "rows").iter().any(|it| it.metadata().unwrap().ino() == inode)
    );
    site.run("compose exec -T db sh -c 'echo new >/data/rows'");
    site.run(&format!("{DRAIN} pi2"));
    assert_eq!(fs::read_to_string(real.join("rows")).unwrap(), "new\nsaved\n");
}

#[test]
fn a_switchover_of_a_stopped_service_reuses_the_old_files() {
    let site = Site::new(2);
    site.up(SAVER);
    site.run(&format!("{ADD} ./data"));
    site.run("compose stop");
    site.run("volume move ./data pi2");
    let entries = fs::read_dir(site.path(PI1, "~/app")).unwrap();
    assert_eq!(Vec::from_iter(entries.map(|it| it.unwrap().file_name())), ["compose.yaml"]);
}

#[test]
fn a_switchover_to_a_copy_that_differs_is_refused_before_anything_stops() {
    let site = Site::new(2);
    site.put(PI1, "~/app/data/table", "intact");
    let written = Instant::now();
    site.up(SAVER);
    // A difference in a file that was just written counts as a write.
    site.node()
        .wait("the file is old", || (written.elapsed() > Duration::from_secs(3)).then_some(()));
    site.run(&format!("{ADD} ./data"));
    let copy = File::options().write(true).open(&site.copies(PI2, "table")[0]).unwrap();
    let modified = copy.metadata().unwrap().modified().unwrap();
    copy.write_all_at(b"broken", 0).and_then(|()| copy.set_modified(modified)).unwrap();
    for command in ["volume promote -f ./data", "volume promote -f ./data", &format!("{DRAIN} pi1")]
    {
        let refusal = site.fails(command);
        assert!(
            refusal.contains("data/table\" differs") && refusal.contains("touch it"),
            "{refusal}"
        );
    }
    assert_eq!(task_nodes(site.node(), "app_db"), [site.cluster.id(PI1)]);
    assert!(!site.path(PI1, "~/app/data/rows").exists(), "the service has stopped");
    site.run("compose exec -T db busybox touch /data/table");
    site.run("volume promote ./data");
    site.wait_on("db", PI2);
    assert_eq!(site.read("db", "/data/table"), "intact");
}

#[test]
fn old_files_that_change_after_the_last_round_are_set_aside() {
    let site = Site::new(2);
    site.up(SAVER);
    site.run(&format!("{ADD} ./data"));
    let mut log = File::create(site.path(PI1, "~/app/data/host.log")).unwrap();
    let notice = std::thread::scope(|scope| {
        let promotion = scope.spawn(|| site.run("volume promote ./data").err);
        while !promotion.is_finished() {
            std::io::Write::write_all(&mut log, b".").unwrap();
            std::thread::park_timeout(Duration::from_millis(5));
        }
        promotion.join().unwrap()
    });
    assert!(
        notice.contains("host.log\" has changed") && notice.contains("keeps its old files"),
        "{notice}"
    );
    site.node()
        .wait("the bind is renamed", || (!site.path(PI1, "~/app/data").exists()).then_some(()));
    assert_eq!(log.metadata().unwrap().nlink(), 1);
    assert!(site.path(PI1, "app_logs").join("rows").exists());
}

#[test]
fn a_damaged_copy_names_its_files_and_needs_an_override() {
    let mut site = Site::with_all_kinds(2);
    site.run_for_all(&format!("{ADD} DATA"));
    site.run_for_all("volume move DATA pi2");
    site.run_for_all(
        "compose exec -T SERVICE sh -c 'echo text >/data/short; echo text >/data/gone'",
    );
    site.shut_down(PI2);
    site.copies(PI1, "short").iter().for_each(|it| fs::write(it, "").unwrap());
    site.copies(PI1, "gone").iter().for_each(|it| fs::remove_file(it).unwrap());
    for kind in &KINDS {
        for command in [&format!("restore --into {}", kind.service), "promote -f"] {
            let command = format!("volume {command} {}", kind.argument());
            let refusal = site.fails(&command);
            let files = format!(
                "\"{0}/short\" has 0 bytes instead of 5, \"{0}/gone\" is missing;",
                site.expand(kind.name)
            );
            assert!(refusal.contains(&files) && refusal.contains("--allow-damaged"), "{refusal}");
            site.run(&format!("{command} --allow-damaged"));
        }
        assert_eq!(
            fs::read_to_string(site.path(PI1, kind.service).join("rows")).unwrap(),
            kind.content("first")
        );
    }
    site.assert_all_serve(PI1, "first");
    site.cluster.nodes[PI2].restart_after_exit();
    assert_set_aside(&site, PI2, "first");
}

#[test]
fn commands_wait_for_a_node_that_reconnects() {
    let mut site = Site::new(2);
    site.up("db: image: db, volumes: [./data:/data]");
    for line in ["volume move ./data pi2", &format!("{ADD} ./data"), "volume move ./data pi1"] {
        let mut pi2 = site.cluster.nodes.remove(PI2);
        pi2.stop_daemon();
        let states = || site.run("node ls --format {{.Status}}").out;
        site.node().wait("the lost session", || states().find("Unknown"));
        std::thread::scope(|scope| {
            let command = scope.spawn(|| site.run(line));
            // The request must arrive while the daemon is away.
            std::thread::sleep(Duration::from_secs(1));
            pi2.start_daemon();
            command.join().unwrap();
        });
        site.cluster.nodes.push(pi2);
    }
    site.wait_on("db", PI1);
}

#[test]
fn a_difference_from_the_copy_stops_even_a_forced_promotion() {
    let site = Site::new(2);
    site.up("db: image: db, volumes: [./data:/data]");
    site.run("compose exec -T db sh -c 'echo one >/data/rows'");
    // A round trusts only the change time of a file that is more than 2 s old.
    std::thread::sleep(Duration::from_millis(3_200));
    site.run(&format!("{ADD} ./data"));
    let copy = File::options().write(true).open(site.copies(PI2, "rows").remove(0)).unwrap();
    let modified = copy.metadata().unwrap().modified().unwrap();
    copy.write_all_at(b"two", 0).and_then(|()| copy.set_modified(modified)).unwrap();
    let refusal = site.fails("volume promote --force ./data");
    site.remedy(&refusal, "volume promote --allow-damaged", "~/app/data");
    let standby = site.node().api("/skep/standbys")[0].take();
    assert_eq!([&standby["ErrorKind"], &standby["ProblemKind"]], ["content-mismatch"; 2]);
    assert_eq!(site.read("db", "/data/rows"), "one\n");
}

#[test]
fn a_drain_keeps_a_single_replica_until_the_next_node_has_its_image() {
    let site = Site::from_nodes(vec![Node::start(), Node::start_on_small_disk(100 << 20)]);
    let (pi2, ballast) =
        (&site.cluster.nodes[PI2], site.cluster.nodes[PI2].data_root().join("full"));
    site.run("node update --availability pause pi2");
    site.up("web: image: plain");
    site.wait_on("web", PI1);
    site.run("compose exec -T web sh -c 'echo original >/name'");
    pi2.ok(&["image", "rm", "db", "plain"]);
    pi2.fill_disk(&ballast);
    site.run("node update --availability active pi2");
    site.run("node update --availability drain pi1");
    let errors = || site.run("service ps --no-trunc --format {{.Error}} app_web").out;
    site.node().wait("a failed pull", || errors().to_lowercase().find("no space left"));
    assert_eq!(site.read("web", "/name"), "original\n");
    fs::remove_file(ballast).unwrap();
    site.wait_on("web", PI2);
}

#[test]
fn a_new_mount_needs_space_and_a_removed_node_has_no_current_copy() {
    let mut site = Site::from_nodes(vec![Node::start(), Node::start_on_small_disk(100 << 20)]);
    site.up("db: image: db, volumes: [./data:/data]");
    site.run(&format!("{ADD} --interval 1s ./data"));
    site.put(PI1, "~/app/cache/large", &"x".repeat(50 << 20));
    site.up("db: image: db, volumes: [./data:/data, ./cache:/cache]");
    let status = |site: &Site| site.run("volume standby ls --format {{.State}}:{{.Problem}}").out;
    let problem = site
        .node()
        .wait("the refusal", || Some(status(&site)).filter(|it| it.contains("has only")));
    assert!(site.copies(PI2, "large").is_empty());
    site.run(&site.remedy(&problem, "volume standby add --exclude", "~/app/cache"));
    site.node().wait("a round", || (status(&site) == "Current:\n").then_some(()));
    site.switch_off(PI2);
    site.run("node rm pi2");
    assert!(status(&site).starts_with("Behind:"));
    assert_eq!(site.node().api("/skep/standbys")[0]["NodeRemoved"], true);
}

#[test]
fn two_managers_move_data_off_a_full_disk() {
    let site = Site::from_nodes(vec![Node::start_on_small_disk(200 << 20), Node::start()]);
    site.run("node promote pi2");
    site.up("db: image: db, volumes: [data:/data]");
    // The history has to keep these bytes, so it does not fit on the full disk.
    site.run("compose exec -T db busybox dd if=/dev/urandom of=/data/rows bs=1M count=2");
    site.run(&format!("{ADD} app_data"));
    site.run("compose exec -T db sh -c 'echo last >/data/rows'");
    site.node().fill_disk(&site.node().data_root().join("ballast"));
    site.put(PI1, "~/large", &"x".repeat(100_000));
    site.run("config create large ~/large");
    let (point, tasks) = (site.newest_point("app_data"), || site.run("service ps -q app_db").out);
    let assert_refused_early = |line: &str| {
        let (before, refusal) = (tasks(), site.fails(line));
        assert!(refusal.contains(" space") && tasks() == before, "{refusal}");
    };
    assert_refused_early(&format!("volume restore --at {point} app_data"));
    let notice = site.run("volume move app_data pi2").err;
    assert!(notice.contains("pi1 becomes the standby later"), "{notice}");
    assert_eq!(site.read("db", "/data/rows"), "last\n");

    fs::remove_file(site.node().data_root().join("ballast")).unwrap();
    site.run("volume standby add --interval 2h app_data");
    let state = || site.run("volume standby ls --format {{.State}}").out;
    site.node().wait("a round", || (state() == "Current\n").then_some(()));
    assert!(site.run("volume history -q app_data").out.contains(&point));
    site.node().fill_disk(&site.node().data_root().join("ballast"));
    site.run("compose exec -T db sh -c 'echo more >/data/rows'");
    assert_refused_early("volume move app_data pi1");
}
