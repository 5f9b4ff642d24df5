//! Simulates worker actions on containers, and container exits, leases and health probes.

use skep::base::id::TaskId;
use skep::base::time::Time;
use skep::logic::worker::io::{self as wio, Action};

use super::host::Fate;
use super::outputs::act_point;
use super::{Event, What, World};
use crate::faults::count;
use crate::trace::trace;

impl World {
    /// Performs an action, and reports the outcome to the worker if `alive` is set.
    pub(super) fn act(
        &mut self,
        machine: usize,
        task: TaskId,
        action: &Action,
        record: Option<&wio::Record>,
        alive: bool,
    ) {
        let faults = self.faults;
        let it = &self.machines[machine];
        let mono = it.clock.now(self.now).mono;
        let late = matches!(action, Action::Start { by: Some(by) } if mono >= *by);
        let refused = matches!(action, Action::Start { .. }) && !it.host.may_start(task, mono);
        let rng = faults.then_some(&mut self.rng);
        let (outcome, fate) = if late {
            (wio::Outcome::Late, None)
        } else if refused {
            let err = "the node was cut off".to_owned();
            (wio::Outcome::Failed { err, temporary: false, starting: true }, None)
        } else {
            self.machines[machine].host.act(task, action, rng)
        };
        // The cause of a failure may have been the write of the task record.
        let failed = matches!(outcome, wio::Outcome::Failed { .. });
        let unwritten = record.is_some()
            && failed
            && matches!(action, Action::Clean | Action::Remember)
            && self.rng.one_in(2);
        count(&mut self.counts, "records not written", u64::from(unwritten));
        if let Some(record) = record.filter(|_| !unwritten) {
            self.machines[machine].host.remember(task, record);
        }
        count(&mut self.counts, "late starts", u64::from(late));
        trace!(self.now, "{machine} did {} {task}: {outcome:?}", act_point(action));
        self.note_running(machine);
        if let Some(pid) = self.machines[machine].host.pid(task) {
            self.container_goes_on(machine, task, pid, action, fate);
        }
        if alive {
            let input = Box::new(wio::Input::Acted { task, outcome });
            let life = self.machines[machine].life;
            self.after(
                skep::base::time::Span(1),
                Event::Machine(machine, life, What::Worker(input)),
            );
        }
    }

    fn container_goes_on(
        &mut self,
        machine: usize,
        task: TaskId,
        pid: u32,
        action: &Action,
        fate: Option<Fate>,
    ) {
        let image = self.machines[machine].host.image(task).to_owned();
        let (after, code) = match (action, fate) {
            (Action::Start { .. }, Some(Fate::Exits { after, code })) => (after, code),
            (Action::Start { .. }, Some(Fate::RunsOn)) if self.faults && self.rng.one_in(8) => {
                (self.soon(60_000), 1)
            }
            (Action::Stop, _) if image != "stubborn" => (self.soon(200), 0),
            (Action::Kill, _) => (self.soon(5), 137),
            (
                Action::Start { .. }
                | Action::Stop
                | Action::Prepare(_)
                | Action::Clean
                | Action::Remove
                | Action::Remember,
                _,
            ) => return,
        };
        self.after(after, Event::Exit(machine, task, pid, code));
    }

    /// Renews the lease that the shims hold.
    pub(super) fn renew_lease(&mut self, machine: usize, until: Option<Time>) {
        let it = &mut self.machines[machine];
        it.host.lease = until;
        if let Some(until) = until {
            self.queue.push(it.clock.truth(until).max(self.now), Event::Lease(machine, until));
        }
    }

    /// Stops leased containers if the lease has expired. Shims do this even without a daemon.
    pub(super) fn look_at_lease(&mut self, machine: usize, until: Time) {
        let it = &mut self.machines[machine];
        if it.host.lease != Some(until) {
            return;
        }
        if it.clock.mono(self.now) < until {
            return self.renew_lease(machine, Some(until));
        }
        for (task, pid, grace) in it.host.cut_off() {
            trace!(self.now, "{machine} the shim of {task} stops it");
            count(&mut self.counts, "stopped by shims", 1);
            if self.machines[machine].host.image(task) != "stubborn" {
                let wait = self.soon(200);
                self.after(wait, Event::Exit(machine, task, pid, 0));
            }
            let wait = grace + self.soon(5);
            self.after(wait, Event::Exit(machine, task, pid, 137));
        }
    }

    /// Starts a health probe in a running container. The image name determines the result.
    pub(super) fn begin_probe(&mut self, machine: usize, task: TaskId, probe: &wio::Probe) {
        count(&mut self.counts, "probes", 1);
        let it = &mut self.machines[machine];
        assert!(it.host.probing.insert(task), "invariant_one_probe_of_a_task_at_a_time: {task}");
        let (pid, life) = (it.host.pid(task).unwrap_or(0), it.life);
        let luck = match it.host.image(task) {
            "sick" => 0,
            "flaps" => 2,
            _ if self.faults => 40,
            _ => u64::MAX,
        };
        let well = luck > 0 && !self.rng.one_in(luck);
        let hangs = !well && self.rng.one_in(2);
        let took = if hangs { probe.timeout } else { self.soon(200) };
        let probed = match (well, hangs) {
            (true, _) => wio::Probed::Exited { code: 0, output: String::new() },
            (false, true) => wio::Probed::Late,
            (false, false) => wio::Probed::Exited { code: 1, output: "unhealthy".to_owned() },
        };
        trace!(self.now, "{machine} probes {task}: {probed:?}");
        self.after(took, Event::Machine(machine, life, What::Probe(task, pid, probed)));
    }

    /// Reports a probe's result, or `NotRun` if its container exited first.
    pub(super) fn end_probe(
        &mut self,
        machine: usize,
        task: TaskId,
        pid: u32,
        probed: wio::Probed,
    ) {
        let host = &mut self.machines[machine].host;
        host.probing.remove(&task);
        let runs = host.pid(task) == Some(pid);
        let probed = if runs { probed } else { wio::Probed::NotRun };
        self.tell_worker(machine, wio::Input::Probed { task, probed });
    }

    /// Handles a container exit.
    pub(super) fn exit(&mut self, machine: usize, task: TaskId, pid: u32, code: i32) {
        let it = &mut self.machines[machine];
        let wall = it.clock.now(self.now).wall;
        if let Some(exit) = it.host.exit(task, pid, code, wall) {
            trace!(self.now, "{machine} container {task} exits with {code}");
            self.note_running(machine);
            let life = self.machines[machine].life;
            let input = Box::new(wio::Input::Exited { task, exit });
            let wait = skep::base::time::Span(1);
            self.after(wait, Event::Machine(machine, life, What::Worker(input)));
        }
    }
}
