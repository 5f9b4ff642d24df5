//! Tracks which nodes may open streams into which network.
//!
//! A node is a member while the routes have one of its tasks on the network. The leader withdraws
//! those routes as soon as a node announces its shutdown, while its tasks still finish their requests.
//! A former member therefore keeps its access for [`GRACE_US`].

use std::collections::{BTreeMap, BTreeSet};

use skep_base::id::{NetworkId, NodeId};

/// Covers the wait for a task's clients, and a generous stop grace period.
const GRACE_US: u64 = 30_000_000;

type Member = (NetworkId, NodeId);

#[derive(Debug, Default)]
pub(super) struct NetworkMembers {
    current: BTreeSet<Member>,
    /// When the access of each former member ends.
    former: BTreeMap<Member, u64>,
}

impl NetworkMembers {
    pub(super) fn update(&mut self, current: BTreeSet<Member>, now: u64) {
        self.former.retain(|member, until| now < *until && !current.contains(member));
        self.former.extend(self.current.difference(&current).map(|it| (*it, now + GRACE_US)));
        self.current = current;
    }

    pub(super) fn is_current(&self, member: Member) -> bool {
        self.current.contains(&member)
    }

    pub(super) fn has_just_left(&self, member: Member, now: u64) -> bool {
        self.former.get(&member).is_some_and(|until| now < *until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn later_updates_do_not_extend_the_access_of_a_former_member() {
        let (member, mut members) =
            ((NetworkId::new(1), NodeId::new(1)), NetworkMembers::default());
        members.update([member].into(), 0);
        assert!(members.is_current(member) && !members.has_just_left(member, 0));
        members.update(BTreeSet::new(), 1);
        members.update(BTreeSet::new(), GRACE_US);
        assert!(!members.is_current(member) && members.has_just_left(member, GRACE_US));
        assert!(!members.has_just_left(member, GRACE_US + 1));
    }
}
