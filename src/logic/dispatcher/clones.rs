//! Detects machines that share one node certificate because a disk was cloned after joining.
//!
//! A node that connects from a new address, or with a new daemon, has usually just moved or
//! restarted. Its old session is about to time out, so the new one replaces it immediately. A clone
//! is detected only when an earlier daemon connects again. The first machine then keeps the session.

use std::collections::BTreeMap;
use std::net::IpAddr;

use skep_base::id::NodeId;
use skep_base::time::{Span, Time};
use skep_model::node::Node;
use skep_model::problem::Problem;

use super::io::SessionRequest;

/// How long a node's machines are remembered after their last conflict.
const HISTORY_TTL: Span = Span::from_secs(60);

/// Maximum number of machines remembered per node.
const MACHINES_MAX: usize = 16;

/// The origin of a session.
#[derive(Clone, Copy, Debug)]
pub(super) struct Machine {
    pub(super) address: IpAddr,
    instance: u64,
}

impl Machine {
    pub(super) const fn of(request: &SessionRequest) -> Self {
        Self { address: request.source.ip(), instance: request.instance }
    }

    const fn is_same(self, other: Self) -> bool {
        self.instance == other.instance
    }
}

/// The history of the nodes whose session another machine has replaced.
#[derive(Debug, Default)]
pub(super) struct CloneDetector(BTreeMap<NodeId, History>);

#[derive(Debug)]
struct History {
    /// The node's machines, oldest first.
    machines: Vec<Machine>,
    /// Whether an earlier machine has connected again, which indicates a clone.
    cloned: bool,
    last_conflict: Time,
}

impl CloneDetector {
    /// Records that a node with a session from `current` connects from `new`. Returns true if `new`
    /// is a clone.
    pub(super) fn is_clone(
        &mut self,
        now: Time,
        node: NodeId,
        current: Machine,
        new: Machine,
    ) -> bool {
        self.0.retain(|_, history| now.since(history.last_conflict) < HISTORY_TTL);
        if current.is_same(new) {
            return false;
        }
        let empty = || History { machines: vec![current], cloned: false, last_conflict: now };
        let history = self.0.entry(node).or_insert_with(empty);
        history.last_conflict = now;
        let is_known = history.machines.iter().any(|it| it.is_same(new));
        history.cloned |= is_known;
        if !is_known && history.machines.len() < MACHINES_MAX {
            history.machines.push(new);
        }
        // After a restart of its daemon, only the address shows the first machine.
        let is_first = history.machines.first().is_some_and(|first| {
            first.is_same(new) || (first.address == new.address && current.address != new.address)
        });
        history.cloned && !is_first
    }
}

/// The message for the users of the managers and of the clone.
pub(super) fn problem(node: &Node, original: &str, clone: IpAddr) -> Problem {
    let (id, name) = (node.id, &node.description.hostname);
    let places = if original == clone.to_string() {
        format!("both behind {clone}")
    } else {
        format!("at {original} and at {clone}")
    };
    let cause = format!(
        "two machines are node {id} ({name}), {places}: the disk of one is a copy of the other's, \
         and both may run its tasks"
    );
    Problem::new(cause)
        .separated_by(". ")
        .mention(
            "The leader refuses one, which may be the original. On the copy, run",
            "skep leave --force",
        )
        .advise(", and join again")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Takes the time, and the last byte of the address and the instance of both machines.
    fn detector() -> impl FnMut(u64, (u8, u64), (u8, u64)) -> bool {
        let mut detector = CloneDetector::default();
        let machine = |(last, instance)| Machine { address: [10, 0, 0, last].into(), instance };
        move |secs, current, new| {
            let now = Time(0) + Span::from_secs(secs);
            detector.is_clone(now, NodeId::new(1), machine(current), machine(new))
        }
    }

    #[test]
    fn a_machine_is_a_clone_only_when_a_replaced_one_returns() {
        let mut detector = detector();
        let machine = |number: u8| (number, u64::from(number));
        let mut is_clone = |secs, current, new| detector(secs, machine(current), machine(new));
        assert!(!is_clone(1, 1, 1), "the same host reconnects");
        assert!(!is_clone(2, 1, 2) && !is_clone(3, 2, 3), "the host moves twice");
        // The host at address 3 has the session, and two clones connect.
        assert!(!is_clone(100, 3, 4) && !is_clone(100, 4, 5));
        assert!(!is_clone(101, 5, 3), "the first host gets its session back");
        for secs in 102..110 {
            assert!(is_clone(secs, 3, 4) && is_clone(secs, 3, 5), "the clones are refused");
        }
        assert!(is_clone(111, 3, 6), "a new clone is refused");
        // The history expires.
        assert!(!is_clone(200, 3, 4));
    }

    #[test]
    fn the_instance_identifies_a_machine_whatever_its_address() {
        let mut is_clone = detector();
        for secs in 0..4 {
            assert!(!is_clone(secs, (1, 7), (2, 7)) && !is_clone(secs, (2, 7), (1, 7)), "roaming");
        }
        assert!(!is_clone(5, (1, 7), (1, 8)) && !is_clone(6, (1, 8), (1, 9)), "two restarts");
        assert!(!is_clone(100, (1, 9), (1, 10)) && !is_clone(100, (1, 10), (1, 9)));
        assert!(is_clone(101, (1, 9), (1, 10)), "a clone behind the same router");
        assert!(is_clone(102, (1, 9), (2, 11)), "a clone elsewhere");
        assert!(!is_clone(103, (2, 11), (1, 12)), "the first machine has restarted");
    }
}
