//! The search of a fresh machine: asks in rounds, and decides from the answers.
//!
//! An answer counts only for a recent challenge, and from the time of its question. It can
//! therefore be neither replayed nor held back.
//!
//! **Invariant:** a machine founds no cluster within [`SETTLE_TIME`] of any member's answer.

use std::collections::BTreeMap;
use std::collections::VecDeque;
use std::net::Ipv4Addr;

use skep_base::id::ClusterId;
use skep_base::rng::Rng;
use skep_base::time::{Span, Time};
use skep_model::problem::Problem;
use skep_model::site::{Answer, Instance, Invitation, Question, Standing};

use super::{Output, Route};

/// The time between two rounds, and that of a spare, which has heard an established cluster.
const ROUND_INTERVAL: Span = Span::from_secs(1);
const SPARE_ROUND_INTERVAL: Span = Span::from_secs(5);

/// A machine is visible while it has answered one of this many latest rounds.
const ROUNDS_MAX: usize = 4;

/// A machine joins only after this many rounds, so that it has heard every cluster.
const ROUNDS_BEFORE_JOIN: usize = 2;

/// How long enough fresh machines must be visible, and no member, before one founds the cluster.
const SETTLE_TIME: Span = Span::from_secs(10);

/// An older answer does not count towards founding. Rounds may be far apart after a slow join.
const ANSWER_AGE_MAX: Span = Span::from_secs(4);

/// How long the answer of an established member prevents founding. The member may be rebooting.
const MEMBER_MEMORY: Span = Span::from_secs(300);

/// The delay after a failure that is not transient. It doubles with each further one.
const RETRY_DELAY_MIN: Span = Span::from_secs(60);
const RETRY_DELAY_MAX: Span = Span::from_secs(600);

/// The most visible machines. At the limit, the answers of further ones are dropped, and nothing is
/// founded.
const PEERS_MAX: usize = 256;

#[derive(Debug)]
struct Peer {
    route: Route,
    standing: Standing,
    /// The rounds in which it became visible, and in which it last answered.
    first_round: Time,
    last_round: Time,
}

/// The visible members of one cluster.
#[derive(Default)]
struct Cluster<'a> {
    addresses: Vec<Ipv4Addr>,
    invitations: Vec<&'a Invitation>,
    /// A member is not provisional.
    is_established: bool,
}

#[derive(Debug)]
pub(super) struct Search {
    instance: Instance,
    managers: u8,
    /// The challenge and the time of the latest rounds, oldest first.
    rounds: VecDeque<(u128, Time)>,
    next_round: Time,
    peers: BTreeMap<Instance, Peer>,
    /// Since when the rounds have run without a break, and no member has answered.
    quiet_since: Time,
    /// When an established member last answered.
    established_at: Option<Time>,
    /// Why the last `init` or `join` failed, and when to try again.
    failure: Option<(Problem, Time)>,
    retry_delay: Span,
    waiting: Problem,
}

impl Search {
    pub(super) fn new(instance: Instance, managers: u8, now: Time) -> Self {
        Self {
            instance,
            managers,
            rounds: VecDeque::new(),
            next_round: now,
            peers: BTreeMap::new(),
            quiet_since: now,
            established_at: None,
            failure: None,
            retry_delay: RETRY_DELAY_MIN,
            waiting: Problem::new("this machine is looking for its site"),
        }
    }

    pub(super) const fn waiting(&self) -> &Problem {
        &self.waiting
    }

    pub(super) fn record(&mut self, source: Ipv4Addr, answer: Answer) {
        let Answer { from, challenge, asker, standing } = answer;
        let Some(&(_, round)) = self.rounds.iter().find(|it| it.0 == challenge) else { return };
        if let Standing::Member(member) = &standing {
            self.quiet_since = self.quiet_since.max(round);
            let established_at = (!member.is_provisional).then_some(round);
            self.established_at = self.established_at.max(established_at);
        }
        let known = self.peers.get(&from);
        let is_full = known.is_none() && self.peers.len() >= PEERS_MAX;
        if from == self.instance || is_full || known.is_some_and(|it| it.last_round >= round) {
            return;
        }
        let first_round = known.map_or(round, |it| it.first_round);
        let route = Route { peer: source, seen_as: asker.into() };
        self.peers.insert(from, Peer { route, standing, first_round, last_round: round });
    }

    pub(super) fn record_failure(&mut self, now: Time, problem: Problem, is_transient: bool) {
        self.waiting = problem.clone();
        self.failure = Some((problem, if is_transient { now } else { now + self.retry_delay }));
        if !is_transient {
            self.retry_delay = (self.retry_delay + self.retry_delay).min(RETRY_DELAY_MAX);
        }
    }

    /// Whether the machine waits after a failure. It then answers nothing, so that the others do not
    /// wait for it to found the cluster.
    pub(super) fn is_backing_off(&self) -> bool {
        self.failure.as_ref().is_some_and(|(_, retry_at)| *retry_at > self.next_round)
    }

    /// Acts on the answers so far, and asks again. Returns the time of the next round.
    pub(super) fn run_round(
        &mut self,
        now: Time,
        has_data: bool,
        rng: &mut Rng,
        out: &mut Vec<Output>,
    ) -> Time {
        // After a pause or a slow join, what the machine has heard is outdated.
        if now.since(self.next_round) > SPARE_ROUND_INTERVAL {
            self.rounds.clear();
            self.quiet_since = now;
        }
        let oldest = self.rounds.front().map(|(_, time)| *time);
        self.peers.retain(|_, peer| oldest.is_some_and(|oldest| peer.last_round >= oldest));
        self.established_at.take_if(|at| now.since(*at) >= MEMBER_MEMORY);
        let decision = self.decide(now, has_data, rng);

        if self.rounds.len() == ROUNDS_MAX {
            self.rounds.pop_front();
        }
        let challenge = rng.next_u128();
        self.rounds.push_back((challenge, now));
        out.push(Output::Ask(Question { from: self.instance, challenge }));
        match (decision, &self.failure) {
            (Err(problem), _) => self.waiting = problem,
            (Ok(_), Some((problem, retry_at))) if now < *retry_at => self.waiting = problem.clone(),
            (Ok(action), _) => out.push(action),
        }
        let is_spare = self.established_at.is_some() && self.rounds.len() > ROUNDS_BEFORE_JOIN;
        self.next_round = now + if is_spare { SPARE_ROUND_INTERVAL } else { ROUND_INTERVAL };
        self.next_round
    }

    /// What to do, or else what the machine waits for.
    fn decide(&self, now: Time, has_data: bool, rng: &mut Rng) -> Result<Output, Problem> {
        if self.rounds.len() < ROUNDS_BEFORE_JOIN {
            return Err(self.waiting.clone());
        }
        let clusters = self.clusters();
        if !clusters.is_empty() {
            return choose_invitation(&clusters, rng).map(Output::Join);
        }
        if self.established_at.is_some() {
            return Err(Problem::new(
                "the site's cluster has stopped answering, so this machine founds no other for five \
                 minutes",
            ));
        }
        if has_data {
            return Err(Problem::new(
                "no cluster of the site answers, and a machine that has volumes founds none",
            )
            .mention("start the cluster, or make a new one with", "skep init")
            .mention(" and", format!("skep update --managers {}", self.managers)));
        }
        self.check_founding(now).map(Output::Found)
    }

    fn clusters(&self) -> BTreeMap<ClusterId, Cluster<'_>> {
        let mut clusters = BTreeMap::<ClusterId, Cluster<'_>>::new();
        for peer in self.peers.values() {
            let Standing::Member(member) = &peer.standing else { continue };
            let cluster = clusters.entry(member.cluster).or_default();
            cluster.addresses.push(peer.route.peer);
            cluster.invitations.extend(&member.invitation);
            cluster.is_established |= !member.is_provisional;
        }
        clusters
    }

    /// Succeeds if this machine is the one that founds the cluster now.
    fn check_founding(&self, now: Time) -> Result<Option<Route>, Problem> {
        let eligible = Standing::Fresh { managers: self.managers, has_data: false };
        let (fresh, others): (Vec<_>, Vec<_>) =
            self.peers.iter().partition(|(_, peer)| peer.standing == eligible);
        let needed = usize::from(self.managers) - 1;
        if fresh.len() < needed {
            let mut cause = format!(
                "no cluster of the site answers, and a new one needs {} fresh machines, but this \
                 one sees {}, itself included",
                self.managers,
                fresh.len() + 1
            );
            cause.extend(others.first().map(|(_, peer)| explain_exclusion(peer)));
            return Err(Problem::new(cause).advise(
                "start the others with the same site file, and allow 2377/udp between them. Without \
                 broadcasts, the file must have their current addresses",
            ));
        }
        if let Some((_, founder)) = fresh.first().filter(|(id, _)| **id < self.instance) {
            let address = founder.route.peer;
            return Err(
                format!("this machine waits for {address} to found the site's cluster").into()
            );
        }
        let settled = fresh.iter().filter(|(_, peer)| {
            now.since(peer.first_round) >= SETTLE_TIME
                && now.since(peer.last_round) <= ANSWER_AGE_MAX
        });
        if settled.count() < needed
            || now.since(self.quiet_since) < SETTLE_TIME
            || self.peers.len() >= PEERS_MAX
        {
            return Err(
                "this machine founds the site's cluster unless one answers within 10 s".into()
            );
        }
        Ok(fresh.first().map(|(_, peer)| peer.route))
    }
}

/// Why a fresh machine does not count towards founding.
fn explain_exclusion(peer: &Peer) -> String {
    let address = peer.route.peer;
    match peer.standing {
        Standing::Fresh { managers, has_data: false } => {
            format!(" ({address} does not count, because its file has 'managers = {managers}')")
        }
        _ => format!(" ({address} does not count, because it has volumes)"),
    }
}

/// Chooses the only established cluster, or else the largest of those that are forming.
fn choose_invitation(
    clusters: &BTreeMap<ClusterId, Cluster<'_>>,
    rng: &mut Rng,
) -> Result<Invitation, Problem> {
    let describe = |(id, cluster): (&ClusterId, &Cluster<'_>)| {
        let address = cluster.addresses.iter().min().unwrap_or(&Ipv4Addr::UNSPECIFIED);
        format!("cluster {id} at {address}")
    };
    let established = Vec::from_iter(clusters.iter().filter(|(_, it)| it.is_established));
    if established.len() > 1 {
        let names = Vec::from_iter(established.into_iter().map(describe)).join(" and ");
        return Err(Problem::new(format!(
            "{names} have this site's key, so this machine joins neither"
        ))
        .mention("give one of them a new site file from", "skep site-key"));
    }
    let rank = |(_, it): &(_, &Cluster<'_>)| {
        (it.is_established, !it.invitations.is_empty(), it.addresses.len())
    };
    let chosen = clusters.iter().max_by_key(rank).ok_or("no cluster answers")?;
    let invitations = &chosen.1.invitations;
    if invitations.is_empty() {
        let problem = Problem::new(format!("{} answers, but admits no machine", describe(chosen)));
        return Err(match chosen.1.is_established {
            true => problem
                .mention("if it has lost its quorum, start its managers or run", "skep takeover")
                .mention(" on one. Otherwise run", "skep update --managers N")
                .advise(" there"),
            false => problem.advise("it is still forming"),
        });
    }
    // The manager that was asked last time may be the only one that this machine cannot reach.
    let index = usize::try_from(rng.below(invitations.len() as u64)).unwrap_or(0);
    Ok(invitations[index].clone())
}
