//! Joins through the production admission rules, with wrong secrets, lost responses and retries.

use skep_base::id::{NodeId, RequestId};
use skep_base::time::Span;
use skep_logic::node::io::Input;
use skep_logic::security::admission::{self, Candidate};
use skep_model::node::{Availability, Role};
use skep_model::protocol::peer::{ManagerAddress, Refusal};

use super::certificates::Credentials;
use super::{MachineEvent, World};
use crate::random::Stream;
use crate::trace::trace;

/// Interval between join attempts.
const JOIN_INTERVAL: Span = Span::from_secs(1);

/// The process that waits for a response: its host and incarnation.
pub(super) type Caller = (usize, u64);

pub(crate) struct JoinRequest {
    caller: Caller,
    secret: u128,
    is_secret_valid: bool,
    /// Its role is the one that the token is meant for.
    candidate: Candidate,
}

pub(crate) struct JoinResponse {
    credentials: Credentials,
    managers: Vec<ManagerAddress>,
    gossip_keys: Vec<[u8; 32]>,
}

impl World {
    /// Sends a join request to the leader, and repeats it until the host has joined.
    pub(super) fn request_join(&mut self, machine: usize) {
        if self.machines[machine].has_joined() {
            return;
        }
        self.schedule_on(machine, JOIN_INTERVAL, MachineEvent::Join);
        let it = &self.machines[machine];
        if self.faults_enabled && self.now < it.join_at {
            return;
        }
        let (Some(leader), Some(trust)) = (self.any_leader(machine), self.committed_trust()) else {
            return;
        };
        let role = if it.is_manager { Role::Manager } else { Role::Worker };
        let is_secret_valid =
            !(self.faults_enabled && self.random.one_in(Stream::Joins(machine), 8));
        let request = JoinRequest {
            caller: (machine, it.incarnation),
            secret: trust.secret(role) ^ u128::from(!is_secret_valid),
            is_secret_valid,
            candidate: Candidate {
                node: it.id,
                role,
                address: it.address().to_string(),
                description: it.description(),
                feature_level: it.feature_level,
            },
        };
        if let Some(delay) = self.transit_time(machine, leader) {
            self.schedule_on(leader, delay, MachineEvent::JoinRequest(Box::new(request)));
        }
    }

    /// Handles a join request on the leader.
    pub(super) fn admit_join(&mut self, leader: usize, request: JoinRequest) {
        let JoinRequest { caller, secret, is_secret_valid, candidate } = request;
        let Some((_, record)) = self.machines[leader].issuer() else { return };
        let granted = admission::authenticate(record, secret).ok();
        let expected = is_secret_valid.then_some(candidate.role);
        assert_eq!(granted, expected, "invariant_only_a_valid_secret_grants_its_role");
        if granted.is_none() {
            return self.count("joins with a wrong secret");
        }
        self.machines[leader].process.joins.insert(candidate.node, caller);
        self.feed(leader, Input::Join(Box::new(candidate), Availability::Active));
    }

    /// Responds to a join whose command has ended.
    pub(super) fn confirm_join(
        &mut self,
        leader: usize,
        node: NodeId,
        role: Result<Role, Refusal>,
    ) {
        let it = &self.machines[leader];
        let (caller, request) = (it.process.joins[&node], it.process.join_requests[&node]);
        let (Some(manager), Some(record)) = (it.manager(), it.trust()) else { return };
        let role = match role {
            Ok(role) => role,
            Err(Refusal::Removed) => {
                return self.respond(leader, caller, MachineEvent::JoinRefused);
            }
            Err(_) => return,
        };
        let response = JoinResponse {
            credentials: Credentials::issue(record, manager, role, it.clock.now(self.now).wall),
            managers: it.node().session().managers().to_vec(),
            gossip_keys: record.trust().gossip_keys.clone(),
        };
        self.invariant_a_retried_join_adds_one_node(leader, node, request);
        if self.faults_enabled && self.random.one_in(Stream::Responses(leader), 5) {
            return self.count("join responses lost");
        }
        self.respond(leader, caller, MachineEvent::Joined(Box::new(response)));
    }

    /// A certificate is issued only for a committed node, and every attempt of a join is answered
    /// from the same entry.
    fn invariant_a_retried_join_adds_one_node(
        &mut self,
        leader: usize,
        node: NodeId,
        request: RequestId,
    ) {
        let reference = self.reference_for(leader);
        let Some((index, _)) = reference.applied.get(&request).copied() else {
            panic!("invariant_a_join_is_committed_before_its_certificate: {node}");
        };
        if let Some(first) = reference.joins.insert(node, index) {
            assert_eq!(first, index, "invariant_a_retried_join_adds_one_node: {node}");
            self.count("joins retried");
        }
    }

    /// Sends a response to the process that made the request.
    pub(super) fn respond(
        &mut self,
        leader: usize,
        (machine, incarnation): Caller,
        response: MachineEvent,
    ) {
        let delay = self.transit_time(leader, machine);
        if let Some(delay) = delay.filter(|_| self.machines[machine].incarnation == incarnation) {
            self.schedule_on(machine, delay, response);
        }
    }

    /// Persists the credentials from a join response and starts the node.
    pub(super) fn complete_join(&mut self, machine: usize, response: JoinResponse) {
        let it = &mut self.machines[machine];
        if it.has_joined() {
            return;
        }
        trace!(self.now, "{machine} has joined as {}", it.id);
        (it.stored_managers, it.gossip_keys) = (response.managers, response.gossip_keys);
        it.credentials = Some(response.credentials);
        let worker = it.node.take().expect("the daemon runs").into_worker();
        it.start_node(worker, self.random.generator(Stream::NodeSeed(machine)), self.now);
        self.count("joins");
        self.connect(machine);
    }

    /// Does what a user does with a node that its swarm does not know.
    pub(super) fn leave_and_rejoin(&mut self, machine: usize) {
        self.count("unknown nodes rejoined");
        self.crash(machine, true, Span::from_millis(300));
        self.replace_machine(machine);
    }
}
