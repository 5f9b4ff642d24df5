//! Runs the election on a simulated LAN with seeded packet loss and jitter.

use std::collections::VecDeque;
use std::net::Ipv4Addr;

use skep_base::jitter::WINDOW;
use skep_base::rng::Rng;

use super::*;

const STEP: Span = Span::from_millis(10);
const FOREIGN: Mac = [9; 6];
const SEEDS: u64 = 50;
const JITTER_SEEDS: u64 = 10;

struct Host {
    /// `None` while the proxy is dead.
    election: Option<Election>,
    penalty: u8,
    /// When the kernel removes the address.
    address_expiry: Time,
    /// Hosts exchange packets only within one partition. The gateway is in partition 0.
    partition: u8,
    is_stalled: bool,
    /// Packets for this host wait until then.
    asleep_until: Time,
}

struct Lan {
    hosts: Vec<Host>,
    now: Time,
    rng: Rng,
    loss_percent: u64,
    /// Hosts receive their packets at log-normal intervals: median 90 ms, sigma 1.05.
    saves_power: bool,
    has_foreign_host: bool,
    /// Recipients and their packets.
    in_flight: VecDeque<(usize, Packet)>,
    /// How often a host has added the address that it did not have.
    acquisitions: u32,
    /// The host that last broadcast an announcement, which clients follow.
    announced: Option<usize>,
}

fn mac(n: usize) -> Mac {
    [2, 0, 0, 0, 0, u8::try_from(n).unwrap()]
}

#[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "it is under a day")]
fn sleep_interval(rng: &mut Rng) -> Span {
    // The sum of twelve uniform numbers is close to normal.
    let sum: u64 = (0..12).map(|_| rng.below(1_001)).sum();
    let normal = f64::from(u32::try_from(sum).unwrap()) / 1_000.0 - 6.0;
    Span((90_000.0 * (1.05 * normal).exp()) as u64)
}

impl Lan {
    /// Starts three hosts at random times, and waits until one is the holder.
    fn new(seed: u64) -> Self {
        let host = |_| Host {
            election: None,
            penalty: 0,
            address_expiry: Time(0),
            partition: 0,
            is_stalled: false,
            asleep_until: Time(0),
        };
        let mut lan = Self {
            hosts: (0..3).map(host).collect(),
            now: Time(0),
            rng: Rng::new(seed),
            loss_percent: 0,
            saves_power: false,
            has_foreign_host: false,
            in_flight: VecDeque::new(),
            acquisitions: 0,
            announced: None,
        };
        for n in [2, 1, 0] {
            lan.start(n);
            let delay = lan.rng.below(800);
            lan.run(delay);
        }
        let delay = 3_000 + lan.rng.below(2_000);
        lan.run(delay);
        assert_eq!(lan.acquisitions, 1, "seed {seed}");
        lan
    }

    fn rank(&self, n: usize) -> Rank {
        Rank { penalty: self.hosts[n].penalty, address: Ipv4Addr::new(10, 0, 0, mac(n)[5]) }
    }

    fn start(&mut self, n: usize) {
        self.hosts[n].election = Some(Election::new(self.now, self.rank(n), self.has_address(n)));
    }

    fn power_off(&mut self, n: usize) {
        (self.hosts[n].election, self.hosts[n].address_expiry) = (None, Time(0));
    }

    fn has_address(&self, n: usize) -> bool {
        self.now < self.hosts[n].address_expiry
    }

    fn holders(&self) -> Vec<usize> {
        (0..self.hosts.len()).filter(|n| self.has_address(*n)).collect()
    }

    /// The only holder, which clients must be using.
    #[track_caller]
    fn holder(&self) -> usize {
        assert_eq!(self.holders(), Vec::from_iter(self.announced));
        self.announced.unwrap()
    }

    fn conflicts(&self) -> Vec<Option<Mac>> {
        self.hosts.iter().map(|host| host.election.as_ref()?.conflict()).collect()
    }

    fn run(&mut self, millis: u64) {
        let end = self.now + Span::from_millis(millis);
        while self.now < end {
            self.now = self.now + STEP;
            for (n, packet) in std::mem::take(&mut self.in_flight) {
                if self.now < self.hosts[n].asleep_until {
                    self.in_flight.push_back((n, packet));
                } else {
                    self.receive(n, packet);
                }
            }
            for host in &mut self.hosts {
                if self.saves_power && self.now >= host.asleep_until {
                    host.asleep_until = self.now + sleep_interval(&mut self.rng);
                }
            }
            (0..self.hosts.len()).for_each(|n| self.step(n, Input::Tick));
        }
    }

    /// The kernel responds to a request for its address, even if the proxy does not.
    fn receive(&mut self, n: usize, packet: Packet) {
        let is_request = packet.message.is_some_and(|(kind, _)| kind != Kind::Announce);
        if is_request && self.has_address(n) && !self.is_lost() {
            let response = Packet { from: mac(n), message: None };
            self.in_flight.push_back((packet.from[5].into(), response));
        }
        self.step(n, Input::Received(packet));
    }

    fn step(&mut self, n: usize, input: Input) {
        let (rank, mut outputs) = (self.rank(n), Vec::new());
        let host = &mut self.hosts[n];
        let Some(election) = host.election.as_mut().filter(|_| !host.is_stalled) else { return };
        election.set_rank(rank);
        election.step(self.now, input, &mut outputs);
        for output in outputs {
            match output {
                Output::AddAddress => {
                    self.acquisitions += u32::from(!self.has_address(n));
                    self.hosts[n].address_expiry = self.now + Span::from_secs(LIFETIME_SECS.into());
                }
                Output::RemoveAddress => self.hosts[n].address_expiry = Time(0),
                Output::Send { to, kind } => self.send(n, to, kind),
                Output::ProbeGateway => {
                    let Host { partition, asleep_until, .. } = self.hosts[n];
                    if partition == 0 && self.now >= asleep_until && !self.is_lost() {
                        self.step(n, Input::LinkConfirmed);
                    }
                }
            }
        }
    }

    fn send(&mut self, from: usize, to: Mac, kind: Kind) {
        if (to, kind) == (BROADCAST, Kind::Announce) {
            self.announced = Some(from);
        }
        let is_request = kind != Kind::Announce;
        if self.has_foreign_host && is_request && [BROADCAST, FOREIGN].contains(&to) {
            self.in_flight.push_back((from, Packet { from: FOREIGN, message: None }));
        }
        for n in 0..self.hosts.len() {
            let is_reachable = n != from && self.hosts[n].partition == self.hosts[from].partition;
            if !is_reachable || ![BROADCAST, mac(n)].contains(&to) || self.is_lost() {
                continue;
            }
            let message = Some((kind, self.rank(from)));
            self.in_flight.push_back((n, Packet { from: mac(from), message }));
        }
    }

    fn is_lost(&mut self) -> bool {
        self.rng.below(100) < self.loss_percent
    }
}

/// Runs `test` with the first holder of each seeded LAN.
fn for_each_lan(test: impl Fn(&mut Lan, usize)) {
    for seed in 0..SEEDS {
        let mut lan = Lan::new(seed);
        let holder = lan.holder();
        test(&mut lan, holder);
    }
}

#[test]
fn one_standby_takes_over_after_a_power_cut_and_the_old_holder_does_not_preempt() {
    for_each_lan(|lan, old| {
        lan.power_off(old);
        lan.run(1_700);
        let new = lan.holder();
        assert_eq!(new, usize::from(old == 0), "the lowest address wins");
        lan.start(old);
        lan.run(20_000);
        assert_eq!((lan.holder(), lan.acquisitions), (new, 2));
    });
}

#[test]
fn a_holder_that_stops_hands_over_without_the_timeout() {
    for_each_lan(|lan, old| {
        lan.step(old, Input::Stop);
        lan.hosts[old].election = None;
        lan.run(450);
        assert_ne!(lan.holder(), old);
    });
}

#[test]
fn ten_percent_packet_loss_does_not_move_the_address() {
    for_each_lan(|lan, holder| {
        lan.loss_percent = 10;
        lan.run(120_000);
        assert_eq!((lan.holder(), lan.acquisitions), (holder, 1));
        assert_eq!(lan.conflicts(), [None; 3]);
    });
}

/// Lets the jitter expire, and checks that a takeover is as quick as without it.
fn assert_quick_takeover_later(lan: &mut Lan) {
    lan.run(2 * WINDOW.0 / 1_000 + 10_000);
    let old = lan.holder();
    lan.power_off(old);
    lan.run(1_700);
    assert_ne!(lan.holder(), old);
}

#[test]
fn power_saving_does_not_move_the_address() {
    for seed in 0..JITTER_SEEDS {
        let mut lan = Lan::new(seed);
        let holder = lan.holder();
        lan.saves_power = true;
        lan.run(600_000);
        assert_eq!((lan.holder(), lan.acquisitions), (holder, 1), "seed {seed}");
        lan.saves_power = false;
        assert_quick_takeover_later(&mut lan);
    }
}

#[test]
fn only_the_first_scans_move_the_address() {
    for seed in 0..JITTER_SEEDS {
        let mut lan = Lan::new(seed);
        let scan_for_minutes = |lan: &mut Lan, minutes: u64| {
            for turn in seed..seed + 3 * minutes {
                let host = usize::try_from(turn % 3).unwrap();
                lan.hosts[host].asleep_until = lan.now + Span::from_secs(4);
                lan.run(20_000);
            }
        };
        scan_for_minutes(&mut lan, 2);
        let before = (lan.holder(), lan.acquisitions);
        scan_for_minutes(&mut lan, 8);
        assert_eq!((lan.holder(), lan.acquisitions), before, "seed {seed}");
        assert_quick_takeover_later(&mut lan);
    }
}

#[test]
fn each_side_of_a_partition_has_a_holder_until_it_heals() {
    for_each_lan(|lan, old| {
        lan.hosts[old].partition = 1;
        lan.run(5_000);
        let holders = lan.holders();
        assert!(holders.len() == 2 && holders.contains(&old), "{holders:?}");
        lan.hosts[old].partition = 0;
        lan.run(3_500);
        assert_eq!(lan.holder(), holders[0]);
    });
}

#[test]
fn a_standby_that_is_cut_off_never_takes_the_address() {
    for_each_lan(|lan, holder| {
        for millis in [12_000, 2_000] {
            lan.hosts[(holder + 1) % 3].partition = 1;
            lan.run(millis);
            lan.hosts[(holder + 1) % 3].partition = 0;
            lan.run(3_000);
            assert_eq!((lan.holder(), lan.acquisitions), (holder, 1));
        }
    });
}

#[test]
fn the_holder_gets_the_address_back_after_a_switch_reboot_if_it_returns() {
    for returns in [true, false] {
        for_each_lan(|lan, old| {
            lan.in_flight.clear();
            // The ports have a carrier long before they forward frames.
            for (n, partition) in (0..3).zip(1..) {
                lan.power_off(n);
                lan.hosts[n].election = Some(Election::rejoin(lan.now, lan.rank(n), n == old));
                lan.hosts[n].partition = partition;
            }
            lan.run(30_000);
            (0..3).filter(|n| *n != old).for_each(|n| lan.hosts[n].partition = 0);
            lan.run(8_000);
            lan.hosts[old].partition = u8::from(!returns);
            lan.run(if returns { 600 } else { 3_000 });
            assert_eq!((lan.holder() == old, lan.acquisitions), (returns, 2));
        });
    }
}

#[test]
fn a_restarted_proxy_adopts_the_address() {
    for_each_lan(|lan, holder| {
        lan.hosts[holder].election = None;
        lan.run(2_000);
        lan.start(holder);
        lan.run(10_000);
        assert_eq!((lan.holder(), lan.acquisitions), (holder, 1));
    });
}

#[test]
fn a_stalled_holder_is_replaced_without_a_conflict_and_resumes_as_a_standby() {
    for_each_lan(|lan, old| {
        lan.hosts[old].is_stalled = true;
        for _ in 0..60 {
            lan.run(100);
            assert_eq!(lan.conflicts(), [None; 3]);
        }
        let new = lan.holder();
        lan.hosts[old].is_stalled = false;
        lan.run(5_000);
        assert_eq!((lan.holder(), lan.acquisitions), (new, 2));
    });
}

#[test]
fn a_standby_preempts_only_a_holder_with_a_higher_penalty() {
    const OFFLINE: u8 = Rank::DISCONNECTED;
    // The penalties of the holder and the standbys, and the time until the address has moved.
    for (penalty, others, moves_after) in [
        (OFFLINE, 0, Some(10_500)),
        (Rank::PORT_FAULT, 0, Some(10_500)),
        (Rank::DRAINED, OFFLINE, Some(500)),
        (Rank::DRAINED, Rank::DRAINED, None),
        (Rank::DRAINED, Rank::NO_PORTS, None),
        (OFFLINE, OFFLINE, None),
    ] {
        for_each_lan(|lan, old| {
            lan.hosts.iter_mut().for_each(|host| host.penalty = others);
            lan.hosts[old].penalty = penalty;
            lan.run(moves_after.map_or(15_000, |millis: u64| millis.saturating_sub(1_000)));
            assert_eq!(lan.holder(), old);
            lan.run(1_000);
            assert_eq!(lan.holder() != old, moves_after.is_some(), "{penalty} and {others}");
        });
    }
}

#[test]
fn a_foreign_host_is_reported_and_blocks_a_takeover() {
    for_each_lan(|lan, holder| {
        lan.has_foreign_host = true;
        lan.run(11_000);
        assert_eq!(lan.conflicts()[holder], Some(FOREIGN));
        lan.power_off(holder);
        lan.run(10_000);
        assert_eq!((lan.holders(), lan.conflicts()[(holder + 1) % 3]), (vec![], Some(FOREIGN)));
        lan.has_foreign_host = false;
        lan.run(7_000);
        assert_ne!(lan.holder(), holder);
        assert_eq!(lan.conflicts(), [None; 3]);
    });
}

#[test]
fn random_faults_always_end_with_one_holder() {
    for_each_lan(|lan, _| {
        for _ in 0..20 {
            let n = usize::try_from(lan.rng.below(3)).unwrap();
            match lan.rng.below(6) {
                0 => lan.power_off(n),
                1 => lan.start(n),
                2 => lan.hosts[n].partition ^= 1,
                3 => lan.hosts[n].is_stalled ^= true,
                4 => lan.hosts[n].penalty = u8::try_from(lan.rng.below(16)).unwrap(),
                _ => lan.loss_percent = lan.rng.below(80),
            }
            let delay = lan.rng.below(3_000);
            lan.run(delay);
        }
        lan.loss_percent = 0;
        for n in 0..3 {
            (lan.hosts[n].partition, lan.hosts[n].is_stalled) = (0, false);
            if lan.hosts[n].election.is_none() {
                lan.start(n);
            }
        }
        lan.run(30_000);
        let lowest = lan.hosts.iter().map(|host| host.penalty).min();
        assert_eq!(Some(lan.hosts[lan.holder()].penalty), lowest);
    });
}
