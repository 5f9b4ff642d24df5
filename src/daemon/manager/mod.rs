//! A manager's files: opens and writes its Raft log, and runs the node's storage jobs on the pool.

pub(crate) mod callers;
pub(crate) mod init;

use std::net::Ipv4Addr;
use std::sync::Arc;

use skep_base::encoding::FEATURE_LEVEL;
use skep_base::error_chain;
use skep_base::time::Span;
use skep_host::secrets::vault::Vault;
use skep_logic::manager::Manager;
use skep_logic::manager::io::Config;
use skep_logic::node::io::{StorageJob, StorageResult};
use skep_model::address::advertised_or_source;
use skep_raft::io::{Snapshot, Timing};
use smol::Task;

use crate::error::{Fatal, OrFatal};
use crate::host::{Host, random_seed};
use crate::security::autolock;
use crate::sink::Sink;
use crate::storage::damage::Remedy;
use crate::storage::identity::Identity;
use crate::storage::log_thread::{self, LogEvent, LogRequest, LogThread, OpenedLog, Persist};

/// Worker status reports are batched for this long before they are appended to the Raft log.
const REPORT_BATCH: Span = Span::from_millis(100);

/// The log is compacted when it has grown by this much since the last snapshot.
const SNAPSHOT_AFTER_BYTES: u64 = 4 << 20;

pub(crate) struct ManagerStorage {
    files: Files,
    /// `None` on a worker.
    log: Option<LogThread>,
    /// Collected until [`Self::flush`], so that one fsync covers a whole batch of events.
    writes: Vec<Persist>,
    job: Option<Task<(StorageResult, Option<LogThread>)>>,
}

/// The operations that wait for the disk.
#[derive(Clone)]
struct Files {
    host: Arc<Host>,
    vault: Vault,
    events: Sink<LogEvent>,
}

impl ManagerStorage {
    pub(crate) const fn new(host: Arc<Host>, vault: Vault, events: Sink<LogEvent>) -> Self {
        Self { files: Files { host, vault, events }, log: None, writes: Vec::new(), job: None }
    }

    pub(crate) const fn vault(&self) -> &Vault {
        &self.files.vault
    }

    /// Recovers the manager from its Raft log, before the event loop starts.
    ///
    /// # Errors
    /// Also if the log has lost writes and this manager would lead alone with the rest.
    pub(crate) fn open(&mut self, identity: &Identity) -> Result<Manager, Fatal> {
        let (manager, log) = self.files.open(identity)?;
        self.log = Some(log);
        Ok(manager)
    }

    pub(crate) fn start(&mut self, job: StorageJob, identity: &Identity) {
        let (files, identity) = (self.files.clone(), identity.clone());
        let closed = self.log.take_if(|_| !matches!(job, StorageJob::Reseal { .. }));
        self.job = Some(smol::unblock(move || {
            closed.into_iter().for_each(LogThread::stop);
            files.run(job, &identity)
        }));
    }

    /// Waits for the end of a job. The wait may be cancelled.
    pub(crate) async fn finished(&mut self) -> StorageResult {
        let Some(job) = &mut self.job else { return std::future::pending().await };
        let (result, opened) = job.await;
        (self.job, self.log) = (None, opened.or(self.log.take()));
        result
    }

    pub(crate) fn write(&mut self, write: Persist) {
        self.writes.push(write);
    }

    pub(crate) fn save_snapshot(&mut self, manager: Option<&Manager>, snapshot: Snapshot) {
        self.flush(manager);
        if let Some(log) = &self.log {
            log.send(LogRequest::Snapshot(snapshot));
        }
    }

    /// Drops the writes that depend on a failed one, and lets the log accept new ones.
    pub(crate) fn resume(&mut self) {
        self.writes.clear();
        self.log.iter().for_each(|log| log.send(LogRequest::Resume));
    }

    /// Sends the collected writes to the log thread, or drops them if their manager has stopped.
    pub(crate) fn flush(&mut self, manager: Option<&Manager>) {
        let writes = std::mem::take(&mut self.writes);
        let (Some(manager), Some(log)) = (manager, &mut self.log) else { return };
        if let Some(cluster) = manager.store().cluster() {
            log.set_feature_level(cluster.feature_level);
        }
        log.set_headroom(manager.raft().members().voters.len() == 2);
        if !writes.is_empty() {
            log.send(LogRequest::Batch(writes));
        }
    }

    /// Waits for the job and the flushed writes, because the caller may remove the files next.
    pub(crate) fn stop(self) {
        let opened = self.job.and_then(|job| smol::block_on(job).1);
        opened.into_iter().chain(self.log).for_each(LogThread::stop);
    }
}

impl Files {
    fn run(&self, job: StorageJob, identity: &Identity) -> (StorageResult, Option<LogThread>) {
        match job {
            StorageJob::CreateLog => {
                match self.host.clear_raft_log().and_then(|()| self.open(identity)) {
                    Ok((manager, log)) => {
                        (StorageResult::LogCreated(Ok(Box::new(manager))), Some(log))
                    }
                    Err(err) => (StorageResult::LogCreated(Err(error_chain::format(&err))), None),
                }
            }
            StorageJob::DeleteLog => {
                // Not fatal: the log is also cleared before the next one is created.
                log_err_chain!(warn, self.host.clear_raft_log());
                let result = self.vault.disable_after_demotion();
                log_err_chain!(error, result, "cannot store this node's keys unlocked");
                (StorageResult::LogDeleted, None)
            }
            StorageJob::Reseal { version, key } => {
                (autolock::reseal(&self.vault, version, key.as_ref()), None)
            }
        }
    }

    fn open(&self, identity: &Identity) -> Result<(Manager, LogThread), Fatal> {
        let Self { host, vault, events } = self;
        let OpenedLog { wal, recovered, lost_writes } =
            log_thread::open(&host.data, identity.node, vault)?;
        let config = Config {
            node: identity.node,
            cluster: identity.cluster,
            seed: random_seed()?,
            report_batch: REPORT_BATCH,
            snapshot_after_bytes: SNAPSHOT_AFTER_BYTES,
            advertise: advertised_or_source(&identity.advertise, (Ipv4Addr::LOCALHOST, 0).into()),
            feature_level: FEATURE_LEVEL,
            timing: Timing::default(),
        };
        let mut manager = Manager::new(config, recovered, host.clock.now())
            .or_fatal("cannot decode the Raft log")?;
        if let Some(delay) = host.replace_after {
            manager.set_replace_after(delay);
        }
        if let Some(problem) = lost_writes.filter(|_| manager.raft().is_sole_voter()) {
            return Err(Remedy::for_log(&host.data, identity.node).refuse(&host.data, problem));
        }
        let log = LogThread::start(wal, host.data.raft(), events.clone())
            .or_fatal("cannot start the log thread")?;
        Ok((manager, log))
    }
}
