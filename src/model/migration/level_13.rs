//! Writes values in the form of feature level 13, for a cluster that may still have nodes of release
//! 0.10.0 or return to it. The release after 0.11.0 deletes this file.
//!
//! A value is written in that form only if it reads back unchanged. Otherwise it needs level 14. An
//! example is a service with a user's label that release 0.10.0 would take for its own state.
//!
//! The `skep` command and its daemon may differ by a release too. The newer one then converts the JSON
//! of requests and responses with [`upgrade_json`] and [`downgrade_json`].

use std::fmt::Display;
use std::mem::take;

use serde::de::DeserializeOwned;
use serde::{Serialize, Serializer};
use serde_json::Value as Json;
use skep_base::encoding::schema::{self, Target};

use super::labels::{self, Checksum, Hooks, Present};
use super::messages::{self, HELD, HOLDS};
use super::{TYPED_STATE_LEVEL, Upgrade};
use crate::deployment::{DataPlan, Deployment, FailedImage};
use crate::engine::deployment as json;
use crate::label::{self, Label, Value};
use crate::payload::Annotations;
use crate::problem::Problem;
use crate::project_record::RemovedService;
use crate::service::{ContainerSpec, Labels, ServiceSpec, UpdateStatus};
use crate::status::Condition;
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
        put_failed_image(&mut self.labels, self.failed_image.take());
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
        never_pulls,
        failed_image,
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
    put_flag(to, &labels::NEVER_PULLS, never_pulls);
    put_failed_image(to, failed_image);
}

fn put_failed_image(to: &mut Labels, failed: Option<Box<FailedImage>>) {
    if let Some(failed) = failed {
        put_text(to, &labels::FAILED_IMAGE, &failed.image);
        put_text(to, &labels::FAILED_MANIFESTS, &failed.manifests.join(","));
    }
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

/// The labels with the commands and variables of hooks. A read-only client must not see their values.
pub const CONFIDENTIAL_LABELS: [&str; 2] = [labels::POST_START.name, labels::PRE_STOP.name];

type Object = serde_json::Map<String, Json>;

/// Converts the JSON that a program of level 13 has sent. Returns `None` if nothing changes.
#[must_use]
pub fn upgrade_json(text: &[u8]) -> Option<Vec<u8>> {
    convert_json(text, &|object| {
        convert_specs(object, upgrade_json_container);
        upgrade_object(object);
        upgrade_statuses(object);
        convert_source(object, "gateway", "client");
    })
}

/// Converts JSON for a program of level 13. Returns `None` if nothing changes.
#[must_use]
pub fn downgrade_json(text: &[u8]) -> Option<Vec<u8>> {
    convert_json(text, &|object| {
        convert_specs(object, downgrade_json_container);
        downgrade_object(object);
        convert_source(object, "client", "gateway");
    })
}

fn convert_json(text: &[u8], convert: &dyn Fn(&mut Object)) -> Option<Vec<u8>> {
    let original: Json = serde_json::from_slice(text).ok()?;
    let mut converted = original.clone();
    visit_objects(&mut converted, convert);
    if converted == original { None } else { serde_json::to_vec(&converted).ok() }
}

/// Visits an object before those inside it.
fn visit_objects(value: &mut Json, visit: &dyn Fn(&mut Object)) {
    match value {
        Json::Array(items) => items.iter_mut().for_each(|item| visit_objects(item, visit)),
        Json::Object(object) => {
            visit(object);
            object.values_mut().for_each(|field| visit_objects(field, visit));
        }
        _ => {}
    }
}

/// Converts the container of a service spec, of a task, or of the check of a spec.
fn convert_specs(object: &mut Object, convert: fn(&mut Object, &mut Labels)) {
    let mut labels: Labels = field(object, "Labels");
    if let Some(container) = child(object, &["TaskTemplate", "ContainerSpec"]) {
        convert(container, &mut labels);
        object.insert("Labels".to_owned(), Json::from_iter(labels));
    }
    // A task's JSON lacks the labels of its service.
    if let Some(container) = child(object, &["Spec", "ContainerSpec"]) {
        convert(container, &mut Labels::new());
    }
    let mut labels = child(object, &["Spec"]).map_or_default(|spec| field(spec, "Labels"));
    if let Some(container) = child(object, &["NormalisedContainer"]) {
        convert(container, &mut labels);
    }
}

fn upgrade_json_container(object: &mut Object, service_labels: &mut Labels) {
    let mut container = ContainerSpec { labels: field(object, "Labels"), ..Default::default() };
    let service_kind = labels::kind(service_labels, labels::STANDALONE.is_set(service_labels));
    labels::upgrade_container(&mut container, service_labels);
    // The container of a removed service has only an image.
    if object.keys().all(|key| key == "Image") {
        container.options.kind = service_kind;
    }
    set_field(object, "Labels", &container.labels);
    set_field(object, "Kind", &container.options.kind);
    set_field(object, "Name", &container.options.name);
    set_field(object, "Expose", &container.options.expose);
    set_field(object, "Recreations", &container.options.recreations);
}

fn downgrade_json_container(object: &mut Object, service_labels: &mut Labels) {
    let mut container = ContainerSpec { labels: field(object, "Labels"), ..Default::default() };
    container.options.kind = take_field(object, "Kind");
    container.options.name = take_field(object, "Name");
    container.options.expose = take_field(object, "Expose");
    container.options.recreations = take_field(object, "Recreations");
    downgrade_container(&mut container, service_labels);
    set_field(object, "Labels", &container.labels);
}

/// Converts a service spec, the spec of a secret or config, or the plan of a deploy.
fn upgrade_object(object: &mut Object) {
    let mut labels: Labels = field(object, "Labels");
    if child(object, &["TaskTemplate"]).is_some() {
        let mut deployment = json::Deployment::from(labels::take_deployment(&mut labels));
        deployment.restored = labels::take(&mut labels, &labels::RESTORED);
        set_field(object, "Deployment", &deployment);
        object.insert("Labels".to_owned(), Json::from_iter(labels));
    } else if let Some(first) = labels.remove(labels::VERSION_OF.name) {
        set_field(object, "VersionOf", &first);
        object.insert("Labels".to_owned(), Json::from_iter(labels));
    } else if is_service_plan(object) {
        let data = labels::take_deployment(&mut take_field(object, "Labels")).data;
        set_field(object, "Data", &json::DataPlan::from(data));
    }
}

fn downgrade_object(object: &mut Object) {
    let mut labels: Labels = field(object, "Labels");
    if child(object, &["TaskTemplate"]).is_some() {
        let mut deployment: json::Deployment = take_field(object, "Deployment");
        put(&mut labels, &labels::RESTORED, deployment.restored.take());
        put_deployment(&mut labels, deployment.try_into().unwrap_or_default());
    } else if object.contains_key("VersionOf") && object.contains_key("Labels") {
        put_text(&mut labels, &labels::VERSION_OF, &take_field::<String>(object, "VersionOf"));
    } else if is_service_plan(object) {
        let data = take_field::<json::DataPlan>(object, "Data").try_into().unwrap_or_default();
        put_deployment(&mut labels, Deployment { data, ..Deployment::default() });
    } else {
        return;
    }
    object.insert("Labels".to_owned(), Json::from_iter(labels));
}

/// An ingress port without `Source` has the gateway's address at level 13, and the client's at level
/// 14. Spells out the default of the sender, and omits that of the receiver.
fn convert_source(port: &mut Object, sender_default: &str, receiver_default: &str) {
    let has_source = port.get("TargetPort").is_some_and(Json::is_number)
        && field::<String>(port, "PublishMode") != "host"
        && field::<String>(port, "ProxyProtocol").is_empty();
    if !has_source {
        return;
    }
    let source: String = take_field(port, "Source");
    let source = if source.is_empty() { sender_default } else { &source };
    if source != receiver_default {
        port.insert("Source".to_owned(), source.into());
    }
}

/// Whether the object is a [`crate::engine::deploy::ServiceDataPlan`].
fn is_service_plan(object: &Object) -> bool {
    object.get("WrittenData").is_some_and(Json::is_array)
}

/// Adds the fields that level 13 has only as messages. A response of level 14 keeps those messages.
fn upgrade_statuses(object: &mut Object) {
    if let Some(object) = child(object, &["UpdateStatus"]) {
        let (state, message) = (field(object, "State"), field(object, "Message"));
        let mut status = UpdateStatus { state, message, ..UpdateStatus::default() };
        status.upgrade();
        set_field(object, "Held", &status.hold.is_some());
        set_field(object, "FailedTaskID", &status.failed_task.map(|task| task.to_string()));
    }
    let is_task = object.contains_key("DesiredState");
    if let Some(object) = child(object, &["Status"]) {
        let message: String = field(object, "Message");
        if is_task {
            let (state, err) =
                (field(object, "State"), Problem::new(field::<String>(object, "Err")));
            // The API appends the progress to the message of a pull.
            let pull = Condition::AwaitsImage.message();
            let message = if message.starts_with(pull) { pull.to_owned() } else { message };
            let condition = messages::condition(state, &message, &err);
            set_field(object, "Condition", &condition.map_or_default(|it| it.kind()));
        } else {
            set_field(object, "OutboundOnly", &message.starts_with("outbound-only"));
        }
    }
    if object.contains_key("Purpose") {
        set_field(object, "Refused", &(field::<String>(object, "Error") == "connection refused"));
    }
    // Each of these warnings begins with `service NAME`.
    let warnings: Vec<String> = field(object, "ServiceWarnings");
    let names = warnings.iter().map(|text| text.split([' ', ':']).nth(1).unwrap_or_default());
    set_field(object, "WarnedServices", &Vec::from_iter(names));
}

fn child<'a>(object: &'a mut Object, path: &[&str]) -> Option<&'a mut Object> {
    path.iter().try_fold(object, |object, key| object.get_mut(*key)?.as_object_mut())
}

fn field<T: DeserializeOwned + Default>(object: &Object, key: &str) -> T {
    object.get(key).and_then(|value| T::deserialize(value).ok()).unwrap_or_default()
}

fn take_field<T: DeserializeOwned + Default>(object: &mut Object, key: &str) -> T {
    let value = field(object, key);
    object.remove(key);
    value
}

/// The API omits a default value.
fn set_field<T: Serialize + Default + PartialEq>(object: &mut Object, key: &str, value: &T) {
    if *value == T::default() {
        object.remove(key);
    } else {
        object.insert(key.to_owned(), serde_json::to_value(value).unwrap_or_default());
    }
}
