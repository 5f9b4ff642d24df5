//! Tests of one machine's decisions. `tests/sim/site` runs whole sites.

use expect_test::expect;
use skep_base::id::{ClusterId, NodeId};

use super::*;

const FRESH: Standing = Standing::Fresh { managers: 3, has_data: false };

fn member(cluster: u128, is_provisional: bool, invites: bool) -> Member {
    let invitation =
        Invitation { address: format!("manager-{cluster}"), token: String::new(), forming: None };
    Member {
        cluster: ClusterId::new(cluster),
        node: NodeId::new(1),
        is_provisional,
        is_starting: false,
        invitation: invites.then_some(invitation),
    }
}

/// A fresh machine of a site of three.
struct Machine {
    site: Site,
    now: Time,
    has_data: bool,
    /// The peers answer only the first question, again and again.
    hears_replays: bool,
}

impl Machine {
    fn new() -> Self {
        let site = Site::new(3, [9; 32], Time(0));
        Self { site, now: Time(0), has_data: false, hears_replays: false }
    }

    /// Runs while these peers answer, with instances above its own. Returns its first action, or
    /// else what it waits for after that many seconds.
    fn run(&mut self, seconds: u64, peers: &[Standing]) -> String {
        let (end, mut first) = (self.now + Span::from_secs(seconds), None);
        while self.now < end {
            self.now = self.site.deadline().unwrap();
            let mut out = Vec::new();
            self.site.step(
                self.now,
                Input::Tick(Local::Fresh { has_data: self.has_data }),
                &mut out,
            );
            let Output::Ask(question) = out.remove(0) else { panic!("no question") };
            if let Some(action) = out.first() {
                return format!("{} s: {action:?}", self.now.since(Time(0)).as_std().as_secs());
            }
            let first = *first.get_or_insert(question.challenge);
            let challenge = if self.hears_replays { first } else { question.challenge };
            for (last, standing) in (2..).zip(peers.iter().cloned()) {
                let from = u128::MAX - u128::from(last);
                let answer = Answer { from, challenge, asker: [10, 0, 0, 1], standing };
                let input = Input::Answer { source: [10, 0, 0, last].into(), answer };
                self.site.step(self.now, input, &mut out);
            }
        }
        self.site.waiting().unwrap().to_string()
    }
}

#[test]
fn a_fresh_machine_founds_joins_or_says_what_it_waits_for() {
    let of = |cluster, is_provisional, invites| {
        Standing::Member(member(cluster, is_provisional, invites))
    };
    let mut text = String::new();
    for (name, peers) in [
        ("alone", vec![]),
        ("two more", vec![FRESH, FRESH]),
        ("another count", vec![FRESH, Standing::Fresh { managers: 5, has_data: false }]),
        ("volumes", vec![FRESH, Standing::Fresh { managers: 3, has_data: true }]),
        ("no quorum", vec![FRESH, FRESH, of(1, false, false)]),
        ("forming, no leader", vec![FRESH, FRESH, of(1, true, false)]),
        ("a manager", vec![of(1, false, false), of(1, false, true)]),
        ("two established", vec![of(1, false, true), of(2, false, true)]),
        ("established and forming", vec![of(1, false, false), of(2, true, true)]),
        ("two forming", vec![of(1, true, true), of(1, true, false), of(2, true, true)]),
    ] {
        text += &format!("{name}: {}\n", Machine::new().run(60, &peers));
    }
    let mut with_data = Machine { has_data: true, ..Machine::new() };
    text += &format!("own volumes: {}\n", with_data.run(60, &[FRESH, FRESH, FRESH]));
    text += &format!("own volumes, a manager: {}\n", with_data.run(60, &[of(1, false, true)]));
    let mut deceived = Machine { hears_replays: true, ..Machine::new() };
    text += &format!("replayed answers: {}\n", deceived.run(60, &[FRESH, FRESH]));
    expect![[r#"
        alone: no cluster of the site answers, and a new one needs 3 fresh machines, but this one sees 1, itself included: start the others with the same site file, and allow 2377/udp between them. Without broadcasts, the file must have their current addresses
        two more: 10 s: Found(Some(Route { peer: 10.0.0.3, seen_as: 10.0.0.1 }))
        another count: no cluster of the site answers, and a new one needs 3 fresh machines, but this one sees 2, itself included (10.0.0.3 does not count, because its file has 'managers = 5'): start the others with the same site file, and allow 2377/udp between them. Without broadcasts, the file must have their current addresses
        volumes: no cluster of the site answers, and a new one needs 3 fresh machines, but this one sees 2, itself included (10.0.0.3 does not count, because it has volumes): start the others with the same site file, and allow 2377/udp between them. Without broadcasts, the file must have their current addresses
        no quorum: cluster 0000000000000000000000001 at 10.0.0.4 answers, but admits no machine: if it has lost its quorum, start its managers or run 'skep takeover' on one. Otherwise run 'skep update --managers N' there
        forming, no leader: cluster 0000000000000000000000001 at 10.0.0.4 answers, but admits no machine: it is still forming
        a manager: 2 s: Join(Invitation { address: "manager-1", forming: None, .. })
        two established: cluster 0000000000000000000000001 at 10.0.0.2 and cluster 0000000000000000000000002 at 10.0.0.3 have this site's key, so this machine joins neither: give one of them a new site file from 'skep site-key'
        established and forming: cluster 0000000000000000000000001 at 10.0.0.2 answers, but admits no machine: if it has lost its quorum, start its managers or run 'skep takeover' on one. Otherwise run 'skep update --managers N' there
        two forming: 2 s: Join(Invitation { address: "manager-1", forming: None, .. })
        own volumes: no cluster of the site answers, and a machine that has volumes founds none: start the cluster, or make a new one with 'skep init' and 'skep update --managers 3'
        own volumes, a manager: 62 s: Join(Invitation { address: "manager-1", forming: None, .. })
        replayed answers: no cluster of the site answers, and a new one needs 3 fresh machines, but this one sees 1, itself included: start the others with the same site file, and allow 2377/udp between them. Without broadcasts, the file must have their current addresses
    "#]].assert_eq(&text);
}

#[test]
fn spares_found_no_cluster_while_its_members_reboot() {
    let mut machine = Machine::new();
    machine.run(20, &[FRESH, FRESH, Standing::Member(member(1, false, false))]);
    assert!(machine.run(290, &[FRESH, FRESH]).contains("has stopped answering"));
    assert!(machine.run(30, &[FRESH, FRESH]).contains("Found"));
}

#[test]
fn a_machine_that_the_user_takes_out_stays_out() {
    for member in [Local::Member, Local::Provisional { may_stay: false }] {
        let (mut site, mut out) = (Site::new(3, [9; 32], Time(0)), Vec::new());
        site.step(Time(0), Input::Tick(member), &mut out);
        site.step(Time(1), Input::Tick(Local::Fresh { has_data: false }), &mut out);
        assert_eq!((out, site.deadline(), site.fresh_standing(false)), (vec![], None, None));
    }
}

#[test]
fn exactly_one_of_two_copies_stops() {
    let own = member(1, false, false);
    let stops = |from, other: Member| {
        let standing = Standing::Member(other);
        is_duplicate(&own, 5, &Answer { from, challenge: 0, asker: [0; 4], standing })
    };
    let starting = Member { is_starting: true, ..own.clone() };
    assert!(stops(4, own.clone()) && stops(6, own.clone()), "the other one runs");
    assert!(stops(4, starting.clone()) && !stops(6, starting), "both start");
    assert!(!stops(4, Member { node: NodeId::new(2), ..own.clone() }));
}

#[test]
fn a_machine_that_cannot_found_backs_off_and_lets_another_do_it() {
    let mut machine = Machine::new();
    for expected in ["10 s", "70 s", "190 s", "430 s", "910 s", "1510 s"] {
        assert!(machine.run(700, &[FRESH, FRESH]).starts_with(&format!("{expected}: Found")));
        let failed = Input::Failed { problem: "the port is in use".into(), is_transient: false };
        machine.site.step(machine.now, failed, &mut Vec::new());
        assert_eq!(machine.site.fresh_standing(false), None);
    }
}
