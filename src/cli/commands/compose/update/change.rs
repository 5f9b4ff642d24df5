//! The update of one service, and its writes.

use std::collections::BTreeSet;

use skep_model::data_name::DataName;
use skep_model::engine::service::{Service, ServiceSpec};
use skep_model::image::reference::{Reference, strip_digest};
use skep_model::problem::Problem;
use skep_model::update_labels::{RevisionStep, UpdateLabels};

use crate::client::{Client, services};
use crate::deploy::apply::failed_to;
use crate::deploy::plan::variants::Manifests;
use crate::deploy::spec::{container, image_of};
use crate::error::CliError;
use crate::images::copy_pin;
use crate::tasks::ObservedTask;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    Planned,
    /// The service is stopped for a restore point. Its new image has not run.
    Stopped,
    /// The new image may have run.
    Started,
}

/// What a change replaces. All but [`Self::Image`] belong to a revision.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Scope {
    Image,
    Definition,
    /// The service is not in the previous revision.
    Added,
    /// The service is not in the new revision, so it only stops.
    Dropped,
}

pub(super) struct Change {
    /// Empty if the service did not exist at the time of the plan.
    pub id: String,
    pub scope: Scope,
    /// The service stops before any other starts, because one of them may need its ports.
    pub stops_first: bool,
    /// An earlier attempt at a revision may have changed the data.
    pub has_migrated: bool,
    pub old: ServiceSpec,
    pub new: ServiceSpec,
    /// The service's name, and those of its direct and indirect dependencies.
    pub needs: BTreeSet<String>,
    /// The volumes and bind sources that these services write to.
    pub data: BTreeSet<DataName>,
    /// Those of the new image.
    pub manifests: Manifests,
    pub stage: Stage,
}

impl Change {
    /// Changes nothing, unless the service has an unfinished update. `tasks` is sorted by age.
    pub(super) fn new(
        service: &Service,
        tasks: &[ObservedTask],
        needs: BTreeSet<String>,
        data: BTreeSet<DataName>,
    ) -> Self {
        let (mut old, new, mut stage) =
            (service.spec.clone(), service.spec.clone(), Stage::Planned);
        if let UpdateLabels {
            previous_image: Some(image),
            previous_platforms,
            restore_points,
            ..
        } = new.update_labels()
        {
            let last = tasks
                .iter()
                .rfind(|it| it.service_id == service.id && it.status.container_status.is_some());
            let ran = last.and_then(|it| it.spec.container_spec.as_ref());
            let is_untried =
                new.stopped && restore_points.is_empty() && ran.is_some_and(|it| it.image == image);
            stage = if is_untried { Stage::Stopped } else { Stage::Started };
            container(&mut old).image = image;
            old.task_template.placement.get_or_insert_default().platforms = previous_platforms;
        }
        Self { id: service.id.clone(), needs, data, stage, ..Self::between(Scope::Image, old, new) }
    }

    /// A planned change without dependencies or data.
    pub(super) fn between(scope: Scope, old: ServiceSpec, new: ServiceSpec) -> Self {
        Self {
            id: String::new(),
            scope,
            stops_first: scope == Scope::Dropped,
            has_migrated: false,
            old,
            new,
            needs: BTreeSet::new(),
            data: BTreeSet::new(),
            manifests: Manifests::new(),
            stage: Stage::Planned,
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

    /// Whether the service runs something else than before. Another command or variable can migrate
    /// data as another image can.
    pub(super) fn has_new_program(&self) -> bool {
        let [old, new] = [&self.old, &self.new].map(|spec| &spec.task_template.container_spec);
        self.has_new_image() || (self.scope == Scope::Definition && old != new)
    }

    pub(super) fn may_have_migrated(&self) -> bool {
        // After a rollback that failed, only the label shows that another image has run.
        let has_changed =
            self.has_new_program() || !self.new.update_labels().restore_points.is_empty();
        self.has_migrated || (self.stage == Stage::Started && has_changed && !self.data.is_empty())
    }

    pub(super) fn describe(&self) -> Problem {
        let digest = |spec| Some(Reference::parse(image_of(spec)).ok()?.digest()?.short());
        let [old, new] = [&self.old, &self.new].map(|spec| digest(spec).unwrap_or_default());
        let (name, tag) = (self.name(), strip_digest(image_of(&self.new)));
        Problem::new(format!("service {name}: {tag} from {old} to {new}")).about(name)
    }

    /// Gives `spec` the image or the definition of `target`, and marks the update as unfinished.
    pub(super) fn apply(&self, spec: &mut ServiceSpec, target: &ServiceSpec) {
        if self.scope == Scope::Image {
            copy_pin(&mut spec.task_template, &target.task_template);
            let checksum = &mut spec.deployment.dependencies_checksum;
            *checksum = target.deployment.dependencies_checksum.or(*checksum);
        } else {
            self.set_definition(spec, target);
        }
        let platforms = self.old.task_template.placement.clone().unwrap_or_default().platforms;
        UpdateLabels::edit(&mut spec.labels, |it| {
            (it.previous_image, it.previous_platforms) =
                (Some(image_of(&self.old).to_owned()), platforms);
        });
    }

    fn set_definition(&self, spec: &mut ServiceSpec, target: &ServiceSpec) {
        let (state, restarts) = (spec.update_labels(), spec.task_template.force_update);
        // A failover may have lost the result of an earlier attempt's migration.
        let repeats_migration = self.has_migrated && self.stage == Stage::Started;
        // A restart would run a scheduled job outside its schedule.
        let must_restart = target.schedule.is_empty()
            && (target.task_template.force_update > restarts
                || repeats_migration
                || spec.deployment.dependencies_checksum
                    != target.deployment.dependencies_checksum);
        spec.clone_from(target);
        spec.task_template.force_update = restarts.wrapping_add(must_restart.into());
        let earlier = state.revision_step.unwrap_or_default();
        UpdateLabels::edit(&mut spec.labels, |it| {
            it.revision_step = Some(RevisionStep {
                is_added: earlier.is_added || self.scope == Scope::Added,
                is_dropped: self.scope == Scope::Dropped,
                has_migrated: self.may_have_migrated(),
                restores_data: self.has_migrated && earlier.restores_data,
            });
            it.restore_points =
                if self.has_migrated { state.restore_points } else { <_>::default() };
        });
    }

    /// Applies `modify` to the service, and creates an added one that does not exist yet.
    pub(super) fn write(
        &self,
        client: &Client,
        modify: &dyn Fn(&mut ServiceSpec),
    ) -> Result<(), CliError> {
        match write_if_changed(client, self.name(), modify) {
            Err(error) if error.is_not_found() && self.scope == Scope::Added => {
                let mut spec = self.new.clone();
                modify(&mut spec);
                client.post("/services/create", &spec).map(drop)
            }
            result => result,
        }
    }
}

/// Changes only the service's record of its update.
pub(super) fn edit_labels(
    client: &Client,
    name: &str,
    change: &dyn Fn(&mut UpdateLabels),
) -> Result<(), CliError> {
    edit(client, name, &|spec| UpdateLabels::edit(&mut spec.labels, change))
}

/// Applies `modify` to the service's newest spec, and writes the result if it differs.
pub(super) fn edit(
    client: &Client,
    name: &str,
    modify: &dyn Fn(&mut ServiceSpec),
) -> Result<(), CliError> {
    write_if_changed(client, name, modify).map_err(failed_to("update", "service", name))
}

fn write_if_changed(
    client: &Client,
    name: &str,
    modify: &dyn Fn(&mut ServiceSpec),
) -> Result<(), CliError> {
    services::edit(client, name, &mut |Service { spec, .. }| {
        let old = spec.clone();
        modify(spec);
        Ok(*spec != old)
    })
}
