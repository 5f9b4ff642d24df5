//! Limits the flows of each local task to a third of the proxy's flow limit, which leaves
//! capacity for other tasks and for published ports.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use crate::context::Context;
use crate::limit_warning::Limit;

/// One task may use 1/`SHARE_DIVISOR` of the flow limit, including flows with a held SYN.
const SHARE_DIVISOR: usize = 3;

/// The number of open flows from each local task address.
#[derive(Debug, Default)]
pub(super) struct TaskQuotas(BTreeMap<Ipv4Addr, usize>);

impl TaskQuotas {
    pub(super) fn add(&mut self, task: Ipv4Addr) {
        *self.0.entry(task).or_default() += 1;
    }

    pub(super) fn remove(&mut self, task: Ipv4Addr) {
        if let Some(count) = self.0.get_mut(&task) {
            *count -= 1;
            if *count == 0 {
                self.0.remove(&task);
            }
        }
    }

    /// Whether the task with this address has reached its limit, over all its addresses.
    pub(super) fn is_exhausted(&self, cx: &Context, task: Ipv4Addr) -> bool {
        let local_tasks = cx.routes.local_tasks();
        let counts = self.0.iter().filter(|(address, _)| local_tasks.is_same_task(**address, task));
        let count: usize = counts.map(|(_, count)| count).sum();
        let is_exhausted = count >= cx.limits.flows.div_ceil(SHARE_DIVISOR);
        if is_exhausted {
            cx.report_limit(Limit::Task { address: task, count });
        }
        is_exhausted
    }
}

/// Whether the proxy is busy enough to check if a published port's client is a local task. The
/// check costs a system call.
pub(super) const fn applies_to_ports(cx: &Context) -> bool {
    cx.admission.flows() >= cx.limits.flows / (2 * SHARE_DIVISOR)
}
