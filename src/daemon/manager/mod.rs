//! Connects this node's [`Manager`] state machine to its Raft log and to the callers that wait for
//! its commands.

pub(crate) mod init;
pub(crate) mod proposals;
pub(crate) mod quorum;

use std::collections::VecDeque;
use std::net::Ipv4Addr;

use crate::base::collections::BTreeMap;
use crate::base::error_chain;
use crate::base::id::NodeId;
use crate::base::time::{Now, Span, Time};
use crate::daemon::error::Fatal;
use crate::daemon::host::{Host, random_seed};
use crate::daemon::sink::Sink;
use crate::daemon::storage::damage::Remedy;
use crate::daemon::storage::identity::Identity;
use crate::daemon::storage::log_thread::{
    self, LogEvent, LogRequest, LogThread, OpenedLog, Persist,
};
use crate::host::secrets::vault::Vault;
use crate::logic::cluster_events::{ClusterEvents, Context};
use crate::logic::manager::Manager;
use crate::logic::manager::io::{Config, Input, Output};
use crate::logic::raft::codec;
use crate::logic::raft::io::Timing;
use crate::model::address::advertised_or_source;
use crate::model::cluster::{BootstrapOptions, FEATURE_LEVEL};
use crate::model::event::Event;
use crate::model::node::{NodeDescription, NodeState};

/// Worker status reports are batched for this long before they are appended to the Raft log.
const REPORT_BATCH: Span = Span::from_millis(100);

/// The log is compacted when it has grown by this much since the last snapshot.
const SNAPSHOT_AFTER_BYTES: u64 = 4 << 20;

/// The manager, its input queue and its log thread.
///
/// Methods that return outputs have already performed those that write to disk.
#[derive(Debug)]
pub(crate) struct LocalManager {
    manager: Manager,
    inputs: VecDeque<Input>,
    log: LogThread,
    /// Collected until [`Self::flush`], so that one fsync covers a whole batch of events.
    writes: Vec<Persist>,
    events: ClusterEvents,
}

impl LocalManager {
    /// Recovers a manager from its Raft log. With an empty log it waits for the leader's state.
    ///
    /// # Errors
    /// Also if the log has lost writes and this manager would lead alone with the rest.
    pub(crate) fn open(
        host: &Host,
        identity: &Identity,
        vault: &Vault,
        events: Sink<LogEvent>,
    ) -> Result<Self, Fatal> {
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
        let manager = Manager::new(config, recovered, host.clock.now())
            .map_err(|err| Fatal::new("cannot decode the Raft log", err))?;
        if let Some(problem) = lost_writes.filter(|_| manager.raft().is_sole_voter()) {
            return Err(Remedy::for_log(&host.data, identity.node).refuse(&host.data, problem));
        }
        let log = LogThread::start(wal, host.data.raft(), events)
            .map_err(|err| Fatal::new("cannot start the log thread", err))?;
        let events = ClusterEvents::new(identity.node);
        Ok(Self { manager, inputs: VecDeque::new(), log, writes: Vec::new(), events })
    }

    pub(crate) const fn state(&self) -> &Manager {
        &self.manager
    }

    pub(crate) fn push(&mut self, input: Input) {
        self.inputs.push_back(input);
    }

    /// Decodes and queues a Raft message.
    pub(crate) fn receive(&mut self, from: NodeId, bytes: &[u8]) {
        match codec::decode_message(bytes) {
            Ok(message) => self.push(Input::Peer { from, message }),
            Err(err) => {
                log::warn!("invalid Raft message from node {from}: {}", error_chain::format(&err))
            }
        }
    }

    pub(crate) fn has_inputs(&self) -> bool {
        !self.inputs.is_empty()
    }

    pub(crate) fn run_timers(&mut self, now: Time) {
        if self.manager.deadline().is_some_and(|deadline| deadline <= now) {
            self.push(Input::Tick);
        }
    }

    /// Handles the next queued input. Returns `None` if there is none.
    pub(crate) fn step(&mut self, now: Now) -> Option<Vec<Output>> {
        let input = self.inputs.pop_front()?;
        if matches!(input, Input::PersistFailed { .. }) {
            // The manager is about to roll back its proposals, so discard their writes.
            self.writes.clear();
            self.log.send(LogRequest::Resume);
        }
        Some(self.run(|manager, out| manager.step(now, input, out)))
    }

    pub(crate) fn set_bootstrap_options(&mut self, options: BootstrapOptions) {
        self.manager.set_bootstrap_options(options);
    }

    /// Creates a new cluster, unless the log already has one.
    pub(crate) fn bootstrap(&mut self, now: Now, description: NodeDescription) -> Vec<Output> {
        if self.manager.is_bootstrapped() {
            return Vec::new();
        }
        self.run(|manager, out| manager.bootstrap(now, description, out))
    }

    /// Makes this manager the only voter of a new epoch, if it has the cluster's complete state.
    pub(crate) fn force_new_cluster(&mut self, now: Now) -> Vec<Output> {
        self.run(|manager, out| manager.force_new_cluster(now, out))
    }

    /// Returns the cluster's events since the previous call. A follower takes the node states from
    /// `leader_states`.
    pub(crate) fn poll_events(
        &mut self,
        leader_states: &BTreeMap<NodeId, NodeState>,
    ) -> Vec<Event> {
        let manager = &self.manager;
        let node_state = |node| match leader_states.get(&node) {
            Some(state) if !manager.is_leader() => *state,
            _ => manager.node_state(node),
        };
        self.events.poll(Context {
            store: manager.store(),
            feed: manager.feed(),
            last_index: manager.raft().last_index(),
            leader: manager.raft().leader(),
            node_state: &node_state,
        })
    }

    /// Sends the collected writes to the log thread.
    pub(crate) fn flush(&mut self) {
        if let Some(cluster) = self.manager.store().cluster() {
            self.log.set_feature_level(cluster.feature_level);
        }
        if !self.writes.is_empty() {
            self.log.send(LogRequest::Batch(std::mem::take(&mut self.writes)));
        }
    }

    /// Waits until the flushed writes are on disk.
    pub(crate) fn stop(self) {
        self.log.stop();
    }

    fn run(&mut self, call: impl FnOnce(&mut Manager, &mut Vec<Output>)) -> Vec<Output> {
        let mut outputs = Vec::new();
        call(&mut self.manager, &mut outputs);
        outputs.into_iter().filter_map(|output| self.write_to_disk(output)).collect()
    }

    /// Performs an output that writes to disk, or returns any other.
    fn write_to_disk(&mut self, output: Output) -> Option<Output> {
        match output {
            Output::Persist { ticket, write, urgent } => {
                self.writes.push(Persist { ticket, write, urgent });
            }
            Output::SaveSnapshot { snapshot } => {
                self.flush();
                self.log.send(LogRequest::Snapshot(snapshot));
            }
            other => return Some(other),
        }
        None
    }
}
