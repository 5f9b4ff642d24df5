//! The leader's coordinator of standby copies.
//!
//! A standby is a record in the store. As with a move, the coordinator does the work of the
//! record's phase, and then sends a command that names that phase by its step.
//!
//! ```text
//! phase       tasks          claims    the coordinator's work
//! Copying     on the holder  holder    a round in each interval, and before an image update;
//!                                      between them, slices of the comparison of all files
//! Verifying   on the holder  holder    before a switchover: a round that compares all files;
//!                                      checks the destinations
//! Stopping    stop and wait  holder    waits for the tasks or their leases; a last round if possible;
//!                                      checks the copy and keeps its history, or sends the holder the
//!                                      changes of a restore
//! Publishing  wait           standby   turns the copy into volumes; the nodes then swap their roles;
//!                                      a switchover that fails here rolls back to the holder
//! Reversing   on the holder  holder    after a switchover: gives the old holder the history, and has it
//!                                      turn its files into the copy
//! Restoring   wait           holder    has the holder apply those changes
//! Removing    on the holder  holder    deletes the copy
//! ```
//!
//! Rounds are not logged. The store records only that a copy has fallen behind or caught up, like
//! Kafka's set of in-sync replicas. A new leader therefore knows whether it may fail over.
//!
//! **Invariants:** only a complete round is published. In a failover, the claims switch only after
//! every task on the holder has stopped or lost its lease. The leases that count are those of the
//! stored tasks, not those that the settings now ask for, so a task stays in the store while its
//! extended lease may last. After a restart, a node starts no task on data with a standby until a
//! leader has confirmed the claim.

mod destination;
mod health;
mod images;
pub mod io;
mod rounds;
mod schedule;
mod shutdown;
mod tracker;

use skep_base::id::NodeId;
use skep_base::time::{Now, Time};
use skep_model::data_name::DataName;

use self::io::{Input, Output, Status};
use self::tracker::Tracker;
use crate::data::Catalog;
use crate::data::standby::plan::Plan;
use crate::manager::Manager;

/// The most operations that run at once, apart from those that tasks wait for. Others wait.
const OPERATIONS_MAX: usize = 8;

/// The state machine. It outlives a leadership, because a cancelled operation may.
#[derive(Debug, Default)]
pub struct Coordinator {
    /// The leader's store index at the last step.
    seen: Option<u64>,
    trackers: Vec<Tracker>,
    /// The standbys with a running operation, also a cancelled one.
    running: Vec<u64>,
    deadline: Option<Time>,
}

/// What a tracker uses during one step.
struct Context<'a> {
    now: Now,
    leader: &'a Manager,
    out: &'a mut Vec<Output>,
    deadline: &'a mut Option<Time>,
}

impl Context<'_> {
    /// Whether a time has come. If not, the coordinator is stepped then.
    fn is_due(&mut self, at: Time) -> bool {
        if at > self.now.mono {
            *self.deadline = Some(self.deadline.map_or(at, |it| it.min(at)));
        }
        at <= self.now.mono
    }
}

impl Coordinator {
    /// Processes one input. `leader` is this node's manager while it is the leader.
    pub(crate) fn step(
        &mut self,
        now: Now,
        input: Input,
        leader: Option<&Manager>,
        out: &mut Vec<Output>,
    ) {
        self.follow_store(now.mono, leader, out);
        self.deadline = None;
        if let Input::Finished { id, .. } = &input {
            self.running.retain(|it| it != id);
        }
        let Some(leader) = leader else { return };
        let cx = &mut Context { now, leader, out, deadline: &mut self.deadline };
        for tracker in &mut self.trackers {
            let id = tracker.record.id;
            match &input {
                Input::Finished { id: it, result } if *it == id => tracker.finish(result, cx),
                Input::Reply { id: it, result } if *it == id => tracker.end_proposal(result, cx),
                Input::Shutdown { node, token } => tracker.request_last_round(*node, *token, cx),
                _ => {}
            }
            let has_room =
                self.running.len() < OPERATIONS_MAX || tracker.record.phase.blocks_tasks();
            if tracker.step(has_room && !self.running.contains(&id), cx) {
                self.running.push(id);
            }
        }
    }

    /// When to step with [`Input::Tick`]. `None` without a standby.
    #[must_use]
    pub(crate) const fn deadline(&self) -> Option<Time> {
        self.deadline
    }

    /// The standbys that this node coordinates.
    #[must_use]
    pub fn status(&self, now: Time) -> Vec<Status> {
        self.trackers.iter().map(|it| it.status(now)).collect()
    }

    /// Whether the rounds of a node's last [`Input::Shutdown`] have ended.
    ///
    /// # Errors
    /// If they have, and a standby lacks the last writes. The text names its data.
    pub fn has_copied_last_writes(&self, node: NodeId) -> Result<bool, String> {
        let mut errors = Vec::new();
        for tracker in &self.trackers {
            match tracker.last_round_result(node) {
                Ok(true) => {}
                Ok(false) => return Ok(false),
                Err(error) => errors.push(format!(
                    "{}: {error}",
                    DataName::join(&tracker.record.copied.data, ", ")
                )),
            }
        }
        if errors.is_empty() { Ok(true) } else { Err(errors.join("; ")) }
    }

    fn follow_store(&mut self, now: Time, leader: Option<&Manager>, out: &mut Vec<Output>) {
        let seen = leader.map(|it| it.store().index());
        if std::mem::replace(&mut self.seen, seen) == seen {
            return;
        }
        let mut old = std::mem::take(&mut self.trackers);
        if let Some(store) = leader.map(Manager::store) {
            for record in store.standbys() {
                let plan = Plan::of(&Catalog::new(store, None), &record);
                let known = old.iter().position(|it| it.record.id == record.id);
                self.trackers.push(match known.map(|at| old.swap_remove(at)) {
                    Some(tracker) => tracker.follow(now, record, plan, out),
                    None => Tracker::new(now, record, plan),
                });
            }
        }
        old.iter_mut().for_each(|it| it.cancel(out));
    }
}
