//! Lets a manager use data with a standby after its start, although the node that could confirm its
//! claims is missing. That node is the other of two managers, or the standby's node for a sole manager.
//!
//! With one or two voters, every committed entry is in this node's log. The end of that log therefore
//! shows any promotion, except that of a takeover. The user has accepted that risk with
//! [`Settings::start_alone_after`](skep_model::standby::Settings). The worker still holds each task
//! that has a lease.

use skep_base::id::NodeId;
use skep_base::time::{Span, Time};
use skep_model::data_name::DataName;
use skep_model::standby::Phase;

use super::Context;
use super::io::Output;
use crate::manager::Manager;

/// How often the link is checked during the wait.
const LINK_INTERVAL: Span = Span::from_secs(1);

/// The wait of a manager whose claims have not been confirmed since its start.
#[derive(Debug)]
pub(super) struct StartAlone {
    /// The data that still waits, with its delay.
    waiting: Vec<(DataName, Span)>,
    /// Without a link, this node cannot learn of a takeover. That time does not count.
    time_with_link: Span,
    checked_at: Time,
}

impl StartAlone {
    pub(super) fn new(manager: &Manager, cx: &Context<'_>) -> Self {
        let waiting = delays(manager, cx.node).unwrap_or_default();
        Self { waiting, time_with_link: Span::ZERO, checked_at: cx.now.mono }
    }

    pub(super) fn deadline(&self) -> Option<Time> {
        (!self.waiting.is_empty()).then(|| self.checked_at + LINK_INTERVAL)
    }

    pub(super) fn poll(&mut self, cx: &mut Context<'_>) {
        let now = cx.now.mono;
        if self.deadline().is_none_or(|deadline| now < deadline) {
            return;
        }
        let elapsed = now.since(std::mem::replace(&mut self.checked_at, now));
        if cx.env.has_link() {
            self.time_with_link = Span(self.time_with_link.0 + elapsed.0);
        }
        let due = self.waiting.extract_if(.., |(_, delay)| *delay <= self.time_with_link);
        let data = Vec::from_iter(due.map(|(name, _)| name));
        if !data.is_empty() {
            log::warn!("--start-alone-after has passed: assuming that nobody took over {data:?}");
            cx.out.push(Output::UseUnconfirmed(data));
        }
    }
}

/// The data on `local` whose standbys all allow a start without the other node, and after how long.
fn delays(manager: &Manager, local: NodeId) -> Option<Vec<(DataName, Span)>> {
    let voters = &manager.raft().members().voters;
    if voters.len() > 2 || !voters.contains(&local) {
        return None;
    }
    let store = manager.store_at_end_of_log()?;
    let standbys = store.standbys();
    let delay = |name: &DataName| {
        let own = standbys.iter().filter(|it| it.covers(name) || it.excludes(name));
        let delays = own.filter(|it| it.phase != Phase::Removing).map(|standby| {
            standby.settings.start_alone_after.filter(|_| !standby.phase.blocks_tasks())
        });
        delays.collect::<Option<Vec<Span>>>()?.into_iter().max()
    };
    let claimed = store.volumes().filter(|(_, record)| record.is_claimed_on(local));
    Some(claimed.filter_map(|(name, _)| delay(&name).map(|it| (name, it))).collect())
}
