//! No service starts on empty data that the user has not chosen, and none gets a second writer.

use std::fs::{self, File};
use std::path::Path;
use std::process::Command;

use super::read_only::node_on_card;
use crate::cluster::task_nodes;
use crate::daemon::crash_recovery::power_cut;
use crate::node::{Node, remedies, run_checked};
use crate::services::lifecycle::task_pid;
use crate::site::{PI1, PI2, PI3, Site};

const OTHER_DISK: &str = "is no longer on the disk that held it on pi2";
const COVERED: &str = "is hidden by a disk that has been mounted over it on pi2";

impl Site {
    /// Mounts a disk at `~/ssd` of pi2 until its next boot. A disk with a new label is empty.
    fn mount_by_hand(&self, label: &str) {
        self.mount_by_hand_at(label, "~/ssd");
    }

    fn mount_by_hand_at(&self, label: &str, mount_point: &str) {
        let node = &self.cluster.nodes[PI2];
        let image = node.dir.join(format!("{label}.img"));
        if !image.exists() {
            File::create(&image).unwrap().set_len(32 << 20).unwrap();
            run_checked(Command::new("mkfs.ext4").arg("-qF").arg(&image));
        }
        if mount_point.starts_with('~') {
            fs::create_dir_all(self.path(PI2, mount_point)).unwrap();
        }
        let mut mount = Command::new("nsenter");
        mount.args(["--mount", "--target", &node.daemon_pid().to_string(), "mount", "-o", "loop"]);
        run_checked(mount.arg(image).arg(self.expand(mount_point)));
    }

    fn reboot(&mut self, n: usize) {
        self.switch_off(n);
        self.boot(n);
    }

    /// Waits until a task of the service has an error with this text, and returns the errors.
    fn wait_for_task_error(&self, service: &str, text: &str) -> String {
        self.node().wait(&format!("{service} reports: {text}"), || {
            let errors =
                self.try_run(&format!("service ps --no-trunc --format {{{{.Error}}}} {service}"));
            errors.out.contains(text).then_some(errors.out)
        })
    }

    /// Waits until a round of the only standby has failed because of the disk.
    fn wait_for_failed_round(&self) {
        self.node().wait("a round is refused", || {
            let standby = &self.node().api("/skep/standbys")[0];
            let names_disk = standby.to_string().contains("the disk that held it");
            (names_disk && standby["CanCopy"] != true).then_some(())
        });
    }

    /// Waits until a file in the container of a service has this content.
    fn wait_for_file(&self, service: &str, path: &str, content: &str) {
        self.wait_for_output(&format!("exec {service} cat {path}"), content);
    }

    fn set_availability(&self, availability: &str, nodes: &str) {
        for node in nodes.split(' ') {
            self.run(&format!("node update --availability {availability} {node}"));
        }
    }
}

#[test]
fn a_disk_that_was_mounted_by_hand_is_awaited_and_its_standby_keeps_the_data() {
    let mut site = Site::new(2);
    site.mount_by_hand("first");
    site.compose_file(&["db: image: db, volumes: ['~/ssd:/data']"]);
    site.run("compose up -d");
    site.wait_on("db", PI2);
    site.run("compose exec -T db sh -c 'echo first >/data/rows; sync'");
    site.run("volume standby add --interval 1s --max-pause 20s ~/ssd");
    site.wait_for_output("volume standby ls --format {{.State}}", "Current\n");

    site.reboot(PI2);
    site.wait_for_task_error("app_db", OTHER_DISK);
    assert!(site.service_problems().contains(OTHER_DISK));
    let states =
        site.run("service ps -f desired-state=running --format {{.CurrentState}} app_db").out;
    assert!(!states.contains("Running"), "{states}");
    site.fails("check --cluster --strict");
    site.wait_for_failed_round();
    let export = site.fails("volume export -o ../ssd.tar ~/ssd");
    assert!(export.contains("no longer on the disk"), "{export}");

    site.mount_by_hand("first");
    site.wait_for_file("app_db", "/data/rows", "first\n");
    site.wait_for_output("volume standby ls --format {{.State}}", "Current\n");

    // The standby still has the data when the disk is gone for good.
    site.reboot(PI2);
    let errors = site.wait_for_task_error("app_db", OTHER_DISK);
    site.run(&site.remedy(&errors, "volume promote", "~/ssd"));
    site.wait_on("db", PI1);
    assert_eq!(site.read("db", "/data/rows"), "first\n");
}

#[test]
fn a_service_waits_for_a_disk_below_its_bind_but_not_for_a_later_stick() {
    let mut site = Site::new(2);
    site.mount_by_hand("first");
    let create = "service create -q --constraint node.hostname==pi2 --name media";
    site.run(&format!("{create} --mount type=bind,src=~/,dst=/data plain"));
    site.run("exec media sh -c 'echo film >/data/ssd/film; sync'");
    site.mount_by_hand_at("stick", "~/usb");

    site.reboot(PI2);
    site.wait_for_task_error("media", OTHER_DISK);
    site.mount_by_hand("first");
    site.wait_for_file("media", "/data/ssd/film", "film\n");

    site.reboot(PI2);
    let errors = site.wait_for_task_error("media", OTHER_DISK);
    site.run(&site.remedy(&errors, "volume accept-disk", "~/ssd"));
    site.wait_for_output("exec media echo runs", "runs\n");
}

#[test]
fn a_bind_waits_for_a_later_disk_below_it_once_a_task_has_seen_it() {
    let mut site = Site::new(2);
    let create = "service create -q --constraint node.hostname==pi2";
    site.run(&format!("{create} --name media --mount type=bind,src=~/,dst=/data,ro plain"));
    site.mount_by_hand("first");
    site.run("service update -q --force media");
    let mount = "type=bind,src=~/,dst=/data,bind-propagation=rslave";
    site.run(&format!("{create} --name follower --mount {mount} plain"));
    site.reboot(PI2);
    site.wait_for_task_error("media", OTHER_DISK);
    site.wait_for_output("exec follower echo runs", "runs\n");
}

#[test]
fn a_standby_offers_no_promotion_for_a_disk_that_it_has_not_copied() {
    let mut site = Site::new(2);
    fs::create_dir_all(site.path(PI2, "~/files")).unwrap();
    site.run(
        "service create -q --constraint node.hostname==pi2 --name media \
         --mount type=bind,src=~/files,dst=/data plain",
    );
    site.run("service update -q --constraint-rm node.hostname==pi2 media");
    site.run("volume standby add --interval 1s --max-pause 20s ~/files");
    site.mount_by_hand_at("first", "~/files/ssd");
    site.run("service update -q --force media");
    site.reboot(PI2);
    site.wait_for_failed_round();
    let standby = site.node().api("/skep/standbys").to_string();
    assert!(standby.contains("accept-disk") && !standby.contains("volume promote"), "{standby}");
}

#[test]
fn a_disk_that_covers_a_running_service_stops_its_export_and_its_next_start() {
    let mut site = Site::new(2);
    let create = "service create -q --constraint node.hostname==pi2";
    site.mount_by_hand_at("first", "~/new");
    site.run(&format!("{create} --name copy --mount type=bind,src=~/new,dst=/data plain"));
    site.run("exec copy sh -c 'echo older >/data/rows; sync'");
    site.run("service rm copy");
    site.put(PI2, "~/ssd/rows", "newer\n");
    site.run(&format!("{create} --name db --mount type=bind,src=~/ssd,dst=/data plain"));

    site.mount_by_hand("first");
    let export = site.fails("volume export -o ../ssd.tar ~/ssd");
    assert!(export.contains("is hidden by a disk"), "{export}");
    let refusal = site.fails("volume accept-disk --node pi2 ~/");
    assert!(refusal.contains("may still write to the former files"), "{refusal}");
    site.run("service update -d --force db");
    site.wait_for_task_error("db", COVERED);
    site.reboot(PI2);
    site.wait_for_file("db", "/data/rows", "newer\n");
}

#[test]
fn a_new_disk_inside_a_bind_does_not_hide_its_files() {
    let mut site = Site::new(2);
    site.put(PI2, "~/files/photos/list", "newer\n");
    site.run(
        "service create -q --constraint node.hostname==pi2 --name media \
         --mount type=bind,src=~/files,dst=/data plain",
    );
    // This disk hides only empty directories.
    fs::create_dir_all(site.path(PI2, "~/files/usb/empty")).unwrap();
    site.mount_by_hand_at("stick", "~/files/usb");
    site.run("volume export -o ../files.tar ~/files");
    site.reboot(PI2);
    site.wait_for_file("media", "/data/photos/list", "newer\n");

    let cover_and_restart = |site: &Site| {
        site.mount_by_hand_at("first", "~/files/photos");
        let export = site.fails("volume export -o ../files.tar ~/files");
        assert!(export.contains("is hidden by a disk"), "{export}");
        site.run("service update -d --force media");
        site.wait_for_task_error("media", COVERED)
    };
    cover_and_restart(&site);
    site.reboot(PI2);
    site.wait_for_file("media", "/data/photos/list", "newer\n");

    let accept = site.remedy(&cover_and_restart(&site), "volume accept-disk", "~/files/photos");
    assert!(site.fails(&accept).contains("may still write"));
    site.run("service scale media=0");
    assert_eq!(site.run(&accept).out, site.expand("~/files/photos\n"));
    site.run("service scale media=1");
    assert_eq!(site.run("exec media ls /data/photos").out, "lost+found\n");
    site.reboot(PI2);
    site.wait_for_task_error("media", OTHER_DISK);
}

#[test]
fn a_disk_does_not_hide_another_disk_or_the_files_of_a_volume() {
    let mut site = Site::new(2);
    site.mount_by_hand("first");
    let volume = |name: &str| site.path(PI2, name).display().to_string();
    for (service, mount, mount_point) in [
        ("stacked", "type=bind,src=~/ssd", "~/ssd".to_owned()),
        ("whole", "src=whole", volume("whole")),
        ("part", "src=part", volume("part") + "/base"),
    ] {
        site.run(&format!(
            "service create -q --constraint node.hostname==pi2 --name {service} \
             --mount {mount},dst=/data plain"
        ));
        site.run(&format!("exec {service} sh -c 'mkdir /data/base; echo row >/data/base/rows'"));
        site.mount_by_hand_at(service, &mount_point);
        site.run(&format!("service update -d --force {service}"));
        let errors = site.wait_for_task_error(service, COVERED);
        let accept = remedies(&errors).find(|it| it.starts_with("volume accept-disk")).unwrap();
        site.run(&format!("service scale {service}=0"));
        site.run(accept);
        site.run(&format!("service scale {service}=1"));
        site.run(&format!("exec {service} sh -c 'test ! -e /data/base/rows && sync'"));
    }
    site.run("service rm part");
    site.node().wait("the removal names the disk", || {
        site.fails("volume rm part").contains("unmount it first").then_some(())
    });

    // After a reboot, only the disk with the older files is mounted.
    site.reboot(PI2);
    site.wait_for_task_error("stacked", OTHER_DISK);
    site.mount_by_hand("first");
    let export = site.fails("volume export -o ../ssd.tar ~/ssd");
    assert!(export.contains("no longer on the disk"), "{export}");
}

#[test]
fn a_restore_refuses_a_full_mount_point_before_it_asks() {
    let site = Site::new(2);
    site.mount_by_hand("first");
    site.compose_file(&["db: image: db, volumes: ['~/ssd:/data']"]);
    site.run("compose up -d");
    site.wait_on("db", PI2);
    site.run("compose exec -T db sh -c 'echo first >/data/rows'");
    site.run("compose backup ../backup");
    site.run("compose down");
    let refusal = site.fails("compose restore ../backup");
    assert!(refusal.contains("is a mount point and is not empty, so nothing was"), "{refusal}");
    site.run("compose up -d");
}

#[test]
fn a_returning_disk_does_not_hide_restored_files() {
    // The disk has the whole bind, or only a directory inside it.
    for (mount_point, hidden) in
        [("~/ssd", "~/ssd/media"), ("~/ssd/media/films", "~/ssd/media/films")]
    {
        let mut site = Site::new(2);
        site.mount_by_hand_at("first", mount_point);
        fs::create_dir_all(site.path(PI2, "~/ssd/media")).unwrap();
        site.run(
            "service create -q --constraint node.hostname==pi2 --name media \
             --mount type=bind,src=~/ssd/media,dst=/data,bind-create-src plain",
        );
        site.run("exec media sh -c 'mkdir -p /data/films; echo saved >/data/films/list'");
        site.run("volume export -o ../media.tar ~/ssd/media");
        site.run("exec media sh -c 'echo wrong >/data/films/list; sync'");
        site.run("service scale media=0");

        site.reboot(PI2);
        site.run("volume import --replace --node pi2 -i ../media.tar ~/ssd/media");
        site.run("service scale media=1");
        assert_eq!(site.run("exec media cat /data/films/list").out, "saved\n");

        site.mount_by_hand_at("first", mount_point);
        site.run("service update -d --force media");
        let errors = site.wait_for_task_error("media", COVERED);
        // The update keeps the old task until the new one is prepared.
        let accept = site.remedy(&errors, "volume accept-disk", hidden);
        assert!(site.fails(&accept).contains("may still write"));
        site.run("service scale media=0");
        site.run(&accept);
        site.run("service scale media=1");
        site.wait_for_file("media", "/data/films/list", "wrong\n");
    }
}

#[test]
fn one_command_accepts_a_swapped_disk_for_every_kind_of_mount() {
    let mut site = Site::new(2);
    site.mount_by_hand("first");
    let create = "service create -q --constraint node.hostname==pi2";
    site.run(&format!(
        "{create} --name agent --mode global --mount type=bind,src=~/ssd,dst=/data plain"
    ));
    site.run("exec agent sh -c 'mkdir /data/device /data/media; echo film >/data/media/film'");
    let options = "volume-opt=type=none,volume-opt=o=bind,volume-opt=device=~/ssd/device";
    site.run(&format!("{create} --name volume --mount src=vol,dst=/data,{options} plain"));
    site.run(&format!(
        "{create} --name reader --mount type=bind,src=~/ssd/media,dst=/data,ro plain"
    ));
    let refusal = site.fails("volume accept-disk --node pi2 ~/ssd");
    assert!(refusal.contains("has not changed"), "{refusal}");

    site.reboot(PI2);
    site.mount_by_hand("second");
    let services = ["agent", "volume", "reader"];
    let [errors, ..] = services.map(|service| site.wait_for_task_error(service, OTHER_DISK));
    let accepted = site.run(&site.remedy(&errors, "volume accept-disk", "~/ssd")).out;
    assert_eq!(accepted, site.expand("~/ssd\n~/ssd/device\n~/ssd/media\n"));
    for service in services {
        site.wait_for_output(&format!("exec {service} echo runs"), "runs\n");
    }
}

#[test]
fn service_create_refuses_to_guess_among_copies_or_to_start_beside_them() {
    let site = Site::new(3);
    for n in [PI1, PI2] {
        site.cluster.nodes[n].ok(&["volume", "create", "data"]);
        fs::write(site.path(n, "data").join("rows"), format!("pi{}\n", n + 1)).unwrap();
    }
    site.wait_for_output("volume ls --cluster --format {{.Node}}", "pi1\npi2\n");
    let create = "service create -q --name db --mount src=data,dst=/data";
    let refusal = site.fails(&format!("{create} plain"));
    let orders = ["has copies on pi1, pi2", "has copies on pi2, pi1"];
    assert!(orders.iter().any(|text| refusal.contains(text)), "{refusal}");
    site.run(&site.remedy(&refusal, "volume release", "data").replace("NODE", "pi2"));

    let on_pi3 = format!("{create} --constraint node.hostname==pi3 plain");
    let refusal = site.fails(&on_pi3);
    assert!(refusal.contains("is on pi2, which the constraints of db exclude"), "{refusal}");
    site.run(&site.remedy(&refusal, "volume move", "data"));
    site.run(&on_pi3);
    site.wait_for_file("db", "/data/rows", "pi2\n");
}

#[test]
fn a_single_replica_of_service_create_stays_with_its_bind_and_its_image_volume() {
    let mut site = Site::new(2);
    site.put(PI2, "~/files/rows", "bind\n");
    fs::create_dir(site.path(PI1, "~/files")).unwrap();
    site.run("service create -q --name bind --mount type=bind,src=~/files,dst=/data plain");
    site.set_availability("pause", "pi1");
    site.run("service create -q --name image db");
    let stateless = [
        ("reader", "--mount type=bind,src=~/files,dst=/data,ro plain"),
        ("scratch", "--mount type=volume,dst=/data db"),
    ];
    for (name, rest) in stateless {
        site.run(&format!("service create -q --name {name} {rest}"));
    }
    site.set_availability("active", "pi1");
    site.run("exec image sh -c 'echo image >/data/rows; sync'");
    site.run("service update -q --force image");
    site.wait_for_file("image", "/data/rows", "image\n");

    site.switch_off(PI2);
    for (name, _) in stateless {
        let has_moved = || task_nodes(site.node(), name).contains(&site.cluster.id(PI1));
        site.node().wait(&format!("{name} fails over"), || has_moved().then_some(()));
    }
    for name in ["bind", "image"] {
        site.wait_for_task_error(name, "is on pi2, which is down");
    }
    site.boot(PI2);
    for name in ["bind", "image"] {
        site.wait_for_file(name, "/data/rows", &format!("{name}\n"));
    }
}

#[test]
fn replicas_with_one_volume_name_fail_over_only_to_a_node_that_has_it() {
    let mut site = Site::new(3);
    site.set_availability("pause", "pi1");
    site.run("service create -q --name web --replicas 2 --mount src=files,dst=/data plain");
    site.set_availability("active", "pi1");
    site.wait_for_output("volume ls --cluster --format {{.Node}}", "pi2\npi3\n");
    let wait_for_both_on = |site: &Site, n: usize| {
        let count = || {
            task_nodes(site.node(), "web")
                .into_iter()
                .filter(|it| *it == site.cluster.id(n))
                .count()
        };
        site.node().wait("both replicas run there", || (count() == 2).then_some(()));
    };
    site.switch_off(PI3);
    wait_for_both_on(&site, PI2);

    site.switch_off(PI2);
    let errors = site.wait_for_task_error("web", "no node that has the volume files");
    site.run(&site.remedy(&errors, "volume create", "files"));
    wait_for_both_on(&site, PI1);
}

#[test]
fn a_writer_to_shared_storage_is_dead_before_its_replacement_starts() {
    let site = Site::new(2);
    site.set_availability("pause", "pi1");
    site.compose_file(&[
        "db: image: plain, volumes: ['~/nas:/data'], x-skep: {shared_binds: true}",
    ]);
    site.run("compose up -d");
    site.set_availability("active", "pi1");
    let version = || site.run("service inspect --format {{.Version.Index}} app_db").out;
    let deployed = version();
    site.run("compose up -d");
    assert_eq!(version(), deployed, "an unchanged deploy writes nothing");

    let task = site.node().wait_running("app_db", 1).remove(0);
    let process = Path::new("/proc").join(task_pid(&task).to_string());
    site.cluster.set_link(PI2, "down");
    let is_replaced = || task_nodes(site.node(), "app_db").contains(&site.cluster.id(PI1));
    site.node().wait("the writer stops", || {
        assert!(!is_replaced() || !process.exists(), "both tasks run at once");
        (!process.exists()).then_some(())
    });
    site.node().wait("the replacement runs", || is_replaced().then_some(()));
}

#[test]
fn data_waits_for_a_manager_after_an_unclean_stop_with_a_file_system_error() {
    let mut site = Site::from_nodes(vec![Node::start(), node_on_card()]);
    let create = "service create -q --constraint node.hostname==pi2";
    site.run(&format!("{create} --name db --mount src=data,dst=/data plain"));
    site.run(&format!("{create} --name web plain"));
    site.wait_for_output("volume ls --cluster --format {{.Generation}}", "1\n");
    let script = r#"mount -o remount,errors=continue "$1" &&
        echo test >"/sys/fs/ext4/$(basename "$(findmnt -no SOURCE "$1")")/trigger_fs_error" &&
        sync -f "$1" "$1/../disk""#;
    let data_root = site.cluster.nodes[PI2].data_root();
    run_checked(Command::new("sh").args(["-c", script, "sh"]).arg(data_root));

    site.cluster.nodes.iter_mut().for_each(power_cut);
    // The mount namespaces of other nodes may keep the originals. No `fsck` resets the record.
    let script = r#"for name in data disk; do
        cp --sparse=always "$1/$name.img" "$1/$name.new" &&
            mount -o loop,noinit_itable "$1/$name.new" "$1/$name" || exit
    done"#;
    run_checked(Command::new("sh").args(["-c", script, "sh"]).arg(&site.cluster.nodes[PI2].dir));
    site.boot(PI2);
    site.manager = PI2;
    site.wait_for_output("exec web echo runs", "runs\n");
    site.node().wait("db waits for a manager", || {
        let tasks = site.node().api("/skep/tasks").to_string();
        tasks.contains("after a file system error").then_some(())
    });
    site.boot(PI1);
    site.wait_for_output("exec db echo runs", "runs\n");
}
