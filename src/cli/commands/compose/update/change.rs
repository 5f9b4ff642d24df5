//! The update of one service, and its writes.

use skep_base::collections::BTreeSet;
use skep_model::data_name::DataName;
use skep_model::engine::service::{Service, ServiceSpec};
use skep_model::image::reference::{Reference, strip_digest};
use skep_model::label;
use skep_model::problem::Problem;
use skep_model::update_labels::UpdateLabels;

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

pub(super) struct Change {
    pub id: String,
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
        Self { id: service.id.clone(), old, new, needs, data, manifests: Manifests::new(), stage }
    }

    pub(super) fn name(&self) -> &str {
        &self.new.name
    }

    /// False for a service that only restarts with a dependency.
    pub(super) fn has_new_image(&self) -> bool {
        image_of(&self.old) != image_of(&self.new)
    }

    pub(super) fn may_have_migrated(&self) -> bool {
        // After a rollback that failed, only the label shows that another image has run.
        let has_changed =
            self.has_new_image() || !self.new.update_labels().restore_points.is_empty();
        self.stage == Stage::Started && has_changed && !self.data.is_empty()
    }

    pub(super) fn describe(&self) -> Problem {
        let digest = |spec| Some(Reference::parse(image_of(spec)).ok()?.digest()?.short());
        let [old, new] = [&self.old, &self.new].map(|spec| digest(spec).unwrap_or_default());
        let (name, tag) = (self.name(), strip_digest(image_of(&self.new)));
        Problem::new(format!("service {name}: {tag} from {old} to {new}")).about(name)
    }

    /// Gives `spec` the image of `target`, and marks the update as unfinished.
    pub(super) fn set_image(&self, spec: &mut ServiceSpec, target: &ServiceSpec) {
        copy_pin(&mut spec.task_template, &target.task_template);
        label::DEPENDENCIES_CHECKSUM.copy(&target.labels, &mut spec.labels);
        let platforms = self.old.task_template.placement.clone().unwrap_or_default().platforms;
        UpdateLabels::edit(&mut spec.labels, |it| {
            (it.previous_image, it.previous_platforms) =
                (Some(image_of(&self.old).to_owned()), platforms);
        });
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
    let written = services::edit(client, name, &mut |Service { spec, .. }| {
        let old = spec.clone();
        modify(spec);
        Ok(*spec != old)
    });
    written.map_err(failed_to("update", "service", name))
}
