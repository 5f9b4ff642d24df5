//! A node's part in standby copies. The leader decides when; see `logic::standby`.
//!
//! This file serves the rounds. `publish` turns a copy into volumes, and `restore` uses its history.
//! `destination` checks that a promotion would work, and `reverse` makes the old holder the standby
//! after a switchover.
//!
//! ```text
//! volumes/_standby/KEY/     on the standby: the copy (`host::transfer::replica`)
//! volumes/_restores/KEY/    on the holder: the changes of the last restore
//! volumes/_round-counters   on the holder: how many rounds have changed each volume
//! volumes/_write-hint-off   on the holder: exists after the write hint has missed a change
//! ```

mod destination;
mod detached;
mod publish;
mod restore;
mod reverse;

use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use skep_base::collections::BTreeMap;
use skep_base::error_chain;
use skep_base::id::NodeId;
use skep_base::sync::Mutex;
use skep_base::time::Span;
use skep_base::units::bytes_size;
use skep_model::restore_point::Reason;
use skep_model::standby::{NodeAction, NodeRequest, ReportedCopy, Round};
use skep_model::volume::{argument, describe, is_bind};
use skep_transfer::replica::{Member, Members, Memory, Reception, Replica};
use skep_transfer::rounds::counters::Counters;
use skep_transfer::rounds::exchange::{self, RoundMessage};
use skep_transfer::rounds::hint::Hints;
use skep_transfer::rounds::{Index, Source, Tree, Wear, comparison};
use skep_transfer::{Channel, Compressor, Message, PassError, Usage, with_features};

use super::bind::locate;
use super::{Volumes, check_name, remove_tree};
use crate::images::Limits;
use crate::runtime::Runtime;
use crate::runtime::error::{IoContext, RuntimeError};

const STANDBY_DIR: &str = "_standby";
const COUNTERS_FILE: &str = "_round-counters";
const HINT_MARKER: &str = "_write-hint-off";

/// How often both nodes compare all their files.
const COMPARISON_INTERVAL: Duration = Duration::from_secs(24 * 3_600);

/// Rounds would have compared the files long before this time, so the standby was removed.
const INDEX_AGE_MAX: Duration = Duration::from_secs(9 * 24 * 3_600);

/// What a node remembers between rounds.
#[derive(Debug, Default)]
pub(super) struct Standbys {
    /// On the holder, by the standby's id.
    sent: Mutex<BTreeMap<u64, Sent>>,
    /// On the standby, by its name.
    received: Mutex<BTreeMap<String, Memory>>,
    /// On the standby, by its name: the step of its phase, and the writes since then.
    wear: Mutex<BTreeMap<String, (u64, Wear)>>,
    /// Changes when a restore begins or ends. A pause does not stop that writer.
    restores: AtomicU64,
    /// The host is shutting down, and the writers of all data with a standby have stopped.
    has_stopped_writers: AtomicBool,
}

#[derive(Debug)]
struct Sent {
    data: Vec<String>,
    index: Index,
    compared: Instant,
}

impl Runtime {
    /// Serves one request of the leader.
    pub(in crate::runtime) fn serve_standby(
        &self,
        request: &NodeRequest,
        socket: &UnixStream,
        channel: &mut Channel<'_>,
    ) -> Result<(), PassError> {
        use NodeAction::*;
        let volumes = &self.volumes;
        request.data.iter().filter(|it| !is_bind(it)).try_for_each(|it| check_name(it))?;
        let subject = match request.action {
            CheckDisk => return request.data.iter().try_for_each(|it| volumes.check_disk(it)),
            SendRound(_) | SendSlice(_) | ReceiveRestore | ApplyRestore => {
                format!("/holder/{}", request.id)
            }
            _ => turn_name(&volumes.replica_dir(&request.name)),
        };
        let _turn = volumes.transfers.take_over(&subject, socket)?;
        match request.action {
            CheckDisk => Ok(()),
            SendRound(round) => {
                self.send_round(request, &with_features(round, channel.data()), channel)
            }
            ReceiveRound(round) => {
                // The disk with a former holder's files may have been mounted after the claims came.
                self.set_superseded_aside();
                volumes.receive_round(request, &with_features(round, channel.data()), channel)
            }
            SendSlice(length) => volumes.send_slice(request, length, channel),
            ReceiveSlice => {
                let memory = volumes.standbys.received.lock().get(&request.name).cloned();
                Replica::open(volumes.replica_dir(&request.name))?
                    .receive_slice(&memory.unwrap_or_default(), channel)
            }
            CheckCopy => self.check_copy(request).map(drop),
            CheckDestination => volumes.check_destinations(request),
            Publish | PublishWithHistory => self.publish_copy(request),
            SendRestore(point) => volumes.send_restore(request, point, channel),
            ReceiveRestore => self.receive_restore(request, channel),
            ApplyRestore => volumes.apply_restore(request),
            Discard => volumes.discard_copy(request),
            RequireComparison => {
                volumes.require_comparison(&request.name);
                Ok(())
            }
            AcceptDamage => {
                volumes.require_comparison(&request.name);
                Replica::open(volumes.replica_dir(&request.name))?.accept_damage()
            }
            SendHistory => volumes.send_history(request, channel),
            ReceiveHistory => volumes.receive_history(request, channel),
            ReuseFiles { written } => self.reuse_files(request, written),
        }
    }

    fn send_round(
        &self,
        request: &NodeRequest,
        round: &Round,
        channel: &mut Channel<'_>,
    ) -> Result<(), PassError> {
        let (volumes, data) = (&self.volumes, &request.data);
        channel.compressor = round.is_compact.then(|| Compressor::new(1));
        let identify = || -> Result<_, PassError> {
            volumes.check_sources(data, round.reason)?;
            volumes.check_not_restoring(request)?;
            let members = Vec::from_iter(data.iter().map(|name| volumes.member(name)));
            Ok((members, volumes.standbys.restores.load(Ordering::SeqCst)))
        };
        let identity = identify()?;
        log_err!(warn, volumes.drop_kept_history(request), "cannot delete an old history");
        let empty = (round.reason == Reason::Restore).then(|| volumes.empty_dir()).transpose()?;
        let tree = volumes.live_tree(data, empty.as_deref())?;
        for (name, member) in data.iter().zip(&identity.0) {
            let size = volumes.size_if_new(name).map(u64::to_le_bytes);
            channel.send_data(&Message::Member(member.clone()), size.as_slice().as_flattened())?;
        }
        let known = volumes.standbys.sent.lock().remove(&request.id);
        let mut sent = known.map_or_else(|| volumes.new_index(), Ok)?;
        if round.is_routine() && sent.compared.elapsed() >= COMPARISON_INTERVAL {
            if round.has_slices {
                sent.index.start_comparison();
            } else {
                sent.index.require_comparison();
            }
            sent.compared = Instant::now();
        }
        sent.data.clone_from(data);
        sent.index.counters.is_last = volumes.standbys.has_stopped_writers.load(Ordering::SeqCst);
        let while_paused = &|work: &mut dyn FnMut()| self.while_paused(data, work);
        let source = Source {
            tree: &tree,
            while_paused,
            pause_max: round.max_pause.as_std(),
            spool_dir: &volumes.root,
        };
        let result = exchange::send(source, &mut sent.index, channel, &|| {
            let replaced = || PassError::Busy("the data was replaced during the round".to_owned());
            if !volumes.has_persisted_standby(data) {
                let reason = "the node with the data has not stored that it has a standby: check its disk space";
                return Err(PassError::Busy(reason.to_owned()));
            }
            if identify()? == identity { Ok(()) } else { Err(replaced()) }
        });
        let needs_slices = round.has_slices && sent.index.is_comparing();
        volumes.standbys.sent.lock().insert(request.id, sent);
        // The standby may have been removed during the round.
        if result.is_err() || data.iter().any(|it| volumes.claim(it).is_some()) {
            volumes.drop_indexes(&|name| volumes.claim(name).is_some_and(|it| it.has_standby));
        }
        result.and_then(|_| end_request(needs_slices, channel))
    }

    /// Calls `work` while the writers of these volumes and bind sources are paused.
    pub(crate) fn while_paused(
        &self,
        data: &[String],
        work: &mut dyn FnMut(),
    ) -> Result<(), String> {
        let pause = self.pause_writers(data).map_err(|error| error.full_text())?;
        work();
        pause.renew().map_err(|error| error_chain::format(&error))
    }
}

impl Volumes {
    fn send_slice(
        &self,
        request: &NodeRequest,
        length: Span,
        channel: &mut Channel<'_>,
    ) -> Result<(), PassError> {
        let deadline = Instant::now() + length.as_std();
        self.check_sources(&request.data, Reason::Interval)?;
        let tree = self.live_tree(&request.data, None)?;
        let sent = self.standbys.sent.lock().remove(&request.id);
        let mut sent = sent.ok_or_else(|| PassError::Busy("no round has run yet".to_owned()))?;
        let result = comparison::send(&tree, &mut sent.index, deadline, channel);
        let needs_slices = sent.index.is_comparing();
        self.standbys.sent.lock().insert(request.id, sent);
        // The standby may have been removed during the slice.
        self.drop_indexes(&|name| self.claim(name).is_some_and(|claim| claim.has_standby));
        result.and_then(|()| end_request(needs_slices, channel))
    }

    fn new_index(&self) -> Result<Sent, PassError> {
        let mut index = Index::new()?;
        index.hints = Hints::new(self.root.join(HINT_MARKER));
        index.counters = Counters::new(self.root.join(COUNTERS_FILE));
        Ok(Sent { data: Vec::new(), index, compared: Instant::now() })
    }

    /// Frees the indexes of data that has no standby, or is no longer claimed on this node.
    pub fn drop_indexes(&self, has_standby: &dyn Fn(&String) -> bool) {
        self.standbys.sent.lock().retain(|_, it| {
            it.data.iter().any(has_standby) && it.compared.elapsed() < INDEX_AGE_MAX
        });
    }

    /// The data that services use on this node, and that has a standby.
    pub fn data_with_standby(&self) -> Vec<String> {
        let mut claims = self.current_claims();
        claims.retain(|_, it| it.has_standby && it.superseded_by.is_none());
        claims.into_keys().collect()
    }

    /// Makes each later round report that it has the last writes before the host's shutdown.
    pub fn mark_writers_stopped(&self) {
        self.standbys.has_stopped_writers.store(true, Ordering::SeqCst);
    }

    fn require_comparison(&self, name: &str) {
        if let Some(memory) = self.standbys.received.lock().get_mut(name) {
            memory.require_comparison();
        }
    }

    /// The disk space of a member that may not have had its first round.
    fn size_if_new(&self, name: &str) -> Option<u64> {
        if self.claim(name).is_some_and(|it| it.has_standby) {
            return None;
        }
        Some(Usage::measure(&self.open_content(name).ok()?.directory).ok()?.disk_bytes)
    }

    /// Fails unless the members that join a copy fit on the disk. `sizes` may also have others.
    fn check_space(&self, replica: &Replica, sizes: &[(&String, u64)]) -> Result<(), PassError> {
        let mut needed = 0_u64;
        for (name, size) in sizes.iter().filter(|it| !replica.state.members.contains_key(it.0)) {
            let copied = std::fs::File::open(replica.member_dir(name))
                .ok()
                .and_then(|it| Usage::measure(&it).ok());
            needed =
                needed.saturating_add(size.saturating_sub(copied.unwrap_or_default().disk_bytes));
            let space = self.standby_space()?;
            if needed > space {
                return Err(PassError::Failed(format!(
                    "adding {} needs {}, but the standby has only {} of space: free some, or run \
                     'skep volume standby add --exclude {} {}'",
                    describe(name),
                    bytes_size(needed),
                    bytes_size(space),
                    argument(name),
                    argument(&replica.state.name)
                )));
            }
        }
        Ok(())
    }

    /// The complete and the promoted copies that this node has received under this ID.
    pub fn standby_copies(&self, node: NodeId) -> Vec<ReportedCopy> {
        self.replicas()
            .filter(|it| it.state.node == Some(node))
            .filter_map(Replica::into_report)
            .collect()
    }

    /// The bytes that this node can spare for standby copies.
    pub(in crate::runtime) fn standby_space(&self) -> Result<u64, RuntimeError> {
        let directory = Some(self.root.join(STANDBY_DIR)).filter(|it| it.exists());
        let disk = rustix::fs::statvfs(directory.as_ref().unwrap_or(&self.root));
        let disk = disk.map_err(std::io::Error::from).context("measure", &self.root)?;
        Ok(disk.f_bavail.saturating_mul(disk.f_frsize).saturating_sub(reserve()))
    }

    fn replicas(&self) -> impl Iterator<Item = Replica> {
        let entries = std::fs::read_dir(self.root.join(STANDBY_DIR)).into_iter().flatten();
        entries.filter_map(|it| Replica::open(it.ok()?.path()).ok())
    }

    fn check_disk(&self, name: &str) -> Result<(), PassError> {
        if self.has_lost(name) {
            // The error for a disk that is not mounted has the remedy.
            if is_bind(name) {
                locate(name)?;
            }
            return Err(PassError::Failed(format!("{} is missing", describe(name))));
        }
        check_writable(&self.location(name))
    }

    fn receive_round(
        &self,
        request: &NodeRequest,
        round: &Round,
        channel: &mut Channel<'_>,
    ) -> Result<(), PassError> {
        let written = Wear::written_by_thread();
        let (mut members, mut sizes) = (Members::new(), Vec::new());
        for name in &request.data {
            let Message::Member(member) = channel.receive()? else {
                return Err(PassError::protocol("no description of a volume"));
            };
            members.insert(name.clone(), member);
            sizes.extend(channel.data().first_chunk().map(|it| (name, u64::from_le_bytes(*it))));
        }
        let mut replica = Replica::open(self.replica_dir(&request.name))?;
        if replica.state.promotion.is_some() && replica.state.id == request.id {
            return Err(PassError::Failed(
                "this standby was already promoted, so its node may have the newest data: choose \
                 that with 'skep volume release --to'"
                    .to_owned(),
            ));
        }
        (replica.state.name, replica.state.node) = (request.name.clone(), self.node_id());
        self.check_space(&replica, &sizes)?;
        let mut memory = self.standbys.received.lock().remove(&request.name).unwrap_or_default();
        // A last round repairs the copy instead, because the services are waiting.
        let expects_copy = request.last_change > 0 && round.has_slices && round.is_routine();
        let reception = Reception { id: request.id, round: *round, expects_copy };
        let result = replica.receive(reception, members, &mut memory, reserve(), channel);
        self.standbys.received.lock().insert(request.name.clone(), memory);
        let daily_bytes = written.and_then(|it| self.add_wear(request, it, result.is_ok()));
        result?;
        let stored = RoundMessage::Stored(replica.state.summary.source_clock);
        channel.send_data(
            &Message::Round(stored),
            &postcard::to_stdvec(&daily_bytes).unwrap_or_default(),
        )
    }

    /// Counts what this thread has written since it had written `before`. Returns the daily amount.
    fn add_wear(&self, request: &NodeRequest, before: u64, has_succeeded: bool) -> Option<u64> {
        let (bytes, mut all) = (Wear::written_by_thread()? - before, self.standbys.wear.lock());
        let (step, wear) = all.entry(request.name.clone()).or_default();
        if std::mem::replace(step, request.step) != request.step {
            *wear = Wear::default();
        }
        wear.add(Instant::now(), bytes, has_succeeded)
    }

    fn discard_copy(&self, request: &NodeRequest) -> Result<(), PassError> {
        let Replica { directory, state } = Replica::open(self.replica_dir(&request.name))?;
        if state.id > request.id || !directory.exists() {
            return Ok(());
        }
        self.standbys.received.lock().remove(&request.name);
        self.standbys.wear.lock().remove(&request.name);
        Ok(remove_tree(&self.move_to_trash(&directory)?)?)
    }

    /// Opens a copy at its newest point. If that changes the copy or fails, the next round compares
    /// all files.
    fn complete_replica(&self, directory: PathBuf) -> Result<Replica, PassError> {
        let replica = Replica::open(directory)?;
        let (was_unfinished, result) =
            (replica.has_unfinished_round(), replica.require_complete().map(drop));
        if was_unfinished || result.is_err() {
            self.standbys
                .received
                .lock()
                .retain(|name, _| self.replica_dir(name) != replica.directory);
        }
        result.map(|()| replica)
    }

    fn replica_dir(&self, name: &str) -> PathBuf {
        self.root.join(STANDBY_DIR).join(Tree::key(name))
    }

    /// Where tasks find a volume or bind source on this node.
    pub(in crate::runtime) fn location(&self, name: &str) -> PathBuf {
        if is_bind(name) { name.into() } else { self.data_dir(name) }
    }

    /// `substitute` takes the place of a missing bind source, or of a volume's deleted files.
    fn live_tree(&self, data: &[String], substitute: Option<&Path>) -> Result<Tree, RuntimeError> {
        data.iter().try_fold(Tree::default(), |tree, name| {
            let path = if is_bind(name) {
                let (path, status) = locate(name)?;
                substitute.filter(|_| status.is_none()).map_or(path, Path::to_owned)
            } else if let Some(path) = substitute.filter(|_| self.lacks_only_files(name)) {
                path.to_owned()
            } else {
                self.open_content(name)?.path
            };
            Ok(tree.with(name, path.canonicalize().context("open", &path)?))
        })
    }

    fn member(&self, name: &str) -> Member {
        // A leader that issues no stamps for bind sources must not learn of one.
        let is_known = !is_bind(name) || self.claim(name).is_some_and(|it| it.stamp.id != 0);
        let stamp = self.index.stamp(name).filter(|_| is_known).unwrap_or_default();
        let (labels, created_us) =
            self.get(name).map(|it| (it.labels, it.created.0)).unwrap_or_default();
        Member { labels, created_us, stamp }
    }
}

/// Ends a round or a slice on the holder, once the standby has ended it.
fn end_request(needs_slices: bool, channel: &mut Channel<'_>) -> Result<(), PassError> {
    if needs_slices {
        channel.send(&Message::Round(RoundMessage::Comparing))?;
    }
    channel.expect(&Message::Done)
}

/// The name under which requests take turns at a copy. No volume has it.
fn turn_name(directory: &Path) -> String {
    directory.to_string_lossy().into_owned()
}

fn reserve() -> u64 {
    Limits::default().disk_reserve_bytes
}

/// Fails if the file system is read-only. Writes nothing.
fn check_writable(path: &Path) -> Result<(), PassError> {
    use rustix::fs::{Access, access, major, minor, stat};
    // After an error, newer kernels stop ext4 without marking the mount as read-only.
    let is_stopped = stat(path).is_ok_and(|stat| {
        let device = format!("{}:{}", major(stat.st_dev), minor(stat.st_dev));
        let table = std::fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
        let mounts = table.lines().filter(|line| line.split(' ').nth(2) == Some(&device));
        let mut options =
            mounts.filter_map(|line| line.rsplit(' ').next()).flat_map(|it| it.split(','));
        options.any(|it| matches!(it, "emergency_ro" | "shutdown"))
    });
    if is_stopped || access(path, Access::WRITE_OK) == Err(rustix::io::Errno::ROFS) {
        return Err(PassError::Failed(format!("the file system of {path:?} is read-only")));
    }
    Ok(())
}
