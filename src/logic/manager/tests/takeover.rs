//! Tests of takeovers, and of the clusters that need one because they cannot fail over.

use skep_base::encoding::FEATURE_LEVEL;
use skep_base::id::NodeId;
use skep_base::time::Span;
use skep_model::node::Role;
use skep_model::standby::{Freshness, Goal};
use skep_model::volume_copy::{ClaimedCopy, Mismatch, Stamp};

use super::local_data::copy;
use super::manager_at_level;
use super::volume_moves::Swarm;
use crate::command::Command;
use crate::data::standby::lease::failover_obstacle;
use crate::fixture;
use crate::restore::takeover::{Presence, plan};

const MANAGER: u128 = 7;

/// The sole manager has the data, and pi2 its standby.
fn data_on_the_manager(freshness: Freshness) -> Swarm {
    let mut swarm = Swarm::at_level(FEATURE_LEVEL, &[]);
    swarm.set_availability(MANAGER, skep_model::node::Availability::Active);
    swarm.describe(MANAGER, vec![copy("data", 11, 0)], &[]);
    swarm.create("db", &["data"], |_| {});
    swarm.add_standby("data", 2, Some(Span::from_secs(10))).unwrap();
    swarm.set_freshness(freshness);
    swarm
}

#[test]
fn a_sole_manager_waits_for_a_standby_that_may_have_taken_over() {
    for (freshness, connected, expected) in [
        (Freshness::Current, 2, Some(12)),
        (Freshness::Current, 3, None),
        (Freshness::Behind, 3, None),
        (Freshness::Incomplete, 3, Some(2)),
    ] {
        let mut swarm = data_on_the_manager(freshness);
        swarm.0.manager =
            manager_at_level(FEATURE_LEVEL, &swarm.0.log, swarm.0.hard_state, swarm.0.wall());
        swarm.0.claims.clear();
        let start = swarm.0.wall().mono;
        let is_confirmed = (1..400).any(|second| {
            swarm.0.advance(1);
            match second {
                1 => swarm.describe(MANAGER, vec![copy("data", 11, 1)], &[]),
                10 => swarm.describe(connected, Vec::new(), &[]),
                _ => {}
            }
            !swarm.0.claims[&NodeId::new(MANAGER)]["data"].is_unconfirmed(true)
        });
        let seconds = swarm.0.wall().mono.since(start).0 / Span::from_secs(1).0;
        assert_eq!(is_confirmed.then_some(seconds), expected, "{freshness:?} {connected}");
    }
}

#[test]
fn a_failover_needs_three_nodes_and_a_quorum_without_the_holder() {
    // The first node is the holder.
    for (roles, is_possible) in [
        ("mw", false),
        ("wm", false),
        ("mm", false),
        ("mww", false),
        ("mmw", false),
        ("wmw", true),
        ("wmm", true),
        ("mmm", true),
        ("mmmm", true),
    ] {
        let nodes = Vec::from_iter(roles.chars().zip(1..).map(|(role, id)| {
            let mut node = fixture::node(id);
            node.spec.role = if role == 'm' { Role::Manager } else { Role::Worker };
            node
        }));
        let obstacle = failover_obstacle(&mut nodes.iter(), Some(NodeId::new(1)));
        assert_eq!(obstacle.is_none(), is_possible, "{roles}");
    }
}

#[test]
fn a_task_has_a_lease_only_while_its_data_can_fail_over() {
    let mut swarm = data_on_the_manager(Freshness::Current);
    swarm.run_workers();
    assert_eq!((swarm.0.tasks("db").len(), swarm.0.task("db.1").lease()), (1, None));
    assert!(swarm.begin(Goal::Failover).unwrap_err().contains("no quorum without"));

    let mut swarm = Swarm::with_standby(Some(Span::from_secs(10)));
    for (removed, has_lease) in [(2, true), (3, false)] {
        swarm.execute(Command::RemoveNode { id: NodeId::new(removed), force: true }).unwrap();
        swarm.assert_runs_on(&["db"], "pi1");
        assert_eq!(swarm.0.task("db.1").lease().is_some(), has_lease);
    }
}

#[test]
fn a_takeover_promotes_only_complete_copies_of_lost_nodes() {
    use Presence::{Absent, HostOnly, Worker};
    for (holder, standby, freshness, promoted, stranded) in [
        (Absent, Worker, Freshness::Current, 1, 0),
        (HostOnly, Worker, Freshness::Behind, 1, 0),
        (Absent, Worker, Freshness::Incomplete, 0, 1),
        (Absent, Absent, Freshness::Current, 0, 1),
        (Worker, Worker, Freshness::Current, 0, 0),
    ] {
        let mut swarm = Swarm::with_standby(None);
        swarm.set_freshness(freshness);
        let presence = [(NodeId::new(1), holder), (NodeId::new(2), standby)].into();
        let plan = plan(swarm.0.manager.store(), NodeId::new(MANAGER), &presence);
        let found = (plan.promotions.len(), plan.stranded.len(), plan.lost[0].host_responds);
        assert_eq!(found, (promoted, stranded, holder == HostOnly), "{plan:?}");
    }
}

#[test]
fn an_outdated_copy_is_not_reported_as_only_unconfirmed() {
    let stamp = |generation| Stamp { id: 5, generation };
    let claim = ClaimedCopy { stamp: stamp(2), generation: 2, ..<_>::default() };
    let found = [1, 2].map(|it| claim.while_unconfirmed(Some(stamp(it)), &[]));
    assert_eq!(found, [Mismatch::Outdated, Mismatch::Unconfirmed]);
}
