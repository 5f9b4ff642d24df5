//! The protocol of a rollout: how the leader applies an update of a project, and undoes it.
//!
//! A rollout is a record in the store with a list of steps. [`advance`] is a pure function from the
//! planned store to the next [`Transition`], which the manager writes as one log entry together with
//! its changes to services. The leader performs no I/O for it: gates and hooks are fields of tasks,
//! and rounds and restores are commands to standbys. A deposed leader can therefore take no step, and
//! a new one repeats none.
//!
//! ```text
//! project    who depends on whom, who may migrate the data, and who else can write to it
//! steps      the lists of steps: forward, backward, and to a halt
//! commands   starts, aborts, rolls back and dismisses a rollout
//! advance    performs the current step, or waits for it
//! failure    decides how far a failure is undone
//! readiness  whether the tasks of a service work or have failed
//! standbys   the steps that wait for a standby
//! ```
//!
//! With `--restore-data`, a migration runs while the project is *closed*:
//!
//! 1. The services that may migrate, and all others that can write to the data, are paused. New
//!    connections to the project wait.
//! 2. The tasks that go on running, such as a database, get a gate that admits only the project.
//! 3. Each standby creates a restore point.
//! 4. The new programs start behind their own gates, and become healthy or complete.
//! 5. The project opens, and the other writers resume.
//!
//! **Invariant:** the leader restores data by itself only while `are_points_exact` holds. The entry
//! that opens the project clears that flag, and nodes lift their gates only after it has committed.

mod advance;
mod commands;
mod failure;
mod project;
mod readiness;
mod standbys;
mod steps;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use skep_base::id::TaskId;
use skep_base::time::Time;
use skep_model::deployment::FailedImage;
use skep_model::name::Name;
use skep_model::object::ObjectId;
use skep_model::project_record::Folder;
use skep_model::revision::Revision;
use skep_model::rollout::{Plan, Rollout};
use skep_model::service::ServiceSpec;
use skep_model::standby::StandbyCommand;
use skep_model::volume_move::EPOCH_SHIFT;

pub(crate) use self::advance::advance;
pub(crate) use self::commands::execute;
pub(crate) use self::failure::after_refusal;
pub(crate) use self::project::{is_intruder, must_complete};
use crate::data::Catalog;

/// What one log entry writes.
#[derive(Debug)]
pub(crate) struct Transition {
    pub rollout: Rollout,
    /// Set if the plan changes.
    pub plan: Option<Plan>,
    pub effects: Vec<Effect>,
}

/// A change of another object. A transition has at most one for each object.
#[derive(Debug)]
pub(crate) enum Effect {
    /// Updates or creates a service, with the checks of a user's command.
    PutService(Box<ServiceSpec>),
    RemoveService(Name),
    /// Changes nothing else, and so runs no job again.
    SetFailedImage(Name, Option<FailedImage>),
    Standby(StandbyCommand),
    /// Makes this the project's current revision, and its staged files the project's.
    AcceptRevision {
        revision: Revision,
        folder: Option<Folder>,
        needs_completion: bool,
    },
    FailRevision(Revision),
    /// Removes a network, a secret or a config, unless something uses it.
    RemoveIfUnused(ObjectId),
    /// Stores the payload of the revision's files beside the rollout.
    StageFiles(Vec<u8>),
}

impl Transition {
    const fn to(rollout: Rollout) -> Self {
        Self { rollout, plan: None, effects: Vec::new() }
    }

    fn with(mut self, effect: Effect) -> Self {
        self.effects.push(effect);
        self
    }
}

/// What the leader does next for a rollout.
#[derive(Debug)]
pub(crate) enum Decision {
    Commit(Box<Transition>),
    /// Until the store or a node's state changes, or until this time.
    Wait(Option<Time>),
}

impl From<Transition> for Decision {
    fn from(transition: Transition) -> Self {
        Self::Commit(Box::new(transition))
    }
}

/// What only the leader remembers about a running rollout. A new leader starts its timers again.
#[derive(Debug, Default)]
pub(crate) struct Watch {
    /// The attempt and the position of the current step, and when this leader first saw it.
    step: Option<((u64, u32), Time)>,
    /// The containers with which each service is ready, and since when.
    ready: BTreeMap<Name, (Vec<(TaskId, u32)>, Time)>,
    /// The services that have had a task on an absent node.
    outages: BTreeSet<Name>,
    /// The rollout has begun under another leader, so any node may have failed unnoticed.
    has_changed_leader: bool,
    /// How often the current step's restore has aborted.
    failed_restores: u32,
}

impl Watch {
    /// For a rollout that this leader has found in the store.
    pub(crate) fn inherited() -> Self {
        Self { has_changed_leader: true, ..Self::default() }
    }
}

/// The epoch and the index of the next log entry. It identifies a rollout, an attempt or a closure.
fn next_id(catalog: &Catalog<'_>) -> u64 {
    let epoch = catalog.store.cluster().map_or(0, |cluster| cluster.epoch);
    (epoch << EPOCH_SHIFT) | (catalog.store.index() + 1)
}
