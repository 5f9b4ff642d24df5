//! Elects the holder of the floating IP among the nodes on its subnet. The election uses only ARP
//! (`model::protocol::arp`), so it needs no leader, no quorum and no daemon.
//!
//! - A **standby** probes the holder by unicast. Any ARP from the address counts as a response, so
//!   the holder's kernel keeps responding while its proxy is slow or restarts.
//! - After [`MISSED_PROBES_MAX`] probes without a response, or a release, it becomes a
//!   **candidate** and broadcasts [`CLAIMS`] claims. It returns to standby on a response, or on a
//!   claim with a lower rank. Timeouts count probes, so a stalled standby does not take over.
//!   Late responses raise the number of probes for some minutes ([`skep_base::jitter`]).
//! - The **holder** adds the address with a short lifetime, renews it and announces it.
//!
//! A standby that has lost the holder may itself be cut off. Its announcements would then divert the
//! clients when its link returns. Its claims therefore count only once it has received ARP from any
//! host, and it asks the default gateway for some.
//!
//! If two holders receive each other's announcements, the lower rank keeps the address. A standby
//! preempts the holder only if it has a lower penalty, so a healthy holder is never replaced.
//!
//! An unhealthy or drained node holds the address if no better node is on the subnet. Every node
//! persists the setting, so the address returns after all nodes reboot without a manager. A
//! disconnected node keeps the old setting until it reaches the leader.

use skep_base::jitter::Gaps;
use skep_base::time::{Span, Time};
use skep_model::floating_ip::Mac;
use skep_model::protocol::arp::{BROADCAST, Kind, Packet, Rank};

#[cfg(test)]
mod tests;

const PROBE_INTERVAL: Span = Span::from_millis(200);

/// A standby becomes a candidate after this many consecutive probes without a response, if the
/// link has no jitter.
const MISSED_PROBES_MAX: u64 = 5;

/// Probes for which a standby waits after its own link was down. If the switch has rebooted, the
/// previous holder thereby gets the address back, and keeps its connections.
const REJOIN_PROBES: u8 = 50;

const CLAIM_INTERVAL: Span = Span::from_millis(100);
const CLAIMS: u8 = 4;

/// Announcements that a new holder broadcasts, at [`PROBE_INTERVAL`].
const ANNOUNCEMENTS: u8 = 5;

/// The kernel removes the address this long after the last renewal.
pub const LIFETIME_SECS: u32 = 4;
const RENEW_INTERVAL: Span = Span::from_secs(1);

/// How often the holder broadcasts, to find other users of the address and refresh ARP caches.
const BROADCAST_INTERVAL: Span = Span::from_secs(2);

/// How long the holder must have a higher penalty before a standby preempts it. This outlasts a
/// daemon restart and a leader election.
const PREEMPT_DELAY: Span = Span::from_secs(10);

/// How long an unknown host must use the address to count as a conflict. This outlasts the address
/// of a holder whose proxy has died.
const CONFLICT_DELAY: Span = Span::from_secs(6);

/// A conflict ends after this long without a packet from the unknown host.
const CONFLICT_TIMEOUT: Span = Span::from_secs(5);

#[derive(Clone, Copy, Debug)]
pub enum Input {
    Tick,
    Received(Packet),
    /// ARP about another address has arrived, or there is no gateway to probe.
    LinkConfirmed,
    /// This node no longer takes part. The caller drops the state machine afterwards.
    Stop,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Output {
    Send {
        to: Mac,
        kind: Kind,
    },
    /// Send an ordinary ARP request for the default gateway.
    ProbeGateway,
    /// Add the address to the interface, or renew its lifetime.
    AddAddress,
    RemoveAddress,
}

#[derive(Clone, Copy, Debug)]
enum State {
    Standby {
        /// Where probes go: the holder, or [`BROADCAST`] if it is unknown.
        holder: Mac,
        missed: u64,
        /// Since when the holder has had a higher penalty than this node.
        degraded_since: Option<Time>,
    },
    Candidate {
        claims: u8,
    },
    Holder {
        renewed: Time,
        announcements_left: u8,
        next_broadcast: Time,
    },
}

/// Use of the address that no announcement explains.
#[derive(Clone, Copy, Debug)]
struct UnknownHost {
    mac: Mac,
    first_seen: Time,
    last_seen: Time,
}

/// One node's state in the election.
#[derive(Debug)]
pub struct Election {
    rank: Rank,
    state: State,
    next_tick: Time,
    unknown_host: Option<UnknownHost>,
    /// The gaps between the responses of each holder that this node has probed.
    gaps: Gaps<Mac>,
    /// Nothing has arrived since this node lost the holder or its link.
    may_be_isolated: bool,
    /// What is left of [`REJOIN_PROBES`].
    rejoin_probes: u8,
}

impl State {
    const fn standby(holder: Mac) -> Self {
        Self::Standby { holder, missed: 0, degraded_since: None }
    }

    const fn holder(now: Time) -> Self {
        Self::Holder { renewed: now, announcements_left: ANNOUNCEMENTS, next_broadcast: now }
    }
}

impl Election {
    /// `has_address` is true if a previous proxy left the address on the interface.
    pub fn new(now: Time, rank: Rank, has_address: bool) -> Self {
        let state = if has_address { State::holder(now) } else { State::standby(BROADCAST) };
        Self {
            rank,
            state,
            next_tick: now,
            unknown_host: None,
            gaps: Gaps::default(),
            may_be_isolated: false,
            rejoin_probes: 0,
        }
    }

    /// For a node whose link is back. `was_holder` is from before the link went down.
    pub fn rejoin(now: Time, rank: Rank, was_holder: bool) -> Self {
        let election = Self { may_be_isolated: true, ..Self::new(now, rank, false) };
        if was_holder {
            Self { state: State::Candidate { claims: 0 }, ..election }
        } else {
            Self { rejoin_probes: REJOIN_PROBES, ..election }
        }
    }

    /// Whether this node holds the address.
    pub const fn is_holder(&self) -> bool {
        matches!(self.state, State::Holder { .. })
    }

    /// Whether this node holds the address, or follows a certain node.
    pub const fn knows_holder(&self) -> bool {
        !matches!(self.state, State::Standby { holder: BROADCAST, .. } | State::Candidate { .. })
    }

    pub const fn set_rank(&mut self, rank: Rank) {
        self.rank = rank;
    }

    /// When to step with [`Input::Tick`].
    pub const fn deadline(&self) -> Time {
        self.next_tick
    }

    /// Whether this node is a standby whose probes get responses.
    pub const fn is_following(&self) -> bool {
        matches!(self.state, State::Standby { missed: 0 | 1, .. })
    }

    /// A host outside the cluster that uses the address.
    pub fn conflict(&self) -> Option<Mac> {
        let host = self.unknown_host?;
        (host.last_seen.since(host.first_seen) >= CONFLICT_DELAY).then_some(host.mac)
    }

    pub fn step(&mut self, now: Time, input: Input, out: &mut Vec<Output>) {
        // After a long stall the address has expired, and another node has probably taken it.
        if let State::Holder { renewed, .. } = self.state
            && now.since(renewed) > Span::from_secs(LIFETIME_SECS.into())
        {
            self.resign(now, BROADCAST, out);
        }
        match input {
            Input::Tick if now >= self.next_tick => self.tick(now, out),
            Input::Received(packet) => self.receive(now, packet, out),
            Input::LinkConfirmed => self.may_be_isolated = false,
            Input::Stop if self.is_holder() => {
                self.resign(now, BROADCAST, out);
                out.push(Output::Send { to: BROADCAST, kind: Kind::Release });
            }
            Input::Tick | Input::Stop => {}
        }
    }

    fn tick(&mut self, now: Time, out: &mut Vec<Output>) {
        self.unknown_host.take_if(|host| now.since(host.last_seen) >= CONFLICT_TIMEOUT);
        let broadcast = |kind| Output::Send { to: BROADCAST, kind };
        let missed_max = MISSED_PROBES_MAX + self.gaps.margin(now).0 / PROBE_INTERVAL.0;
        if self.may_be_isolated {
            out.push(Output::ProbeGateway);
        } else {
            self.rejoin_probes = self.rejoin_probes.saturating_sub(1);
        }
        match &mut self.state {
            State::Standby { holder, missed, .. }
                if *missed >= missed_max && self.rejoin_probes == 0 =>
            {
                self.may_be_isolated = *holder != BROADCAST;
                self.enter(now, State::Candidate { claims: 0 });
            }
            State::Standby { holder, missed, .. } => {
                *missed += 1;
                out.push(Output::Send { to: *holder, kind: Kind::Probe });
                self.next_tick = now + PROBE_INTERVAL;
            }
            State::Candidate { claims: CLAIMS.. } => self.enter(now, State::holder(now)),
            State::Candidate { claims } => {
                *claims = if self.may_be_isolated { 1 } else { *claims + 1 };
                out.push(broadcast(Kind::Claim));
                self.next_tick = now + CLAIM_INTERVAL;
            }
            State::Holder { renewed, announcements_left, next_broadcast } => {
                *renewed = now;
                out.push(Output::AddAddress);
                let is_due = now >= *next_broadcast;
                // Repeated announcements would fight with a host that also uses the address.
                if *announcements_left > 0 || (is_due && self.unknown_host.is_none()) {
                    out.push(broadcast(Kind::Announce));
                }
                if is_due {
                    *next_broadcast = now + BROADCAST_INTERVAL;
                    out.push(broadcast(Kind::Probe));
                }
                *announcements_left = announcements_left.saturating_sub(1);
                let interval =
                    if *announcements_left > 0 { PROBE_INTERVAL } else { RENEW_INTERVAL };
                self.next_tick = now + interval;
            }
        }
    }

    fn receive(&mut self, now: Time, Packet { from, message }: Packet, out: &mut Vec<Output>) {
        self.may_be_isolated = false;
        match message {
            None => self.on_ordinary_arp(now, from),
            Some((kind, rank)) => self.on_message(now, from, kind, rank, out),
        }
        match message {
            None | Some((Kind::Announce, _)) => {
                self.rejoin_probes = 0;
                self.gaps.received(now, from);
                if matches!(self.state, State::Standby { holder, .. } if holder == from) {
                    self.gaps.expect(now, from);
                }
            }
            // The sender has given up the address, or has restarted without it.
            Some((Kind::Release | Kind::Claim, _)) => _ = self.gaps.forget(from),
            Some((Kind::Probe, _)) => {}
        }
    }

    fn on_ordinary_arp(&mut self, now: Time, from: Mac) {
        let first_seen = self.unknown_host.map_or(now, |host| host.first_seen);
        self.unknown_host = Some(UnknownHost { mac: from, first_seen, last_seen: now });
        match &mut self.state {
            State::Standby { holder: BROADCAST, .. } | State::Candidate { .. } => {
                self.state = State::standby(from);
            }
            State::Standby { missed, .. } => *missed = 0,
            State::Holder { .. } => {}
        }
    }

    fn on_message(&mut self, now: Time, from: Mac, kind: Kind, rank: Rank, out: &mut Vec<Output>) {
        if kind == Kind::Announce {
            self.unknown_host = None;
        }
        match (&mut self.state, kind) {
            (State::Holder { .. }, Kind::Probe | Kind::Claim) => {
                out.push(Output::Send { to: from, kind: Kind::Announce });
            }
            (State::Holder { .. }, Kind::Announce) if rank < self.rank => {
                self.resign(now, from, out);
            }
            // Clients may have the other node's hardware address.
            (State::Holder { announcements_left, .. }, Kind::Announce | Kind::Release) => {
                *announcements_left = ANNOUNCEMENTS;
                self.next_tick = self.next_tick.min(now + CLAIM_INTERVAL);
            }
            (_, Kind::Announce) => self.follow(now, from, rank),
            (_, Kind::Claim) if rank < self.rank => self.state = State::standby(from),
            (State::Standby { .. }, Kind::Release) => {
                self.enter(now, State::Candidate { claims: 0 });
            }
            (_, Kind::Probe | Kind::Claim | Kind::Release) => {}
        }
    }

    /// Follows the holder that sent an announcement, or preempts it.
    fn follow(&mut self, now: Time, from: Mac, rank: Rank) {
        let previous = match self.state {
            State::Standby { holder, degraded_since, .. } if holder == from => degraded_since,
            _ => None,
        };
        let degraded_since = (rank.penalty > self.rank.penalty).then(|| previous.unwrap_or(now));
        let only_holder_is_drained = rank.penalty & !self.rank.penalty & Rank::DRAINED != 0;
        let delay = if only_holder_is_drained { Span::ZERO } else { PREEMPT_DELAY };
        if degraded_since.is_some_and(|since| now.since(since) >= delay) {
            self.enter(now, State::holder(now));
        } else {
            self.state = State::Standby { holder: from, missed: 0, degraded_since };
        }
    }

    fn resign(&mut self, now: Time, holder: Mac, out: &mut Vec<Output>) {
        out.push(Output::RemoveAddress);
        self.enter(now, State::standby(holder));
    }

    /// Changes the state, and makes its first tick due immediately.
    const fn enter(&mut self, now: Time, state: State) {
        (self.state, self.next_tick) = (state, now);
    }
}
