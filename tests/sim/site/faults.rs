//! The faults of a site. Most of them fall into the seconds in which its cluster forms.

use skep_base::time::{Span, Time};
use skep_logic::site::Input;

use super::{Event, World, address};
use crate::runner::{self, RunOptions};
use crate::trace::trace;

#[derive(Clone, Copy, Debug)]
pub(super) enum Fault {
    Crash(usize, Span),
    /// A fresh card replaces the host's, if the run has one left.
    LoseCard(usize),
    /// Each host's side is a digit of this number in base 3.
    Partition(u64),
    Loss(u64),
    /// An attacker sends all recorded answers again, every second for this many.
    Replay(u64),
}

impl World {
    /// Returns the time at which the faults end, or `None` if the run has none.
    pub(super) fn plan_faults(&mut self, options: &RunOptions, last_boot: Time) -> Option<Time> {
        let count = self.rng.below(14) as usize;
        runner::set_planned_faults(count);
        let mut end = None;
        for index in 0..count {
            let at = match self.rng.below(4) {
                0 => Time(0) + self.delay(1 + last_boot.0 / 1_000),
                1 => last_boot + self.delay(400_000),
                _ => last_boot + Span::from_secs(9) + self.delay(8_000),
            };
            let host = self.rng.below(self.hosts.len() as u64) as usize;
            let longest = [3_000, 30_000, 500_000][self.rng.below(3) as usize];
            let length = self.delay(longest);
            let (fault, repair) = match self.rng.below(9) {
                0 | 1 => (Fault::Crash(host, length), None),
                2 => (Fault::LoseCard(host), None),
                3 => (Fault::Loss(self.rng.below(70)), Some(Fault::Loss(0))),
                4 => (Fault::Replay(20), None),
                _ => (Fault::Partition(self.rng.below(19_683)), Some(Fault::Partition(0))),
            };
            if options.includes_fault(index) {
                self.queue.push(at, Event::Fault(fault));
                repair.into_iter().for_each(|it| self.queue.push(at + length, Event::Fault(it)));
                end = end.max(Some(last_boot.max(at + length) + Span::from_secs(21)));
            }
        }
        self.has_faults = end.is_some();
        end
    }

    pub(super) fn inject(&mut self, fault: Fault) {
        trace!(self.now, "{fault:?}");
        match fault {
            Fault::Crash(host, downtime) => {
                self.power_off(host);
                self.queue.push(self.now + downtime, Event::Boot(host));
            }
            Fault::LoseCard(host) if self.spare_cards > 0 => {
                self.spare_cards -= 1;
                self.count("lost cards");
                self.hosts[host].disk = None;
                self.inject(Fault::Crash(host, Span::from_secs(1)));
            }
            Fault::Partition(mut sides) => {
                for host in &mut self.hosts {
                    (host.side, sides) = (sides % 3, sides / 3);
                }
            }
            Fault::Loss(percent) => self.loss_percent = percent,
            Fault::Replay(seconds @ 1..) => {
                for (host, source, answer) in self.recorded.clone() {
                    self.count("replayed answers");
                    self.step(host, Input::Answer { source: address(source), answer });
                }
                let next = Event::Fault(Fault::Replay(seconds - 1));
                self.queue.push(self.now + Span::from_secs(1), next);
            }
            Fault::LoseCard(_) | Fault::Replay(_) => {}
        }
    }

    pub(super) fn stop_faults(&mut self) {
        trace!(self.now, "faults stop");
        self.has_faults = false;
        (0..self.hosts.len()).for_each(|host| self.boot(host));
    }
}
