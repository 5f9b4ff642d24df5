//! Simulates worker actions on containers, and container exits, leases and health probes.

use skep_base::id::TaskId;
use skep_base::time::Time;
use skep_logic::worker::io::{self as wio, Action};

use super::outputs::action_fail_point;
use super::runtime::Behavior;
use super::{Event, MachineEvent, World};
use crate::faults::count;
use crate::random::Stream;
use crate::trace::trace;

impl World {
    /// Performs an action, and reports the outcome to the worker if `report_outcome` is set.
    pub(super) fn perform_action(
        &mut self,
        machine: usize,
        task: TaskId,
        action: &Action,
        record: Option<&wio::PersistedTask>,
        report_outcome: bool,
    ) {
        if matches!(action, Action::Stop) {
            self.invariant_a_short_outage_stops_no_task(machine, task);
        }
        if let Action::SetGate(gate) | Action::Start { gate: Some(gate), .. } = action {
            self.invariant_only_a_committed_step_takes_effect(machine, task, gate);
        }
        let faults = self.faults_enabled;
        let it = &self.machines[machine];
        let mono = it.clock.now(self.now).mono;
        let late = matches!(action, Action::Start { deadline: Some(by), .. } if mono >= *by);
        let refused = matches!(action, Action::Start { .. }) && !it.runtime.may_start(task, mono);
        let rng = faults.then(|| self.random.generator(Stream::Runtime(machine)));
        let (outcome, behavior) = if late {
            (wio::Outcome::LeaseExpired, None)
        } else if refused {
            let err = "the node was cut off".into();
            (wio::Outcome::Failed { err, temporary: false, starting: true }, None)
        } else {
            self.machines[machine].runtime.perform(task, action, rng)
        };
        // The cause of a failure may have been the write of the task record.
        let failed = matches!(outcome, wio::Outcome::Failed { .. });
        let unwritten = record.is_some()
            && failed
            && matches!(action, Action::Clean | Action::Persist)
            && self.random.one_in(Stream::Runtime(machine), 2);
        count(&mut self.counts, "records not written", u64::from(unwritten));
        if let Some(record) = record.filter(|_| !unwritten) {
            self.machines[machine].runtime.update_record(task, record);
        }
        count(&mut self.counts, "late starts", u64::from(late));
        trace!(self.now, "{machine} did {} {task}: {outcome:?}", action_fail_point(action));
        self.use_volumes(machine, task, &outcome);
        self.update_running(machine);
        if let Some(pid) = self.machines[machine].runtime.pid(task) {
            self.schedule_container_exit(machine, task, pid, action, behavior);
        }
        if let Some(until) = self.machines[machine].runtime.lease
            && matches!(outcome, wio::Outcome::Started { .. })
            && mono >= until
        {
            self.schedule_extended_leases(machine, until);
        }
        if report_outcome {
            let input = Box::new(wio::Input::ActionFinished { task, outcome });
            let incarnation = self.machines[machine].incarnation;
            self.schedule(
                skep_base::time::Span(1),
                Event::Machine(machine, incarnation, MachineEvent::Worker(input)),
            );
        }
    }

    fn schedule_container_exit(
        &mut self,
        machine: usize,
        task: TaskId,
        pid: u32,
        action: &Action,
        behavior: Option<Behavior>,
    ) {
        let image = self.machines[machine].runtime.image(task).to_owned();
        let (after, code) = match (action, behavior) {
            (Action::Start { .. }, Some(Behavior::Exits { after, code })) => (after, code),
            (Action::Start { .. }, Some(Behavior::KeepsRunning))
                if self.faults_enabled
                    && self.random.one_in(Stream::ContainerExits(machine), 8) =>
            {
                (self.random.delay(Stream::ContainerExits(machine), 60_000), 1)
            }
            (Action::Stop, _) if image != "stubborn" => {
                (self.random.delay(Stream::ContainerExits(machine), 200), 0)
            }
            (Action::Kill, _) => (self.random.delay(Stream::ContainerExits(machine), 5), 137),
            (
                Action::Start { .. }
                | Action::CheckConnections { .. }
                | Action::SetGate(_)
                | Action::Stop
                | Action::Prepare(_)
                | Action::Clean
                | Action::Remove
                | Action::Persist,
                _,
            ) => return,
        };
        self.schedule(after, Event::Exit(machine, task, pid, code));
    }

    /// Renews the lease that the shims hold.
    pub(super) fn renew_lease(&mut self, machine: usize, until: Option<Time>) {
        self.record_outage(machine);
        let it = &mut self.machines[machine];
        it.runtime.lease = until;
        if let Some(until) = until {
            self.queue
                .push(it.clock.true_time_at(until).max(self.now), Event::Lease(machine, until));
        }
    }

    /// Schedules the next check of the leases that outlast the host's, which expired at `until`.
    fn schedule_extended_leases(&mut self, machine: usize, until: Time) {
        let it = &self.machines[machine];
        let mono = it.clock.mono(self.now);
        if let Some(at) = it.runtime.lease_deadlines().filter(|at| *at > mono).min() {
            self.queue.push(it.clock.true_time_at(at).max(self.now), Event::Lease(machine, until));
        }
    }

    /// Stops leased containers if the lease has expired. Shims do this even without a daemon.
    pub(super) fn check_lease(&mut self, machine: usize, until: Time) {
        let it = &mut self.machines[machine];
        if it.runtime.lease != Some(until) {
            return;
        }
        let mono = it.clock.mono(self.now);
        if mono < until {
            return self.renew_lease(machine, Some(until));
        }
        for (task, pid, grace) in it.runtime.lease_expired(mono) {
            self.invariant_a_short_outage_stops_no_task(machine, task);
            trace!(self.now, "{machine} the shim of {task} stops it");
            count(&mut self.counts, "stopped by shims", 1);
            if self.machines[machine].runtime.image(task) != "stubborn" {
                let wait = self.random.delay(Stream::ContainerExits(machine), 200);
                self.schedule(wait, Event::Exit(machine, task, pid, 0));
            }
            let wait = grace + self.random.delay(Stream::ContainerExits(machine), 5);
            self.schedule(wait, Event::Exit(machine, task, pid, 137));
        }
        self.schedule_extended_leases(machine, until);
    }

    /// Starts a health probe in a running container. The image name determines the result.
    pub(super) fn start_probe(&mut self, machine: usize, task: TaskId, probe: &wio::Probe) {
        count(&mut self.counts, "probes", 1);
        let it = &mut self.machines[machine];
        assert!(it.runtime.probing.insert(task), "invariant_one_probe_of_a_task_at_a_time: {task}");
        let (pid, incarnation) = (it.runtime.pid(task).unwrap_or(0), it.incarnation);
        let failure_odds = match it.runtime.image(task) {
            "sick" => 0,
            "flaps" => 2,
            _ if self.faults_enabled => 40,
            _ => u64::MAX,
        };
        let healthy =
            failure_odds > 0 && !self.random.one_in(Stream::HealthChecks(machine), failure_odds);
        let hangs = !healthy && self.random.one_in(Stream::HealthChecks(machine), 2);
        let duration = if hangs {
            probe.timeout
        } else {
            self.random.delay(Stream::HealthChecks(machine), 200)
        };
        let probed = match (healthy, hangs) {
            (true, _) => wio::ProbeResult::Exited { code: 0, output: String::new() },
            (false, true) => wio::ProbeResult::TimedOut,
            (false, false) => wio::ProbeResult::Exited { code: 1, output: "unhealthy".to_owned() },
        };
        trace!(self.now, "{machine} probes {task}: {probed:?}");
        self.schedule(
            duration,
            Event::Machine(machine, incarnation, MachineEvent::Probe(task, pid, probed)),
        );
    }

    /// Reports a probe's result, or `NotRun` if its container exited first.
    pub(super) fn finish_probe(
        &mut self,
        machine: usize,
        task: TaskId,
        pid: u32,
        probed: wio::ProbeResult,
    ) {
        let host = &mut self.machines[machine].runtime;
        host.probing.remove(&task);
        let is_running = host.pid(task) == Some(pid);
        let probed = if is_running { probed } else { wio::ProbeResult::NotRun };
        self.step_worker(machine, wio::Input::ProbeFinished { task, result: probed });
    }

    /// Handles a container exit.
    pub(super) fn on_container_exit(&mut self, machine: usize, task: TaskId, pid: u32, code: i32) {
        let it = &mut self.machines[machine];
        let wall = it.clock.now(self.now).wall;
        if let Some(exit) = it.runtime.exit(task, pid, code, wall) {
            trace!(self.now, "{machine} container {task} exits with {code}");
            self.update_running(machine);
            let incarnation = self.machines[machine].incarnation;
            let input = Box::new(wio::Input::Exited { task, exit });
            let wait = skep_base::time::Span(1);
            self.schedule(wait, Event::Machine(machine, incarnation, MachineEvent::Worker(input)));
        }
    }
}
