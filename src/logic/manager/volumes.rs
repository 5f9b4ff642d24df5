//! Drops volume claims: at the user's request, and when a node has deleted the volume.

use super::Manager;
use super::command::Asked;
use super::io::CommandError;
use crate::base::id::RequestId;
use crate::base::time::Now;
use crate::logic::orchestrator::{self, Draft};
use crate::model::entry::Change;
use crate::model::object::Object;

impl Manager {
    pub(super) fn release_volume(&mut self, now: Now, request: RequestId, name: &str) -> Asked {
        let lead = &self.lead;
        let mut draft = Draft::new(&lead.planned, &lead.nodes, &mut self.rng, now)
            .with_deferred(&lead.deferred_descriptions);
        orchestrator::release_volume(&mut draft, name, |node| lead.failover.is_down(node))
            .map_err(CommandError::Conflict)?;
        let changes = draft.into_changes();
        self.write_asked(now, request, Vec::new(), changes)?;
        Ok(None)
    }

    /// The changes that drop the claims which these new node descriptions make obsolete.
    pub(super) fn obsolete_claims(&mut self, now: Now, described: &[Change]) -> Vec<Change> {
        let mut draft = Draft::new(&self.lead.planned, &self.lead.nodes, &mut self.rng, now);
        for change in described {
            if let Change::Put(Object::Node(node)) = change {
                orchestrator::drop_obsolete_claims(&mut draft, node);
            }
        }
        draft.into_changes()
    }
}
