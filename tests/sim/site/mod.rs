//! Simulates the forming of a site: the production state machine of each machine, against boot
//! orders, crashes, lost cards, partitions, lost datagrams and replayed answers.
//!
//! [`cluster`] stands in for Raft, because the swarm simulation assumes one cluster. A run has fewer
//! than 2N cards, counting those that replace lost ones.

mod cluster;
mod faults;

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use skep_base::id::{ClusterId, NodeId};
use skep_base::rng::Rng;
use skep_base::time::{Span, Time};
use skep_logic::site::{self, Input, Local, Output, Site};
use skep_model::site::{Answer, Invitation, Member, Question, Standing};

use self::cluster::Cluster;
use self::faults::Fault;
use crate::faults::{Counts, count};
use crate::queue::Queue;
use crate::random::random_bytes;
use crate::runner::{RunOptions, RunStats};
use crate::trace::trace;

pub(crate) const REQUIRED_EVENTS: &[&str] = &[
    "runs without a fault",
    "second founders",
    "provisional nodes that left",
    "replaced managers",
    "replayed answers",
    "lost cards",
    "takeovers",
];

/// From the last boot until the cluster accepts services, if nothing fails.
const FORMING_TIME_MAX: Span = Span::from_secs(20);

/// After the last fault. It covers a provisional timeout and the replacement of two managers.
const CONVERGENCE_TIMEOUT: Span = Span::from_secs(900);

const CLUSTER_TICK: Span = Span::from_millis(400);

enum Event {
    /// For one run of a host's daemon.
    Tick(usize, u64),
    /// The target, the source and the message.
    Question(usize, usize, Question),
    Answer(usize, usize, Box<Answer>),
    ClusterTick,
    Fault(Fault),
    Boot(usize),
}

/// What a member has on its disk.
#[derive(Clone, Copy, Debug)]
struct Membership {
    cluster: usize,
    node: NodeId,
    is_provisional: bool,
    /// The committed state, as far as this node has received it.
    voters: usize,
    is_forming: bool,
}

#[derive(Default)]
struct Host {
    /// `None` while the host is off.
    site: Option<Site>,
    incarnation: u64,
    disk: Option<Membership>,
    /// Only hosts on the same side reach each other.
    side: u64,
    /// The daemon runs `init`, `join` or `leave`, and drops datagrams.
    busy_until: Time,
    /// The latest genuine answer of each other host: when it came, and whether from a member.
    heard: BTreeMap<usize, (Time, bool)>,
}

struct World {
    rng: Rng,
    now: Time,
    queue: Queue<Event>,
    managers: u8,
    hosts: Vec<Host>,
    clusters: Vec<Cluster>,
    last_node: u128,
    spare_cards: usize,
    loss_percent: u64,
    has_faults: bool,
    /// Answers that an attacker has recorded: the target, the source and the message.
    recorded: Vec<(usize, usize, Answer)>,
    counts: Counts,
}

pub(crate) fn run(options: &RunOptions) -> RunStats {
    let mut world = World::new(options.seed);
    let last_boot = world.plan_boots();
    if let Some(last_fault) = world.plan_faults(options, last_boot) {
        world.run_until(last_fault, |_| false);
        world.stop_faults();
        world.converge();
    } else {
        world.run_until(last_boot + FORMING_TIME_MAX, World::has_converged);
        assert!(world.has_converged(), "liveness_a_site_forms_quickly");
        world.count("runs without a fault");
    }
    RunStats { span: Span(world.now.0), counts: world.counts }
}

fn address(host: usize) -> Ipv4Addr {
    Ipv4Addr::new(10, 0, 0, host as u8)
}

impl World {
    fn new(seed: u64) -> Self {
        let mut rng = Rng::new(seed);
        let managers: u8 = [1, 2, 2, 3, 3, 3, 3, 5][rng.below(8) as usize];
        let hosts = usize::from(managers) + rng.below(managers.into()) as usize;
        let mut queue = Queue::new();
        queue.push(Time(0), Event::ClusterTick);
        Self {
            rng,
            now: Time(0),
            queue,
            managers,
            hosts: (0..hosts).map(|_| Host::default()).collect(),
            clusters: Vec::new(),
            last_node: 0,
            spare_cards: 2 * usize::from(managers) - 1 - hosts,
            loss_percent: 0,
            has_faults: false,
            recorded: Vec::new(),
            counts: Counts::new(),
        }
    }

    fn count(&mut self, what: &'static str) {
        count(&mut self.counts, what, 1);
    }

    fn delay(&mut self, millis_max: u64) -> Span {
        Span::from_millis(1 + self.rng.below(millis_max))
    }

    /// Returns the time of the last boot.
    fn plan_boots(&mut self) -> Time {
        let spread = [1, 2_000, 15_000, 200_000][self.rng.below(4) as usize];
        let mut last = Time(0);
        for host in 0..self.hosts.len() {
            let at = Time(0) + self.delay(spread);
            self.queue.push(at, Event::Boot(host));
            last = last.max(at);
        }
        last
    }

    fn converge(&mut self) {
        self.run_until(self.now + CONVERGENCE_TIMEOUT, Self::has_converged);
        if !self.has_converged() && self.take_over() {
            self.run_until(self.now + CONVERGENCE_TIMEOUT, Self::has_converged);
        }
        let disks = Vec::from_iter(self.hosts.iter().map(|it| it.disk));
        assert!(self.has_converged(), "liveness_a_site_converges: {disks:?}");
    }

    fn run_until(&mut self, end: Time, is_done: impl Fn(&Self) -> bool) {
        while self.queue.next_at().is_some_and(|at| at <= end) && !is_done(self) {
            let (at, event) = self.queue.pop().unwrap();
            self.now = at;
            match event {
                Event::Tick(host, incarnation) if self.hosts[host].incarnation == incarnation => {
                    self.tick(host)
                }
                Event::Tick(..) => {}
                Event::Question(host, asker, question) => self.answer(host, asker, question),
                Event::Answer(host, source, answer) => self.receive(host, source, *answer),
                Event::ClusterTick => {
                    (0..self.clusters.len()).for_each(|cluster| self.replicate(cluster));
                    self.queue.push(self.now + CLUSTER_TICK, Event::ClusterTick);
                }
                Event::Fault(fault) => self.inject(fault),
                Event::Boot(host) => self.boot(host),
            }
        }
    }

    fn boot(&mut self, host: usize) {
        if self.hosts[host].site.is_none() {
            trace!(self.now, "{host} boots with {:?}", self.hosts[host].disk);
            let site = Site::new(self.managers, random_bytes(&mut self.rng), self.now);
            self.hosts[host].site = Some(site);
            self.tick(host);
        }
    }

    fn power_off(&mut self, host: usize) {
        let it = &mut self.hosts[host];
        (it.site, it.busy_until, it.incarnation) = (None, Time(0), it.incarnation + 1);
        it.heard.clear();
    }

    fn tick(&mut self, host: usize) {
        let local = match self.hosts[host].disk {
            None => Local::Fresh { has_data: false },
            Some(Membership { is_provisional: false, .. }) => Local::Member,
            Some(Membership { is_forming, voters, .. }) => {
                Local::Provisional { may_stay: site::may_stay(self.managers, is_forming, voters) }
            }
        };
        self.step(host, Input::Tick(local));
        let it = &self.hosts[host];
        if let Some(deadline) = it.site.as_ref().and_then(Site::deadline) {
            self.queue.push(deadline.max(it.busy_until), Event::Tick(host, it.incarnation));
        }
    }

    fn step(&mut self, host: usize, input: Input) {
        let (Some(site), mut outputs) = (&mut self.hosts[host].site, Vec::new()) else { return };
        site.step(self.now, input, &mut outputs);
        for output in outputs {
            match output {
                Output::Ask(question) => {
                    for other in (0..self.hosts.len()).filter(|other| *other != host) {
                        self.send(host, other, Event::Question(other, host, question));
                    }
                }
                Output::Found(_) => {
                    self.check_founding(host);
                    self.found(host);
                }
                Output::Join(invitation) => self.join(host, &invitation),
                Output::Stay => {
                    trace!(self.now, "{host} stays");
                    self.hosts[host].disk.as_mut().unwrap().is_provisional = false;
                }
                Output::Leave => {
                    let disk = self.hosts[host].disk.take().unwrap();
                    trace!(self.now, "{host} leaves {disk:?}");
                    assert!(
                        disk.is_provisional,
                        "invariant_only_a_provisional_node_leaves: {host}"
                    );
                    self.count("provisional nodes that left");
                }
            }
        }
    }

    fn reaches(&self, from: usize, to: usize) -> bool {
        self.hosts[to].site.is_some() && self.hosts[from].side == self.hosts[to].side
    }

    fn send(&mut self, from: usize, to: usize, event: Event) {
        if self.reaches(from, to) && self.rng.below(100) >= self.loss_percent {
            let at = self.now + self.delay(if self.has_faults { 300 } else { 5 });
            self.queue.push(at, event);
        }
    }

    fn answer(&mut self, host: usize, asker: usize, question: Question) {
        let it = &self.hosts[host];
        let Some(site) = it.site.as_ref().filter(|_| self.now >= it.busy_until) else { return };
        let standing = match it.disk {
            None => site.fresh_standing(false),
            Some(disk) => Some(Standing::Member(Member {
                cluster: ClusterId::new(disk.cluster as u128 + 1),
                node: disk.node,
                is_provisional: disk.is_provisional,
                is_starting: false,
                invitation: self.has_leader(disk.cluster, host).then(|| Invitation {
                    address: host.to_string(),
                    token: disk.cluster.to_string(),
                    forming: disk.is_forming.then_some(self.managers),
                }),
            })),
        };
        let Some(standing) = standing else { return };
        let (from, challenge) = (site.instance(), question.challenge);
        let answer = Answer { from, challenge, asker: address(asker).octets(), standing };
        if self.has_faults && self.recorded.len() < 64 && self.rng.one_in(4) {
            self.recorded.push((asker, host, answer.clone()));
        }
        self.send(host, asker, Event::Answer(asker, host, Box::new(answer)));
    }

    fn receive(&mut self, host: usize, source: usize, answer: Answer) {
        let it = &mut self.hosts[host];
        if it.site.is_some() && self.now >= it.busy_until {
            it.heard.insert(source, (self.now, matches!(answer.standing, Standing::Member(_))));
            self.step(host, Input::Answer { source: address(source), answer });
        }
    }

    /// A founder has heard enough other machines lately, and no member.
    fn check_founding(&self, host: usize) {
        let heard = || self.hosts[host].heard.values();
        let is_recent = |at: Time| self.now.since(at) < Span::from_secs(9);
        assert!(
            !heard().any(|(at, is_member)| *is_member && is_recent(*at)),
            "invariant_no_founding_while_a_member_answers: {host}"
        );
        assert!(
            1 + heard().filter(|(at, _)| is_recent(*at)).count() >= usize::from(self.managers),
            "invariant_founding_needs_all_fresh_machines: {host}"
        );
    }
}
