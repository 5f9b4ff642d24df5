//! Finds out which nodes still respond, before a restore or a takeover.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::time::{Duration, Instant};

use skep_base::error_chain;
use skep_base::id::NodeId;
use skep_host::peers::{Clocks, DialError, Endpoint, ExpectedPeer, resolve, with_timeout};
use skep_host::pki::Trust;
use skep_logic::restore::takeover::{self, Presence};
use skep_logic::restore::{LocalState, ReturningNode};
use skep_logic::store::Store;
use skep_model::address::stored_address;
use skep_model::engine::restore::TakeoverPlan;
use skep_model::node::{Node, NodeState};
use skep_model::problem::Problem;
use skep_model::protocol::peer::Call;
use skep_os::{clock, entropy};

use super::backup::{Backups, decode};
use super::membership::Membership;
use crate::error::RequestError;
use crate::handle::SwarmState;
use crate::node_info;
use crate::requests::Request;
use crate::security::certificates;

/// How long each node has to respond.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// How long the session with a leader that has just died may still seem to be open.
const SESSION_WAIT_MAX: Duration = Duration::from_secs(6);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

impl Backups<'_> {
    /// What a takeover would do. `snapshot` is a backup, or empty.
    pub fn plan_takeover(self, snapshot: &[u8]) -> Result<TakeoverPlan, RequestError> {
        let backup = (!snapshot.is_empty()).then(|| decode(snapshot)).transpose()?;
        backup.iter().try_for_each(|it| self.check_cluster(it))?;
        let (local, mut plan) =
            match (self.0.swarm(), backup) {
                (SwarmState::Active { manager: true, node, .. }, _) => {
                    (node, self.plan_on_manager(node)?)
                }
                (_, Some(mut store)) => {
                    let survivor = self.survivor(&store)?;
                    takeover::restore_on(&mut store, &survivor, clock::wall())
                        .map_err(RequestError::Backup)?;
                    let presence = probe_without_managers(&store, survivor.id, "")?;
                    let plan = takeover::plan(&store, survivor.id, &presence);
                    (survivor.id, TakeoverPlan { needs_restore: true, ..plan })
                }
                (_, None) => {
                    self.survivor(&Store::default())?;
                    return Err(RequestError::Invalid(
                    Problem::new("this node is not a manager")
.mention("take over on one, or here from a backup with", "skep takeover FILE")
.mention(". If you have neither, run", "skep leave").mention(" and", "skep init")
.advise(", which keep this node's data and standby copies, and deploy again"),
                ));
                }
            };
        for promotion in plan.promotions.iter_mut().filter(|it| it.node_id == local.to_string()) {
            let standbys = self.0.data_store().standbys();
            let shutdown = promotion.data.iter().find_map(|it| standbys.holder_shutdown(it));
            promotion.shutdown_time = shutdown.map(|it| it.to_string()).unwrap_or_default();
            let points = promotion.data.iter().flat_map(|it| standbys.restore_points(it, ""));
            promotion.time = points.last().map(|it| it.time.to_string()).unwrap_or_default();
        }
        Ok(plan)
    }

    fn plan_on_manager(self, local: NodeId) -> Result<TakeoverPlan, RequestError> {
        let store = self.0.send_request(|reply_tx| Request::StoreAtEndOfLog { reply_tx })?;
        if store.cluster().is_none() {
            return Err(RequestError::Invalid(
                Problem::new("this manager has not received the swarm's state yet")
                    .mention("take over on another one, or run", "skep leave --force")
                    .mention(" and", "skep restore FILE")
                    .mention(" here, and then", "skep takeover"),
            ));
        }
        let mut presence = probe(&store, local)?;
        let status = self.0.send_request(|reply_tx| Request::Status { reply_tx })?;
        let status = status.manager.ok_or(RequestError::NotManager)?;
        let voters = &status.view.voters;
        // A worker behind NAT has a session, but responds to no probe.
        for (node, _) in
            status.view.nodes.iter().filter(|it| status.is_leader && it.1 == NodeState::Ready)
        {
            let has_session = node.description.outbound_only.is_some();
            presence.extend(has_session.then_some((node.id, Presence::Worker)));
        }
        let responding = voters
            .iter()
            .filter(|id| **id == local || presence.get(id) >= Some(&Presence::Manager));
        let has_other_voters = voters.iter().any(|id| *id != local);
        let mut plan = takeover::plan(&store, local, &presence);
        // A sole manager waits for a standby's node after each start, until a new epoch excludes it.
        plan.needs_quorum = has_other_voters || !plan.resumed.is_empty();
        if (has_other_voters && responding.count() > voters.len() / 2)
            || presence.values().any(|it| *it == Presence::Leader)
            || (!has_other_voters && plan.lost.is_empty() && plan.promotions.is_empty())
        {
            return Err(RequestError::HasLeader);
        }
        self.survivor(&store).map(|_| plan)
    }

    /// Fails if this node is in another swarm than that of the backup.
    fn check_cluster(self, backup: &Store) -> Result<(), RequestError> {
        match self.0.swarm() {
            SwarmState::Active { cluster, .. }
                if backup.cluster().is_none_or(|it| it.id != cluster) =>
            {
                Err(RequestError::Backup("it is of another swarm than this node".into()))
            }
            _ => Ok(()),
        }
    }

    /// This node as a restored `store` has to know it. Fails while it has a session with a leader.
    /// A node that has left takes the ID under which it received its standby copies.
    pub(super) fn survivor(self, store: &Store) -> Result<ReturningNode, RequestError> {
        let (host, start) = (&self.0.shared.host, Instant::now());
        let mut node = loop {
            match self.0.send_request(|reply_tx| Request::Survivor { reply_tx }) {
                Err(RequestError::HasLeader) if start.elapsed() < SESSION_WAIT_MAX => {
                    std::thread::sleep(POLL_INTERVAL);
                }
                Err(RequestError::NoSwarm) => {
                    let mut ids = host.data_store.standbys().former_ids().into_iter();
                    let former = ids.find(|id| store.node(*id).is_some());
                    break ReturningNode {
                        id: former.map_or_else(new_id, Ok)?,
                        address: String::new(),
                        description: node_info::current_description(
                            &host.info.description,
                            &host.data_store,
                        ),
                        state: former.map(|_| LocalState::default()),
                        fence: <_>::default(),
                    };
                }
                result => break result?,
            }
        };
        if let Some(state) = &mut node.state {
            state.standby_copies = host.data_store.standbys().standby_copies(node.id);
            state.moved_copies = host.data_store.moves().moved_copies();
        }
        Ok(node)
    }

    /// Fails unless this host may restore the backup: outside a swarm, or as its worker in a takeover.
    pub(super) fn check_restorable(
        self,
        backup: &Store,
        is_takeover: bool,
    ) -> Result<(), RequestError> {
        match self.0.swarm() {
            SwarmState::Inactive => Ok(()),
            SwarmState::Active { manager: false, .. } if is_takeover => self.check_cluster(backup),
            _ => Err(RequestError::AlreadySwarm),
        }
    }
}

/// Fails if a node of the backup responds as a manager, whatever role it had then. Its state is
/// newer, and a restore would discard it.
pub(super) fn probe_without_managers(
    store: &Store,
    local: NodeId,
    hint: &str,
) -> Result<BTreeMap<NodeId, Presence>, RequestError> {
    let presence = probe(store, local)?;
    let manager = store.nodes().find(|it| presence.get(&it.id) >= Some(&Presence::Manager));
    manager.map_or(Ok(presence), |node| {
        let cause = format!(
            "manager {} of this swarm still runs at {}, and a restore would discard its newer \
             state",
            node.display_name(),
            stored_address(node)
        );
        let problem = Problem::new(cause)
            .separated_by(". ")
            .mention("If it has no quorum, run", "skep takeover")
            .advise(format!(" on it{hint}"));
        Err(RequestError::Invalid(problem))
    })
}

fn new_id() -> Result<NodeId, RequestError> {
    entropy::u128()
        .map(NodeId::new)
        .map_err(|err| RequestError::Host(format!("cannot generate an id: {err}")))
}

/// Dials the other nodes at once, with a temporary certificate from the store's CA.
fn probe(store: &Store, local: NodeId) -> Result<BTreeMap<NodeId, Presence>, RequestError> {
    let credentials = certificates::restored_credentials(store, new_id()?)
        .map_err(|err| RequestError::Backup(error_chain::format(&err).into()))?;
    let endpoint = Trust::new(credentials.roots().to_vec())
        .and_then(|trust| Endpoint::new(&credentials, trust, Clocks::default()))
        .map_err(|err| RequestError::Backup(error_chain::format(&err).into()))?;
    let executor = smol::LocalExecutor::new();
    let others = store.nodes().filter(|it| it.id != local);
    let probes = others
        .map(|it| (it.id, executor.spawn(with_timeout(PROBE_TIMEOUT, presence(&endpoint, it)))));
    let results = Vec::from_iter(probes)
        .into_iter()
        .map(|(id, probe)| (id, smol::block_on(executor.run(probe)).unwrap_or(Presence::Absent)));
    Ok(results.collect())
}

/// Only a leader accepts a session. The connection closes before the registration.
async fn presence(endpoint: &Endpoint, node: &Node) -> Presence {
    let resolved = resolve(&stored_address(node)).await.unwrap_or_default();
    let Some(address) = resolved.first() else { return Presence::Absent };
    match Box::pin(endpoint.dial(*address, ExpectedPeer::Node(node.id), Call::Session)).await {
        Ok(_) => Presence::Leader,
        Err(DialError::Refused { .. }) => Presence::Manager,
        Err(DialError::NotAManager { .. }) => Presence::Worker,
        Err(DialError::Connect { source, .. }) if source.kind() == ErrorKind::ConnectionRefused => {
            Presence::HostOnly
        }
        Err(_) => Presence::Absent,
    }
}
