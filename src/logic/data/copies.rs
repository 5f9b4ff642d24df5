//! The copies of a volume or bind source: which exist, whether the claimed one is safe to use, and
//! how the claims pass from one to another.

use std::collections::BTreeMap;

use skep_base::id::NodeId;
use skep_model::data_name::DataName;
use skep_model::node::Node;
use skep_model::problem::Problem;
use skep_model::standby;
use skep_model::volume_copy::{ClaimedCopy, Claims, Mismatch, Stamp};
use skep_model::volume_move::Phase;

use super::{Catalog, writes_data_to};
use crate::volume_record::VolumeRecord;

/// The steps that bring data to another node, for the remedy of a problem.
#[derive(Debug)]
pub(crate) struct Relocation {
    words: String,
    /// It follows the words.
    command: Option<String>,
    /// It follows the command.
    purpose: &'static str,
    /// The user has to choose the node.
    has_placeholder: bool,
}

impl Relocation {
    /// Appends `lead` and the steps to a problem for which they are the only remedy.
    pub(crate) fn prescribe(self, problem: Problem, lead: &str) -> Problem {
        match self.command {
            Some(command) if self.purpose.is_empty() && !self.has_placeholder => {
                problem.run(format!("{lead}{}", self.words), command)
            }
            _ => self.mention(problem, lead),
        }
    }

    /// Appends `lead` and the steps to a problem that has other remedies too.
    pub(crate) fn mention(self, problem: Problem, lead: &str) -> Problem {
        let words = format!("{lead}{}", self.words);
        match self.command {
            Some(command) if self.purpose.is_empty() => problem.mention(words, command),
            Some(command) => problem.mention(words, command).advise(self.purpose),
            None => problem.advise(words),
        }
    }
}

/// Whether the remedy already tells the user to promote a standby.
pub(crate) fn suggests_promotion(problem: &Problem) -> bool {
    problem.commands().any(|command| command.starts_with("skep volume promote"))
}

impl Catalog<'_> {
    /// The nodes with a copy that the user has not given up. A host path is a copy only once a
    /// service has used it.
    pub(crate) fn copies(&self, name: &DataName) -> Vec<NodeId> {
        let record = self.record(name);
        // The target of a move may not have reported its copy yet.
        let published = self.move_of(name).filter(|it| it.phase == Phase::Published);
        let has_copy = |id: &NodeId| {
            published.is_some_and(|it| it.to == *id)
                || self
                    .reported(*id, name)
                    .is_some_and(|it| !name.is_bind() || it.stamp.generation > 0)
        };
        let nodes = self.store.nodes().map(|node| node.id).filter(has_copy);
        nodes.filter(|id| !record.released.contains(id)).collect()
    }

    /// The generation of a node's copy; 0 if it has none, or if no service has used it.
    pub(crate) fn generation_on(&self, node: NodeId, name: &DataName) -> u64 {
        self.store.node(node).and_then(|node| node.volume(name)).map_or(0, |it| it.stamp.generation)
    }

    /// Makes the next generation higher than those of all copies.
    pub(crate) fn outrank_copies(&mut self, name: &DataName) {
        let highest = self.store.nodes().map(|node| self.generation_on(node.id, name)).max();
        self.edit(name).observe_generation(highest.unwrap_or(0));
    }

    /// Records that the user has chosen the claimed copy in the entry with this index.
    pub(crate) fn record_choice(&mut self, name: &DataName, index: u64) {
        self.edit(name).set_chosen_at(index);
    }

    /// Why no task may use the claimed copy on a node, with the remedy.
    pub(crate) fn problem(&self, name: &DataName, id: NodeId) -> Option<Problem> {
        let (node, nodes) = (self.store.node(id)?, self.store.nodes().map(AsRef::as_ref));
        // The target of a move may not have reported its copy yet. It checks the copy itself.
        match self.move_of(name).filter(|it| it.to == id) {
            Some(_) => newer_copy(name, &self.record(name), node, nodes),
            None => {
                let is_protected = self.standbys().iter().any(|it| it.can_replace(name));
                copy_problem(name, &self.record(name), node, nodes, is_protected)
            }
        }
    }

    /// How the user brings data from one node to another, or to any.
    #[must_use]
    pub(crate) fn relocation(
        &self,
        name: &DataName,
        from: NodeId,
        to: Option<NodeId>,
    ) -> Relocation {
        let (is_lost, data) = (self.is_gone(from), name.argument());
        let mut standbys = self.standbys().iter().filter(|it| it.can_replace(name));
        let standby = standbys.find(|standby| {
            !self.is_gone(standby.node) && (is_lost || to.is_none_or(|to| to == standby.node))
        });
        // A machine that leaves and joins again is a new node, and may still have the data.
        let mut others = self.store.nodes().map(|it| it.id).filter(|it| *it != from);
        let rejoined = others.find(|id| is_lost && self.node_name(*id) == self.node_name(from));
        let to = standby.map(|it| it.node).or(to).or(rejoined);
        let host = to.map_or_else(|| "NODE".to_owned(), |id| self.node_name(id));
        let release = Some(format!("skep volume release --to {host} {data}"));
        let run = Relocation {
            words: "run".to_owned(),
            command: None,
            purpose: "",
            has_placeholder: to.is_none(),
        };
        if standby.is_some() {
            let command = Some(format!("skep volume promote {data} {host}"));
            Relocation { command, purpose: " to use its standby", ..run }
        } else if name.is_bind() && !self.record(name).is_claimed_on(from) {
            let words = format!("remove any service that uses it, and copy the files to {host}");
            Relocation { words, ..run }
        } else if is_lost {
            let words = format!("import a backup on {host} unless the data is there, and run");
            Relocation { words, command: release, ..run }
        } else {
            Relocation { command: Some(format!("skep volume move {data} {host}")), ..run }
        }
    }

    /// Gives the claims on `from` to `to`, also those on paths inside `roots`. With the ID of a move
    /// or a promotion, they require the copies that it publishes. Without, they return to the old ones.
    pub(crate) fn switch(&mut self, roots: &[DataName], from: NodeId, to: NodeId, id: Option<u64>) {
        let mut inner = self.records("/");
        inner.retain(|path, record| {
            record.is_claimed_on(from)
                && roots.iter().any(|root| root != path && root.contains(path))
        });
        let (store, host) = (self.store, self.node_name(to));
        for name in roots.iter().chain(inner.keys()) {
            let generation = self.generation_on(from, name);
            let record = self.edit(name);
            record.transfer(from, to, &host);
            record.supersede(from);
            record.reinstate(|node| store.node(node).is_none());
            if let Some(id) = id
                && roots.contains(name)
            {
                record.observe_generation(generation);
                record.issue_generation(to, Stamp::of_move(id, name));
            } else if name.is_bind() && record.copies.contains_key(&from) {
                record.forget_copies(|node| node == to && id.is_some());
                record.require_path(to);
            }
        }
    }

    /// Whether this is a bind source to which no service writes data. A removed one may have, unless its
    /// project's record shows that the leader has kept track of that.
    pub(crate) fn is_unwritten(&self, path: &DataName) -> bool {
        path.is_bind()
            && self.records(path.as_str()).iter().filter(|it| path.contains(it.0)).all(
                |(path, record)| {
                    record.claims.iter().all(|claim| match self.service(&claim.service) {
                        Some(service) => !writes_data_to(&service.spec.task, path),
                        None => {
                            !record.is_written
                                && record.generation > 0
                                && self.labels_of(&claim.service).is_some()
                        }
                    })
                },
            )
    }

    /// The same for a bind source or a volume. Only a writer claims a volume.
    pub(crate) fn is_read_only(&self, name: &DataName) -> bool {
        self.is_unwritten(name) || self.record(name).claims.is_empty()
    }

    /// What each node has to know: the copies that are claimed there, and those to set aside.
    pub(crate) fn claims_by_node(&self) -> BTreeMap<NodeId, Claims> {
        let (mut all, records) = (BTreeMap::<NodeId, Claims>::new(), self.records(""));
        for (name, record) in &records {
            let has_standby = self.standbys().iter().any(|it| it.covers(name));
            for (node, copy) in record.copies.iter().filter(|it| record.is_claimed_on(*it.0)) {
                let is_unwritten = self.is_unwritten(name);
                let mut copy = ClaimedCopy { has_standby, is_unwritten, ..*copy };
                // The target of a move gets its generation only once tasks may use its copy. An
                // abort gives that generation to the source, and two copies with it would look like
                // a lost switch.
                if self
                    .move_of(name)
                    .is_some_and(|it| it.phase == Phase::Committed && it.to == *node)
                {
                    copy.generation = copy.stamp.generation;
                }
                all.entry(*node).or_default().insert(name.clone(), copy);
            }
            for node in &record.superseded {
                if let Some(copy) = self.superseded_copy(name, record, *node) {
                    all.entry(*node).or_default().insert(name.clone(), copy);
                }
            }
        }
        all
    }

    /// A node's old copy of a bind source, once the claimed node has stored a newer generation and no
    /// move can fall back to it. An import there drops the stamp.
    fn superseded_copy(
        &self,
        name: &DataName,
        record: &VolumeRecord,
        id: NodeId,
    ) -> Option<ClaimedCopy> {
        let stamp = self.reported(id, name).filter(|_| self.move_of(name).is_none())?.stamp;
        let holder = record.claims.first()?.node;
        let live = self.reported(holder, name).filter(|_| self.problem(name, holder).is_none())?;
        let reuses = |it: &standby::Standby| it.covers(name) && it.reuses_files_of(id);
        let copy = ClaimedCopy {
            stamp,
            has_standby: self.standbys().iter().any(reuses),
            superseded_by: Some(live.inode),
            ..<_>::default()
        };
        (stamp.generation < live.stamp.generation).then_some(copy)
    }
}

/// Why no task may use the claimed copy on `node`, with the remedy. `nodes` are all nodes.
pub(crate) fn copy_problem<'a>(
    name: &DataName,
    record: &VolumeRecord,
    node: &Node,
    nodes: impl Iterator<Item = &'a Node>,
    has_standby: bool,
) -> Option<Problem> {
    let claim = record.claims.iter().find(|claim| claim.node == node.id)?;
    let claimed = record.copies.get(&node.id);
    let found = node.volume(name).map(|volume| volume.stamp);
    let mismatch = match claimed {
        _ if record.is_missing(claim) && found.is_none() => Some(Mismatch::Missing),
        Some(claimed) if found.is_some() || node.lacks_volume(name) => {
            claimed.check(found, &node.description.removed_copies).err()
        }
        Some(_) | None => None,
    };
    newer_copy(name, record, node, nodes)
        .or_else(|| Some(mismatch?.explain_with(name, &node.display_name(), has_standby)))
}

/// The part of [`copy_problem`] that concerns the copies of other nodes.
#[must_use]
fn newer_copy<'a>(
    name: &DataName,
    record: &VolumeRecord,
    node: &Node,
    mut nodes: impl Iterator<Item = &'a Node>,
) -> Option<Problem> {
    let claimed = record.copies.get(&node.id);
    let found = node.volume(name).map(|volume| volume.stamp);
    // Only a leader issues generations, so such a copy was in use at a time that the store has lost.
    let is_newer = |other: &&Node| {
        let generation = other.volume(name).map_or(0, |volume| volume.stamp.generation);
        let own = claimed.map_or(0, |it| it.generation).max(found.map_or(0, |it| it.generation));
        let is_released = record.released.contains(&other.id);
        let is_lost = generation > 0 && generation == record.lost_generation && !is_released;
        let is_known = is_released
            && generation <= record.generation
            && claimed.is_none_or(|it| it.generation != generation);
        (is_lost || generation >= own.max(1)) && !is_known && !record.is_claimed_on(other.id)
    };
    let newer = nodes.find(is_newer).filter(|_| record.is_claimed_on(node.id))?;
    let (host, newer) = (node.display_name(), newer.display_name());
    Some(
        Problem::new(format!(
            "{} is in use on {host}, but {newer} has a copy that may be newer",
            name.describe()
        ))
        .about(name)
        .run(
            "choose one, as with",
            format!("skep volume release --to {newer} {}", name.argument()),
        ),
    )
}

#[cfg(test)]
mod tests {
    use skep_model::volume::{Claim, NodeVolume};

    use super::*;
    use crate::fixture;

    /// Whether node 1, which reports `found`, may not use its claimed copy 1 of generation 1. Node 2
    /// has a released copy of generation `other`, and the store has issued generation 2.
    fn has_problem(found: u64, other: u64) -> bool {
        let node = |id, stamp| {
            let mut node = fixture::node(id);
            let volume = NodeVolume { name: "data".into(), local: true, stamp, ..<_>::default() };
            node.description.volumes = Some(vec![volume]);
            node
        };
        let nodes = [
            node(1, Stamp { id: found, generation: 1 }),
            node(2, Stamp { id: 9, generation: other }),
        ];
        let (service, node_name, id) = ("db".to_owned(), String::new(), nodes[0].id);
        let claimed =
            ClaimedCopy { stamp: Stamp { id: 1, generation: 1 }, generation: 1, ..<_>::default() };
        let record = VolumeRecord::from(crate::volume_record::RecordFields {
            claims: vec![Claim { service, node: id, node_name, provisional: None }],
            copies: [(id, claimed)].into(),
            released: [nodes[1].id].into(),
            generation: 2,
            ..<_>::default()
        });
        copy_problem(&"data".into(), &record, &nodes[0], nodes.iter(), false).is_some()
    }

    #[test]
    fn a_released_copy_is_newer_only_with_a_generation_that_the_store_never_issued() {
        assert_eq!([2, 3].map(|other| has_problem(1, other)), [false, true]);
    }

    #[test]
    fn a_copy_without_the_claimed_id_may_not_be_used() {
        assert!(has_problem(0, 0));
    }
}
