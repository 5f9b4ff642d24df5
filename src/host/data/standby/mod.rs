//! A node's part in standby copies. The leader decides when; see `skep_logic::standby`.
//!
//! This file serves the rounds. `publish` turns a copy into volumes, and `restore` uses its history.
//! `destination` checks that a promotion would work, and `reverse` makes the old holder the standby
//! after a switchover. `verification` compares a copy with its checksums when it is promoted.
//! `history` keeps the restore points through a promotion that is no switchover.
//!
//! ```text
//! volumes/_standby/KEY/     on the standby: the copy (`skep_transfer::replica`)
//! volumes/_restores/KEY/    on the holder: the changes of the last restore
//! volumes/_verifications/   on the holder: the unfinished verification of a promoted copy
//! volumes/_round-counters   on the holder: how many rounds have changed each volume
//! volumes/_write-hint-off   on the holder: exists after the write hint has missed a change
//! ```

mod destination;
mod detached;
mod history;
pub(super) mod indexes;
mod publish;
mod restore;
mod reverse;
mod verification;

use std::collections::BTreeMap;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use skep_base::id::NodeId;
use skep_base::sync::Mutex;
use skep_base::time::Span;
use skep_base::units::bytes_size;
use skep_model::data_name::DataName;
use skep_model::problem::Problem;
use skep_model::restore_point::Reason;
use skep_model::standby::{NodeAction, NodeRequest, ReportedCopy, Round};
use skep_os::file_system::FileSystem;
use skep_transfer::replica::{Member, Members, Memory, Reception, Replica};
use skep_transfer::rounds::counters::Counters;
use skep_transfer::rounds::exchange::{self, RoundMessage};
use skep_transfer::rounds::hint::Hints;
use skep_transfer::rounds::{Index, Source, Tree, Wear, comparison};
use skep_transfer::{Channel, Compressor, Message, PassError, Usage};

use self::indexes::Sent;
use self::verification::Verifications;
use super::bind::locate;
use super::error::{DataError, IoContext};
use super::files::remove_tree;
use super::tasks::Tasks;
use super::volume::{Volumes, check_name};
use crate::images::Limits;

const STANDBY_DIR: &str = "_standby";
const COUNTERS_FILE: &str = "_round-counters";
const HINT_MARKER: &str = "_write-hint-off";

/// How often both nodes compare all their files.
const COMPARISON_INTERVAL: Duration = Duration::from_secs(24 * 3_600);

/// The standby copies that this node sends or receives, and what it remembers between their rounds.
#[derive(Debug)]
pub struct Standbys {
    volumes: Arc<Volumes>,
    /// On the standby, by its name.
    received: Mutex<BTreeMap<DataName, Memory>>,
    /// On the standby, by its name: the step of its phase, and the writes since then.
    wear: Mutex<BTreeMap<DataName, (u64, Wear)>>,
    /// Changes when a restore begins or ends. A pause does not stop that writer.
    restores: AtomicU64,
    /// The host is shutting down, and the writers of all data with a standby have stopped.
    has_stopped_writers: AtomicBool,
    verifications: Verifications,
}

impl Standbys {
    pub(super) fn new(volumes: Arc<Volumes>) -> Self {
        Self {
            verifications: Verifications::new(Arc::clone(&volumes)),
            volumes,
            received: Mutex::default(),
            wear: Mutex::default(),
            restores: AtomicU64::new(0),
            has_stopped_writers: AtomicBool::new(false),
        }
    }

    /// Serves one request of the leader.
    pub(super) fn serve(
        &self,
        request: &NodeRequest,
        socket: &UnixStream,
        channel: &mut Channel<'_>,
        tasks: &dyn Tasks,
    ) -> Result<(), PassError> {
        use NodeAction::*;
        request.data.iter().filter(|it| !it.is_bind()).try_for_each(check_name)?;
        let subject = match request.action {
            CheckDisk => return request.data.iter().try_for_each(|it| self.check_disk(it)),
            SendRound(_) | SendSlice(_) | ReceiveRestore | ApplyRestore => {
                format!("/holder/{}", request.id)
            }
            _ => turn_name(&self.replica_dir(&request.name)),
        };
        let _turn = self.volumes.transfers.take_over(&subject, socket)?;
        match request.action {
            CheckDisk => Ok(()),
            SendRound(round) => self.send_round(request, &round, channel, tasks),
            ReceiveRound(round) => {
                // The disk with a former holder's files may have been mounted after the claims came.
                self.volumes.set_superseded_aside(tasks);
                self.receive_round(request, &round, channel)
            }
            SendSlice(length) => self.send_slice(request, length, channel),
            ReceiveSlice => {
                let memory = self.received.lock().get(&request.name).cloned();
                Replica::open(self.replica_dir(&request.name))?
                    .receive_slice(&memory.unwrap_or_default(), channel)
            }
            CheckCopy => self.verify_content(request, &self.check_copy(request, tasks)?),
            CheckDestination => self.check_destinations(request),
            Publish | PublishWithHistory => self.publish_copy(request, tasks),
            SendRestore(point) => self.send_restore(request, point, channel),
            ReceiveRestore => self.receive_restore(request, channel, tasks),
            ApplyRestore => self.apply_restore(request),
            Discard => self.discard_copy(request),
            RequireComparison => {
                self.require_comparison(&request.name);
                Ok(())
            }
            AcceptDamage => {
                self.require_comparison(&request.name);
                let mut replica = Replica::open(self.replica_dir(&request.name))?;
                replica.accept_damage()?;
                self.accept_damaged_content(request, &replica)
            }
            SendHistory => self.send_history(request, channel),
            ReceiveHistory => self.receive_history(request, channel),
            History(action) => self.serve_history(request, action, channel, tasks),
            ReuseFiles { written } => self.reuse_files(request, written, tasks),
        }
    }

    fn send_round(
        &self,
        request: &NodeRequest,
        round: &Round,
        channel: &mut Channel<'_>,
        tasks: &dyn Tasks,
    ) -> Result<(), PassError> {
        let (volumes, data) = (&self.volumes, &request.data);
        channel.compressor = Some(Compressor::new(1));
        let identify = || -> Result<_, PassError> {
            self.check_sources(data, round.reason)?;
            self.check_not_restoring(request)?;
            let members = Vec::from_iter(data.iter().map(|name| self.member(name)));
            Ok((members, self.restores.load(Ordering::SeqCst)))
        };
        let identity = identify()?;
        log_err!(warn, self.drop_old_history(request), "cannot delete an old history");
        let empty = (round.reason == Reason::Restore).then(|| self.empty_dir()).transpose()?;
        let tree = self.live_tree(data, empty.as_deref())?;
        for (name, member) in data.iter().zip(&identity.0) {
            let new_disk_bytes = self.size_if_new(name).unwrap_or(0);
            channel.send(&Message::Member { member: member.clone(), new_disk_bytes })?;
        }
        let known = self.volumes.sent_indexes.take(request.id);
        let mut sent = known.map_or_else(|| self.new_index(), Ok)?;
        if round.is_routine() && sent.compared.elapsed() >= COMPARISON_INTERVAL {
            if round.has_slices {
                sent.index.start_comparison();
            } else {
                sent.index.require_comparison();
            }
            sent.compared = Instant::now();
        }
        if !round.has_slices && sent.index.may_miss_changes() {
            sent.index.require_comparison();
        }
        sent.data.clone_from(data);
        sent.index.counters.is_last = self.has_stopped_writers.load(Ordering::SeqCst);
        let while_paused = &|work: &mut dyn FnMut()| tasks.while_paused(data, work);
        let source = Source {
            tree: &tree,
            while_paused,
            pause_max: round.max_pause.as_std(),
            spool_dir: &volumes.root,
        };
        let result = exchange::send(source, &mut sent.index, channel, &|| {
            let replaced = || PassError::Busy("the data was replaced during the round".into());
            if !volumes.has_persisted_standby(data) {
                let reason = "the node with the data has not stored that it has a standby: check its disk space";
                return Err(PassError::Busy(reason.into()));
            }
            if identify()? == identity { Ok(()) } else { Err(replaced()) }
        });
        let needs_slices = round.has_slices && sent.index.is_comparing();
        self.volumes.sent_indexes.insert(request.id, sent);
        // The standby may have been removed during the round.
        if result.is_err() || data.iter().any(|it| volumes.claim(it).is_some()) {
            self.drop_unused_indexes();
        }
        result.and_then(|_| end_request(needs_slices, channel))
    }

    fn send_slice(
        &self,
        request: &NodeRequest,
        length: Span,
        channel: &mut Channel<'_>,
    ) -> Result<(), PassError> {
        let deadline = Instant::now() + length.as_std();
        self.check_sources(&request.data, Reason::Interval)?;
        let tree = self.live_tree(&request.data, None)?;
        let sent = self.volumes.sent_indexes.take(request.id);
        let mut sent = sent.ok_or_else(|| PassError::Busy("no round has run yet".into()))?;
        let result = comparison::send(&tree, &mut sent.index, deadline, channel);
        let needs_slices = sent.index.is_comparing();
        self.volumes.sent_indexes.insert(request.id, sent);
        // The standby may have been removed during the slice.
        self.drop_unused_indexes();
        result.and_then(|()| end_request(needs_slices, channel))
    }

    fn new_index(&self) -> Result<Sent, PassError> {
        let mut index = Index::new()?;
        index.hints = Hints::new(self.volumes.root.join(HINT_MARKER));
        index.counters = Counters::new(self.volumes.root.join(COUNTERS_FILE));
        Ok(Sent { data: Vec::new(), index, compared: Instant::now() })
    }

    /// Frees the indexes of data that no longer has a standby.
    fn drop_unused_indexes(&self) {
        let has_standby =
            |name: &DataName| self.volumes.claim(name).is_some_and(|claim| claim.has_standby);
        self.volumes.sent_indexes.retain(&has_standby);
    }

    /// Frees the indexes of all standbys, which removes their kernel trace instances.
    pub fn drop_indexes(&self) {
        self.volumes.sent_indexes.clear();
    }

    /// The data that services use on this node, and that has a standby.
    pub fn data_with_standby(&self) -> Vec<DataName> {
        let mut claims = self.volumes.current_claims();
        claims.retain(|_, it| it.has_standby && it.superseded_by.is_none());
        claims.into_keys().collect()
    }

    /// Makes each later round report that it has the last writes before the host's shutdown.
    pub fn mark_writers_stopped(&self) {
        self.has_stopped_writers.store(true, Ordering::SeqCst);
    }

    fn require_comparison(&self, name: &DataName) {
        if let Some(memory) = self.received.lock().get_mut(name) {
            memory.require_comparison();
        }
    }

    /// The disk space of a member that may not have had its first round.
    fn size_if_new(&self, name: &DataName) -> Option<u64> {
        if self.volumes.claim(name).is_some_and(|it| it.has_standby) {
            return None;
        }
        Some(Usage::measure(&self.volumes.open_content(name).ok()?.directory).ok()?.disk_bytes)
    }

    /// Fails unless the members that join a copy fit on the disk. `sizes` may also have others.
    fn check_space(&self, replica: &Replica, sizes: &[(&DataName, u64)]) -> Result<(), PassError> {
        let mut needed = 0_u64;
        for (name, size) in sizes.iter().filter(|it| !replica.state.members.contains_key(it.0)) {
            let copied = std::fs::File::open(replica.member_dir(name))
                .ok()
                .and_then(|it| Usage::measure(&it).ok());
            needed =
                needed.saturating_add(size.saturating_sub(copied.unwrap_or_default().disk_bytes));
            let space = self.standby_space()?;
            if needed > space {
                let cause = format!(
                    "adding {} needs {}, but the standby has only {} of space",
                    name.describe(),
                    bytes_size(needed),
                    bytes_size(space)
                );
                let command = format!(
                    "skep volume standby add --exclude {} {}",
                    name.argument(),
                    replica.state.name.argument()
                );
                return Err(PassError::Failed(
                    Problem::new(cause).about(name).mention("free some, or run", command),
                ));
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
    pub(super) fn standby_space(&self) -> Result<u64, DataError> {
        let directory = Some(self.volumes.root.join(STANDBY_DIR)).filter(|it| it.exists());
        let disk = rustix::fs::statvfs(directory.as_ref().unwrap_or(&self.volumes.root));
        let disk = disk.map_err(std::io::Error::from).context("measure", &self.volumes.root)?;
        Ok(disk.f_bavail.saturating_mul(disk.f_frsize).saturating_sub(reserve()))
    }

    fn replicas(&self) -> impl Iterator<Item = Replica> {
        let entries = std::fs::read_dir(self.volumes.root.join(STANDBY_DIR)).into_iter().flatten();
        entries.filter_map(|it| Replica::open(it.ok()?.path()).ok())
    }

    fn check_disk(&self, name: &DataName) -> Result<(), PassError> {
        self.volumes.check_recorded_disk(name)?;
        if self.volumes.has_lost(name) {
            // The error for a disk that is not mounted has the remedy.
            if name.is_bind() {
                locate(name)?;
            }
            return Err(PassError::Failed(
                Problem::new(format!("{} is missing", name.describe())).about(name),
            ));
        }
        check_writable(&self.volumes.location(name))
    }

    fn receive_round(
        &self,
        request: &NodeRequest,
        round: &Round,
        channel: &mut Channel<'_>,
    ) -> Result<(), PassError> {
        let written = Wear::written_by_thread();
        let (members, sizes) = receive_members(request, channel)?;
        let mut replica = Replica::open(self.replica_dir(&request.name))?;
        if replica.state.promotion.is_some() && replica.state.id == request.id {
            return Err(PassError::Failed(
                Problem::new(
                    "this standby was already promoted, so its node may have the newest data",
                )
                .run("choose that with", "skep volume release --to"),
            ));
        }
        (replica.state.name, replica.state.node) = (request.name.clone(), self.volumes.node_id());
        self.check_space(&replica, &sizes)?;
        let mut memory = self.received.lock().remove(&request.name).unwrap_or_default();
        // A last round repairs the copy instead, because the services are waiting.
        let expects_copy = request.last_change > 0 && round.has_slices && round.is_routine();
        let reception = Reception { id: request.id, round: *round, expects_copy };
        self.verifications.forget(&request.name);
        let result = replica.receive(reception, members, &mut memory, reserve(), channel);
        self.received.lock().insert(request.name.clone(), memory);
        let daily_bytes = written.and_then(|it| self.add_wear(request, it, result.is_ok()));
        result?;
        self.verifications.end_round(&request.name, round.reason);
        let source_clock = replica.state.summary.source_clock;
        let point = replica.state.points.last().map(|point| (point.number, point.time));
        channel.send(&Message::Round(RoundMessage::Stored { source_clock, daily_bytes, point }))
    }

    /// Counts what this thread has written since it had written `before`. Returns the daily amount.
    fn add_wear(&self, request: &NodeRequest, before: u64, has_succeeded: bool) -> Option<u64> {
        let (bytes, mut all) = (Wear::written_by_thread()? - before, self.wear.lock());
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
        self.received.lock().remove(&request.name);
        self.wear.lock().remove(&request.name);
        self.verifications.forget(&request.name);
        Ok(remove_tree(&self.volumes.move_to_trash(&directory)?)?)
    }

    /// Opens a copy at its newest point. If that changes the copy or fails, the next round compares
    /// all files.
    fn complete_replica(&self, directory: PathBuf) -> Result<Replica, PassError> {
        let replica = Replica::open(directory)?;
        let (was_unfinished, result) =
            (replica.has_unfinished_round(), replica.require_complete().map(drop));
        if was_unfinished || result.is_err() {
            self.received.lock().retain(|name, _| self.replica_dir(name) != replica.directory);
        }
        result.map(|()| replica)
    }

    fn replica_dir(&self, name: &DataName) -> PathBuf {
        self.volumes.root.join(STANDBY_DIR).join(Tree::key(name))
    }

    /// `substitute` takes the place of a missing bind source, or of a volume's deleted files.
    fn live_tree(&self, data: &[DataName], substitute: Option<&Path>) -> Result<Tree, DataError> {
        data.iter().try_fold(Tree::default(), |tree, name| {
            let path = if name.is_bind() {
                let (path, status) = locate(name)?;
                substitute.filter(|_| status.is_none()).map_or(path, Path::to_owned)
            } else if let Some(path) = substitute.filter(|_| self.volumes.lacks_only_files(name)) {
                path.to_owned()
            } else {
                self.volumes.open_content(name)?.path
            };
            Ok(tree.with(name, path.canonicalize().context("open", &path)?))
        })
    }

    fn member(&self, name: &DataName) -> Member {
        // A leader that issues no stamps for bind sources must not learn of one.
        let is_known =
            !name.is_bind() || self.volumes.claim(name).is_some_and(|it| it.stamp.id != 0);
        let stamp = self.volumes.index.stamp(name).filter(|_| is_known).unwrap_or_default();
        let (labels, created_us) =
            self.volumes.get(name).map(|it| (it.labels, it.created.0)).unwrap_or_default();
        Member { labels, created_us, stamp }
    }
}

/// The disk space of each member that may not have had its first round.
type NewSizes<'a> = Vec<(&'a DataName, u64)>;

/// Receives the descriptions that precede a round.
fn receive_members<'a>(
    request: &'a NodeRequest,
    channel: &mut Channel<'_>,
) -> Result<(Members, NewSizes<'a>), PassError> {
    let (mut members, mut sizes) = (Members::new(), Vec::new());
    for name in &request.data {
        let Message::Member { member, new_disk_bytes } = channel.receive()? else {
            return Err(PassError::protocol("no description of a volume"));
        };
        members.insert(name.clone(), member);
        if new_disk_bytes > 0 {
            sizes.push((name, new_disk_bytes));
        }
    }
    Ok((members, sizes))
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
    if FileSystem::of(path).is_ok_and(|it| it.is_read_only) {
        return Err(PassError::Failed(
            Problem::new(format!("the file system of {path:?} is read-only")).about(path.display()),
        ));
    }
    Ok(())
}
