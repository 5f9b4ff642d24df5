//! A holder's card dies, and the user writes an older image of it to a new one.

use crate::data_kinds::KINDS;
use crate::site::{PI1, PI2, Site};
use crate::volumes::data_safety::copy_tree;

const ALARM: &str = "as after a card image was restored";

impl Site {
    /// Boots a node after copying its disk from or to an image.
    fn copy_disk(&mut self, n: usize, from: &str, to: &str) {
        let dir = self.cluster.nodes[n].dir.clone();
        for tree in ["data", "disk"] {
            copy_tree(&dir.join(format!("{tree}{from}")), &dir.join(format!("{tree}{to}")));
        }
        self.boot(n);
    }

    /// Does that after a power cut, and waits for the services.
    fn copy_card(&mut self, n: usize, from: &str, to: &str) {
        self.lose(n);
        self.copy_disk(n, from, to);
        self.manager = PI1;
        self.wait_for_output("node ls --format {{.Status}}", "Ready\nReady\n");
        for kind in &KINDS {
            self.wait_for_output(&format!("compose exec -T {} echo up", kind.service), "up\n");
        }
    }

    /// Waits until the copy on node `n` has this version of all kinds, and nothing is reported.
    fn wait_for_copy(&self, n: usize, version: &str) {
        let expected = KINDS.map(|kind| kind.content(version));
        self.node().wait(&format!("the copy has {version}"), || {
            let rows =
                Vec::from_iter(self.copies(n, "rows").iter().flat_map(std::fs::read_to_string));
            expected.iter().all(|it| rows.contains(it)).then_some(())
        });
        let number = || self.node().api("/skep/standbys")[0]["LastRound"]["Number"].as_u64();
        let before = number();
        self.node().wait("the round has ended", || (number() > before).then_some(()));
        self.node().wait("nothing is reported", || self.problems().is_empty().then_some(()));
    }
}

/// Returns the alarm. The holder serves `first`, and the copy has `second`.
fn restore_old_card(managers: usize, holder: usize) -> (Site, String) {
    let mut site = Site::with_all_kinds(2);
    if managers == 2 {
        site.promote_second();
    }
    if holder == PI2 {
        site.run("compose move --force pi2");
    }
    site.run("compose standby add --interval 1s");
    // This power cut must raise no alarm.
    site.copy_card(holder, "", ".image");
    site.write_all(holder, "second");
    site.wait_for_copy(1 - holder, "second");
    site.copy_card(holder, ".image", "");
    let alarm =
        site.node().wait("the alarm", || Some(site.problems()).filter(|it| it.contains(ALARM)));
    site.assert_all_serve(holder, "first");
    (site, alarm)
}

#[test]
fn the_user_continues_from_the_newer_copy() {
    for (managers, holder) in [(1, PI1), (2, PI1)] {
        let (site, alarm) = restore_old_card(managers, holder);
        for command in ["compose move --force pi2", "compose backup ../backup"] {
            assert!(site.fails(command).contains(ALARM), "{command}");
        }
        for command in ["compose ps", "compose up -d"] {
            assert!(site.run(command).err.contains(ALARM), "{command}");
        }
        let promote = alarm.split("'skep ").find(|it| it.starts_with("volume promote")).unwrap();
        site.run(promote.split('\'').next().unwrap());
        site.assert_all_serve(PI2, "second");
        site.wait_for_copy(PI1, "second");
        // The old counters must not count against the node when the data returns.
        site.run("compose move --force pi1");
        site.write_all(PI1, "third");
        site.wait_for_copy(PI2, "third");
    }
}

#[test]
fn the_user_keeps_the_older_files_of_a_worker() {
    let (site, alarm) = restore_old_card(1, PI2);
    let (_, commands) = alarm.split_once("'skep volume release").unwrap();
    let commands = format!("volume release{}", commands.split('\'').next().unwrap());
    let commands = Vec::from_iter(commands.split(" && skep "));
    assert_eq!(commands.len(), KINDS.len(), "{alarm}");
    let question = site.run(commands[0]).out;
    assert!(question.contains("The newer copy on pi1 is replaced"), "{question}");
    commands[1..].iter().for_each(|it| _ = site.run(it));
    site.wait_for_copy(PI1, "first");
    assert!(site.run("volume history app_data").out.contains("replaced"));
}

#[test]
fn an_image_from_before_the_project_leads_to_the_standby() {
    restore_card_without("data", "app_data");
    restore_card_without("./data", "~/app/data");
}

/// `source` is the data as the file names it.
fn restore_card_without(source: &str, name: &str) {
    let mut site = Site::new(2);
    site.compose_file(&[format!("db: image: plain, volumes: ['{source}:/data']")]);
    site.lose(PI2);
    site.copy_disk(PI2, "", ".image");
    site.cluster.wait_state(PI1, PI2, "ready");
    site.run("compose up -d");
    site.run("compose exec -T db sh -c 'echo first >/data/rows'");
    site.run("compose move --force pi2");
    site.run("compose standby add --interval 1s");
    site.lose(PI2);
    site.copy_disk(PI2, ".image", "");
    let problems = site.node().wait("the reports of the standby and the service", || {
        let is_reported = !site.problems().is_empty();
        let report = site.try_run("check --cluster").out;
        (is_reported && report.contains("is no longer on")).then_some(report)
    });
    assert!(!problems.contains("volume release"), "{problems}");
    site.run(&site.remedy(&problems, "volume promote", &site.expand(name)));
    site.wait_for_output("compose exec -T db cat /data/rows", "first\n");
}
