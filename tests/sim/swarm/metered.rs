//! The general workload and faults, with workers that are outbound-only and metered. All invariants
//! apply, among them that a task with a lease never runs twice.

use skep_base::time::{Span, Time};
use skep_logic::command::Command;
use skep_logic::failure_detector::PING_INTERVAL;
use skep_model::dispatcher::{Dispatcher, RESOURCE_KIND, RESOURCE_NAME};
use skep_model::service::{Mode, OnDisconnect};

use super::{Scenario, World, workload};
use crate::runner::{RunOptions, RunStats};

/// The counters that a run of many seeds must raise.
pub(crate) const REQUIRED_EVENTS: &[&str] =
    &["slow pings", "pings for a lease", "outages of a worker with a lease"];

/// The heartbeat periods in seconds. Consecutive seeds have different ones.
const PERIODS: [u64; 3] = [5, 10, 60];

/// The random faults end before a metered worker's tasks are replaced. One worker is therefore cut
/// off by this time, for longer than the replacement takes.
const OUTAGE_START_MAX: Span = Span::from_secs(60);
const OUTAGE_MARGIN: Span = Span::from_secs(30);

/// Runs one seed.
pub(crate) fn run(options: &RunOptions) -> RunStats {
    let mut world = World::new(options, Scenario { metered: true, ..Scenario::default() });
    world.run_until(Time(0) + OUTAGE_START_MAX, |it| it.worker_with_a_lease().is_some());
    if let Some(host) = world.worker_with_a_lease() {
        world.count("outages of a worker with a lease");
        world.cut_off(host, world.dispatcher().replace_after() + OUTAGE_MARGIN);
    }
    world.run();
    RunStats { span: Span(world.now.0), counts: world.counts }
}

impl World {
    fn dispatcher(&self) -> Dispatcher {
        Dispatcher { heartbeat: Span::from_secs(PERIODS[(self.options.seed % 3) as usize]) }
    }

    /// An outbound-only host that runs a task with a lease.
    fn worker_with_a_lease(&self) -> Option<usize> {
        self.machines.iter().position(|it| {
            it.is_outbound_only && it.runtime.running().any(|(_, task)| task.lease().is_some())
        })
    }

    /// Sets the heartbeat period, and creates a service with a lease whenever there is none.
    pub(super) fn metered_command(&self) -> Option<Command> {
        let store = &self.reference.store;
        if store.resource_named(RESOURCE_KIND, RESOURCE_NAME).is_none() {
            let (kind, name) = (RESOURCE_KIND.to_owned(), RESOURCE_NAME.to_owned());
            let payload = self.dispatcher().encode().unwrap();
            return Some(Command::SetResource { kind, name, payload });
        }
        if store.services().any(|it| it.spec.name.as_str() == "leased") {
            return None;
        }
        let mut spec = workload::spec("leased", "stubborn", Mode::Replicated { replicas: 4 }, 0);
        spec.task.on_disconnect = OnDisconnect::Stop;
        // A longer grace period would make the worker ping at the usual rate.
        spec.task.container.stop_grace = Some(Span::from_millis(500));
        Some(Command::CreateService { spec: Box::new(spec.validate().unwrap()) })
    }

    /// Counts an interval that a worker announces.
    pub(super) fn record_ping_interval(&mut self, interval: Span) {
        if Some(interval) == self.dispatcher().metered_ping_interval() {
            self.count("slow pings");
        } else if interval > PING_INTERVAL {
            self.count("pings for a lease");
        }
    }
}
