//! Forms a cluster from machines that share a site file. It is a layer over `init`, `join` and `leave`.
//!
//! A fresh machine asks the others for their standing in rounds ([`search`]), and then founds a
//! cluster, joins one, or waits. A member only answers.
//!
//! A founder starts as the only voter, so counting fresh machines cannot rule out two founders. A
//! machine therefore enters a forming cluster as *provisional*, which it records on its disk:
//!
//! 1. A node that sees all N voters deletes that record, and reports this in its description.
//! 2. The leader accepts services once N voters have done so.
//! 3. A node that is still provisional after [`PROVISIONAL_TIMEOUT`] leaves, and searches again.
//!
//! **Invariants:** a node without the record never leaves by itself. Each cluster with services has
//! therefore had N machines for good, and two such clusters need 2N machines.
//!
//! If most voters leave just as the others delete their records, the rest have no quorum, and wait
//! for `skep takeover` like any such cluster.

mod search;
#[cfg(test)]
mod tests;

use std::net::Ipv4Addr;

use skep_base::rng::Rng;
use skep_base::time::{Span, Time};
use skep_model::node::NodeDescription;
use skep_model::problem::Problem;
use skep_model::site::{Answer, Instance, Invitation, Member, Question, Standing};

use self::search::Search;

/// How long a node waits for its cluster to form, from its entry or from the start of its daemon.
pub const PROVISIONAL_TIMEOUT: Span = Span::from_secs(120);

/// How often a provisional node looks at its cluster.
const POLL_INTERVAL: Span = Span::from_millis(250);

/// Step 1: whether a provisional node that knows this many committed voters stays for good.
#[must_use]
pub fn may_stay(managers: u8, is_forming: bool, voters: usize) -> bool {
    !is_forming || voters >= usize::from(managers)
}

/// Step 2: whether a cluster with these voters accepts services. A description without a version
/// is from a join, and says nothing about the node's record.
pub fn has_formed<'a>(managers: u8, voters: impl Iterator<Item = &'a NodeDescription>) -> bool {
    let settled = voters.filter(|it| it.provisional.is_none() && !it.engine_version.is_empty());
    settled.count() >= usize::from(managers)
}

/// Whether a starting member must stop, because another machine is the same node. Of two that start
/// together, the one with the lower instance continues.
#[must_use]
pub fn is_duplicate(own: &Member, instance: Instance, answer: &Answer) -> bool {
    let Standing::Member(other) = &answer.standing else { return false };
    (other.cluster, other.node) == (own.cluster, own.node)
        && answer.from != instance
        && (!other.is_starting || answer.from < instance)
}

/// This machine's state, as its disk and its manager have it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Local {
    Fresh { has_data: bool },
    Provisional { may_stay: bool },
    Member,
}

#[derive(Clone, Debug)]
pub enum Input {
    /// The deadline has come.
    Tick(Local),
    Answer {
        source: Ipv4Addr,
        answer: Answer,
    },
    /// [`Output::Found`] or [`Output::Join`] has failed. Unless the cause is transient, the next
    /// attempt waits for a minute or more, because each may add a node and remove it again.
    Failed {
        problem: Problem,
        is_transient: bool,
    },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Output {
    /// Send this to the LAN and to the addresses in the file.
    Ask(Question),
    /// Run `init` as a provisional node. A site of one has no route.
    Found(Option<Route>),
    Join(Invitation),
    /// Delete the record of being provisional.
    Stay,
    Leave,
}

/// How another machine of the site has answered, from which a founder chooses its address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Route {
    pub peer: Ipv4Addr,
    /// This machine's address, as the peer has seen it.
    pub seen_as: Ipv4Addr,
}

#[derive(Debug)]
enum Phase {
    Searching(Box<Search>),
    Provisional {
        since: Time,
    },
    /// The machine is a member, or has been one. After the user's `leave`, it stays outside until
    /// the daemon starts again.
    Settled,
}

/// The state machine of one run of a daemon.
#[derive(Debug)]
pub struct Site {
    instance: Instance,
    managers: u8,
    rng: Rng,
    phase: Phase,
    deadline: Option<Time>,
}

impl Site {
    /// `managers` is the number in the site file.
    #[must_use]
    pub fn new(managers: u8, seed: [u8; 32], now: Time) -> Self {
        let mut rng = Rng::from_entropy(seed);
        let instance = rng.next_u128();
        let phase = Phase::Searching(Box::new(Search::new(instance, managers, now)));
        Self { instance, managers, rng, phase, deadline: Some(now) }
    }

    #[must_use]
    pub const fn instance(&self) -> Instance {
        self.instance
    }

    /// When to step with [`Input::Tick`]. `None` once the machine has settled.
    #[must_use]
    pub const fn deadline(&self) -> Option<Time> {
        self.deadline
    }

    /// The answer of this machine while it is in no cluster. `None` if it will enter none for now.
    #[must_use]
    pub fn fresh_standing(&self, has_data: bool) -> Option<Standing> {
        match &self.phase {
            Phase::Searching(search) if search.is_backing_off() => None,
            Phase::Searching(_) => Some(Standing::Fresh { managers: self.managers, has_data }),
            Phase::Provisional { .. } | Phase::Settled => None,
        }
    }

    /// What this machine is waiting for. `None` once it has settled.
    #[must_use]
    pub fn waiting(&self) -> Option<Problem> {
        match &self.phase {
            Phase::Searching(search) => Some(search.waiting().clone()),
            Phase::Provisional { .. } => Some(Problem::new(
                "the site is forming: this machine waits for the other managers, and starts again \
                 if they do not join within two minutes",
            )),
            Phase::Settled => None,
        }
    }

    pub fn step(&mut self, now: Time, input: Input, out: &mut Vec<Output>) {
        match (input, &mut self.phase) {
            (Input::Tick(local), _) => self.tick(now, local, out),
            (Input::Answer { source, answer }, Phase::Searching(search)) => {
                search.record(source, answer)
            }
            (Input::Failed { problem, is_transient }, Phase::Searching(search)) => {
                search.record_failure(now, problem, is_transient)
            }
            (Input::Answer { .. } | Input::Failed { .. }, _) => {}
        }
    }

    fn tick(&mut self, now: Time, local: Local, out: &mut Vec<Output>) {
        self.deadline = Some(now + POLL_INTERVAL);
        match (local, &mut self.phase) {
            (Local::Fresh { has_data }, Phase::Searching(search)) => {
                self.deadline = Some(search.run_round(now, has_data, &mut self.rng, out));
            }
            (Local::Fresh { .. } | Local::Member, _) => {
                (self.phase, self.deadline) = (Phase::Settled, None);
            }
            (Local::Provisional { may_stay: true }, _) => out.push(Output::Stay),
            (Local::Provisional { .. }, Phase::Provisional { since }) => {
                if now.since(*since) >= PROVISIONAL_TIMEOUT {
                    out.push(Output::Leave);
                    let search = Search::new(self.instance, self.managers, now);
                    self.phase = Phase::Searching(Box::new(search));
                }
            }
            (Local::Provisional { .. }, _) => self.phase = Phase::Provisional { since: now },
        }
    }
}
