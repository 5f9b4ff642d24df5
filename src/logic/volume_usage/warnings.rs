//! Warnings about the data of a service that is being created or updated.

use std::collections::BTreeSet;

use skep_model::data_name::DataName;
use skep_model::host_path::may_hold_data;
use skep_model::label;
use skep_model::problem::Problem;
use skep_model::protocol::delivery::clean_path;
use skep_model::service::{Mode, Mount, MountKind, OnDisconnect, ServiceSpec, UpdateOrder};
use skep_model::volume::Claim;

use super::image_path;
use crate::data::exclusive_volume;
use crate::view::View;

/// The warning for a spec whose start-first order has no effect, because its tasks are exclusive
/// or have a volume.
#[must_use]
pub fn start_first_warning(view: &View, spec: &ServiceSpec) -> Option<Problem> {
    let starts_first =
        spec.update.iter().chain(&spec.rollback).any(|it| it.order == UpdateOrder::StartFirst);
    if !starts_first || spec.mode == (Mode::Replicated { replicas: 0 }) {
        return None;
    }
    if spec.task.on_disconnect == OnDisconnect::Stop {
        return Some(
            Problem::new(format!(
                "service {} uses stop-first instead of start-first, because on-disconnect is \
                 stop, so two of its tasks must not run at once. If that is safe, set \
                 on-disconnect to keep.",
                spec.name
            ))
            .about(&spec.name),
        );
    }
    let Some(volume) = exclusive_volume(&spec.task, spec.mode) else {
        let (service, path) = (&spec.name, kept_image_path(view, spec)?);
        return Some(
            Problem::new(format!(
                "service {service} uses stop-first instead of start-first, because two tasks \
                 would write to its image's VOLUME {path} at once. If that data is not needed, \
                 mount a tmpfs there."
            ))
            .about(service),
        );
    };
    Some(
        Problem::new(format!(
            "service {} uses stop-first instead of start-first, because two tasks would write to \
             volume {volume:?} at once. If that is safe, add volume-shareable to the mount (with \
             Docker's CLI: volume-label=skep.shareable=true).",
            spec.name
        ))
        .about(&spec.name)
        .about(volume),
    )
}

/// A path of the image for which the service has claimed a volume, and which no mount replaces.
fn kept_image_path(view: &View, spec: &ServiceSpec) -> Option<String> {
    let is_own = |claim: &Claim| claim.service == spec.name.as_str();
    let claimed = view.volumes.iter().filter(|(_, record)| record.claims.iter().any(is_own));
    let mounts = &spec.task.container.mounts;
    claimed
        .map(|(name, _)| image_path(view, name))
        .find(|path| !path.is_empty() && mounts.iter().all(|it| clean_path(&it.target) != *path))
}

/// The warning for the writable binds that a spec adds, if nothing keeps its tasks with their data.
#[must_use]
pub fn unclaimed_bind_warning(
    current: Option<&ServiceSpec>,
    spec: &ServiceSpec,
) -> Option<Problem> {
    let written = |spec: &ServiceSpec| -> BTreeSet<DataName> {
        let mounts = spec.task.container.mounts.iter().filter(|mount| !mount.read_only);
        let binds = mounts.filter(|mount| !matches!(mount.kind, MountKind::Volume { .. }));
        binds.filter_map(Mount::host_path).filter(|path| may_hold_data(path.as_str())).collect()
    };
    let (known, claimed) =
        (current.map(written).unwrap_or_default(), spec.deployment.data.binds.clone());
    let mut paths = Vec::from_iter(written(spec));
    paths.retain(|path| !known.contains(path) && !claimed.contains(path));
    let can_move = !spec.mode.is_global() && spec.task.placement.constraints.is_empty();
    let is_shared = label::SHARED_BINDS.get(&spec.labels) == Some(true);
    (can_move && !is_shared && !paths.is_empty()).then(|| {
        Problem::new(format!(
            "service {} writes to {} on whichever node runs it, and leaves that data behind when \
             it moves",
            spec.name,
            DataName::join(&paths, " and ")
        ))
        .about(&spec.name)
        .about_all(&paths)
        .advise("use a named volume, or add a constraint")
    })
}
