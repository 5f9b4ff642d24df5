//! Executes the outputs of nodes, with a fail point before and after those that have one.

use skep_base::id::NodeId;
use skep_logic::manager::io as mio;
use skep_logic::node::io::{Input, Output, SecurityOutput, StorageJob};
use skep_logic::worker::io::{self as wio, Action};
use skep_logic::worker::queue;
use skep_logic::worker_protocol::Assignments;
use skep_logic::worker_session::LeaderMessage;
use skep_raft::io::{Body, Entry, Message, Write};

use super::connections::Message as SessionMessage;
use super::{Event, MachineEvent, World};
use crate::disk::{Completion, Job};
use crate::faults::{count, send_fail_point};
use crate::random::Stream;
use crate::trace::trace;

/// Maximum size of a message between managers, including its header.
const MESSAGE_BYTES_MAX: usize = (1 << 20) + (16 << 10);

const fn fail_point(output: &Output) -> &'static str {
    match output {
        Output::Manager(output) => manager_fail_point(output),
        Output::Worker(queue::Output::Worker(output)) => worker_fail_point(output),
        Output::Storage(StorageJob::CreateLog) => "create log",
        Output::Storage(StorageJob::DeleteLog) => "delete log",
        Output::Storage(StorageJob::Reseal { .. }) => "reseal",
        Output::Forward { .. } => "forward",
        _ => "other",
    }
}

const fn manager_fail_point(output: &mio::Output) -> &'static str {
    match output {
        mio::Output::Persist { urgent: true, .. } => "persist urgent",
        mio::Output::Persist { .. } => "persist",
        mio::Output::SaveSnapshot { .. } => "save snapshot",
        mio::Output::Send { message, .. } => send_fail_point(&message.body),
        mio::Output::Leader { .. } => "leader",
        mio::Output::Removed => "removed",
        mio::Output::Fatal { .. } => "fatal",
        mio::Output::Reply { .. } => "reply",
        mio::Output::Assign { .. } => "assign",
        mio::Output::Mesh { .. } => "mesh",
    }
}

const fn worker_fail_point(output: &wio::Output) -> &'static str {
    match output {
        wio::Output::RunAction { action, .. } => action_fail_point(action),
        wio::Output::CancelPrepare { .. } => "cancel prepare",
        wio::Output::Probe { .. } => "probe",
        wio::Output::RunHooks { .. } => "hooks",
        wio::Output::Routes { .. } => "routes",
        wio::Output::Report(_) => "report",
        wio::Output::Lease { .. } => "lease",
        wio::Output::PersistFence { .. } => "persist fence",
        wio::Output::Seal(_) => "seal",
        wio::Output::Claims(_) => "claims",
        wio::Output::Waiting { .. } => "waiting",
    }
}

pub(super) const fn action_fail_point(action: &Action) -> &'static str {
    match action {
        Action::Prepare(_) => "act prepare",
        Action::Start { .. } => "act start",
        Action::CheckConnections { .. } => "act check connections",
        Action::SetGate(_) => "act set gate",
        Action::Stop => "act stop",
        Action::Kill => "act kill",
        Action::Clean => "act clean",
        Action::Remove => "act remove",
        Action::Persist => "act persist",
    }
}

impl World {
    /// Checks the manager's newly committed entries, then executes the outputs.
    pub(super) fn perform_all(&mut self, machine: usize, out: Vec<Output>) {
        for output in &out {
            if let Output::Manager(mio::Output::Persist { write, .. }) = output {
                self.machines[machine].mirror_write(write);
                self.record_proposed(machine, write);
            }
        }
        self.check_committed(machine);
        let incarnation = self.machines[machine].incarnation;
        for output in out {
            let point = fail_point(&output);
            if self.crash_at_fail_point(machine, point, false)
                || self.machines[machine].incarnation != incarnation
            {
                return;
            }
            self.perform(machine, output);
            if self.crash_at_fail_point(machine, point, true)
                || self.machines[machine].incarnation != incarnation
            {
                return;
            }
        }
    }

    fn perform(&mut self, machine: usize, output: Output) {
        let it = &mut self.machines[machine];
        match output {
            Output::Manager(output) => self.manager_output(machine, output),
            Output::Worker(queue::Output::Worker(output)) => self.worker_output(machine, output),
            Output::Worker(queue::Output::Recover(_)) => unreachable!("every task has a record"),
            Output::Dispatcher(output) => self.dispatcher_output(machine, output),
            Output::ResumeLog => it.disk.resume(),
            Output::Storage(job) => self.start_storage_job(machine, job),
            Output::Forward { leader, request, command } => {
                self.forward(machine, leader, request, command)
            }
            Output::JoinEnded(node, role) => self.confirm_join(machine, node, role),
            Output::RoleChanged => {
                trace!(self.now, "{machine} runs a manager: {}", it.manager().is_some());
                it.leader = None;
                it.process.waiting.clear();
            }
            Output::Leading(is_leader) => self.set_leading(machine, is_leader),
            Output::CloseSession => self.close_session(machine),
            Output::EndSession(reason) => self.end_session(machine, reason),
            Output::Describe(description) => {
                self.send_to_leader(machine, SessionMessage::Describe(description))
            }
            Output::ManagersChanged { persist: true } => {
                it.stored_managers = it.node().session().managers().to_vec()
            }
            Output::Security(SecurityOutput::Roots(roots)) => it.set_roots(&roots),
            Output::Security(SecurityOutput::GossipKeys(keys)) => it.gossip_keys = keys,
            Output::Security(SecurityOutput::RenewCertificate) => self.request_renewal(machine),
            Output::StartMoveOperation(operation) => self.start_move_operation(machine, operation),
            Output::CancelMoveOperation(id) => self.cancel_move_operation(machine, id),
            Output::StartStandbyOperation(it) => self.start_standby_operation(machine, it),
            Output::CancelStandbyOperation(id) => self.cancel_standby_operation(machine, id),
            Output::UseUnconfirmed(data) => self.use_unconfirmed(machine, data),
            Output::Stopped => {
                let downtime = it.process.downtime.expect("the daemon is stopping");
                self.crash(machine, false, downtime);
            }
            // `connect` checks for acceptance, and a removed node never runs again.
            Output::SessionAccepted
            | Output::Security(SecurityOutput::Revoke(_) | SecurityOutput::Revoked(_)) => {}
            // Simulated nodes can always find each other.
            Output::ManagersChanged { .. }
            | Output::LeaderChanged(_)
            | Output::StoreChanged
            | Output::Retired
            | Output::RetireLog => {}
            // These are only for users.
            Output::ClusterEvents(_)
            | Output::Worker(queue::Output::Events(_))
            | Output::SessionRefusal(_) => {}
        }
    }

    fn manager_output(&mut self, machine: usize, output: mio::Output) {
        match output {
            mio::Output::Persist { ticket, write, urgent } => {
                trace!(
                    self.now,
                    "{machine} persist {ticket:?} urgent {urgent} {}",
                    format_write(&write)
                );
                let full = self.machines[machine].disk.full;
                // Writes that free space may use the log's reserve.
                let job = if urgent && full {
                    Job::Urgent(ticket, write)
                } else {
                    Job::Write(ticket, write)
                };
                if self.machines[machine].disk.push(job) {
                    self.start_disk(machine);
                }
            }
            mio::Output::SaveSnapshot { snapshot } => {
                trace!(self.now, "{machine} saves a snapshot at {}", snapshot.index);
                if self.machines[machine].disk.push(Job::Save(snapshot)) {
                    self.start_disk(machine);
                }
            }
            mio::Output::Send { to, message } => self.send(machine, to, message),
            mio::Output::Leader { term, leader } => self.on_leader_change(machine, term, leader),
            mio::Output::Removed => {
                // Only a hint: a re-added member replays its old removal. The session is
                // authoritative.
                trace!(self.now, "{machine} is notified of its removal");
            }
            mio::Output::Fatal { reason } => panic!("invariant_the_log_can_be_read: {reason}"),
            mio::Output::Reply { request, reply } => self.route_reply(machine, request, reply),
            mio::Output::Assign { node, assignments } => {
                self.invariant_a_node_receives_only_what_its_tasks_use(machine, node, &assignments);
                self.record_assigned(machine, node, &assignments);
                self.send_to_node(machine, node, SessionMessage::Assignments(assignments));
            }
            mio::Output::Mesh { node, update } => {
                self.send_to_node(
                    machine,
                    node,
                    SessionMessage::Leader(LeaderMessage::Mesh(update)),
                );
            }
        }
    }

    pub(super) fn record_assigned(
        &mut self,
        leader: usize,
        node: NodeId,
        assignments: &Assignments,
    ) {
        if assignments.complete && !self.is_superseded(leader) {
            self.record_merged(node);
        }
    }

    fn on_leader_change(&mut self, machine: usize, term: u64, leader: Option<NodeId>) {
        trace!(self.now, "{machine} knows leader {leader:?} of term {term}");
        let it = &mut self.machines[machine];
        let id = it.id;
        it.leader = leader;
        // Until its term is durable, a sole voter's leadership is only local.
        let durable = it.manager().is_some_and(|it| it.raft().durable_term() == term);
        if leader == Some(id) && durable {
            let last = it.manager().map_or(0, |manager| manager.raft().last_index());
            let other = *self.leaders_for(machine).entry(term).or_insert(id);
            assert_eq!(other, id, "invariant_one_leader_per_term: {term}");
            self.reference_for(machine).invariant_leader_completeness(term, last);
            self.count("elections");
        } else if leader.is_some() && leader != it.node().session().leader() {
            self.reconnect(machine);
        }
    }

    fn send(&mut self, machine: usize, to: NodeId, message: Message) {
        let it = &self.machines[machine];
        let (from, disk) = (it.id, &it.disk);
        crate::raft_alone::invariant_persist_before_responding(to, &message, disk);
        let bytes = match &message.body {
            Body::Append { entries, .. } if entries.len() > 1 => {
                entries.iter().map(entry_bytes).sum()
            }
            Body::Snapshot { chunk, .. } => chunk.len(),
            _ => 0,
        };
        assert!(bytes <= MESSAGE_BYTES_MAX, "invariant_messages_are_bounded: {bytes}");
        let target = self.machine_index(to).filter(|target| self.handshake(machine, *target));
        let Some(target) = target else { return };
        // A restart of the peer breaks the connection, and the daemon reports the next one.
        let incarnation = self.machines[target].incarnation;
        if self.responds(machine, target)
            && self.machines[machine].process.peers.insert(to, incarnation) != Some(incarnation)
        {
            self.feed(machine, Input::Manager(mio::Input::Reachable { peer: to }));
        }
        let rng = self.random.generator(Stream::RaftLink { from: machine, to: target });
        for span in self.net.deliver(rng, machine, target).into_iter().flatten() {
            self.schedule(span, Event::Peer(target, to, from, Box::new(message.clone())));
        }
    }

    pub(super) fn start_disk(&mut self, machine: usize) {
        let rng = self.random.generator(Stream::Disk(machine));
        if let Some(duration) = self.machines[machine].disk.start(rng, self.now) {
            let incarnation = self.machines[machine].incarnation;
            self.schedule(duration, Event::Machine(machine, incarnation, MachineEvent::DiskDone));
        }
    }

    pub(super) fn on_disk_done(&mut self, machine: usize) {
        if self.crash_at_fail_point(machine, "fdatasync", false) {
            return;
        }
        let done = self.machines[machine].disk.finish();
        trace!(self.now, "{machine} disk {done:?}");
        if self.crash_at_fail_point(machine, "fdatasync", true) {
            return;
        }
        self.start_disk(machine);
        let incarnation = self.machines[machine].incarnation;
        for done in done {
            if self.machines[machine].incarnation != incarnation {
                return;
            }
            match done {
                Completion::Persisted(ticket) => {
                    self.step_manager(machine, mio::Input::Persisted { ticket });
                }
                Completion::Rejected(ticket) => {
                    let wait = self.random.delay(Stream::Disk(machine), 50);
                    self.schedule(
                        wait,
                        Event::Machine(machine, incarnation, MachineEvent::DiskRefused(ticket)),
                    );
                    count(&mut self.counts, "refused writes", 1);
                }
                Completion::Saved(index) => {
                    if self.crash_at_fail_point(machine, "save", true) {
                        return;
                    }
                    self.step_manager(machine, mio::Input::SnapshotSaved { index });
                }
                Completion::SaveRejected(index) => {
                    self.step_manager(machine, mio::Input::SnapshotFailed { index });
                }
            }
        }
    }

    fn worker_output(&mut self, machine: usize, output: wio::Output) {
        let incarnation = self.machines[machine].incarnation;
        match output {
            wio::Output::RunAction { task, action, record } => {
                trace!(
                    self.now,
                    "{machine} {} {task}{}",
                    action_fail_point(&action),
                    describe_prepare(&action)
                );
                if let Action::Prepare(prepare) = &action {
                    self.invariant_a_task_is_prepared_with_its_files(prepare);
                }
                // Signals need no disk and have their own queue, so they never hang.
                let signal =
                    matches!(action, Action::CheckConnections { .. } | Action::Stop | Action::Kill)
                        && record.is_none();
                let hangs = self.faults_enabled
                    && !signal
                    && self.random.one_in(Stream::Runtime(machine), 80);
                // A longer hang would exceed the time within which an older copy has to stop.
                let hang_millis = if self.scenario.accidents { 5_000 } else { 60_000 };
                let wait = self
                    .random
                    .delay(Stream::Runtime(machine), if hangs { hang_millis } else { 50 });
                let event = MachineEvent::Action(task, Box::new(action), record);
                self.schedule(wait, Event::Machine(machine, incarnation, event));
            }
            // Simulated tasks never wait for an image.
            wio::Output::CancelPrepare { .. } => {}
            wio::Output::Probe { task, probe } => self.start_probe(machine, task, &probe),
            wio::Output::RunHooks { task, hooks } => self.run_hooks(machine, task, &hooks),
            wio::Output::Routes { generation, table, first_error: omitted } => {
                assert_eq!(omitted, None);
                let slow = self.faults_enabled && self.random.one_in(Stream::Proxy(machine), 20);
                let wait = self.random.delay(Stream::Proxy(machine), if slow { 3_000 } else { 10 });
                // Simulate a port that another program has bound.
                let refuses = self.faults_enabled && self.random.one_in(Stream::Proxy(machine), 30);
                let refused = table.listeners().last().filter(|_| refuses);
                let reason = "address already in use".to_owned();
                let refused = refused.map(|it| wio::RefusedPort {
                    key: it.key,
                    reason: reason.into(),
                    is_temporary: false,
                });
                self.machines[machine].table = table;
                let refused = refused.into_iter().collect();
                let input = Box::new(wio::Input::RoutesApplied { generation, refused });
                self.schedule(
                    wait,
                    Event::Machine(machine, incarnation, MachineEvent::Worker(input)),
                );
            }
            wio::Output::Report(report) => {
                self.send_to_leader(machine, SessionMessage::Report(report))
            }
            wio::Output::Lease { until } => self.renew_lease(machine, until),
            wio::Output::Seal(contents) => self.machines[machine].runtime.sealed = contents,
            wio::Output::Claims(claims) => self.set_claims(machine, claims),
            wio::Output::Waiting { .. } => count(&mut self.counts, "waits for files", 1),
            wio::Output::PersistFence { fence } => {
                let stored = &mut self.machines[machine].runtime.fence;
                assert!(fence >= *stored, "invariant_fences_only_grow: {stored:?} {fence:?}");
                *stored = fence;
            }
        }
    }
}

fn entry_bytes(entry: &Entry) -> usize {
    use skep_raft::io::Payload;
    match &entry.payload {
        Payload::Command(data) => data.len(),
        Payload::Noop | Payload::Members(_) => 0,
    }
}

fn format_write(write: &Write) -> String {
    match write {
        Write::Log { hard_state, entries, .. } => {
            let entries: Vec<_> = entries.iter().map(|e| (e.index, e.term)).collect();
            format!("{hard_state:?} {entries:?}")
        }
        Write::Snapshot { snapshot, .. } => format!("snapshot {}", snapshot.index),
    }
}

/// Describes the task of a `Prepare` action for the trace.
fn describe_prepare(action: &Action) -> String {
    let Action::Prepare(prepare) = action else { return String::new() };
    let task = &prepare.task;
    let addresses: Vec<_> = task.addresses.iter().map(|it| it.address).collect();
    format!(
        " {}.{} at {addresses:?} own {:?} of {:?}",
        task.service_name, task.slot, prepare.chain_index, task.adopted_from
    )
}
