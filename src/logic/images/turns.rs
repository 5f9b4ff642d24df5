//! Orders the nodes that need the same image, so that each layer crosses the uplink once.
//!
//! While no node has the image for a platform, one node at a time pulls it. Afterwards each copy
//! serves [`READERS_PER_COPY`] nodes at a time, so the copies multiply and no link is overloaded.
//! A node stops waiting for a turn that makes no progress. A worker behind another router serves
//! only what no other node has.

use std::collections::BTreeMap;

use skep_base::id::NodeId;
use skep_base::time::{Span, Time};
use skep_model::node::{Node, Platform};

use super::ImageCopy;

/// How many nodes may fetch at once for each copy that exists.
const READERS_PER_COPY: usize = 2;

/// The most nodes that are offered to a reader. It falls back to the registry after them.
const SOURCES_MAX: usize = 3;

/// How long a turn may receive nothing before the next one starts beside it.
const START_PATIENCE: Span = Span::from_secs(15);

/// How long a node waits while no turn receives anything, as at a dead registry.
const IDLE_WAIT_MAX: Span = Span::from_secs(60);

/// How long a turn may pause after it has received data. Syncing an SD card can take a minute.
const STALL_PATIENCE: Span = Span::from_secs(120);

/// The longest wait, even if a node keeps reporting progress.
const WAIT_MAX: Span = Span::from_secs(3_600);

/// The running turns for one image, by their numbers. Each belongs to a connection.
#[derive(Debug, Default)]
pub struct Turns {
    running: BTreeMap<u64, Turn>,
    started: u64,
}

#[derive(Debug)]
struct Turn {
    node_name: String,
    platform: Platform,
    /// No node had the image for this platform.
    is_first: bool,
    started: Time,
    progressed: Option<Time>,
}

/// A node that waits for its turn.
#[derive(Clone, Copy, Debug)]
pub struct Waiter<'a> {
    pub node: &'a Node,
    /// When it started to wait, or last saw a turn that had received data.
    pub saw_progress: Time,
    /// When it started to wait.
    pub since: Time,
}

/// A node's permission to fetch.
#[derive(Debug, PartialEq, Eq)]
pub struct Admission {
    /// The number of its turn.
    pub turn: u64,
    /// The nodes to fetch from, best first.
    pub sources: Vec<NodeId>,
}

impl Turns {
    /// Starts a turn for the waiter.
    ///
    /// # Errors
    /// The name of a node that it must wait for.
    pub fn admit(
        &mut self,
        now: Time,
        waiter: &mut Waiter<'_>,
        copies: &[ImageCopy<'_>],
    ) -> Result<Admission, String> {
        let node = waiter.node;
        let platform = &node.description.platform;
        // A node of another platform may have chosen another manifest of the same index.
        let is_exact = |copy: &ImageCopy<'_>| {
            copy.node.description.platform == *platform && copy.runs_on(node)
        };
        let mut copies: Vec<_> = copies.iter().filter(|copy| copy.node.id != node.id).collect();
        if copies.iter().any(|copy| is_exact(copy) && !is_behind_uplink(copy.node, node)) {
            copies.retain(|copy| !is_behind_uplink(copy.node, node));
        }
        let exact = copies.iter().filter(|copy| is_exact(copy)).count();
        let competes = |turn: &&Turn| match exact {
            0 => turn.is_first,
            _ => !turn.is_first && turn.platform == *platform,
        };
        let is_moving = |turn: &Turn| turn.progressed.is_some_and(|at| now < at + STALL_PATIENCE);
        if self.running.values().filter(competes).any(is_moving) {
            waiter.saw_progress = now;
        }
        let is_starting = |turn: &Turn| {
            turn.progressed.is_none()
                && now < turn.started + START_PATIENCE
                && now < waiter.saw_progress + IDLE_WAIT_MAX
        };
        let ahead = self.running.values().filter(competes);
        let ahead: Vec<_> = ahead.filter(|turn| is_moving(turn) || is_starting(turn)).collect();
        if let Some(first) = ahead.first()
            && ahead.len() >= exact * READERS_PER_COPY
            && now < waiter.since + WAIT_MAX
        {
            return Err(first.node_name.clone());
        }
        self.started += 1;
        let (node_name, platform) = (node.display_name(), platform.clone());
        let turn =
            Turn { node_name, platform, is_first: exact == 0, started: now, progressed: None };
        self.running.insert(self.started, turn);
        copies.sort_by_key(|copy| (!is_exact(copy), !copy.runs_on(node)));
        // Successive turns start with different copies.
        let shift = self.started.checked_rem(exact as u64).unwrap_or(0);
        copies[..exact].rotate_left(usize::try_from(shift).unwrap_or(0));
        let sources = copies.iter().take(SOURCES_MAX).map(|copy| copy.node.id).collect();
        Ok(Admission { turn: self.started, sources })
    }

    /// Records that a turn has received data.
    pub fn progress(&mut self, now: Time, turn: u64) {
        if let Some(turn) = self.running.get_mut(&turn) {
            turn.progressed = Some(now);
        }
    }

    /// Ends a turn, whatever its result.
    pub fn end(&mut self, turn: u64) {
        self.running.remove(&turn);
    }
}

/// Whether `source` would have to upload through its router, on a link that may be slow or metered.
fn is_behind_uplink(source: &Node, reader: &Node) -> bool {
    source.description.outbound_only.is_some() && source.address != reader.address
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::images::fixture::{image, view};
    use crate::view::View;

    fn at(secs: u64) -> Time {
        Time(0) + Span::from_secs(secs)
    }

    fn waiter(view: &View, node: usize) -> Waiter<'_> {
        Waiter { node: &view.nodes[node - 1].0, saw_progress: at(0), since: at(0) }
    }

    #[test]
    fn one_node_pulls_and_each_copy_then_serves_two() {
        let (view, image, mut turns) = (view(&["amd64"; 10]), image(1), Turns::default());
        let (mut copies, mut rounds) = (Vec::new(), Vec::new());
        while copies.len() < 10 {
            let mut admitted = Vec::new();
            for node in copies.len() + 1..=10 {
                let mut waiter = waiter(&view, node);
                admitted.extend(turns.admit(at(0), &mut waiter, &copies).ok().zip(Some(waiter)));
            }
            let first = |(it, _): &(Admission, _)| it.sources.first().copied();
            let sources: std::collections::BTreeSet<_> =
                admitted.iter().filter_map(first).collect();
            rounds.push((admitted.len(), sources.len()));
            for (admission, waiter) in admitted {
                turns.end(admission.turn);
                copies.push(ImageCopy { node: waiter.node, image: &image });
            }
        }
        assert_eq!(rounds, [(1, 0), (2, 1), (6, 3), (1, 1)]);
    }

    #[test]
    fn a_copy_for_another_platform_does_not_lift_the_limit_on_pulls() {
        let (view, image) = (view(&["amd64", "arm64", "arm64", "amd64"]), image(1));
        let (copies, mut turns) =
            ([ImageCopy { node: &view.nodes[0].0, image: &image }], Turns::default());
        let mut admit = |node| turns.admit(at(0), &mut waiter(&view, node), &copies).map(drop);
        assert_eq!([admit(2), admit(3), admit(4)], [Ok(()), Err("n2".to_owned()), Ok(())]);
    }

    #[test]
    fn a_worker_behind_a_router_serves_only_its_neighbours_or_the_last_copy() {
        let (mut view, image) = (view(&["amd64"; 4]), image(1));
        for (node, _) in &mut view.nodes[2..] {
            let node = std::sync::Arc::make_mut(node);
            node.description.outbound_only = "192.168.1.2:2377".parse().ok();
            node.address = "203.0.113.9".to_owned();
        }
        let sources = |reader: usize, holders: &[usize]| {
            let copy =
                |holder: &usize| ImageCopy { node: &view.nodes[holder - 1].0, image: &image };
            let copies = Vec::from_iter(holders.iter().map(copy));
            let admission = Turns::default().admit(at(0), &mut waiter(&view, reader), &copies);
            admission.unwrap().sources
        };
        assert_eq!(sources(1, &[2, 3]), [NodeId::new(2)]);
        assert_eq!(sources(1, &[3]), [NodeId::new(3)]);
        assert!(sources(4, &[2, 3]).contains(&NodeId::new(3)));
    }

    #[test]
    fn a_node_stops_waiting_for_a_turn_without_progress() {
        let view = view(&["amd64"; 2]);
        // The time of the turn's last progress, and the first time at which the waiter goes ahead.
        for (progress, admitted) in [(None, 15), (Some(10), 130), (Some(4_000), 3_600)] {
            let (mut turns, mut second) = (Turns::default(), waiter(&view, 2));
            let first = turns.admit(at(0), &mut waiter(&view, 1), &[]).unwrap();
            let found = (0..5_000).find(|secs| {
                if progress.is_some_and(|last| *secs <= last) {
                    turns.progress(at(*secs), first.turn);
                }
                turns.admit(at(*secs), &mut second, &[]).is_ok()
            });
            assert_eq!(found, Some(admitted), "{progress:?}");
        }
    }

    #[test]
    fn a_registry_that_sends_nothing_gets_one_more_node_at_a_time() {
        let (view, mut turns) = (view(&["amd64"; 7]), Turns::default());
        let mut admitted = Vec::new();
        for secs in 0..100 {
            while admitted.len() < 7
                && turns.admit(at(secs), &mut waiter(&view, admitted.len() + 1), &[]).is_ok()
            {
                admitted.push(secs);
            }
        }
        assert_eq!(admitted, [0, 15, 30, 45, 60, 60, 60]);
    }

    #[test]
    fn a_node_waits_again_after_a_long_pull_has_failed() {
        let (view, mut turns) = (view(&["amd64"; 3]), Turns::default());
        let first = turns.admit(at(0), &mut waiter(&view, 1), &[]).unwrap();
        let mut third = waiter(&view, 3);
        turns.progress(at(60), first.turn);
        assert_eq!(turns.admit(at(60), &mut third, &[]), Err("n1".to_owned()));
        turns.end(first.turn);
        assert!(turns.admit(at(61), &mut waiter(&view, 2), &[]).is_ok());
        assert_eq!(turns.admit(at(61), &mut third, &[]), Err("n2".to_owned()));
    }
}
