//! Probes the tasks of a published port whose clients get no answer.
//!
//! The proxy accepts a client before it dials a task, so a load balancer's TCP check would always
//! pass. If the probes fail too, the port therefore refuses clients, from about 2.5 s after the first
//! one. It listens again as soon as a task accepts, or the routes bring a new one. The port's open
//! connections are not affected.

use std::net::{Ipv4Addr, SocketAddr};

use skep_model::protocol::route::Source;
use skep_model::protocol::tunnel::{Open, StreamTarget};
use skep_model::service::Protocol;

use super::Tcp;
use super::probe::Probe;
use crate::context::Context;
use crate::routing::{Target, Unanswered};
use crate::slab::{Key, earliest};
use crate::tunnel::Tunnels;

/// The time from a port's first unanswered client to its first probe.
const FIRST_PROBE_AFTER_US: u64 = 1_500_000;

/// The interval of a port's probes is this fraction of the time without an answer, within the limits.
const INTERVAL_DIVISOR: u64 = 100;
const INTERVAL_US_MIN: u64 = 250_000;
const INTERVAL_US_MAX: u64 = 5_000_000;

/// With the shortest interval, this bounds the number of a port's running probes.
const PROBE_TIMEOUT_US: u64 = 3_000_000;

/// After a port's tasks have refused for this long, they count as not using the port. The port
/// listens again, and only its next client causes more probes.
const UNUSED_AFTER_US: u64 = 600_000_000;

/// The probes of all published ports.
#[derive(Debug, Default)]
pub(super) struct PortProbes {
    running: Vec<PortProbe>,
    /// When the next probe may be due.
    start_at: Option<u64>,
}

#[derive(Debug)]
struct PortProbe {
    port: Key,
    probe: Probe,
    expires_at: u64,
}

impl PortProbes {
    pub(super) fn next_deadline(&self) -> Option<u64> {
        earliest(self.start_at, self.running.first().map(|probe| probe.expires_at))
    }

    /// Records that a client of `port` waits for a task.
    pub(super) fn on_client(&mut self, cx: &mut Context, port: Key) {
        if let Some(port) = cx.routes.ports.get_mut(port)
            && port.unanswered.is_none()
            && !port.holds_clients
        {
            let next_probe_at = cx.now + FIRST_PROBE_AFTER_US;
            port.unanswered = Some(Unanswered { since: cx.now, next_probe_at, probes: 0 });
            self.start_at = earliest(self.start_at, Some(next_probe_at));
        }
    }

    /// Starts the probes that are due.
    fn start_due(&mut self, cx: &mut Context, tunnels: &mut Tunnels) {
        for (key, mut unanswered) in cx.routes.ports.unanswered() {
            if unanswered.next_probe_at <= cx.now {
                let expires_at = cx.now + PROBE_TIMEOUT_US;
                let probe = start_probe(cx, tunnels, key, unanswered.probes);
                self.running.extend(probe.map(|probe| PortProbe { port: key, probe, expires_at }));
                let interval = (cx.now - unanswered.since) / INTERVAL_DIVISOR;
                unanswered.next_probe_at =
                    cx.now + interval.clamp(INTERVAL_US_MIN, INTERVAL_US_MAX);
                unanswered.probes += 1;
            }
            self.start_at = earliest(self.start_at, Some(unanswered.next_probe_at));
            if let Some(port) = cx.routes.ports.get_mut(key) {
                port.unanswered = Some(unanswered);
            }
        }
    }

    /// Closes the probes that have a result or have expired. Returns whether a port's probing has ended.
    fn collect(&mut self, cx: &mut Context, tunnels: &mut Tunnels) -> bool {
        let mut has_ended = false;
        self.running.retain(|running| {
            let result = running.probe.result(tunnels);
            let unanswered = cx.routes.ports.get(running.port).and_then(|port| port.unanswered);
            if unanswered.is_some_and(|it| ends_probing(result, cx.now - it.since)) {
                cx.routes.record_answer(Target::Port(running.port));
                has_ended = true;
            }
            let is_running = result.is_none() && cx.now < running.expires_at;
            if !is_running {
                running.probe.close(cx, tunnels);
            }
            is_running
        });
        has_ended
    }
}

impl Tcp {
    /// Runs the probes. Returns whether a port may have to open or close.
    pub(crate) fn probe_ports(&mut self, cx: &mut Context, tunnels: &mut Tunnels) -> bool {
        let is_due = self.port_probes.start_at.take_if(|at| *at <= cx.now).is_some();
        if is_due {
            self.port_probes.start_due(cx, tunnels);
        }
        self.port_probes.collect(cx, tunnels) || is_due
    }
}

/// Whether a port needs no more probes after one with this result.
fn ends_probing(is_accepted: Option<bool>, unanswered_us: u64) -> bool {
    is_accepted.is_some_and(|is_accepted| is_accepted || unanswered_us >= UNUSED_AFTER_US)
}

/// Connects to one of the port's tasks. Successive values of `turn` choose each in turn.
fn start_probe(cx: &Context, tunnels: &mut Tunnels, key: Key, turn: usize) -> Option<Probe> {
    let tasks = cx.routes.tasks_of_port(key);
    let task = tasks.get(turn.checked_rem(tasks.len())?)?;
    let port = cx.routes.ports.get(key)?.address.port;
    // The task's node needs both addresses for a PROXY header.
    let address = match cx.routes.source(Target::Port(key)) {
        Source::ProxyV1 | Source::ProxyV2 => Some(SocketAddr::from((Ipv4Addr::LOCALHOST, port))),
        Source::Gateway | Source::Client => None,
    };
    let target = StreamTarget::Port { port, protocol: Protocol::Tcp };
    let request = Open { task: task.task, target, client: address, destination: address };
    Probe::start(cx, tunnels, task, || Some(request))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_unreachable_task_is_probed_without_end() {
        for (is_accepted, minutes, ends) in [
            (Some(true), 0, true),
            (Some(false), 9, false),
            (Some(false), 10, true),
            (None, 99, false),
        ] {
            assert_eq!(ends_probing(is_accepted, minutes * 60_000_000), ends, "{is_accepted:?}");
        }
    }
}
