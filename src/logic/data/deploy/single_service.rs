//! Plans the data of one service that no deploy has planned, as for `service create`.
//!
//! The service gets the same placement as in a stack, so it claims the bind sources that it writes
//! to, and is refused if it would start beside its data. The other checks of a deploy do not apply.

use skep_model::data_name::DataName;
use skep_model::engine::deploy::{DeployPlan, MountContext};
use skep_model::label;
use skep_model::service::ServiceSpec;

use super::Planner;
use super::service::Planned;
use crate::data::writes_data_to;

impl Planner<'_> {
    /// Plans the creation of a service, or an update that adds a mount. The result has one entry.
    #[must_use]
    pub fn single_service(mut self, spec: &ServiceSpec) -> DeployPlan {
        let shared_binds = label::SHARED_BINDS.get(&spec.labels) == Some(true);
        let context = MountContext { shared_binds, ..MountContext::default() };
        self.services.push(Planned::new(self.catalog, 0, spec.clone(), context));
        let mut binds = self.claimed_binds().concat();
        binds.retain(|path| should_claim(&self.services[0], path));
        self.services[0].set_binds(binds);
        let mut plan = DeployPlan::default();
        for placement in self.place_groups() {
            self.check_first_use(&placement);
            self.bring_binds(&placement, &mut plan);
        }
        // A claim replaces a stale one of the same service, which must not be dropped afterwards.
        plan.claims.sort_by_key(|claim| !claim.node_id.is_empty());
        plan.services = self.services.into_iter().map(|it| it.result.into_inner()).collect();
        plan
    }
}

/// An update leaves the existing binds as they are. The device of a volume needs no claim, because
/// the volume has one.
fn should_claim(service: &Planned<'_>, path: &DataName) -> bool {
    if let Some(old) = service.old.as_ref().filter(|old| old.mounts(path)) {
        return old.lists(path);
    }
    let sources = service.new.sources();
    writes_data_to(&service.new.task.spec, path)
        && sources.iter().any(|it| it.name == *path && it.mount.driver_options.is_empty())
}
