//! A service continues on its standby copy, and returns to its restore points.

use std::fs;
use std::io::{Read, Write};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

use serde_json::Value;
use skep_model::task::{LEASE, LEASE_MARGIN};

use crate::backups::cluster_file::{path_in, with_passphrase};
use crate::cluster::{Cluster, task_nodes};
use crate::daemon::crash_recovery::power_cut;
use crate::node::{CommandOutput, Node, SKEP, run_checked};
use crate::terminal::Terminal;
use crate::volumes::moves::{
    assert_fails, file, run, try_run, wait_for_writer, writer_on_a_worker,
};

fn standby(manager: &Node) -> Value {
    manager.api("/skep/standbys")[0].clone()
}

/// Waits for the end of a round that begins after this call.
fn wait_for_round(manager: &Node) {
    let number = || standby(manager)["LastRound"]["Number"].as_u64().unwrap_or(0);
    let before = number();
    manager.wait("two rounds", || (number() >= before + 2).then_some(()));
}

fn add(cluster: &Cluster, options: &str) -> CommandOutput {
    run(
        &cluster.nodes[0],
        &format!("volume standby add --node {} {options} --max-pause 20s data", cluster.id(2)),
    )
}

/// A stall can end a lease, so the task may restart more than once.
fn add_with_failover(cluster: &Cluster, delay: &str) -> CommandOutput {
    let starts = || read(&cluster.nodes[1], "data", "log").matches("start").count();
    let before = starts();
    let output = add(cluster, &format!("--interval 1s --failover-after {delay}"));
    cluster.nodes[0].wait("the task restarts with a lease", || {
        (starts() > before && standby(&cluster.nodes[0])["Problem"].is_null()).then_some(())
    });
    output
}

fn wait_for_takeover(cluster: &Cluster) {
    let (manager, expected) = (&cluster.nodes[0], [cluster.id(2)]);
    manager.wait("the task runs on the standby", || {
        (task_nodes(manager, "db") == expected).then_some(())
    });
}

fn read(node: &Node, volume: &str, name: &str) -> String {
    fs::read_to_string(file(node, volume, name)).unwrap_or_default()
}

#[test]
fn a_promotion_loses_only_the_last_writes_and_the_old_node_keeps_them() {
    let mut cluster = writer_on_a_worker();
    let [first, second] = [1, 2].map(|n| cluster.id(n));
    let manager = &cluster.nodes[0];
    assert_fails(manager, "volume standby add dat", "no service stores data in it");
    assert_fails(manager, "volume standby add --interval 1ms data", "between 1s and 168h");
    assert_fails(manager, "volume promote -f data", "has no standby");
    fs::write(file(&cluster.nodes[1], "wal", "row"), "copied").unwrap();
    assert_eq!(add(&cluster, "--interval 1h").out, "data\n");
    let mut repeated =
        Terminal::new(manager, Path::new(SKEP), &["volume", "standby", "add", "data"]);
    repeated.wait_for(" is complete.\r\n");
    assert_eq!(repeated.read_to_end(), "");
    assert_eq!(
        run(manager, "volume standby ls --format {{.Volumes}}:{{.State}}").out,
        "data,wal:Current\n"
    );
    fs::write(file(&cluster.nodes[1], "wal", "row"), "newer").unwrap();

    power_cut(&mut cluster.nodes[1]);
    cluster.wait_state(0, 1, "down");
    let manager = &cluster.nodes[0];
    assert_fails(manager, "volume release -f data", "skep volume promote data");
    let asked = manager.skep_with_input(&["volume", "promote", "wal"], b"n\n");
    assert!(
        asked.code == 1 && asked.out.contains("s old.\nWARNING! Newer writes will be lost"),
        "{asked:?}"
    );
    run(manager, "volume promote -f wal");
    manager.wait("the task starts", || {
        (read(&cluster.nodes[2], "data", "log") == "start\nstart\n").then_some(())
    });
    assert_eq!(read(&cluster.nodes[2], "wal", "row"), "copied");
    assert_fails(manager, "volume promote -f data", "is not complete");

    // The old node boots without a network, and must not resume its task.
    cluster.nodes[1].start_daemon();
    let old = &cluster.nodes[1];
    old.wait("the task waits", || {
        old.api("/skep/tasks").to_string().contains("may have taken over").then_some(())
    });
    cluster.reattach_interface(1);
    let manager = &cluster.nodes[0];
    run_checked(manager.command("ip").args(["neigh", "flush", "all"]));
    manager.wait("the old node is the standby", || {
        (standby(manager)["State"] == "current").then_some(())
    });
    assert_eq!(
        (standby(manager)["NodeID"].as_str(), task_nodes(manager, "db")),
        (Some(&*first), vec![second])
    );
    assert_eq!([read(old, "data", "log"), read(old, "wal", "row")], ["start\n", "newer"]);

    // The way back loses nothing.
    assert_eq!(manager.skep_with_input(&["volume", "promote", "data"], b"y\n").code, 0);
    manager.wait("the task starts", || {
        (read(old, "data", "log") == "start\nstart\nstop\nstart\n").then_some(())
    });
    let aside = old.ok(&["volume", "ls", "-q", "--filter", "name=wal.replaced"]);
    assert_eq!([read(old, "wal", "row"), read(old, &aside, "row")], ["copied", "newer"]);
    run(manager, "volume standby rm -f data");
    let copies = cluster.nodes[2].data_root().join("volumes/_standby");
    manager.wait("the copy is deleted", || {
        (fs::read_dir(&copies).unwrap().count() == 0).then_some(())
    });
}

#[test]
fn a_failover_stops_the_writer_that_is_cut_off_first() {
    let cluster = writer_on_a_worker();
    let [manager, old, new] = &cluster.nodes[..] else { panic!("three nodes") };
    run(manager, "service update -d --no-resolve-image --stop-grace-period 8s db");
    wait_for_writer(&cluster, 1, 2);
    let notice = add_with_failover(&cluster, "10s").err;
    assert!(notice.contains("has had no leader for 5s."), "{notice}");
    assert!(notice.contains("WARNING: a failover takes 13s instead of 10s"), "{notice}");
    wait_for_round(manager);
    // The writer does not finish its shutdown, so it uses its whole grace period.
    fs::write(file(old, "data", "hold"), "").unwrap();
    let cut = Instant::now();
    cluster.set_link(1, "down");
    old.wait("the writer is killed", || old.ok(&["ps", "-q"]).is_empty().then_some(()));
    assert!(cut.elapsed() > Duration::from_secs(10), "{:?}", cut.elapsed());
    wait_for_takeover(&cluster);
    assert!(cut.elapsed() > Duration::from_secs(13), "{:?}", cut.elapsed());
    assert!(read(new, "data", "log").starts_with("start\nstop\n"));
}

#[test]
fn a_writer_with_automatic_failover_outlasts_a_short_outage() {
    let mut cluster = writer_on_a_worker();
    let notice = add_with_failover(&cluster, "15m").err;
    assert!(notice.contains("no leader for 10m0s.") && !notice.contains("WARNING"), "{notice}");
    wait_for_writer(&cluster, 1, 2);
    // Neither the worker nor, after that, the shim alone stops the task.
    for n in [0, 1] {
        cluster.nodes[n].kill_daemon();
        let killed = Instant::now();
        cluster.nodes[2].wait("the end of a short lease", || {
            (killed.elapsed() > (LEASE + LEASE_MARGIN).as_std()).then_some(())
        });
    }
    cluster.nodes[1].start_daemon();
    cluster.nodes[0].start_daemon();
    wait_for_round(&cluster.nodes[0]);
    wait_for_writer(&cluster, 1, 2);
}

#[test]
fn a_read_only_disk_fails_over() {
    let cluster = writer_on_a_worker();
    let manager = &cluster.nodes[0];
    add_with_failover(&cluster, "10s");
    let path = file(&cluster.nodes[1], "wal", "");
    run_checked(manager.command("mount").args(["-o", "bind,ro"]).args([&path, &path]));
    let failover =
        std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| wait_for_takeover(&cluster)));
    run_checked(manager.command("umount").arg("-l").arg(&path));
    failover.unwrap();
}

#[test]
fn an_image_update_gets_a_restore_point_and_a_restore_can_be_undone() {
    let cluster = writer_on_a_worker();
    let [manager, holder, other] = &cluster.nodes[..] else { panic!("three nodes") };
    let point = |reason: &str| {
        let history = run(manager, "volume history --format {{.Time}}={{.Reason}} wal").out;
        history.lines().find_map(|it| Some(it.strip_suffix(reason)?.to_owned())).expect(&history)
    };
    add(&cluster, "--interval 1h");
    let [row, link] = ["row", "twin"].map(|name| file(holder, "wal", name));
    fs::write(&row, "old schema").unwrap();
    fs::hard_link(&row, &link).unwrap();
    cluster.nodes.iter().for_each(|node| drop(run(node, "image tag busybox busybox:2")));
    run(manager, "service update -d --no-resolve-image --image busybox:2 db");
    wait_for_writer(&cluster, 1, 2);
    fs::write(&row, "migrated").unwrap();

    let before_update = point("=before an image update");
    assert_fails(manager, "volume restore -f --at 3d wal", "the oldest restore point is of");
    run(manager, &format!("volume restore -f --at {before_update} wal"));
    assert_eq!(
        (&*read(holder, "wal", "twin"), link.metadata().unwrap().nlink()),
        ("old schema", 2)
    );
    manager.wait("both volumes are restored", || {
        (read(holder, "data", "log") == "start\nstart\n").then_some(())
    });
    run(manager, &format!("volume restore -f --at {} wal", point("=before a restore")));
    assert_eq!(read(holder, "wal", "twin"), "migrated");
    wait_for_writer(&cluster, 1, 3);

    run(manager, &format!("volume restore --at {before_update} --into rescued wal"));
    assert_eq!(read(other, "rescued", "twin"), "old schema");
    assert_fails(other, "volume restore --node self --into rescued wal", "volume rescued exists");
}

#[test]
fn a_standby_that_falls_behind_is_reported_by_every_manager() {
    let mut cluster = writer_on_a_worker();
    run(&cluster.nodes[0], &format!("node promote {}", cluster.id(1)));
    add(&cluster, "--interval 1s --max-age 2s");
    cluster.nodes[2].stop_daemon();
    let follower = &cluster.nodes[1];
    follower.wait("it is behind", || {
        follower.skep(&["volume", "ls", "--cluster"]).out.contains(" (behind, ").then_some(())
    });
    let check = follower.skep(&["check", "--cluster"]);
    assert!(check.out.contains("s old): the copy is behind"), "{check:?}");
    let added = run(follower, "volume standby add data");
    assert!(added.err.contains("WARNING: the standby of data, wal is not being"), "{added:?}");
    let metrics = follower.api_get("/metrics").unwrap();
    let value = |name| {
        metrics.lines().find(|it| it.starts_with(name))?.rsplit(' ').next()?.parse::<f64>().ok()
    };
    assert!(
        value("skep_standby_healthy") == Some(0.0) && value("skep_standby_age") >= Some(2.0),
        "{metrics}"
    );
}

#[test]
fn a_standby_with_an_old_disk_image_is_not_promoted_as_current() {
    let mut cluster = writer_on_a_worker();
    add(&cluster, "--interval 1h");
    let (copies, image) =
        (cluster.nodes[2].data_root().join("volumes/_standby"), cluster.nodes[2].dir.join("image"));
    run_checked(cluster.nodes[2].command("cp").arg("-a").args([&copies, &image]));
    fs::write(file(&cluster.nodes[1], "wal", "row"), "copied").unwrap();
    add(&cluster, "--interval 1s");
    wait_for_round(&cluster.nodes[0]);
    // The new leader sees only rounds that send nothing.
    cluster.nodes[0].kill_daemon();
    cluster.nodes[0].start_daemon();
    wait_for_round(&cluster.nodes[0]);
    power_cut(&mut cluster.nodes[1]);
    cluster.wait_state(0, 1, "down");
    fs::remove_dir_all(&copies).and_then(|()| fs::rename(image, copies)).unwrap();
    let manager = &cluster.nodes[0];
    let mut command = manager.command(SKEP);
    command.args(["volume", "promote", "data"]).stdin(Stdio::piped());
    let mut asking = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    asking.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();

    assert_fails(manager, "volume promote -f data", "older than its last round");
    let status = standby(manager);
    assert!(status["State"] == "behind" && status["CanCopy"] != true, "{status}");

    // The open question has shown the wrong age.
    asking.stdin.take().unwrap().write_all(b"y\n").unwrap();
    let answered = CommandOutput::from_output(asking.wait_with_output().unwrap());
    assert!(answered.code == 1 && answered.err.contains("has fallen behind"), "{answered:?}");
    run(manager, "volume promote -f data");
}

#[test]
fn a_node_that_has_lost_a_volume_fails_over() {
    let cluster = writer_on_a_worker();
    let [_, old, new] = &cluster.nodes[..] else { panic!("three nodes") };
    fs::write(file(old, "wal", "row"), "copied").unwrap();
    add_with_failover(&cluster, "10s");
    fs::rename(old.data_root().join("volumes/wal"), old.dir.join("lost")).unwrap();
    wait_for_takeover(&cluster);
    assert_eq!(read(new, "wal", "row"), "copied");
}

fn with_backup(manager: &Node, command: &str) {
    let args = with_passphrase(manager, &[command, &path_in(manager, "backup")]);
    manager.ok(&args.each_ref().map(String::as_str));
}

/// Waits until the restored manager has found the standby on node `n`.
fn restore(cluster: &Cluster, n: usize) {
    let (manager, id) = (&cluster.nodes[0], cluster.id(n));
    run(manager, "leave --force");
    with_backup(manager, "restore");
    manager.wait("the standby is found", || {
        let is_ready = manager.api(&format!("/nodes/{id}"))["Status"]["State"] == "ready";
        (is_ready && standby(manager)["Problem"].as_str()?.contains("gets no rounds until"))
            .then_some(())
    });
}

#[test]
fn a_standby_that_is_newer_than_the_backup_is_found_and_promoted_without_a_loss() {
    let cluster = writer_on_a_worker();
    let manager = &cluster.nodes[0];
    with_backup(manager, "backup");
    run(manager, "service update -d --no-resolve-image --env-add V=2 db");
    wait_for_writer(&cluster, 1, 2);
    add(&cluster, "--interval 1h");
    restore(&cluster, 2);
    cluster.wait_state(0, 1, "ready");
    fs::write(file(&cluster.nodes[1], "wal", "row"), "newer").unwrap();
    assert_fails(manager, "volume promote -f data", "is held since the swarm was restored");
    run(manager, "service update -d --no-resolve-image --env-add V=2 db");
    run(manager, "volume promote -f data");
    assert_eq!(read(&cluster.nodes[2], "wal", "row"), "newer");
    wait_for_takeover(&cluster);
}

#[test]
fn a_backup_from_before_a_promotion_does_not_bring_back_the_old_files() {
    let mut cluster = writer_on_a_worker();
    let manager = &cluster.nodes[0];
    with_backup(manager, "backup");
    add(&cluster, "--interval 1s");
    run(manager, "volume promote -f data");
    fs::write(file(&cluster.nodes[2], "wal", "row"), "newer").unwrap();
    wait_for_round(manager);
    power_cut(&mut cluster.nodes[2]);
    restore(&cluster, 1);
    let (manager, old) = (&cluster.nodes[0], &cluster.nodes[1]);
    assert_fails(manager, "volume promote -f data", "deploy or update it to start it");
    run(manager, "service update -d --no-resolve-image --force db");
    manager.wait_running("db", 1);
    assert_eq!(read(old, "wal", "row"), "newer");
}

#[test]
fn a_forced_promotion_warns_if_its_last_round_fails() {
    let cluster = writer_on_a_worker();
    add(&cluster, "--interval 1h");
    cluster.set_link(1, "down");
    let output = run(&cluster.nodes[0], "volume promote -f data");
    assert!(output.err.contains("WARNING! Newer writes will be lost"), "{output:?}");
}

#[test]
fn a_promotion_fails_if_a_service_cannot_start_afterwards() {
    let cluster = writer_on_a_worker();
    let manager = &cluster.nodes[0];
    let path = manager.dir.join("settings");
    fs::create_dir(&path).unwrap();
    let mount = format!("type=bind,ro,src={},dst=/settings", path.display());
    run(manager, &format!("service update -d --no-resolve-image --mount-add {mount} db"));
    wait_for_writer(&cluster, 1, 2);
    add(&cluster, "--interval 1h");
    fs::remove_dir(path).unwrap();
    assert_fails(manager, "volume promote -f data", "service db has not started: ");
}

#[test]
fn a_restore_creates_deleted_binds_and_leaves_a_newer_member_alone() {
    let cluster = Cluster::swarm(&["worker"]);
    let manager = &cluster.nodes[0];
    let path = |name: &str| manager.dir.join("app").join(name).display().to_string();
    let (files, members) = (["db/row", "single", "added/row"].map(path), ["db", "single", "added"]);
    ["db", "added"].iter().for_each(|it| fs::create_dir_all(path(it)).unwrap());
    files.iter().for_each(|it| fs::write(it, "kept").unwrap());
    let deploy = |members: &[&str]| {
        let mounts = Vec::from_iter(members.iter().map(|it| format!("./{it}:/{it}")));
        let text = format!("services: {{db: {{image: skep/hello, volumes: {mounts:?}}}}}");
        fs::write(path("compose.yaml"), text).unwrap();
        run(manager, &format!("compose -f {} up -d", path("compose.yaml")));
    };
    let db = path("db");
    deploy(&members[..2]);
    run(manager, &format!("volume standby add --interval 1s --max-pause 20s {db}"));
    let point = manager.ok(&["volume", "history", "--format", "{{.Time}}", &db]);
    deploy(&members);
    wait_for_round(manager);
    assert!(run(manager, &format!("volume export {}", files[1])).out.contains("kept"));
    assert_fails(manager, &format!("volume import --replace -i /dev/null {db}"), "in use by task");

    fs::remove_dir_all(&db).and_then(|()| fs::remove_file(&files[1])).unwrap();
    let restored = run(manager, &format!("volume restore -f --at {point} {db}"));
    assert!(restored.err.contains("stays as it is"), "{restored:?}");
    assert_eq!(files.map(|it| fs::read_to_string(it).unwrap()), ["kept"; 3]);
}

#[test]
fn a_promotion_notices_a_deleted_bind_before_the_next_round() {
    let cluster = Cluster::swarm(&["worker"]);
    let manager = &cluster.nodes[0];
    let path = |name: &str| manager.dir.join("app").join(name).display().to_string();
    let (db, compose) = (path("db"), format!("compose -f {}", path("compose.yaml")));
    fs::create_dir_all(&db).unwrap();
    fs::write(path("db/row"), "kept").unwrap();
    let services = "services: {db: {image: skep/hello, volumes: [./db:/db]}}";
    fs::write(path("compose.yaml"), services).unwrap();
    run(manager, &format!("{compose} up -d"));
    run(manager, &format!("volume standby add --interval 1h --max-pause 20s {db}"));
    run(manager, &format!("{compose} stop"));

    fs::remove_dir_all(&db).unwrap();
    // The question offers the copy. A switchover would fail.
    let question = try_run(manager, &format!("volume promote {db}")).out;
    assert!(question.contains("Newer writes will be lost"), "{question}");
}
