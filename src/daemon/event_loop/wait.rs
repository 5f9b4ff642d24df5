//! Waits for an event loop's next input: a queued event, a container exit, a gossip change or a
//! deadline.

use std::future::pending;

use async_channel::Receiver;
use skep_base::time::Time;
use skep_host::runtime::ExitEvent;
use skep_os::clock::Clock;
use skep_os::clock_steps::ClockSteps;
use skep_os::reactor;
use smol::future::FutureExt;

use crate::event::Event;
use crate::executor::ExecutorEvent;
use crate::executor::actions::to_exit;
use crate::host::Host;

/// The sources of events. Their senders live as long as the daemon.
#[derive(Debug)]
pub(crate) struct Waiter<'a> {
    events: &'a Receiver<Event>,
    exits: Receiver<ExitEvent>,
    clock: Clock,
    clock_steps: Option<ClockSteps>,
}

impl<'a> Waiter<'a> {
    pub(crate) fn new(host: &Host, events: &'a Receiver<Event>) -> Self {
        Self { events, exits: host.runtime.events(), clock: host.clock, clock_steps: None }
    }

    /// Sets whether a step of the wall clock ends a wait.
    pub(crate) fn follow_wall_clock(&mut self, is_needed: bool) {
        let open = || {
            let warn =
                |err: &_| log::warn!("scheduled jobs may run late after a clock step: {err}");
            ClockSteps::open().inspect_err(warn).ok()
        };
        let current = self.clock_steps.take();
        self.clock_steps = is_needed.then(|| current.or_else(open)).flatten();
    }

    /// Returns the first event, or `None` at the deadline.
    pub(crate) async fn next(
        &self,
        deadline: Option<Time>,
        gossip_changes: Option<Receiver<()>>,
    ) -> Option<Event> {
        let queued = async { Some(self.events.recv().await.unwrap_or(Event::Stop)) };
        let exited = async {
            let Ok(ExitEvent { task, exit, .. }) = self.exits.recv().await else {
                return Some(Event::Stop);
            };
            Some(ExecutorEvent::Exited { task, exit: to_exit(&exit) }.into())
        };
        let gossip = async {
            // The channel closes only when the event loop itself stops gossip.
            match gossip_changes {
                Some(changes) if changes.recv().await.is_ok() => Some(Event::Gossip),
                Some(_) | None => pending().await,
            }
        };
        let timer = async {
            let Some(deadline) = deadline else { return pending().await };
            reactor::sleep_until(self.clock.instant(deadline)).await;
            None
        };
        let clock_step = async {
            match &self.clock_steps {
                Some(steps) if steps.next().await.is_ok() => None,
                Some(_) | None => pending().await,
            }
        };
        queued.or(exited).or(gossip).or(timer).or(clock_step).await
    }
}
