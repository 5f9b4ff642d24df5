//! Event handling for the swarm simulation: messages, faults, crashes and restarts.

use skep_base::id::NodeId;
use skep_base::time::{Span, Time, Wall};
use skep_logic::command::Command;
use skep_logic::dispatcher::io as dio;
use skep_logic::manager::io as mio;
use skep_logic::node::Node;
use skep_logic::node::io::Input;
use skep_logic::worker_session as sio;
use skep_model::cluster::BootstrapOptions;
use skep_model::node::Role;
use skep_raft::io::Members;

use super::certificates::Credentials;
use super::connections::Side;
use super::storage::Seal;
use super::{Event, MachineEvent, STABLE_AFTER, World};
use crate::faults::{ArmedCrash, Fault, count};
use crate::net::Partition;
use crate::random::{Stream, random_bytes};
use crate::trace::{self, trace};

impl World {
    pub(super) fn handle_event(&mut self, event: Event) {
        let held_until = self.held_until(&event).or_else(|| self.held_by_race_until(&event));
        if let Some(until) = held_until.or_else(|| self.paused_until(&event)) {
            return self.queue.push(until, event);
        }
        match event {
            Event::Machine(machine, incarnation, machine_event) => {
                if self.machines[machine].incarnation != incarnation {
                    return;
                }
                let frozen_until = self.machines[machine].frozen_until;
                if frozen_until > self.now {
                    return self
                        .queue
                        .push(frozen_until, Event::Machine(machine, incarnation, machine_event));
                }
                self.handle_machine_event(machine, machine_event);
            }
            Event::Peer(machine, id, from, message) => {
                let it = &self.machines[machine];
                if it.id != id || it.manager().is_none() {
                    return;
                }
                if it.frozen_until > self.now {
                    return self
                        .queue
                        .push(it.frozen_until, Event::Peer(machine, id, from, message));
                }
                if !trace::is_noise(&message.body) {
                    trace!(
                        self.now,
                        "{machine} receives from {from} t{} {:?}", message.term, message.body
                    );
                }
                self.step_manager(machine, mio::Input::Peer { from, message: *message });
            }
            Event::Exit(machine, task, pid, code) => {
                self.on_container_exit(machine, task, pid, code)
            }
            Event::Lease(machine, until) => self.check_lease(machine, until),
            Event::Stream(number, from) => self.deliver_next(number, from),
            Event::Ping(number) => self.ping(number),
            Event::Response(client, request, reply) => {
                self.deliver_response(client, request, *reply)
            }
            Event::Client(client, turn) => self.client_step(client, turn),
            Event::QuorumLoss(step) => self.quorum_loss_step(step),
            Event::MoveOperation(machine, incarnation, operation) => {
                self.perform_move_operation(machine, incarnation, &operation)
            }
            Event::StandbyCall(call) => self.continue_standby_call(call),
            Event::StandbyTick => self.standby_tick(),
            Event::RolloutTick => self.rollout_tick(),
            Event::RolloutFault => self.disturb_rollout(),
            Event::AccidentTick => self.accident_tick(),
            Event::Restart(machine) => self.restart_machine(machine),
            Event::Fault(fault) => self.inject_fault(fault),
            Event::Heal(number) => {
                self.net.heal(number);
                self.notify_reachable_peers();
            }
            Event::Flap(number, partition, period, times) => {
                self.flap(number, partition, period, times);
            }
            Event::RestoreNetwork => self.net.quality = self.normal_quality,
            Event::FreeDiskSpace(machine) => self.machines[machine].disk.full = false,
            Event::RestoreDiskSpeed(machine) => self.machines[machine].disk.fsync = self.fsync,
        }
        self.invariant_one_container_runs_in_a_slot();
    }

    fn restart_machine(&mut self, machine: usize) {
        if !self.machines[machine].is_up() && !self.must_stay_down(machine) {
            self.start_machine(machine);
        }
    }

    /// When a paused machine resumes, if the event belongs to one of its containers.
    fn paused_until(&self, event: &Event) -> Option<Time> {
        let (Event::Exit(machine, ..) | Event::Lease(machine, _)) = event else { return None };
        Some(self.machines[*machine].paused_until).filter(|until| *until > self.now)
    }

    fn flap(&mut self, number: u64, partition: Partition, period: Span, times: u64) {
        if times == 0 || !self.faults_enabled {
            return self.net.heal(number);
        }
        if times.is_multiple_of(2) {
            self.net.add_partition(number, partition);
        } else {
            self.net.heal(number);
        }
        self.schedule(period, Event::Flap(number, partition, period, times - 1));
    }

    fn handle_machine_event(&mut self, machine: usize, machine_event: MachineEvent) {
        match machine_event {
            MachineEvent::DiskDone => return self.on_disk_done(machine),
            MachineEvent::DiskRefused(ticket) => {
                let reason = "no space left on device".to_owned();
                self.step_manager(machine, mio::Input::PersistFailed { ticket, reason });
                return self.start_disk(machine);
            }
            MachineEvent::Action(task, action, record) => {
                return self.perform_action(machine, task, &action, record.as_deref(), true);
            }
            MachineEvent::Probe(task, pid, probed) => {
                return self.finish_probe(machine, task, pid, probed);
            }
            MachineEvent::Worker(input) => return self.step_worker(machine, *input),
            MachineEvent::Command(request, command, waiter) => {
                self.receive_command(machine, request, *command, waiter)
            }
            MachineEvent::ForwardEnded(request, result) => {
                self.end_forward(machine, request, result.map(|it| *it))
            }
            MachineEvent::Connect => self.connect(machine),
            MachineEvent::SessionFlushed(number) => {
                self.feed(machine, Input::Session(sio::Input::Closed(number)))
            }
            MachineEvent::KernelResponded(node) => {
                self.feed(machine, Input::Dispatcher(dio::Input::ProbeAnswered(node)))
            }
            MachineEvent::Join => self.request_join(machine),
            MachineEvent::JoinRequest(request) => self.admit_join(machine, *request),
            MachineEvent::Joined(response) => self.complete_join(machine, *response),
            MachineEvent::JoinRefused => self.leave_and_rejoin(machine),
            MachineEvent::RenewalRequest(caller) => self.issue_renewal(machine, caller),
            MachineEvent::Renewed(credentials) => self.complete_renewal(machine, *credentials),
            MachineEvent::StorageJobDone => self.finish_storage_job(machine),
            MachineEvent::Move(input) => self.deliver_move_input(machine, *input),
            MachineEvent::StandbyResult(id, result) => {
                self.deliver_standby_result(machine, id, *result)
            }
            MachineEvent::PersistClaims => self.persist_claims(machine),
            MachineEvent::Describe => self.send_description(machine),
            MachineEvent::LocalStateRequest(request) => self.report_local_state(machine, request),
            MachineEvent::NodeReturned(node) => self.receive_local_state(machine, node),
        }
        self.run_node(machine);
    }

    pub(super) fn start_machine(&mut self, machine: usize) {
        trace!(self.now, "{machine} starts as {}", self.machines[machine].id);
        let no_cluster = self.reference.store.cluster().is_none();
        if machine == 0 && self.machines[machine].replacement_count == 0 && no_cluster {
            self.init_cluster(machine);
        } else {
            // A crash may have interrupted a demotion.
            if !self.machines[machine].is_manager {
                self.delete_log(machine);
            }
            self.machines[machine]
                .start(self.random.generator(Stream::NodeSeed(machine)), self.now);
        }
        let ((), out) = self.call_node(machine, Node::start);
        self.perform_all(machine, out);
        self.run_node(machine);
        if self.machines[machine].is_up() {
            let wait = self.random.delay(Stream::Discovery(machine), 50);
            self.schedule_on(machine, wait, MachineEvent::Connect);
            self.schedule_on(machine, wait, MachineEvent::Join);
        }
    }

    /// Starts a host with `skep init`, sometimes with `--autolock`.
    fn init_cluster(&mut self, machine: usize) {
        let root = random_bytes(self.random.generator(Stream::CaRoots));
        let unlock_key = self.random_unlock_key(4);
        let it = &mut self.machines[machine];
        let now = it.clock.now(self.now);
        it.credentials = Some(Credentials::for_first_manager(&root, now.wall));
        it.start(self.random.generator(Stream::NodeSeed(machine)), self.now);
        it.process.initial_root = root;
        let options =
            BootstrapOptions { rebalance: self.scenario.rebalance, ..BootstrapOptions::default() };
        it.node.as_mut().expect("the daemon runs").configure_cluster(options, unlock_key);
    }

    /// Crashes the host if this fail point is armed and due. Returns true if it crashed.
    pub(super) fn crash_at_fail_point(
        &mut self,
        machine: usize,
        point: &'static str,
        after: bool,
    ) -> bool {
        let faults = self.faults_enabled;
        let Some(armed) = &mut self.machines[machine].armed_crash else { return false };
        if !faults || (armed.point.name, armed.point.after) != (point, after) {
            return false;
        }
        armed.times -= 1;
        if armed.times > 0 {
            return false;
        }
        let (power_loss, downtime) = (armed.power_loss, armed.downtime);
        trace!(self.now, "{machine} crashes at a fail point: {point} after={after}");
        count(&mut self.counts, "fail point crashes", 1);
        self.crash(machine, power_loss, downtime);
        true
    }

    pub(super) fn crash(&mut self, machine: usize, power_loss: bool, downtime: Span) {
        if !self.machines[machine].is_up() {
            return;
        }
        // Allow one torn tail at a time, and only if the others form a quorum: a member with a
        // possibly truncated log does not vote.
        let may_tear = !self.writes_lost
            && self.manager_count() > 2
            && self.machines.iter().all(|machine| {
                let voters = machine.manager().map(|manager| manager.raft().members().voters.len());
                !machine.disk.is_truncated() && voters.is_none_or(|voters| voters > 2)
            });
        let now = self.now;
        let incarnation = self.machines[machine].incarnation;
        let torn = self.machines[machine]
            .disk
            .crash(self.random.generator(Stream::Crash(machine)), may_tear);
        count(&mut self.counts, "torn tails", u64::from(torn));
        trace!(now, "{machine} is down, power {power_loss}, torn {torn}");
        // Each container action in flight either completes or is lost.
        let is_for_this_process = |event: &Event| matches!(event, Event::Machine(it, event_incarnation, _) if (*it, *event_incarnation) == (machine, incarnation));
        let in_flight = self.queue.take_matching(is_for_this_process);
        self.machines[machine].stop();
        for (_, event) in in_flight {
            if let Event::Machine(_, _, MachineEvent::Action(task, action, record)) = event
                && self.random.one_in(Stream::Crash(machine), 2)
            {
                self.perform_action(machine, task, &action, record.as_deref(), false);
            }
        }
        let it = &mut self.machines[machine];
        if power_loss {
            it.clock.reboot(self.random.generator(Stream::Clock(machine)), now);
            if self.faults_enabled && self.random.one_in(Stream::Clock(machine), 4) {
                // Simulates a board with no real-time clock and no time server.
                it.clock.set_wall(now, Wall(0));
            }
            let graceful = self.random.one_in(Stream::Crash(machine), 3);
            it.runtime.reboot(graceful, it.clock.now(now).wall);
            it.powered_on = false;
            self.update_running(machine);
        }
        self.schedule(downtime, Event::Restart(machine));
        for side in [Side::Worker, Side::Leader] {
            self.close_ends_of(machine, side, power_loss);
        }
    }

    fn inject_fault(&mut self, number: usize) {
        if !self.options.includes_fault(number) || !self.faults_enabled {
            return;
        }
        let fault = self.plan[number].1.clone();
        trace!(self.now, "fault {number}: {fault:?}");
        count(&mut self.counts, fault.name(), 1);
        let now = self.now;
        match fault {
            Fault::Crash { node, power_loss: false, downtime }
                if self.random.one_in(Stream::Crash(node), 2) =>
            {
                self.stop_gracefully(node, downtime);
            }
            Fault::Crash { node, power_loss, downtime } => self.crash(node, power_loss, downtime),
            Fault::CrashAt { node, point, times, power_loss, downtime } => {
                self.machines[node].armed_crash =
                    Some(ArmedCrash { point, times, power_loss, downtime });
            }
            Fault::Partition { partition, span } => {
                self.last_partition_id += 1;
                self.net.add_partition(self.last_partition_id, partition);
                self.schedule(span, Event::Heal(self.last_partition_id));
            }
            Fault::Flap { partition, period, times } => {
                self.last_partition_id += 1;
                self.schedule(
                    Span(0),
                    Event::Flap(self.last_partition_id, partition, period, 2 * times),
                );
            }
            Fault::DegradedNetwork { quality, span } => {
                self.net.quality = quality;
                self.schedule(span, Event::RestoreNetwork);
            }
            Fault::DiskFull { node, span } => {
                self.machines[node].disk.full = true;
                self.schedule(span, Event::FreeDiskSpace(node));
            }
            Fault::SlowDisk { node, fsync, span } => {
                self.machines[node].disk.fsync = fsync;
                self.schedule(span, Event::RestoreDiskSpeed(node));
            }
            Fault::DiskStall { node, span } => self.machines[node].disk.stalled_until = now + span,
            Fault::LoseTail { node, entries, vote, downtime } => {
                self.lose_writes(node, downtime, Some((entries, vote)));
            }
            Fault::LoseDisk { node, downtime } => self.lose_writes(node, downtime, None),
            Fault::WallJump { node, wall } => self.machines[node].clock.set_wall(now, wall),
            Fault::Drift { node, ppm } => {
                self.machines[node].clock.drift(now, ppm);
                self.machines[node].update_deadline(now);
            }
            Fault::Freeze { node, span } => {
                self.machines[node].frozen_until = now + span;
                self.machines[node].update_deadline(now);
            }
        }
    }

    /// Notifies a random subset of managers that their peers are reachable again.
    fn notify_reachable_peers(&mut self) {
        for one in 0..self.machines.len() {
            for other in 0..self.machines.len() {
                let is_running = self.machines[one].manager().is_some();
                let is_running = is_running && self.machines[one].frozen_until <= self.now;
                if one == other
                    || !is_running
                    || !self.are_connected(one, other)
                    || self.random.one_in(Stream::Reachability, 4)
                {
                    continue;
                }
                let peer = self.machines[other].id;
                self.step_manager(one, mio::Input::Reachable { peer });
            }
        }
    }

    /// Loses acknowledged writes, on one disk at a time and only if the others keep a quorum.
    fn lose_writes(&mut self, machine: usize, downtime: Span, tail: Option<(u64, bool)>) {
        if !self.can_lose_disk(machine) {
            return;
        }
        self.writes_lost = true;
        count(&mut self.counts, "disks that lost writes", 1);
        self.crash(machine, true, downtime);
        if let Some((entries, vote)) = tail {
            self.machines[machine].disk.lose_tail(entries, vote);
            return;
        }
        self.replace_machine(machine);
    }

    /// Replaces a host with one that has a new id and an empty disk.
    pub(super) fn replace_machine(&mut self, machine: usize) {
        self.clear_superseded(machine);
        let it = &mut self.machines[machine];
        it.replacement_count += 1;
        it.id = NodeId::new(it.replacement_count * 100 + machine as u128 + 1);
        it.disk.wipe(self.fsync);
        it.runtime = super::runtime::SimRuntime::default();
        (it.credentials, it.seal) = (None, Seal::default());
        (it.stored_managers, it.gossip_keys) = (Vec::new(), Vec::new());
        self.update_running(machine);
    }

    /// Whether every manager is up, undamaged and sees all managers as voters. Then a quorum
    /// survives the loss of this one, regardless of uncommitted changes.
    fn can_lose_disk(&self, machine: usize) -> bool {
        let managers = || self.machines.iter().filter(|it| it.can_manage);
        let sees_all_voters = |members: &Members| {
            members.learners.is_empty()
                && members.voters.len() == managers().count()
                && managers().all(|it| members.voters.contains(&it.id))
        };
        // The leader cannot know that a voter has just died when it removes another.
        let is_demoted = |node| {
            let mut pending =
                self.clients.iter().filter_map(|it| Some(&it.current.as_ref()?.command));
            self.reference.store.node(node).is_some_and(|it| it.spec.role == Role::Worker)
                || pending.any(|it| match it {
                    Command::UpdateNode { id, spec, .. } => {
                        *id == node && spec.role == Role::Worker
                    }
                    _ => false,
                })
        };
        managers().count() > 2
            && self.machines[machine].is_manager
            && !managers().any(|it| is_demoted(it.id))
            && managers().all(|machine| {
                let members = machine.manager().map(|manager| manager.raft().members());
                members.is_some_and(sees_all_voters) && !machine.disk.is_truncated()
            })
    }

    pub(super) fn stop_faults(&mut self) {
        trace!(self.now, "faults stop");
        self.faults_enabled = false;
        self.net.heal_all();
        self.net.quality = self.normal_quality;
        let now = self.now;
        for n in 0..self.machines.len() {
            let it = &mut self.machines[n];
            (it.disk.full, it.disk.fsync) = (false, self.fsync);
            it.disk.stalled_until = Time(0);
            (it.frozen_until, it.armed_crash) = (Time(0), None);
            it.clock.drift(now, 0);
            it.clock.correct_wall();
            it.update_deadline(now);
            if !it.is_up() {
                self.schedule(Span(1), Event::Restart(n));
            }
        }
        self.healed_at = now + STABLE_AFTER;
        let (lost, duplicated, late) = (self.net.lost, self.net.duplicated, self.net.late);
        count(&mut self.counts, "lost messages", lost);
        count(&mut self.counts, "duplicated messages", duplicated);
        count(&mut self.counts, "late messages", late);
    }
}
