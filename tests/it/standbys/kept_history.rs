//! A promotion without a last round keeps the restore points, or asks before it gives them up.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use super::project_commands::assert_has;
use crate::cluster::address;
use crate::daemon::crash_recovery::power_cut;
use crate::data_kinds::KINDS;
use crate::node::{Node, run_checked};
use crate::site::{PI1, PI2, PI3, Site};

const FAST: &str = "--interval 1s --max-pause 20s";
const SERVICE: &str = "db: image: plain, volumes: [data:/data]";

impl Site {
    /// Begins the promotion of the only standby with this history policy, and does not wait for it.
    pub(crate) fn begin_promotion(&self, policy: &str) {
        let id = self.node().api("/skep/standbys")[0]["ID"].as_str().unwrap().to_owned();
        let url =
            format!("http://skep/skep/standbys/{id}/promote?acceptLoss=true&history={policy}");
        let arguments = ["-sfX", "POST", &url, "--unix-socket"];
        run_checked(Command::new("curl").args(arguments).arg(self.node().socket()));
    }

    /// Waits for the end of a round that begins after this call.
    fn wait_for_new_round(&self) {
        let number = || self.node().api("/skep/standbys")[0]["LastRound"]["Number"].as_u64();
        let before = number().unwrap_or(0);
        self.node().wait("two rounds", || (number() >= Some(before + 2)).then_some(()));
    }

    /// The times of the restore points, oldest first.
    fn point_times(&self) -> Vec<String> {
        self.run("volume history -q app_data").out.lines().rev().map(str::to_owned).collect()
    }

    fn kept_histories(&self, n: usize) -> Vec<PathBuf> {
        let copies = fs::read_dir(self.cluster.nodes[n].data_root().join("volumes/_standby"));
        let kept = copies.into_iter().flatten().map(|it| it.unwrap().path().join("kept"));
        kept.filter(|path| path.exists()).collect()
    }

    fn wait_until_nothing_is_kept(&self, n: usize) {
        let is_deleted = || self.kept_histories(n).is_empty().then_some(());
        self.node().wait("the kept history is deleted", is_deleted);
    }

    fn wait_for_standby_on(&self, n: usize) {
        let expected = format!("pi{}:Current:\n", n + 1);
        self.wait_for_output(
            "volume standby ls --format {{.Node}}:{{.State}}:{{.Problem}}",
            &expected,
        );
    }

    /// Copies the point into a new volume, which node `n` must get. Returns its file `rows`.
    #[track_caller]
    fn rescue(&self, time: &str, volume: &str, n: usize) -> String {
        self.run(&format!("volume restore --at {time} --into {volume} app_data"));
        fs::read_to_string(self.path(n, volume).join("rows")).unwrap()
    }
}

/// Starts `db` on pi2, with a standby on pi3. The file `rows` is only in the first restore point,
/// whose time is returned.
fn with_deleted_file(site: &Site, options: &str) -> String {
    ["pi1", "pi3"]
        .iter()
        .for_each(|it| _ = site.run(&format!("node update --availability pause {it}")));
    site.compose_file(&[SERVICE]);
    site.run("compose up -d");
    ["pi1", "pi3"]
        .iter()
        .for_each(|it| _ = site.run(&format!("node update --availability active {it}")));
    site.run("compose exec -T db sh -c 'echo precious >/data/rows'");
    site.run(&format!("volume standby add --node pi3 {FAST} {options} app_data"));
    fs::remove_file(site.path(PI2, "app_data").join("rows")).unwrap();
    site.wait_for_new_round();
    site.point_times().remove(0)
}

/// pi3 has a small disk, which has room for the data once, but not twice.
fn site_with_small_standby(options: &str) -> (Site, String) {
    let small = Node::start_prepared(&[], |dir| {
        let (image, point) = (dir.join("data.img"), dir.join("data"));
        File::create(&image).unwrap().set_len(1 << 30).unwrap();
        fs::create_dir(&point).unwrap();
        let script =
            r#"mkfs.ext4 -qF -m 0 -J size=4 "$1" && mount -o loop,noinit_itable "$1" "$2""#;
        run_checked(Command::new("sh").args(["-c", script, "sh"]).args([image, point]));
    });
    let site = Site::from_nodes(vec![Node::start(), Node::start(), small]);
    let time = with_deleted_file(&site, options);
    fs::write(site.path(PI2, "app_data").join("large"), vec![1; 24 << 20]).unwrap();
    site.wait_for_new_round();
    // The daemon's reserve takes 64 MiB of what is left.
    let script = r#"sync -f "$1" && free=$(df -B1 --output=avail "$1" | tail -n 1) &&
        fallocate -l $((free - 84 * 1024 * 1024)) "$1/filler""#;
    let root = site.cluster.nodes[PI3].data_root();
    run_checked(Command::new("sh").args(["-c", script, "sh"]).arg(root));
    (site, time)
}

/// The manager is lost, and pi3 starts a new cluster with its copy. Also returns the oldest point.
fn site_with_detached_copy() -> (Site, String) {
    let (mut site, time) = site_with_small_standby("");
    power_cut(&mut site.cluster.nodes[PI1]);
    site.manager = PI3;
    site.run("leave");
    site.run(&format!("init --advertise-addr {}", address(PI3)));
    (site, time)
}

#[test]
fn a_detached_copy_keeps_its_restore_points_beside_a_new_standby() {
    let (mut site, time) = site_with_detached_copy();
    fs::remove_file(site.cluster.nodes[PI3].data_root().join("filler")).unwrap();
    let promoted = site.run("volume promote -f app_data").err;
    let list = site.run("volume standby ls --format {{.State}}:{{.Problem}}").out;
    assert_has(&list, &["Detached:", "only the restore points"]);
    assert_eq!(site.rescue(&time, "rescued", PI3), "precious\n");
    site.fails("volume promote -f app_data");
    assert_has(&site.fails(&format!("volume restore -f --at {time} app_data")), &["--into"]);

    // After a switchover, pi3 has the new standby and the detached restore points.
    site.compose_file(&[SERVICE]);
    site.run("compose up -d");
    let token = site.run("join-token -q worker").out;
    site.manager = PI2;
    site.run("leave");
    site.run("volume rm -f app_data");
    site.run(&format!("join --token {} {}", token.trim(), address(PI3)));
    site.manager = PI3;
    site.cluster.wait_state(PI3, PI2, "ready");
    site.run(&format!("volume standby add {FAST} app_data"));
    site.run("volume promote -f app_data");
    assert_eq!(site.rescue(&time, "again", PI3), "precious\n");
    site.run(&site.remedy(&promoted, "volume standby rm", "app_data"));
    site.wait_for_standby_on(PI3);
}

#[test]
fn a_detached_copy_without_room_for_its_restore_points_needs_the_flag() {
    let (site, _) = site_with_detached_copy();
    assert_has(&site.fails("volume promote -f app_data"), &["--allow-history-loss"]);
    let promoted = site.run("volume promote -f --allow-history-loss app_data").err;
    assert_has(&promoted, &["the restore points of app_data were deleted"]);
    assert_eq!(site.run("volume standby ls --format {{.State}}").out, "");
    assert!(site.path(PI3, "app_data").join("large").exists());
}

#[test]
fn a_deleted_file_can_be_restored_after_each_takeover_and_after_a_switch_back() {
    let mut site = Site::with_all_kinds(2);
    let data = site.path(PI1, "app_data");
    fs::hard_link(data.join("rows"), data.join("link")).unwrap();
    site.run(&format!("compose standby add {FAST}"));
    site.promote_second();
    KINDS.iter().for_each(|kind| fs::remove_file(site.path(PI1, kind.name).join("rows")).unwrap());
    site.wait_for_new_round();
    let times = site.point_times();
    let restore =
        |site: &Site, time: &str| site.run(&format!("volume restore --at {time} app_data"));

    // The old node is dead.
    site.lose(PI1);
    let output = site.run("takeover").out;
    site.run(&site.remedy(&output, "compose checkout", "app"));
    assert_eq!(site.point_times(), times);
    assert!(output.contains("The restore points are kept"), "{output}");
    assert_eq!(site.run("volume history -q --node pi2 ./data").out.lines().count(), times.len());
    site.write_all(PI2, "second");
    assert_eq!(site.rescue(&times[0], "while-dead", PI2), "named-first\n");
    let message = restore(&site, &times[0]).err;
    site.assert_all_serve(PI2, "first");
    let undo = message.split("--at ").last().unwrap().lines().next().unwrap();
    restore(&site, undo);
    site.assert_all_serve(PI2, "second");
    site.wait_for_output("volume standby ls --format {{.State}}", "Incomplete\n");

    // The old node has become the standby.
    site.boot(PI1);
    site.wait_for_standby_on(PI1);
    site.wait_until_nothing_is_kept(PI2);
    assert_eq!(site.rescue(&times[0], "after-return", PI1), "named-first\n");
    restore(&site, &times[0]);
    site.assert_all_serve(PI2, "first");
    assert_eq!(site.path(PI2, "app_data").join("link").metadata().unwrap().nlink(), 2);

    // A second takeover, and a switch back.
    site.write_all(PI2, "third");
    site.wait_for_new_round();
    site.wait_for_output("node ls --format {{.ManagerStatus}}", "Reachable\nLeader\n");
    site.lose(PI2);
    site.run("takeover");
    site.assert_all_serve(PI1, "third");
    assert_eq!(site.rescue(undo, "second-takeover", PI1), KINDS[0].content("second"));
    site.boot(PI2);
    site.wait_for_standby_on(PI2);
    site.run("volume promote app_data");
    site.wait_for_standby_on(PI1);
    restore(&site, &times[0]);
    site.assert_all_serve(PI2, "first");
    [PI1, PI2].into_iter().for_each(|n| site.wait_until_nothing_is_kept(n));
}

#[test]
fn a_new_standby_gets_the_points_if_the_old_node_never_returns() {
    let mut site = Site::new(3);
    let time = with_deleted_file(&site, "");
    site.switch_off(PI2);
    site.run("volume promote -f app_data");
    site.run("node rm pi2");
    assert_eq!(site.rescue(&time, "after-removal", PI3), "precious\n");
    site.run("volume standby add app_data");
    site.wait_for_standby_on(PI1);
    site.wait_until_nothing_is_kept(PI3);
    site.run(&format!("volume restore --at {time} app_data"));
    assert_eq!(site.read("db", "/data/rows"), "precious\n");
}

#[test]
fn kept_points_follow_the_size_limit_and_are_deleted_with_the_standby() {
    let mut site = Site::new(3);
    with_deleted_file(&site, "--failover-after 10s");
    site.wait_for_standby_on(PI3);
    let times = site.point_times();
    site.switch_off(PI2);
    site.wait_on("db", PI3);
    assert_eq!(site.point_times(), times);

    site.run("volume standby add --detach --history-size 1 app_data");
    site.wait_for_output("volume history -q app_data", &format!("{}\n", times.last().unwrap()));
    let logs = site.kept_histories(PI3)[0].join("undo");
    let is_released = || (fs::read_dir(&logs).unwrap().count() == 1).then_some(());
    site.node().wait("the logs are deleted", is_released);

    let question = site.run("volume standby rm app_data").out;
    assert!(question.contains("and the restore points on pi3"), "{question}");
    site.wait_until_nothing_is_kept(PI3);
}

#[test]
fn a_promotion_without_room_for_the_points_asks_first() {
    let (mut site, time) = site_with_small_standby("");
    site.switch_off(PI2);
    let refusal = site.fails("volume promote -f app_data");
    assert!(refusal.contains("only") && refusal.contains("--allow-history-loss"), "{refusal}");
    // The answer covers only the first question.
    let declined = site.try_run("volume promote app_data");
    assert!(declined.out.contains("has to delete the restore points"), "{declined:?}");
    assert_eq!((declined.code, &site.point_times()[0]), (1, &time));
    assert!(site.kept_histories(PI3).is_empty());

    site.run("volume promote app_data <<END\ny\ny\nEND");
    site.wait_on("db", PI3);
    assert!(site.fails("volume history --node self app_data").contains("no restore point"));
}

#[test]
fn a_script_can_give_up_the_points_with_a_flag() {
    let (mut site, _) = site_with_small_standby("");
    site.switch_off(PI2);
    assert!(site.fails("takeover --force").contains("--allow-history-loss"));
    let output = site.run("takeover --force --allow-history-loss");
    assert!(output.err.contains("restore points of app_data were deleted"), "{output:?}");
    site.wait_on("db", PI3);
}

#[test]
fn an_automatic_failover_without_room_proceeds_and_reports_the_lost_points() {
    let (mut site, _) = site_with_small_standby("--failover-after 10s");
    site.wait_for_standby_on(PI3);
    site.switch_off(PI2);
    site.wait_on("db", PI3);
    let notice = "the restore points from before the last promotion are lost";
    let (listing, check) = (site.run("volume standby ls").err, site.try_run("check --cluster").out);
    assert!(listing.contains(notice) && check.contains(notice), "{listing}\n{check}");
    site.follow(&listing, "volume standby add");
    assert!(!site.run("volume standby ls").err.contains(notice));
}

#[test]
fn a_power_cut_while_the_points_are_copied_loses_nothing() {
    let mut site = Site::new(3);
    let time = with_deleted_file(&site, "");
    let large = vec![1; 48 << 20];
    fs::write(site.path(PI2, "app_data").join("large"), &large).unwrap();
    site.wait_for_new_round();
    site.switch_off(PI2);

    site.begin_promotion("require");
    // `Node::wait` polls too slowly to catch the copy.
    let has_begun = (0..60_000).any(|_| {
        std::thread::sleep(Duration::from_millis(1));
        !site.kept_histories(PI3).is_empty()
    });
    assert!(has_begun, "the promotion keeps no history");
    power_cut(&mut site.cluster.nodes[PI3]);
    site.boot(PI3);

    site.wait_on("db", PI3);
    assert!(fs::read(site.path(PI3, "app_data").join("large")).unwrap() == large);
    assert_eq!(site.rescue(&time, "rescued", PI3), "precious\n");
}
