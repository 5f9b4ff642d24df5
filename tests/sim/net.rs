//! The simulated network, with message loss, duplication, reordering, delay and partitions.
//!
//! A partition is a set of blocked directed links. Several can be active at once.

use skep_base::rng::Rng;
use skep_base::time::Span;

/// Maximum number of hosts in a run.
pub(crate) const HOSTS_MAX: usize = 32;

/// The shape of a partition. Sets of hosts are bit masks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Partition {
    /// Blocks both directions between the set and the other hosts.
    Halves { side: u32 },
    /// Hosts in the set can receive from the others but cannot send to them.
    OneWay { mute: u32 },
    /// Each host reaches only its two neighbours.
    Ring,
}

impl Partition {
    fn blocks(self, from: usize, to: usize, hosts: usize) -> bool {
        let is_in = |set: u32, host: usize| set >> host & 1 == 1;
        match self {
            Self::Halves { side } => is_in(side, from) != is_in(side, to),
            Self::OneWay { mute } => is_in(mute, from) && !is_in(mute, to),
            Self::Ring => {
                let gap = from.abs_diff(to);
                gap > 1 && gap + 1 < hosts
            }
        }
    }
}

/// Delay and fault rates for messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LinkQuality {
    /// Minimum one-way delay.
    pub delay_min: Span,
    /// Upper bound of the additional, uniformly distributed delay.
    pub jitter: Span,
    /// Messages lost, per 1,000.
    pub loss: u64,
    /// Messages duplicated, per 1,000.
    pub duplication: u64,
    /// Messages with a long delay, per 1,000.
    pub late: u64,
}

/// A quiet local network: a millisecond each way.
pub(crate) const LAN: LinkQuality = LinkQuality {
    delay_min: Span::from_millis(1),
    jitter: Span(200),
    loss: 0,
    duplication: 0,
    late: 0,
};

/// Maximum extra delay of a late message.
const LATE_MAX: Span = Span::from_secs(3);

pub(crate) struct Net {
    hosts: usize,
    pub quality: LinkQuality,
    partitions: Vec<(u64, Partition)>,
    /// For each sender, the mask of hosts it cannot reach.
    blocked: [u32; HOSTS_MAX],
    /// Counts of lost, duplicated and late messages.
    pub lost: u64,
    pub duplicated: u64,
    pub late: u64,
}

impl Net {
    pub(crate) const fn new(hosts: usize, quality: LinkQuality) -> Self {
        assert!(hosts <= HOSTS_MAX);
        let blocked = [0; HOSTS_MAX];
        Self { hosts, quality, partitions: Vec::new(), blocked, lost: 0, duplicated: 0, late: 0 }
    }

    /// Adds a partition identified by `id`.
    pub(crate) fn add_partition(&mut self, id: u64, partition: Partition) {
        self.partitions.push((id, partition));
        self.recompute_blocked();
    }

    pub(crate) fn heal(&mut self, id: u64) {
        self.partitions.retain(|(other, _)| *other != id);
        self.recompute_blocked();
    }

    pub(crate) fn heal_all(&mut self) {
        self.partitions.clear();
        self.recompute_blocked();
    }

    fn recompute_blocked(&mut self) {
        for from in 0..self.hosts {
            let blocked = |to: &usize| {
                from != *to
                    && self
                        .partitions
                        .iter()
                        .any(|(_, partition)| partition.blocks(from, *to, self.hosts))
            };
            self.blocked[from] = (0..self.hosts).filter(blocked).fold(0, |set, to| set | 1 << to);
        }
    }

    /// Whether messages from `from` can reach `to`.
    pub(crate) const fn can_reach(&self, from: usize, to: usize) -> bool {
        self.blocked[from] >> to & 1 == 0
    }

    /// Draws a one-way delay.
    pub(crate) fn delay(&self, rng: &mut Rng) -> Span {
        self.quality.delay_min + Span(rng.below(self.quality.jitter.0 + 1))
    }

    /// Draws whether a message is lost.
    pub(crate) fn is_lost(&self, rng: &mut Rng) -> bool {
        rng.below(1_000) < self.quality.loss
    }

    /// Returns the delays of the zero, one or two copies of a message that arrive.
    pub(crate) fn deliver(&mut self, rng: &mut Rng, from: usize, to: usize) -> [Option<Span>; 2] {
        if !self.can_reach(from, to) {
            return [None, None];
        }
        if self.is_lost(rng) {
            self.lost += 1;
            return [None, None];
        }
        let mut first = self.delay(rng);
        if rng.below(1_000) < self.quality.late {
            self.late += 1;
            first = first + Span(rng.below(LATE_MAX.0));
        }
        let duplicate = rng.below(1_000) < self.quality.duplication;
        self.duplicated += u64::from(duplicate);
        let second = duplicate.then(|| self.delay(rng) + Span(rng.below(LATE_MAX.0 / 8)));
        [Some(first), second]
    }
}

pub(crate) fn partitions_block_the_expected_links() {
    let mut net = Net::new(5, LAN);
    let blocked_pairs = |net: &Net| {
        let all = (0..5).flat_map(|from| (0..5).map(move |to| (from, to)));
        all.filter(|(from, to)| !net.can_reach(*from, *to)).count()
    };
    net.add_partition(1, Partition::Halves { side: 0b00011 });
    assert_eq!(blocked_pairs(&net), 12);
    net.add_partition(2, Partition::OneWay { mute: 0b00001 });
    assert_eq!(blocked_pairs(&net), 13);
    net.heal(1);
    assert!(!net.can_reach(0, 4) && net.can_reach(4, 0));
    assert_eq!(blocked_pairs(&net), 4);
    net.heal(2);
    net.add_partition(3, Partition::Ring);
    assert!(
        net.can_reach(0, 4) && net.can_reach(4, 0) && net.can_reach(2, 3) && !net.can_reach(0, 2)
    );
    assert_eq!(blocked_pairs(&net), 10);
    net.heal_all();
    assert_eq!(blocked_pairs(&net), 0);
}
