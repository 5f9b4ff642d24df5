//! Decides which images a node removes: superseded ones always, and others under disk pressure.
//!
//! **Invariant:** a plan never contains an image that a task of the node needs, that the current
//! or previous spec of a service is known to refer to, or that was loaded and may be the last copy.
//!
//! A loaded image is a spare copy if a reachable node has it with the same platforms and tags. The
//! node that loaded it keeps it, and among equal copies the node with the greatest ID. An image
//! that arrived in the last 10 minutes and has not run yet stays, unless it was pulled and a write
//! would otherwise fail.

pub mod cluster;
#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use skep_base::id::ServiceId;
use skep_base::units::human_size_3;
use skep_model::image::collection::{DiskSpace, ImageUses, LocalImage};
use skep_model::image::digest::Digest;
use skep_model::problem::Problem;
use skep_model::task::Task;

/// Collection starts when less than a tenth of the disk, or this many bytes if that is less, is
/// free beyond the reserve. It stops at twice that.
const HEADROOM_BYTES_MAX: u64 = 2 << 30;

/// An image that arrived within this time is probably about to be deployed.
const GRACE: Duration = Duration::from_secs(600);

/// How long an update may take to start the images that it has pulled.
const REQUEST_GRACE: Duration = Duration::from_secs(24 * 3600);

/// How a node's tasks use an image. A later variant takes precedence.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum TaskUse {
    /// Only older tasks in the history, which never start again.
    History,
    /// It is one of the last two images that a service ran on this node.
    Recent,
    /// A task runs it, or may start or restart from it.
    Active,
}

/// Why an image is not removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kept {
    InUse,
    Referenced,
    LastCopy,
    New,
    /// Only a manager knows whether the image is needed.
    NoManager,
    /// Its removal would free nothing, or too little for the write that waits.
    Useless,
}

/// The inputs of [`plan`].
#[derive(Clone, Copy, Debug)]
pub struct Situation<'a> {
    pub disk: DiskSpace,
    /// The size of a write that would use the reserve, if one waits.
    pub blocked_write: Option<u64>,
    pub images: &'a [LocalImage],
    pub task_uses: &'a BTreeMap<Digest, TaskUse>,
    /// `None` if no manager responded.
    pub cluster_uses: Option<&'a ImageUses>,
}

/// What to remove.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// Image IDs, least recently used first. Sizes are estimates, so the caller removes these in
    /// order until `target` bytes are free.
    pub remove: Vec<Digest>,
    pub target: u64,
    /// The number of the other images, by reason.
    pub kept: BTreeMap<Kept, usize>,
}

impl Kept {
    /// Follows a number of images in the log.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::InUse => "in use",
            Self::Referenced => "for the current or previous spec of a service",
            Self::LastCopy => "loaded and possibly the last copy",
            Self::New => "added in the last 10 minutes",
            Self::NoManager => "because no manager responded",
            Self::Useless => "whose removal would not free enough",
        }
    }
}

fn headroom(disk: DiskSpace) -> u64 {
    (disk.total / 10).min(HEADROOM_BYTES_MAX)
}

/// Whether the disk is above the high-water mark.
#[must_use]
pub fn is_under_pressure(disk: DiskSpace) -> bool {
    disk.free < disk.reserve.saturating_add(headroom(disk))
}

/// The warning for `info` and the log, if the disk is under pressure.
#[must_use]
pub fn warning(disk: DiskSpace) -> Option<Problem> {
    is_under_pressure(disk).then(|| {
        Problem::new(format!(
            "low disk space: the data root has {} free, and pulls and loads fail at the reserve \
             of {}",
            human_size_3(disk.free),
            human_size_3(disk.reserve)
        ))
        .separated_by("; ")
        .run("see", "skep system df")
    })
}

/// Classifies the images of a node's tasks. `tasks` has each task with the ID of its image.
#[must_use]
pub fn task_uses(tasks: &[(Task, Digest)]) -> BTreeMap<Digest, TaskUse> {
    let mut newest_first: Vec<_> = tasks.iter().collect();
    newest_first.sort_by_key(|(task, _)| Reverse(task.meta.created));
    let mut recent: BTreeMap<ServiceId, BTreeSet<Digest>> = BTreeMap::new();
    let mut uses = BTreeMap::new();
    for (task, image) in newest_first {
        let (state, recent) = (task.status.state, recent.entry(task.service).or_default());
        if recent.len() < 2 {
            recent.insert(*image);
        }
        let task_use = if !state.is_terminal() || task.may_start(&task.status) {
            TaskUse::Active
        } else if recent.contains(image) {
            TaskUse::Recent
        } else {
            TaskUse::History
        };
        let strongest = uses.entry(*image).or_insert(task_use);
        *strongest = task_use.max(*strongest);
    }
    uses
}

/// The pulled images without a tag that a later image of their repository has replaced on this node.
/// The node removes those that a manager does not report as referenced.
#[must_use]
pub fn superseded<'a>(
    images: &'a [LocalImage],
    task_uses: &BTreeMap<Digest, TaskUse>,
) -> Vec<&'a LocalImage> {
    let is_superseded = |image: &&LocalImage| {
        let is_kept = image.names.loaded
            || !image.names.tags.is_empty()
            || image.is_pinned
            || (image.is_requested && image.idle < REQUEST_GRACE)
            || task_uses.get(&image.names.id) >= Some(&TaskUse::Recent);
        let replaces = |it: &LocalImage| {
            it.idle < image.idle && !it.repositories.is_disjoint(&image.repositories)
        };
        !is_kept && images.iter().any(replaces)
    };
    images.iter().filter(is_superseded).collect()
}

/// Chooses the images to remove under disk pressure.
#[must_use]
pub fn plan(situation: &Situation<'_>) -> Plan {
    let Situation { disk, blocked_write, images, .. } = *situation;
    let required = disk.reserve.saturating_add(blocked_write.unwrap_or(0));
    let mut plan = Plan { target: required.saturating_add(2 * headroom(disk)), ..Plan::default() };
    if disk.free >= required && !is_under_pressure(disk) {
        return plan;
    }
    let (mut candidates, mut kept_layers) = (Vec::new(), BTreeSet::new());
    for image in images {
        if let Some(reason) = reason_to_keep(image, situation) {
            *plan.kept.entry(reason).or_default() += 1;
            kept_layers.extend(image.layers.iter().map(|(layer, _)| *layer));
        } else {
            candidates.push(image);
        }
    }
    let count = candidates.len();
    candidates.retain(|image| image.layers.iter().any(|(layer, _)| !kept_layers.contains(layer)));
    let layers = candidates.iter().flat_map(|image| image.layers.iter().copied());
    let freed: BTreeMap<_, _> = layers.filter(|(layer, _)| !kept_layers.contains(layer)).collect();
    if freed.into_values().fold(disk.free, u64::saturating_add) >= required {
        candidates.sort_by_key(|image| Reverse(image.idle));
        plan.remove = candidates.iter().map(|image| image.names.id).collect();
    }
    if count > plan.remove.len() {
        plan.kept.insert(Kept::Useless, count - plan.remove.len());
    }
    plan
}

fn reason_to_keep(image: &LocalImage, situation: &Situation<'_>) -> Option<Kept> {
    let (id, loaded) = (&image.names.id, image.names.loaded);
    let task_use = situation.task_uses.get(id).copied();
    let is_blocked = situation.blocked_write.is_some();
    if image.is_pinned || task_use == Some(TaskUse::Active) {
        return Some(Kept::InUse);
    }
    match situation.cluster_uses {
        Some(uses) if uses.referenced.contains(id) => return Some(Kept::Referenced),
        Some(uses) if loaded && !uses.copied.contains(id) => return Some(Kept::LastCopy),
        // The image may be a standby copy for failover, so it goes only if a write depends on it.
        None if loaded || task_use == Some(TaskUse::Recent) || !is_blocked => {
            return Some(Kept::NoManager);
        }
        Some(_) | None => {}
    }
    let is_new = task_use.is_none() && image.idle < GRACE;
    (is_new && (loaded || !is_blocked)).then_some(Kept::New)
}
