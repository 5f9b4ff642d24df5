//! The identity of a node's copy of a volume, and the rule that decides whether a task may use it.
//!
//! A node gives each copy a random ID. The leader records that ID when a service claims the copy,
//! and issues a generation that is higher than any earlier one of that volume name. The node stores
//! both beside the data. A move, an import and a release each lead to a new generation.
//!
//! A node also reports the IDs of the copies that the user removed or replaced. That is how the
//! leader distinguishes a choice from a loss.
//!
//! The rule cannot detect an old disk image of the same generation. After a restore, an image with
//! a higher generation than the managers know counts as current too. A node with an old image that
//! cannot reach the leader restarts that image's tasks, and stops them once it reaches the leader.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use skep_base::encoding::schema::Since;

use crate::data_name::DataName;
use crate::problem::{Problem, argument};

/// Stands for the name of a node in the errors that the node returns itself.
pub const THIS_NODE: &str = "this node";

/// How many IDs of removed copies a node keeps, besides those that a claim still names. The oldest
/// is dropped first.
const REMOVED_MAX: usize = 64;

/// The identity of one copy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stamp {
    /// 0 if the node cannot store an ID.
    pub id: u64,
    /// 0 until a service claims the copy.
    pub generation: u64,
}

impl Stamp {
    /// The stamp of a copy that a move publishes. The leader and the target both compute it. Each
    /// volume of the move needs its own ID, because a node reports removals by ID alone.
    #[must_use]
    pub fn of_move(id: u64, volume: &DataName) -> Self {
        // FNV-1a.
        let mix = |hash: u64, byte: u8| (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3);
        let bytes = id.to_le_bytes().into_iter().chain(volume.as_str().bytes());
        Self { id: bytes.fold(0xcbf2_9ce4_8422_2325, mix).max(1), generation: 0 }
    }
}

/// What a claim requires of its node's copy. For a bind source without a stamp it is the default,
/// which only requires that the path exists.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClaimedCopy {
    /// The stamp that the node last reported.
    pub stamp: Stamp,
    /// The generation that the node has to store.
    pub generation: u64,
    /// Another node may take the claim while this one is off. Set only in a node's [`Claims`].
    #[serde(with = "Since::<9>")]
    pub has_standby: bool,
    /// Set only in a node's [`Claims`], for a bind source that services now use on another node: the
    /// inode number there. This node sets the copy with [`Self::stamp`] aside, unless
    /// [`Self::has_standby`] says that a switchover is about to reuse it.
    #[serde(with = "Since::<11>")]
    pub superseded_by: Option<u64>,
    /// No service writes data to this bind source. Set only in a node's [`Claims`].
    #[serde(with = "Since::<11>")]
    pub is_unwritten: bool,
    /// A sole manager sets this for its own worker while it waits for the standby's node.
    #[serde(skip)]
    pub awaits_standby: bool,
}

/// The claims on one node, by volume name or bind source.
pub type Claims = BTreeMap<DataName, ClaimedCopy>;

/// Why a node's copy is not the claimed one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Mismatch {
    Missing,
    /// The node has an older copy, or one that it cannot identify.
    Outdated,
    /// The copy has a standby, and no leader has confirmed the claim since the daemon started.
    Unconfirmed,
    /// The disk that held the data is not mounted, or an empty one has replaced it.
    OtherDisk,
    /// Another disk is mounted over the data, and its files may be older.
    Covered,
    /// The node has stopped uncleanly after a file system error, and has not reached a leader since.
    /// It may have been unable to record that the data has moved.
    AfterDiskError,
}

impl ClaimedCopy {
    /// Whether a standby may have taken the claim while the node was off. `is_from_leader` is false
    /// for a claim from the node's disk.
    #[must_use]
    pub const fn is_unconfirmed(&self, is_from_leader: bool) -> bool {
        self.has_standby && (self.awaits_standby || !is_from_leader)
    }

    /// Why a task waits for an unconfirmed claim. A takeover accepts a copy that is only unconfirmed.
    #[must_use]
    pub fn while_unconfirmed(&self, found: Option<Stamp>, removed: &[u64]) -> Mismatch {
        found.and(self.check(found, removed).err()).unwrap_or(Mismatch::Unconfirmed)
    }

    /// Whether the user has removed this copy or replaced it with `found`.
    #[must_use]
    pub fn was_removed(&self, found: Option<Stamp>, removed: &[u64]) -> bool {
        removed.contains(&self.stamp.id) && found.is_none_or(|it| it.id != self.stamp.id)
    }

    /// Checks that a task may use the node's copy `found`, or create the volume if there is none.
    ///
    /// # Errors
    /// If the task would start on empty or older data that the user has not chosen.
    pub fn check(&self, found: Option<Stamp>, removed: &[u64]) -> Result<(), Mismatch> {
        match found {
            _ if self.superseded_by.is_some() => Err(Mismatch::Outdated),
            _ if self.was_removed(found, removed) => Ok(()),
            None => Err(Mismatch::Missing),
            Some(_) if self.stamp.id == 0 => Ok(()),
            Some(it) if it.id == self.stamp.id && it.generation >= self.stamp.generation => Ok(()),
            // The claim is older than the copy, as after a restore.
            Some(it) if it.generation > self.generation => Ok(()),
            Some(_) => Err(Mismatch::Outdated),
        }
    }

    /// The stamp that the node has to store in place of `found`, if any.
    #[must_use]
    pub fn raise(&self, found: Stamp) -> Option<Stamp> {
        let is_due = (self.stamp.generation..self.generation).contains(&found.generation);
        (is_due && found.id == self.stamp.id)
            .then_some(Stamp { generation: self.generation, ..found })
    }
}

impl Mismatch {
    /// As [`Self::explain`], but recommends the standby of missing data that has one.
    #[must_use]
    pub fn explain_with(self, name: &DataName, node: &str, has_standby: bool) -> Problem {
        if self == Self::OtherDisk && has_standby {
            let promote = format!("skep volume promote {}", name.argument());
            let problem = self.explain(name, node);
            return problem.mention(". To continue from its standby instead, run", promote);
        }
        if self != Self::Missing || !has_standby {
            return self.explain(name, node);
        }
        let argument = name.argument();
        Problem::new(format!("{} is no longer on {node}", name.describe()))
            .about(name)
            .mention(
                "bring it back, for example from the volume that",
                format!("skep volume restore --into rescued {argument}"),
            )
            .mention(
                " creates. Or give up the newest writes of its whole group, and continue from its \
                 standby with",
                format!("skep volume promote {argument}"),
            )
    }

    /// The cause and the remedy, for a task's status.
    #[must_use]
    pub fn explain(self, name: &DataName, node: &str) -> Problem {
        let data = name.describe();
        let command = |verb: &str| format!("skep volume {verb} {}", name.argument());
        let offer_accept_disk = |problem: Problem, lead: &str| match node {
            THIS_NODE => problem.mention(lead, command("accept-disk")).advise(" on that node"),
            _ => problem.mention(lead, command(&format!("accept-disk --node {}", argument(node)))),
        };
        let problem = match self {
            Self::Missing if name.is_bind() => {
                Problem::new(format!("{data} is no longer on {node}"))
                    .mention(
                        "bring it back or mount its disk, import a backup with",
                        command("import"),
                    )
                    .mention(", create it there to start empty, or run", command("release"))
            }
            Self::Missing => Problem::new(format!("{data} is no longer on {node}"))
                .mention("import a backup with", command("import"))
                .mention(", or run", command("release"))
                .advise(" to use another copy or an empty one")
                .mention(". If it had driver options,", "skep volume create")
                .advise(" it with them instead"),
            Self::Unconfirmed => Problem::new(format!(
                "{name:?} has a standby that may have taken over, so {node} waits for the other \
                 nodes"
            ))
            .separated_by(". ")
            .mention("Switch them on. If they are lost, run", "skep takeover")
            .advise(" on the remaining manager"),
            Self::OtherDisk => offer_accept_disk(
                Problem::new(format!("{data} is no longer on the disk that held it on {node}"))
                    .advise("mount that disk, and list it in /etc/fstab"),
                ". To use what is there now, even if it is empty, run",
            ),
            Self::Covered => offer_accept_disk(
                Problem::new(format!(
                    "{data} is hidden by a disk that has been mounted over it on {node}"
                ))
                .advise("unmount that disk to continue with the hidden files"),
                ". To use the files on that disk, even if they are older, run",
            ),
            Self::AfterDiskError => Problem::new(format!(
                "{data} may have been rescued to another node, because {node} has stopped \
                 uncleanly after a file system error"
            ))
            .mention("connect the node to a manager, or see", "skep help recovery"),
            Self::Outdated => {
                let problem = Problem::new(format!(
                    "{data} on {node} is not the copy that was last in use, and may be older"
                ));
                let lead = "to use it anyway, run";
                match node {
                    THIS_NODE => problem
                        .mention(lead, command("release --to NODE"))
                        .advise(" with the name of that node"),
                    _ => problem.run(lead, command(&format!("release --to {node}"))),
                }
            }
        };
        problem.about(name)
    }
}

/// Adds the copy `found` of a volume to `removed`, after the user has removed or replaced it.
pub fn record_removal(removed: &mut Vec<u64>, claims: &Claims, name: &DataName, found: Stamp) {
    // A released copy was superseded, so its removal must not satisfy the claim of an older store.
    if found.id != 0 && (found.generation == 0 || claims.contains_key(name)) {
        removed.retain(|id| *id != found.id);
        removed.push(found.id);
    }
    let is_unclaimed = |id: &u64| claims.values().all(|it| it.stamp.id != *id);
    let mut surplus =
        removed.iter().filter(|id| is_unclaimed(id)).count().saturating_sub(REMOVED_MAX);
    removed.retain(|id| {
        let is_dropped = surplus > 0 && is_unclaimed(id);
        surplus -= usize::from(is_dropped);
        !is_dropped
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn stamp(id: u64, generation: u64) -> Stamp {
        Stamp { id, generation }
    }

    #[test]
    fn no_command_has_this_node_as_a_name() {
        for mismatch in
            [Mismatch::Outdated, Mismatch::OtherDisk, Mismatch::Covered, Mismatch::Missing]
        {
            let problem = mismatch.explain(&"db".into(), THIS_NODE);
            // A command may have the name with or without shell escapes.
            for name in [THIS_NODE, &argument(THIS_NODE)] {
                assert!(problem.commands().all(|command| !command.contains(name)), "{problem}");
            }
        }
    }

    #[test]
    fn only_the_claimed_copy_or_the_users_choice_passes() {
        let claimed = ClaimedCopy { stamp: stamp(7, 2), generation: 3, ..<_>::default() };
        for (found, removed, expected, raised) in [
            (Some(stamp(7, 2)), &[][..], Ok(()), Some(stamp(7, 3))),
            (Some(stamp(7, 3)), &[], Ok(()), None),
            (Some(stamp(7, 1)), &[], Err(Mismatch::Outdated), None),
            (Some(stamp(7, 1)), &[7], Err(Mismatch::Outdated), None),
            (Some(stamp(8, 2)), &[], Err(Mismatch::Outdated), None),
            (Some(stamp(8, 4)), &[], Ok(()), None),
            (Some(stamp(8, 0)), &[7], Ok(()), None),
            (Some(Stamp::default()), &[], Err(Mismatch::Outdated), None),
            (None, &[], Err(Mismatch::Missing), None),
            (None, &[8], Err(Mismatch::Missing), None),
            (None, &[7], Ok(()), None),
        ] {
            assert_eq!(claimed.check(found, removed), expected, "{found:?}, removed {removed:?}");
            assert_eq!(found.and_then(|it| claimed.raise(it)), raised, "{found:?}");
        }
    }

    #[test]
    fn removing_one_volume_of_a_move_does_not_excuse_the_loss_of_another() {
        let claimed =
            ClaimedCopy { stamp: Stamp::of_move(9, &"db".into()), generation: 2, ..<_>::default() };
        assert_eq!(
            claimed.check(None, &[Stamp::of_move(9, &"uploads".into()).id]),
            Err(Mismatch::Missing)
        );
        assert_eq!(
            claimed.stamp.id, 0x16b5_f8e4_b878_850e,
            "nodes of different releases must agree"
        );
    }

    #[test]
    fn removals_are_bounded_and_keep_the_claimed_copy() {
        let claimed = ClaimedCopy { stamp: stamp(7, 2), generation: 2, ..<_>::default() };
        let (claims, mut removed) = (Claims::from([("db".into(), claimed)]), Vec::new());
        record_removal(&mut removed, &claims, &"released".into(), stamp(5, 1));
        record_removal(&mut removed, &claims, &"db".into(), claimed.stamp);
        assert_eq!(removed, [7]);
        (100..200)
            .for_each(|id| record_removal(&mut removed, &claims, &"new".into(), stamp(id, 0)));
        assert_eq!(removed, [7].into_iter().chain(136..200).collect::<Vec<_>>());
    }
}
