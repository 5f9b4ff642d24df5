//! What the holder has reported with the copy's last round: its [counters](super::super::rounds::counters),
//! and whether it was shutting down.

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use skep_base::encoding::wire::Kind;
use skep_base::error_chain;
use skep_base::id::NodeId;
use skep_base::time::Wall;
use skep_model::data_name::DataName;
use skep_model::standby::older_source;
use skep_model::standby::{FailureKind, Round};
use skep_os::disk::state_file;

use super::{Members, Replica};
use crate::PassError;
use crate::rounds::Tree;
use crate::rounds::counters::{Counts, Origin};

pub(super) const FILE: &str = "origin";
const VERSION: u16 = 1;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct StoredOrigin {
    holder: Option<NodeId>,
    /// The generation and the counter of each member.
    members: BTreeMap<DataName, (u64, u64)>,
    /// When the holder ran its last round before a shutdown, unless it has begun one since.
    shutdown: Option<Wall>,
}

fn count_of(counts: &Counts, name: &DataName) -> u64 {
    counts.get(Tree::key(name).as_bytes()).copied().unwrap_or(0)
}

impl Replica {
    /// When the holder shut down, if the copy has all its writes up to then.
    pub fn holder_shutdown(&self) -> Option<Wall> {
        self.read_origin().shutdown
    }

    /// Refuses a round from a disk that is older than this copy, unless the user has chosen that disk.
    /// The choice has raised the generation. Returns whether the round replaces newer files.
    pub(super) fn check_origin(
        &self,
        round: &Round,
        members: &Members,
        counts: Option<&Counts>,
    ) -> Result<bool, PassError> {
        let stored = self.read_origin();
        // The holder is running again, and its services may write.
        self.replace_origin(&stored, &StoredOrigin { shutdown: None, ..stored.clone() })?;
        let is_comparable = stored.holder == Some(round.holder) && self.newest().is_some();
        let Some(counts) = counts.filter(|_| is_comparable) else { return Ok(false) };
        let (mut older, mut is_chosen) = (Vec::new(), false);
        for (name, member) in members.iter().filter(|it| it.1.stamp.id != 0) {
            match stored.members.get(name).filter(|it| count_of(counts, name) < it.1) {
                Some((generation, _)) if member.stamp.generation > *generation => is_chosen = true,
                Some(_) => older.push(name),
                None => {}
            }
        }
        if older.is_empty() {
            return Ok(is_chosen);
        }
        let older = Vec::from_iter(older.into_iter().cloned());
        let problem = older_source(&self.state.name, &round.holder.to_string(), &older);
        Err(PassError::FailedWith(FailureKind::OlderSource, problem))
    }

    /// Records a round that the state has committed.
    pub(super) fn store_origin(&self, round: &Round, origin: &Origin) -> Result<(), PassError> {
        let members = self.state.members.iter().map(|(name, member)| {
            (name.clone(), (member.stamp.generation, count_of(&origin.counts, name)))
        });
        let new = StoredOrigin {
            holder: Some(round.holder),
            members: members.collect(),
            shutdown: origin.is_last.then_some(round.started),
        };
        self.replace_origin(&self.read_origin(), &new)
    }

    fn read_origin(&self) -> StoredOrigin {
        let stored = state_file::read(&self.origin_path(), Kind::ROUND_ORIGIN, VERSION);
        let stored =
            stored.inspect_err(|error| log_chain!(warn, *error, "a standby has lost its counters"));
        stored.ok().flatten().unwrap_or_default()
    }

    fn replace_origin(&self, old: &StoredOrigin, new: &StoredOrigin) -> Result<(), PassError> {
        if old == new {
            return Ok(());
        }
        state_file::write(&self.origin_path(), Kind::ROUND_ORIGIN, VERSION, new)
            .map_err(|error| PassError::of_disk(error.is_full(), error_chain::format(&error)))
    }

    fn origin_path(&self) -> PathBuf {
        self.directory.join(FILE)
    }
}

#[cfg(test)]
mod tests {
    use skep_base::encoding::wire;
    use skep_base::hex;

    use super::*;

    #[test]
    fn formats_are_stable() {
        let hex = |bytes: Vec<u8>| hex::encode(&bytes);
        let counts = Counts::from([(Tree::key(&"data".into()).into_bytes(), 300)]);
        let members = [("data".into(), (2, 300))].into();
        let stored =
            StoredOrigin { holder: Some(NodeId::new(2)), members, shutdown: Some(Wall(9)) };
        let lines = [
            wire::encode(Kind::ROUND_COUNTERS, VERSION, &counts, 99).unwrap(),
            wire::encode(Kind::ROUND_ORIGIN, VERSION, &stored, 99).unwrap(),
            postcard::to_vec(&Some(Origin { counts, is_last: true })).unwrap(),
        ];
        expect_test::expect_file!["../../../tests/data/wire/round-counters-1.txt"]
            .assert_eq(&String::from_iter(lines.map(|it| hex(it) + "\n")));
    }
}
