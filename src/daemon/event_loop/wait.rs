//! Waits for an event loop's next input: a queued event, a container exit, a gossip change or a
//! deadline.

use std::future::pending;

use async_channel::Receiver;
use smol::future::FutureExt;

use crate::base::time::Time;
use crate::daemon::event::Event;
use crate::daemon::executor::ExecutorEvent;
use crate::daemon::executor::actions::to_exit;
use crate::daemon::host::Host;
use crate::host::os::alarm::Alarm;
use crate::host::os::clock::Clock;
use crate::host::runtime::ExitEvent;

/// The sources of events. Their senders live as long as the daemon.
#[derive(Debug)]
pub(crate) struct Waiter<'a> {
    events: &'a Receiver<Event>,
    exits: Receiver<ExitEvent>,
    clock: Clock,
    alarm: Alarm,
}

impl<'a> Waiter<'a> {
    pub(crate) fn new(host: &Host, events: &'a Receiver<Event>) -> Self {
        Self { events, exits: host.runtime.events(), clock: host.clock, alarm: Alarm::default() }
    }

    /// Returns the first event, or `None` at the deadline.
    pub(crate) async fn next(
        &mut self,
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
            self.alarm.wait_until(self.clock.instant(deadline)).await;
            None
        };
        queued.or(exited).or(gossip).or(timer).await
    }
}
