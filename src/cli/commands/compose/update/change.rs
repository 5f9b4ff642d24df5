//! The planned update of one service.

use std::collections::BTreeSet;

use skep_model::data_name::DataName;
use skep_model::engine::service::{Service, ServiceSpec};
use skep_model::image::reference::{Reference, strip_digest};
use skep_model::problem::Problem;

use crate::deploy::plan::variants::Manifests;
use crate::deploy::spec::image_of;

/// What a change replaces. All but [`Self::Image`] belong to a revision.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Scope {
    Image,
    Definition,
    /// The service is not in the previous revision.
    Added,
    /// The service is not in the new revision.
    Dropped,
}

pub(super) struct Change {
    /// Empty if the service did not exist at the time of the plan.
    pub id: String,
    pub scope: Scope,
    /// The service stops before any other starts, because one of them needs its ports.
    pub stops_first: bool,
    pub old: ServiceSpec,
    pub new: ServiceSpec,
    /// The service's name, and those of its direct and indirect dependencies.
    pub needs: BTreeSet<String>,
    /// The volumes and bind sources that these services write to.
    pub data: BTreeSet<DataName>,
    /// Those of the new image.
    pub manifests: Manifests,
}

impl Change {
    /// A change without dependencies or data. Without `current`, it adds the service.
    pub(super) fn new(scope: Scope, current: Option<&Service>, new: &ServiceSpec) -> Self {
        Self {
            id: current.map(|service| service.id.clone()).unwrap_or_default(),
            scope,
            stops_first: false,
            old: current.map_or(new, |service| &service.spec).clone(),
            new: new.clone(),
            needs: BTreeSet::new(),
            data: BTreeSet::new(),
            manifests: Manifests::new(),
        }
    }

    pub(super) fn name(&self) -> &str {
        &self.new.name
    }

    /// False for a service that only restarts with a dependency.
    pub(super) fn has_new_image(&self) -> bool {
        self.scope == Scope::Added || image_of(&self.old) != image_of(&self.new)
    }

    pub(super) fn has_new_image_under_its_tag(&self) -> bool {
        let [old, new] = [&self.old, &self.new].map(image_of);
        old != new && strip_digest(old) == strip_digest(new)
    }

    /// Whether the leader may take the change for a migration, and so needs its standbys.
    pub(super) fn has_new_program(&self) -> bool {
        let [old, new] = [&self.old, &self.new].map(|spec| &spec.task_template.container_spec);
        self.has_new_image() || old != new
    }

    pub(super) fn describe(&self) -> Problem {
        let digest = |spec| Some(Reference::parse(image_of(spec)).ok()?.digest()?.short());
        let [old, new] = [&self.old, &self.new].map(|spec| digest(spec).unwrap_or_default());
        let (name, tag) = (self.name(), strip_digest(image_of(&self.new)));
        Problem::new(format!("service {name}: {tag} from {old} to {new}")).about(name)
    }
}
