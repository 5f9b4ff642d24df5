//! Releases volume claims at the user's request.

use super::Manager;
use super::command::Asked;
use super::io::CommandError;
use crate::base::id::RequestId;
use crate::base::time::Now;
use crate::model::object::ObjectId;
use crate::model::volume::RESOURCE_KIND;

impl Manager {
    pub(super) fn release_volume(&mut self, now: Now, request: RequestId, name: &str) -> Asked {
        let resource = self.lead.planned.resource_named(RESOURCE_KIND, name);
        let resource = resource
            .ok_or_else(|| CommandError::NotFound(format!("no node holds volume {name:?}")))?;
        self.remove(now, request, ObjectId::Resource(resource.id), resource.meta.version)
    }
}
