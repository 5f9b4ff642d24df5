//! Boots a node with each file of its data root missing, empty or zeroed, as on a damaged SD card.
//!
//! [`TABLE`] has the expected outcome for every kind of file, and a file without a row fails the
//! test. `troubleshooting.md` summarises these outcomes. Without `SOAK`, only [`SAMPLE`] runs.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use self::Outcome::{Ignored, NeedsOptions, Rebuilt, Stops, TaskWaits, TasksFail};
use self::Setup::{LockedManager, OneOfThreeManagers, RestoredManager, SoleManager, Worker};
use super::crash_recovery::power_cut;
use crate::backups::cluster_file::{path_in, with_passphrase};
use crate::budgets::is_soak;
use crate::cluster::{Cluster, address};
use crate::node::{Node, run_checked};

/// The node whose files are damaged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Setup {
    /// It has a worker, and autolock was on for a while.
    SoleManager,
    Worker,
    /// A sole manager with autolock.
    LockedManager,
    /// A sole manager whose log starts with a snapshot.
    RestoredManager,
    /// The one that created the cluster.
    OneOfThreeManagers,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    /// The service runs, and the node writes the file again.
    Rebuilt,
    /// The service runs, and the file may stay damaged.
    Ignored,
    /// The node starts, and the service's tasks fail.
    TasksFail,
    /// The node starts, and the service waits until the user accepts the volume.
    TaskWaits,
    /// The node starts, and the service runs once the user has defined the volume again.
    NeedsOptions,
    /// The daemon exits with an error that contains this text and a remedy.
    Stops(&'static str),
}

#[derive(Clone, Copy, Debug)]
enum Damage {
    Missing,
    Empty,
    Zeroed,
}

const DAMAGES: [Damage; 3] = [Damage::Missing, Damage::Empty, Damage::Zeroed];

/// Files, the setups in which they are damaged, and the outcome of each of [`DAMAGES`]. `*` matches
/// any text. A row that damages the log begins with two segments.
type Row = (&'static str, &'static [Setup], [Outcome; 3]);

const BOTH: &[Setup] = &[SoleManager, Worker];

#[rustfmt::skip]
const TABLE: &[Row] = &[
    ("lock", BOTH, [Rebuilt; 3]),
    ("node/identity", BOTH, [Stops("node/identity"); 3]),
    ("node/certificate", &[SoleManager, LockedManager, OneOfThreeManagers], [Rebuilt; 3]),
    ("node/certificate", &[Worker], [Stops("node/certificate"); 3]),
    ("node/vault", &[SoleManager], [Rebuilt; 3]),
    ("node/vault", &[LockedManager], [Stops("node/vault"); 3]),
    ("node/managers", &[Worker, OneOfThreeManagers], [Rebuilt; 3]),
    ("node/daemon-level", BOTH, [Rebuilt; 3]),
    ("node/gossip", BOTH, [Rebuilt; 3]),
    ("node/generation", BOTH, [Rebuilt; 3]),
    ("node/join", &[Worker], [Ignored; 3]),
    ("node/subnets", &[Worker], [Rebuilt; 3]),
    ("node/virtual-ips", BOTH, [Rebuilt; 3]),
    ("node/sealed.key", BOTH, [Rebuilt; 3]),
    ("node/worker", &[Worker], [Rebuilt; 3]),
    ("node/claims", BOTH, [Rebuilt; 3]),
    ("node/data-disks", BOTH, [Rebuilt; 3]),
    ("sealed/*", BOTH, [Rebuilt; 3]),
    ("raft/log.key", &[SoleManager, OneOfThreeManagers], [Stops("raft/log.key"); 3]),
    ("raft/wal-*.seg", &[SoleManager], [Stops("raft/wal-"); 3]),
    ("raft/wal-00000001-*.seg", &[SoleManager], [Stops("raft starts after"), Stops("raft/wal-00000001-"), Stops("raft/wal-00000001-")]),
    ("raft/wal-00000002-*.seg", &[SoleManager], [Stops("raft/wal-00000002-"); 3]),
    ("raft/wal-00000002-*.seg", &[OneOfThreeManagers], [Rebuilt; 3]),
    ("raft/*", &[SoleManager], [Stops("raft/wal-"), Stops("raft/log.key"), Stops("raft/log.key")]),
    ("raft/*", &[OneOfThreeManagers], [Rebuilt, Stops("raft/log.key"), Stops("raft/log.key")]),
    ("raft/*.snap", &[RestoredManager], [Stops("no intact snapshot"), Stops(".snap"), Stops(".snap")]),
    ("raft/newest-segment", &[SoleManager], [Rebuilt; 3]),
    ("raft/feature-level", &[SoleManager], [Rebuilt; 3]),
    // The reserve holds only zeros.
    ("raft/reserve", &[SoleManager], [Rebuilt; 3]),
    ("tasks/*/task", BOTH, [Rebuilt; 3]),
    ("tasks/*/volumes", BOTH, [Rebuilt; 3]),
    ("tasks/*/exit", BOTH, [Ignored; 3]),
    ("tasks/*/went-down", BOTH, [Ignored; 3]),
    ("tasks/*/stopped", BOTH, [Ignored; 3]),
    ("tasks/*/log/json.log", BOTH, [Ignored; 3]),
    ("tasks/*/upper/*", BOTH, [Ignored; 3]),
    // The other node has the image too.
    ("images/names", BOTH, [Ignored; 3]),
    ("images/roots", BOTH, [Ignored; 3]),
    ("images/tag-times", BOTH, [Ignored; 3]),
    ("images/*.prev", BOTH, [Ignored; 3]),
    ("images/records/*", BOTH, [Ignored; 3]),
    ("images/blobs/*", BOTH, [Ignored; 3]),
    ("images/layers/*/layer", BOTH, [Ignored; 3]),
    ("images/layers/*/recipe", BOTH, [Ignored; 3]),
    ("images/without-blobs", BOTH, [Ignored; 3]),
    ("images/layers/*/fs/*", BOTH, [TasksFail; 3]),
    // The volume loses its labels. This row also resets the backoff of the row above.
    ("volumes/*/about", BOTH, [Ignored; 3]),
    ("volumes/*/options", BOTH, [NeedsOptions; 3]),
    // The row above must leave no claim on the tmpfs volume, whose stamp is damaged too.
    ("volumes/*/stamp", BOTH, [TaskWaits; 3]),
    // skep does not verify what a service stores. This row damages a file other than the page.
    ("volumes/*/_data/other", BOTH, [Ignored; 3]),
];

/// Rows that together have each setup and each outcome. Their files are only zeroed.
const SAMPLE: &[(Setup, &str)] = &[
    (SoleManager, "images/names"),
    (SoleManager, "volumes/*/options"),
    (SoleManager, "volumes/*/stamp"),
    (Worker, "node/data-disks"),
    (Worker, "tasks/*/task"),
    (Worker, "images/layers/*/fs/*"),
    (LockedManager, "node/certificate"),
    (RestoredManager, "raft/*.snap"),
    (OneOfThreeManagers, "raft/log.key"),
];

/// The file in the service's volumes that must survive, and its content.
const PAGE: &str = "index.html";
const PAGE_TEXT: &str = "the data\n";

const CREATE_TMPFS: &str = "volume create -o type=tmpfs -o device=tmpfs scratch";

/// A pull of this image fails at once, without a name server.
const IMAGE: &str = "127.0.0.1:1/busybox:1";

fn matches(pattern: &str, path: &str) -> bool {
    let Some((prefix, pattern)) = pattern.split_once('*') else { return pattern == path };
    let rest = path.strip_prefix(prefix);
    rest.is_some_and(|rest| (0..=rest.len()).any(|at| matches(pattern, &rest[at..])))
}

/// The regular files below `root`, as relative paths.
fn files(root: &Path) -> Vec<String> {
    let (mut found, mut dirs) = (Vec::new(), vec![root.to_owned()]);
    while let Some(dir) = dirs.pop() {
        // A running daemon may remove a directory.
        for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
            let (kind, path) = (entry.file_type().unwrap(), entry.path());
            if kind.is_dir() {
                dirs.push(path);
            } else if kind.is_file() {
                found.push(path.strip_prefix(root).unwrap().to_str().unwrap().to_owned());
            }
        }
    }
    found
}

fn copy_tree(from: &Path, to: &Path) {
    if to.exists() {
        fs::remove_dir_all(to).unwrap();
    }
    run_checked(Command::new("cp").arg("-a").arg(from).arg(to));
}

fn run(node: &Node, command: &str) -> String {
    node.ok(&command.split(' ').collect::<Vec<_>>())
}

/// A cluster in which the service `web` serves the page from a volume on the node under test.
struct Fixture {
    setup: Setup,
    cluster: Cluster,
    /// The index of the node under test. Node 0 is a manager.
    subject: usize,
    unlock_key: Option<String>,
}

impl Fixture {
    /// Returns with the node under test switched off.
    fn new(setup: Setup) -> Self {
        let cluster = Cluster::swarm(match setup {
            SoleManager | Worker => &["worker"],
            LockedManager | RestoredManager => &[],
            OneOfThreeManagers => &["manager", "manager"],
        });
        let subject = usize::from(setup == Worker);
        let mut fixture = Self { setup, cluster, subject, unlock_key: None };
        fixture.deploy();
        let manager = fixture.manager();
        if matches!(setup, SoleManager | LockedManager) {
            run(manager, "update --autolock=true");
        }
        if setup == SoleManager {
            run(manager, "update --autolock=false");
        }
        if matches!(setup, SoleManager | LockedManager | RestoredManager) {
            fixture.with_backup("backup", &[]);
        }
        if setup == LockedManager {
            fixture.unlock_key = Some(run(fixture.manager(), "unlock-key -q"));
        }
        if setup == RestoredManager {
            run(fixture.node(), "leave --force");
            fixture.enter_as_new_node();
        }
        // The first write after a restart begins the log's second segment.
        fixture.cluster.nodes[subject].stop_daemon();
        fixture.power_on();
        for name in ["one", "two"] {
            run(fixture.manager(), &format!("network create {name}"));
        }
        fixture.wait_until_healthy();
        fixture.power_off();
        fixture
    }

    fn node(&self) -> &Node {
        &self.cluster.nodes[self.subject]
    }

    fn manager(&self) -> &Node {
        &self.cluster.nodes[0]
    }

    fn deploy(&self) {
        let (node, manager) = (self.node(), self.manager());
        self.cluster.nodes.iter().for_each(|it| it.load_busybox(IMAGE));
        // A second change of the image names keeps their previous version.
        run(node, &format!("image tag {IMAGE} spare:1"));
        run(node, "volume create data");
        run(node, CREATE_TMPFS);
        let volume = PathBuf::from(run(node, "volume inspect --format {{.Mountpoint}} data"));
        for name in [PAGE, "other"] {
            fs::write(volume.join(name), PAGE_TEXT).unwrap();
        }
        assert_eq!(manager.skep_with_input(&["secret", "create", "key", "-"], b"k").code, 0);
        run(manager, "network create back");
        let create = format!(
            "service create -d --no-resolve-image --name web -p 8080:80 --secret key --network back \
             --stop-signal KILL --restart-delay 100ms --update-monitor 1ms \
             --mount src=data,dst=/data --mount dst=/anonymous --mount src=scratch,dst=/scratch \
             {IMAGE} sh -c"
        );
        let script = "echo started; cat /data/index.html >/anonymous/index.html; \
                      test -s /run/secrets/key && exec httpd -f -h /data";
        manager.ok(&[&create.split(' ').collect::<Vec<_>>()[..], &[script]].concat());
        self.wait_until_healthy();
    }

    fn with_backup(&self, command: &str, options: &[&str]) {
        let file = path_in(self.node(), "backup");
        let args = with_passphrase(self.node(), &[command, &file]);
        self.node().ok(&[&args.each_ref().map(String::as_str)[..], options].concat());
    }

    fn power_off(&mut self) {
        run(self.node(), "system shutdown");
        self.node().wait("the daemon exits", || self.node().daemon_has_exited().then_some(()));
        // The kernel would take longer to remove the link with its namespace.
        run_checked(self.node().command("ip").args(["link", "del", "eth0"]));
        power_cut(&mut self.cluster.nodes[self.subject]);
        self.cluster.reattach_interface(self.subject);
        // The new interface has another MAC address.
        for node in &self.cluster.nodes {
            run_checked(node.command("ip").args(["neigh", "flush", "all"]));
        }
    }

    fn power_on(&mut self) {
        self.cluster.nodes[self.subject].start_daemon();
        if let Some(key) = &self.unlock_key {
            let output = self.node().skep_with_input(&["unlock"], key.as_bytes());
            assert_eq!(output.code, 0, "{output:?}");
        }
    }

    fn wait_for_sessions(&self) {
        (0..self.cluster.nodes.len()).for_each(|n| self.cluster.wait_ready_at(0, &address(n)));
    }

    fn wait_until_healthy(&self) {
        self.wait_for_sessions();
        let page = self.node().wait("the page", || self.node().get("127.0.0.1:8080"));
        assert_eq!(page, PAGE_TEXT);
        let task = self.manager().wait_running("web", 1).remove(0);
        assert_eq!(task["NodeID"], self.cluster.id(self.subject));
    }

    fn matching(&self, pattern: &str) -> Vec<PathBuf> {
        let root = self.node().data_root();
        files(&root).iter().filter(|it| matches(pattern, it)).map(|it| root.join(it)).collect()
    }

    /// Fails if the data root has a file that no row damages. The rows of the other setups cover
    /// only what differs from a sole manager.
    fn assert_table_is_complete(&self) {
        let is_main = BOTH.contains(&self.setup);
        let rows = TABLE.iter().filter(|row| !is_main || row.1.contains(&self.setup));
        let patterns: Vec<_> = rows.map(|row| row.0).filter(|it| *it != "raft/*").collect();
        let mut unlisted = files(&self.node().data_root());
        unlisted.retain(|path| !patterns.iter().any(|it| matches(it, path)));
        unlisted.retain(|path| !matches(&format!("volumes/*/_data/{PAGE}"), path));
        assert!(unlisted.is_empty(), "the table has no row for {unlisted:?}");
    }

    fn damage(&self, pattern: &str, damage: Damage) {
        let paths = self.matching(pattern);
        assert!(!paths.is_empty(), "no file matches {pattern}");
        for path in paths {
            let length = usize::try_from(fs::metadata(&path).unwrap().len()).unwrap();
            match damage {
                Damage::Missing => fs::remove_file(path).unwrap(),
                Damage::Empty => fs::write(path, []).unwrap(),
                Damage::Zeroed => fs::write(path, vec![0; length]).unwrap(),
            }
        }
    }

    /// Tests one row. Starts and ends with the node switched off.
    fn check(&mut self, (pattern, _, outcomes): &Row) {
        let top = pattern.split('/').next().unwrap();
        let (dir, intact) = (self.node().data_root().join(top), self.node().dir.join("intact"));
        for (damage, outcome) in DAMAGES.into_iter().zip(*outcomes) {
            if !is_soak() && !matches!(damage, Damage::Zeroed) {
                continue;
            }
            println!("{:?}: {pattern} is {damage:?}, expecting {outcome:?}", self.setup);
            // The next case must not inherit damage that the node does not repair.
            let must_undo = matches!(outcome, Stops(_))
                || (matches!(top, "images" | "volumes")
                    && !matches!(outcome, TaskWaits | NeedsOptions));
            if must_undo {
                copy_tree(&dir, &intact);
            }
            self.damage(pattern, damage);
            if let Stops(text) = outcome {
                let remedy = self.start_and_read_remedy(text);
                if matches!(damage, Damage::Zeroed) {
                    return self.follow_remedy(&remedy);
                }
            } else {
                self.check_start(pattern, outcome);
            }
            if must_undo {
                copy_tree(&intact, &dir);
            }
        }
    }

    fn check_start(&mut self, pattern: &str, outcome: Outcome) {
        let failures = |node: &Node| -> BTreeSet<String> {
            let failed = ["failed", "rejected"].map(|state| node.tasks("web", state));
            failed.iter().flatten().map(|task| task["ID"].to_string()).collect()
        };
        self.power_on();
        self.wait_for_sessions();
        if outcome == TaskWaits {
            let manager = self.manager();
            // The task names the node as down until the scheduler has seen the new session.
            manager.wait("the waiting task names the remedy", || {
                let mut waiting = manager.tasks("web", "pending").into_iter();
                waiting.find(|it| it["Status"]["Err"].to_string().contains("release --to"))
            });
            run(
                manager,
                &format!("volume release --force --to {} data", self.cluster.id(self.subject)),
            );
        }
        if outcome == NeedsOptions {
            self.manager().wait("a task names the remedy", || {
                assert_eq!(self.node().get("127.0.0.1:8080"), None);
                let mut rejected = self.manager().tasks("web", "rejected").into_iter();
                let cause =
                    if self.matching(pattern).is_empty() { "has lost" } else { "cannot read" };
                rejected.find(|it| {
                    let error = it["Status"]["Err"].to_string();
                    error.contains(cause) && error.contains("skep volume create")
                })
            });
            run(self.node(), CREATE_TMPFS);
        }
        if outcome == TasksFail {
            let earlier = failures(self.manager());
            self.node().wait("a task fails", || {
                assert_eq!(self.node().get("127.0.0.1:8080"), None);
                (!failures(self.manager()).is_subset(&earlier)).then_some(())
            });
        } else {
            self.wait_until_healthy();
            run(self.manager(), "service logs web");
        }
        if outcome == NeedsOptions || pattern == "volumes/*/about" {
            self.reset_backoff();
        }
        if outcome == Rebuilt {
            let is_intact = |path: &PathBuf| {
                let bytes = fs::read(path).unwrap_or_default();
                bytes.iter().any(|byte| *byte != 0 || path.ends_with("reserve"))
            };
            let rebuilt = || self.matching(pattern).iter().any(is_intact).then_some(());
            self.node().wait(&format!("{pattern} is rebuilt"), rebuilt);
        }
        self.power_off();
    }

    /// Replaces the task. Otherwise the restart delay would double with each failure of each case.
    fn reset_backoff(&self) {
        let running = || self.manager().wait_running("web", 1).remove(0)["ID"].clone();
        let old = running();
        run(self.manager(), "service update -d --no-resolve-image --force web");
        self.manager().wait("the update completes", || {
            let status = &self.manager().api("/services/web")["UpdateStatus"];
            (status["State"] == "completed" && running() != old).then_some(())
        });
    }

    /// Returns the shell command in the error with which the daemon exits.
    fn start_and_read_remedy(&mut self, text: &str) -> String {
        let node = &mut self.cluster.nodes[self.subject];
        node.spawn_daemon(&[]);
        node.wait("the daemon exits", || node.daemon_has_exited().then_some(()));
        node.kill_daemon();
        let log = node.daemon_log();
        let error = log.lines().last().unwrap();
        let (problem, remedy) = error.split_once("`sudo ").unwrap_or_else(|| panic!("{error}"));
        assert!(problem.contains(text), "{error}");
        remedy.split_once('`').unwrap().0.to_owned()
    }

    fn follow_remedy(&mut self, remedy: &str) {
        let pages = self.matching(&format!("volumes/*/_data/{PAGE}"));
        assert!(pages.len() >= 2, "a named and an anonymous volume: {pages:?}");
        run_checked(Command::new("sh").args(["-c", remedy]));
        self.cluster.nodes[self.subject].start_daemon();
        // A manager that only replicates the log again stays the same node.
        if self.setup != OneOfThreeManagers {
            assert_eq!(self.node().info()["Swarm"]["LocalNodeState"], "inactive");
            for page in pages {
                assert_eq!(fs::read_to_string(page).unwrap(), PAGE_TEXT);
            }
            self.enter_as_new_node();
        }
        self.wait_until_healthy();
        self.power_off();
    }

    /// Joins or restores the cluster, and gives the volume's claim to the new node.
    fn enter_as_new_node(&self) {
        let manager = self.manager();
        if self.setup == Worker {
            let token = run(manager, "join-token -q worker");
            run(self.node(), &format!("join --token {token} {}", address(0)));
        } else {
            self.with_backup("restore", &["--advertise-addr", &address(0)]);
        }
        let current: Vec<_> = (0..self.cluster.nodes.len()).map(|n| self.cluster.id(n)).collect();
        for id in run(manager, "node ls -q").lines().filter(|id| !current.iter().any(|it| it == id))
        {
            run(manager, &format!("node rm --force {id}"));
        }
        run(manager, "volume release --force data");
    }
}

/// A row that stops the daemon or damages the log gets a cluster of its own.
fn check_table(setup: Setup) {
    let rows = TABLE.iter().filter(|row| row.1.contains(&setup));
    let rows = rows.filter(|row| is_soak() || SAMPLE.contains(&(setup, row.0)));
    assert!(rows.clone().count() >= SAMPLE.iter().filter(|it| it.0 == setup).count());
    let (isolated, others): (Vec<&Row>, Vec<&Row>) =
        rows.partition(|row| matches!(row.2[2], Stops(_)) || row.0.ends_with(".seg"));
    let new_fixture = || {
        let fixture = Fixture::new(setup);
        fixture.assert_table_is_complete();
        fixture
    };
    if !others.is_empty() {
        let mut fixture = new_fixture();
        others.into_iter().for_each(|row| fixture.check(row));
        fixture.assert_table_is_complete();
    }
    isolated.into_iter().for_each(|row| new_fixture().check(row));
}

#[test]
fn sole_manager() {
    check_table(SoleManager);
}

#[test]
fn worker() {
    check_table(Worker);
}

#[test]
fn locked_manager() {
    check_table(LockedManager);
}

#[test]
fn restored_manager() {
    check_table(RestoredManager);
}

#[test]
fn one_of_three_managers() {
    check_table(OneOfThreeManagers);
}

#[test]
fn a_sole_manager_drops_a_torn_write_but_refuses_a_longer_zeroed_tail() {
    let mut fixture = Fixture::new(SoleManager);
    let zero_tail = |fixture: &Fixture, frames: usize| {
        let path = fixture.matching("raft/wal-*.seg").into_iter().max().unwrap();
        let mut bytes = fs::read(&path).unwrap();
        let mut starts = (0..bytes.len()).rev().filter(|at| bytes[*at..].starts_with(b"SkeF"));
        let from = starts.nth(frames - 1).unwrap() + 24;
        bytes[from..].fill(0);
        fs::write(path, bytes).unwrap();
    };
    zero_tail(&fixture, 1);
    fixture.power_on();
    fixture.wait_until_healthy();
    assert!(fixture.node().daemon_log().contains("an incomplete write"));
    run(fixture.manager(), "network create three");
    run(fixture.manager(), "network create four");
    // The containers keep running, so the remedy must remove them.
    fixture.cluster.nodes[0].stop_daemon();
    zero_tail(&fixture, 2);
    let remedy = fixture.start_and_read_remedy(".seg is damaged from byte");
    fixture.follow_remedy(&remedy);
}

#[test]
fn a_worker_without_addresses_or_gossip_keys_finds_the_leader() {
    let mut fixture = Fixture::new(Worker);
    fixture.damage("node/managers", Damage::Zeroed);
    fixture.damage("node/gossip", Damage::Zeroed);
    fixture.check_start("node/managers", Rebuilt);
}
