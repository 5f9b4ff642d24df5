//! The first step of a host shutdown on a node whose data has a standby.
//!
//! The node stops the containers that write to that data, and then asks the leader for a last round.
//! It keeps its session, its vote and its leadership meanwhile, because rounds need a leader, and
//! the cluster may have none without this node. Other containers keep running.

use std::sync::Arc;
use std::time::{Duration, Instant};

use skep_base::id::NodeId;
use skep_logic::node::io::Input;
use skep_logic::standby;
use skep_logic::worker_session::ShutdownReason;
use skep_model::data_name::DataName;
use skep_model::protocol::peer::Refusal;

use super::{EventLoop, Exit};
use crate::error::Responder;
use crate::event::Event;
use crate::executor::shutdown::STOP_TIMEOUT;

/// The time for the rounds, besides what the writers leave of [`STOP_TIMEOUT`].
const ROUNDS_TIMEOUT: Duration = Duration::from_secs(15);

impl EventLoop {
    pub(super) fn shut_down_host(&mut self, reply_tx: Responder<()>) {
        log::info!("the host is shutting down; notifying the swarm");
        self.stopping = Some(Exit::HostShutdown(reply_tx));
        let data = self.host.data_store.standbys().data_with_standby();
        if data.is_empty() || !self.start_last_rounds(data) {
            self.step(Input::Stop(ShutdownReason::HostShutdown));
        }
    }

    /// Returns whether [`Event::LastRoundsEnded`] follows.
    fn start_last_rounds(&mut self, data: Vec<DataName>) -> bool {
        self.executor.close();
        let (host, events) = (Arc::clone(&self.host), self.shared.events.clone());
        let (rpc, node) = (self.rpc.client(), self.identity.node);
        let leaderless = self.shared.leaderless_for();
        let run = move || {
            let deadline = Instant::now() + STOP_TIMEOUT;
            host.mark_containers_stopped();
            if smol::block_on(host.stop_containers(Some(&data), deadline)) {
                host.data_store.standbys().mark_writers_stopped();
            }
            match rpc.run_last_rounds(node, leaderless, deadline + ROUNDS_TIMEOUT) {
                Ok(()) => log::info!("the standbys have the last writes to {data:?}"),
                Err(error) => log::warn!("a standby may lack the last writes: {error}"),
            }
            log_unsent!(
                debug,
                events.send_blocking(Event::LastRoundsEnded),
                "the daemon has stopped"
            );
        };
        let thread = std::thread::Builder::new().name("volume-move".to_owned()).spawn(run);
        thread.inspect_err(|error| log::error!("cannot start the last rounds: {error}")).is_ok()
    }

    /// Passes a node's request to the coordinator. `None` unless this node is the leader.
    pub(super) fn poll_last_rounds(
        &mut self,
        node: NodeId,
        token: u64,
    ) -> Option<Result<bool, Refusal>> {
        self.step(Input::Standby(standby::io::Input::Shutdown { node, token }));
        self.node.manager().filter(|it| it.is_leader())?;
        Some(self.node.standbys().has_copied_last_writes(node).map_err(Refusal::Other))
    }
}
