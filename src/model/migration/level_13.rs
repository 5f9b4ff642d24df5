//! Writes values in the form of feature level 13, for a cluster that may still have nodes of release
//! 0.10.0 or return to it. The release after 0.11.0 deletes this file.
//!
//! A value is written in that form only if it reads back unchanged. Otherwise it needs level 14. An
//! example is a service with a user's label that release 0.10.0 would take for its own state.

use std::fmt::Display;
use std::mem::take;

use serde::Serializer;
use skep_base::encoding::schema::{self, Target};

use super::labels::{self, Checksum, Hooks, Present};
use super::messages::{HELD, HOLDS};
use super::{TYPED_STATE_LEVEL, Upgrade};
use crate::deployment::{DataPlan, Deployment};
use crate::label::{self, Label, Value};
use crate::payload::Annotations;
use crate::problem::Problem;
use crate::project_record::RemovedService;
use crate::service::{ContainerSpec, Labels, ServiceSpec, UpdateStatus};
use crate::task::{Task, TaskStatus};

/// The inverse of [`Upgrade`].
pub(super) trait Downgrade: Upgrade + Clone + PartialEq {
    /// The value is written for level 13 even if it then reads back differently.
    const MAY_LOSE_DETAIL: bool = false;

    /// Moves the content of the fields of level 14 to where level 13 has it.
    fn downgrade(&mut self);
}

/// Serializes `value` with `write`, which writes the fields as they are.
pub(super) fn serialize<T: Downgrade, S: Serializer>(
    value: &T,
    serializer: S,
    write: impl FnOnce(&T, S) -> Result<S::Ok, S::Error>,
) -> Result<S::Ok, S::Error> {
    let reader_level = match schema::target() {
        Target::Discarded => return serializer.serialize_unit(),
        Target::Level { level, .. } if level >= TYPED_STATE_LEVEL => {
            return write(value, serializer);
        }
        Target::Level { reader_level, .. } => reader_level,
    };
    let mut old_form = value.clone();
    old_form.downgrade();
    let mut read_back = old_form.clone();
    read_back.upgrade();
    let reads_fields = reader_level >= TYPED_STATE_LEVEL;
    let is_exact = read_back == *value;
    let needs_fields = if reads_fields {
        old_form != *value || !is_exact
    } else {
        !is_exact && !T::MAY_LOSE_DETAIL
    };
    if needs_fields {
        schema::require(TYPED_STATE_LEVEL);
    } else if !is_exact {
        schema::mark_lossy();
    }
    write(&old_form, serializer)
}

impl Downgrade for ServiceSpec {
    fn downgrade(&mut self) {
        downgrade_container(&mut self.task.container, &mut self.labels);
        put_deployment(&mut self.labels, take(&mut self.deployment));
    }
}

impl Downgrade for Task {
    fn downgrade(&mut self) {
        let service_labels = &mut self.service_labels;
        downgrade_container(&mut self.spec.container, service_labels);
        put_deployment(service_labels, take(&mut self.deployment));
        put(service_labels, &labels::FENCED, self.standby_lease.take());
        put(service_labels, &labels::RUN_LEASE, self.run_stop_after.take());
        let keeps_image_volumes = take(&mut self.keeps_image_volumes);
        if keeps_image_volumes || label::STACK.is_set(service_labels) {
            labels::KEEPS_IMAGE_VOLUMES.set(service_labels, keeps_image_volumes);
        }
    }
}

impl Downgrade for RemovedService {
    fn downgrade(&mut self) {
        put_flag(&mut self.labels, &labels::STANDALONE, take(&mut self.kind).is_standalone());
        put(&mut self.labels, &labels::RESTORED, self.restored.take());
    }
}

impl Downgrade for Annotations {
    fn downgrade(&mut self) {
        put_text(&mut self.labels, &labels::VERSION_OF, &take(&mut self.version_of));
    }
}

impl Downgrade for UpdateStatus {
    fn downgrade(&mut self) {
        // The message already names the task.
        self.failed_task = None;
        if let Some(hold) = self.hold.take() {
            let known = HOLDS.into_iter().find(|(known, _)| *known == hold);
            let text = known.map_or_else(|| hold.to_string(), |(_, text)| text.to_owned());
            self.message = format!("{HELD}{text}");
        }
    }
}

impl Downgrade for TaskStatus {
    /// An error that the leader has truncated may no longer name the data for which the task waits.
    const MAY_LOSE_DETAIL: bool = true;

    /// The message and the error of each condition are still those of release 0.10.0.
    fn downgrade(&mut self) {
        self.condition = None;
    }
}

/// Level 13 has the text of a problem too, and uses the fields only if they give that text.
pub(super) fn text_beside_fields(problem: &Problem) -> String {
    if schema::current_level() < TYPED_STATE_LEVEL { problem.to_string() } else { String::new() }
}

fn downgrade_container(container: &mut ContainerSpec, service_labels: &mut Labels) {
    let ContainerSpec { labels: own_labels, options, .. } = container;
    put_flag(service_labels, &labels::STANDALONE, take(&mut options.kind).is_standalone());
    put_text(own_labels, &label::CONTAINER_NAME, &take(&mut options.name));
    if !options.expose.is_empty() {
        labels::EXPOSE.set(own_labels, take(&mut options.expose));
    }
    if options.recreations != 0 {
        labels::RECREATED.set(own_labels, take(&mut options.recreations));
    }
}

fn put_deployment(to: &mut Labels, deployment: Deployment) {
    let Deployment {
        auto_remove,
        await_client,
        create_only,
        container_name,
        post_start,
        pre_stop,
        dependencies_checksum,
        reserved_addresses,
        detached,
        network_joined,
        data: DataPlan { binds, group, constraints, preferred_node, moves },
        pinned_node,
        failover_after,
        standby_excluded,
    } = deployment;
    put_flag(to, &labels::AUTO_REMOVE, auto_remove);
    put(to, &labels::AWAIT_CLIENT, await_client);
    put(to, &labels::CREATE_ONLY, create_only);
    put_text(to, &label::CONTAINER_NAME, &container_name);
    for (label, hooks) in [(labels::POST_START, post_start), (labels::PRE_STOP, pre_stop)] {
        if !hooks.is_empty() {
            label.set(to, Hooks(hooks));
        }
    }
    put(to, &labels::DEPENDENCIES_CHECKSUM, dependencies_checksum.map(Checksum));
    if !reserved_addresses.is_empty() {
        labels::RESERVED_ADDRESSES.set(to, reserved_addresses);
    }
    put_flag(to, &labels::DETACHED, detached);
    put_flag(to, &labels::NETWORK_JOINED, network_joined);
    put_list(to, labels::DATA_BINDS, &binds);
    put_list(to, labels::DATA_GROUP, &group);
    put_list(to, labels::DATA_CONSTRAINTS, &constraints);
    put(to, &labels::PREFERRED_NODE, preferred_node);
    put(to, &labels::MOVES, moves);
    put(to, &labels::PINNED_NODE, pinned_node);
    put(to, &labels::FAILOVER_AFTER, failover_after);
    put_list(to, labels::STANDBY_EXCLUDED, &standby_excluded);
}

fn put<T: Value>(labels: &mut Labels, label: &Label<T>, value: Option<T>) {
    if let Some(value) = value {
        label.set(labels, value);
    }
}

fn put_flag(labels: &mut Labels, label: &Label<Present>, is_set: bool) {
    put(labels, label, is_set.then_some(Present));
}

fn put_text(labels: &mut Labels, label: &Label<String>, text: &str) {
    if !text.is_empty() {
        label.set(labels, text);
    }
}

fn put_list(labels: &mut Labels, prefix: &str, items: &[impl Display]) {
    for (number, item) in items.iter().enumerate() {
        labels.insert(format!("{prefix}{number}"), item.to_string());
    }
}
