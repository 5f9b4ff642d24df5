//! Resets the flows to a task on an unresponsive node once a replacement accepts connections.
//!
//! Until then a reset gains nothing: the client could not reconnect, and the node may return. A
//! task without a health check is in rotation before it listens, so the routes are not enough. The
//! proxy therefore probes each replacement once a second, with a connection that sends no data.

use std::collections::{BTreeMap, BTreeSet};

use skep_base::id::TaskId;

use super::Tcp;
use super::dial::open_request;
use super::flow::Phase;
use super::probe::Probe;
use crate::context::Context;
use crate::routing::{Picked, Target};
use crate::slab::Key;
use crate::tunnel::Tunnels;

/// Interval and timeout of the probes.
const PROBE_INTERVAL_US: u64 = 1_000_000;

/// Maximum concurrent probes. Further replacements wait for a later round.
const PROBES_MAX: usize = 64;

/// The probes in progress.
#[derive(Debug, Default)]
pub(super) struct Probes {
    running: BTreeMap<(Target, TaskId), Probe>,
    /// `None` while all nodes respond.
    pub(super) check_at: Option<u64>,
}

impl Tcp {
    /// Evaluates the probes when they are due, and starts the next ones.
    pub(crate) fn reset_replaced(&mut self, cx: &mut Context, tunnels: &mut Tunnels) {
        if !self.probes.check_at.map_or_else(|| tunnels.has_lost_node(), |at| at <= cx.now) {
            return;
        }
        self.probes.check_at = tunnels.has_lost_node().then_some(cx.now + PROBE_INTERVAL_US);
        let mut serving = Vec::new();
        for (replacement, probe) in std::mem::take(&mut self.probes.running) {
            if probe.result(tunnels) == Some(true) {
                serving.push(replacement);
            }
            probe.close(cx, tunnels);
        }
        let mut replaced = BTreeSet::new();
        for ((target, lost), flows) in self.flows_to_lost_tasks(tunnels, cx.now) {
            let replacements = cx.routes.replacements(target, lost);
            if replacements.iter().any(|it| serving.contains(&(target, it.task))) {
                replaced.insert(lost);
                flows.into_iter().for_each(|key| self.abort(cx, tunnels, key));
            } else if self.probes.check_at.is_some() {
                replacements.iter().for_each(|it| self.start_probe(cx, tunnels, flows[0], it));
            }
        }
        for task in replaced {
            log::warn!("task {task} does not respond and was replaced: resetting its connections");
        }
    }

    fn flows_to_lost_tasks(
        &self,
        tunnels: &Tunnels,
        now: u64,
    ) -> BTreeMap<(Target, TaskId), Vec<Key>> {
        let mut flows: BTreeMap<_, Vec<Key>> = BTreeMap::new();
        for (key, flow) in self.flows.iter().filter(|(_, flow)| flow.phase == Phase::Open) {
            if let Some(task) = flow.stream.and_then(|stream| tunnels.lost_task(stream, now)) {
                flows.entry((flow.target, task)).or_default().push(key);
            }
        }
        flows
    }

    /// Connects to `replacement` as the client of the flow `key` would.
    fn start_probe(&mut self, cx: &Context, tunnels: &mut Tunnels, key: Key, replacement: &Picked) {
        let Some(flow) = self.flows.get(key) else { return };
        let (running, id) = (&mut self.probes.running, (flow.target, replacement.task));
        if running.len() >= PROBES_MAX || running.contains_key(&id) {
            return;
        }
        let request = || open_request(flow, &cx.routes, replacement);
        let probe = Probe::start(cx, tunnels, replacement, request);
        running.extend(probe.map(|probe| (id, probe)));
    }
}
