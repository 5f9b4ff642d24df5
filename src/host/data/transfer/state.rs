//! The persistent state of each volume's latest transfer on this node, and the requests in progress.

use std::collections::BTreeMap;
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::sync::{Condvar, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};
use skep_base::encoding::wire::Kind;
use skep_base::id::{ClusterId, TaskId};
use skep_base::sync::Mutex;
use skep_model::data_name::{DataKind, DataName};
use skep_os::disk::state_file;
use skep_transfer::rounds::Tree;
use skep_transfer::{PassError, Request};

use crate::data::error::DataError;
use crate::data::files::{failed, sync_dir, to_wall};
use crate::fs::create_dir;

const STATE_FILE: &str = "state";
const PATH_FILE: &str = "path";
const STATE_VERSION: u16 = 1;

/// How long a request waits for the one that it replaces.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a user's request waits for a round.
const TURN_TIMEOUT: Duration = Duration::from_secs(600);

/// A transfer without requests for this long is abandoned. Its ID no longer excludes lower ones,
/// which a cluster uses again after it is restored from a backup.
pub(super) const ABANDONED_AFTER: Duration = Duration::from_secs(24 * 3_600);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct State {
    pub(super) cluster: ClusterId,
    pub(super) id: u64,
    pub(super) phase: Phase,
    /// When the phase was last set.
    updated_us: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Phase {
    /// On the source: containers may use the volume.
    Sending,
    /// On the source: the final pass has started, and no container has used the volume since.
    /// `fenced` has the tasks that the node knew at that time.
    Frozen {
        token: u64,
        fenced: Vec<TaskId>,
    },
    /// On the source: the volume is removed.
    Removed {
        fenced: Vec<TaskId>,
    },
    /// On the target: the staging copy is incomplete.
    Receiving,
    /// On the target: the staging copy equals the source that was frozen with this token.
    Verified {
        token: u64,
    },
    /// On the target: the staging copy has become the volume.
    Published,
    Aborted,
}

impl State {
    pub(super) fn new(cluster: ClusterId, id: u64, phase: Phase) -> Self {
        Self { cluster, id, phase, updated_us: to_wall(SystemTime::now()).0 }
    }

    pub(super) fn with(&self, phase: Phase) -> Self {
        Self::new(self.cluster, self.id, phase)
    }

    pub(super) fn is_abandoned(&self) -> bool {
        let age = to_wall(SystemTime::now()).0.saturating_sub(self.updated_us);
        Duration::from_micros(age) >= ABANDONED_AFTER
    }

    #[cfg(test)]
    pub(super) fn backdated(self) -> Self {
        Self { updated_us: 0, ..self }
    }
}

/// The transfers of one data root.
#[derive(Debug)]
pub struct Transfers {
    root: PathBuf,
    table: Mutex<Table>,
    request_ended: Condvar,
}

#[derive(Debug, Default)]
pub(super) struct Table {
    pub(super) states: BTreeMap<DataName, State>,
    /// The work in progress by volume, with its connection if it is a manager's request.
    pub(super) requests: BTreeMap<String, Option<UnixStream>>,
    /// By volume, with the ID of the move.
    pub(super) memories: BTreeMap<DataName, (u64, super::rounds::Memory)>,
    pub(super) has_expiry_thread: bool,
}

/// The exclusive right to work on a volume's transfer.
pub(crate) struct Turn<'a> {
    transfers: &'a Transfers,
    volume: &'a str,
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        self.transfers.lock().requests.remove(self.volume);
        self.transfers.request_ended.notify_all();
    }
}

impl Transfers {
    /// Loads the states below `root`, which need not exist.
    pub(in crate::data) fn open(root: PathBuf) -> Self {
        let mut table = Table::default();
        for entry in std::fs::read_dir(&root).into_iter().flatten().flatten() {
            let name = std::fs::read_to_string(entry.path().join(PATH_FILE))
                .unwrap_or_else(|_| entry.file_name().to_string_lossy().into_owned());
            let path = entry.path().join(STATE_FILE);
            match state_file::read(&path, Kind::VOLUME_TRANSFER, STATE_VERSION) {
                Ok(state) => table.states.extend(state.map(|state| (DataName::new(name), state))),
                Err(err) => log_chain!(error, err, "ignoring a volume move"),
            }
        }
        Self { root, table: Mutex::new(table), request_ended: Condvar::new() }
    }

    /// Whether a move may still remove or replace the volume without reading it again.
    pub(in crate::data) fn is_moving(&self, volume: &DataName) -> bool {
        let table = self.lock();
        let state = table.states.get(volume).filter(|state| !state.is_abandoned());
        let is_final =
            |it: &State| matches!(it.phase, Phase::Frozen { .. } | Phase::Verified { .. });
        table.requests.contains_key(volume.as_str()) || state.is_some_and(is_final)
    }

    /// The bind sources that have had a move, and are or contain this path.
    pub(in crate::data) fn binds_around(&self, path: &DataName) -> Vec<DataName> {
        self.lock().states.keys().filter(|bind| bind.contains(path)).cloned().collect()
    }

    pub(super) fn directory(&self, volume: &DataName) -> PathBuf {
        match volume.kind() {
            DataKind::Bind(_) => self.root.join(format!("_{}", Tree::key(volume))),
            DataKind::Volume(name) => self.root.join(name),
        }
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, Table> {
        self.table.lock()
    }

    /// Refuses a request of an older move. Otherwise takes over.
    pub(super) fn take_turn<'a>(
        &'a self,
        cluster: ClusterId,
        request: &'a Request,
        socket: &UnixStream,
    ) -> Result<Turn<'a>, PassError> {
        let volume = &request.volume;
        let check_id = |table: &Table| match table.states.get(volume) {
            Some(it) if it.cluster == cluster && it.id > request.id && !it.is_abandoned() => {
                Err(PassError::Failed("a later move of this volume has started".into()))
            }
            _ => Ok(()),
        };
        check_id(&self.lock())?;
        let turn = self.take_over(volume.as_str(), socket)?;
        let checked = check_id(&self.lock());
        checked.map(|()| turn)
    }

    /// Ends the request in progress, whose manager may be gone, and waits for it.
    pub(crate) fn take_over<'a>(
        &'a self,
        subject: &'a str,
        socket: &UnixStream,
    ) -> Result<Turn<'a>, PassError> {
        let socket = socket.try_clone().map_err(PassError::Connection)?;
        if let Some(Some(previous)) = self.lock().requests.get(subject) {
            log_err!(
                debug,
                previous.shutdown(Shutdown::Both),
                "cannot end a request for {subject}"
            );
        }
        self.wait(subject, Some(socket), TAKEOVER_TIMEOUT)
    }

    /// Takes a turn that no manager can end.
    pub(crate) fn wait_for_turn<'a>(&'a self, subject: &'a str) -> Result<Turn<'a>, PassError> {
        self.wait(subject, None, TURN_TIMEOUT)
    }

    fn wait<'a>(
        &'a self,
        volume: &'a str,
        socket: Option<UnixStream>,
        timeout: Duration,
    ) -> Result<Turn<'a>, PassError> {
        let is_taken = |table: &mut Table| table.requests.contains_key(volume);
        let waited = self.request_ended.wait_timeout_while(self.lock(), timeout, is_taken);
        let (mut table, wait) = waited.unwrap_or_else(PoisonError::into_inner);
        if wait.timed_out() {
            return Err(PassError::Busy("an earlier request is still using the disk".into()));
        }
        table.requests.insert(volume.to_owned(), socket);
        Ok(Turn { transfers: self, volume })
    }

    /// Takes the turn unless a request is in progress.
    pub(super) fn take_idle_turn<'a>(
        &'a self,
        mut table: MutexGuard<'_, Table>,
        volume: &'a str,
    ) -> Option<Turn<'a>> {
        if table.requests.contains_key(volume) {
            return None;
        }
        table.requests.insert(volume.to_owned(), None);
        Some(Turn { transfers: self, volume })
    }

    /// Persists a state, and then makes it current.
    pub(super) fn set(
        &self,
        table: &mut Table,
        volume: &DataName,
        state: State,
    ) -> Result<(), DataError> {
        let directory = self.directory(volume);
        if !directory.exists() {
            create_dir(&self.root, 0o700)?;
            create_dir(&directory, 0o700)?;
            for parent in directory.ancestors().skip(1).take(2) {
                sync_dir(parent)?;
            }
        }
        if volume.is_bind() && !directory.join(PATH_FILE).exists() {
            state_file::replace_bytes(&directory.join(PATH_FILE), volume.as_str().as_bytes())
                .map_err(|err| failed(&directory, err))?;
        }
        let path = directory.join(STATE_FILE);
        state_file::write(&path, Kind::VOLUME_TRANSFER, STATE_VERSION, &state)
            .map_err(|err| failed(&path, err))?;
        table.states.insert(volume.clone(), state);
        Ok(())
    }

    /// Like [`set`](Self::set), but keeps the state only in memory if the disk is full or fails. A
    /// volume must be able to leave such a disk, and a move to it must be able to end.
    pub(super) fn force(&self, table: &mut Table, volume: &DataName, state: State) {
        if let Err(err) = self.set(table, volume, state.clone()) {
            log_chain!(warn, err, "cannot persist the move of volume {volume}");
            // Without a state, a restarted daemon refuses to publish or remove the volume.
            let result = state_file::remove(&self.directory(volume).join(STATE_FILE));
            log_err_chain!(warn, result, "cannot remove the outdated state");
            table.states.insert(volume.clone(), state);
        }
    }
}
