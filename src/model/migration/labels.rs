//! Up to feature level 13, skep kept its own state in labels. This file moves it into fields.
//!
//! A label with an invalid value had no effect, and stays an ordinary label.

use std::net::Ipv4Addr;

use skep_base::id::NodeId;
use skep_base::time::Span;

use super::Upgrade;
use crate::compose_labels::has_compose_labels;
use crate::data_name::DataName;
use crate::deployment::{DataPlan, Deployment, FailedImage, Hook, RestoredTag};
use crate::engine;
use crate::kind::ServiceKind;
use crate::label::{self, Label, OneOff, Value};
use crate::lease::{StandbyLease, format_span, parse_span};
use crate::payload::Annotations;
use crate::project_record::RemovedService;
use crate::service::{ContainerSpec, Labels, ServiceSpec};
use crate::task::Task;

// On services, and among the service labels of tasks.
pub(super) const STANDALONE: Label<Present> = Label::new("skep.standalone");
pub(super) const AUTO_REMOVE: Label<Present> = Label::new("skep.auto-remove");
pub(super) const AWAIT_CLIENT: Label<u64> = Label::new("skep.await-client");
pub(super) const CREATE_ONLY: Label<u64> = Label::new("skep.create-only");
pub(super) const POST_START: Label<Hooks> = Label::new("skep.post_start");
pub(super) const PRE_STOP: Label<Hooks> = Label::new("skep.pre_stop");
pub(super) const DEPENDENCIES_CHECKSUM: Label<Checksum> = Label::new("skep.stack.dependencies");
pub(super) const RESERVED_ADDRESSES: Label<Vec<Ipv4Addr>> = Label::new("skep.reserved-addresses");
pub(super) const DETACHED: Label<Present> = Label::new("skep.detached");
pub(super) const NETWORK_JOINED: Label<Present> = Label::new("skep.network-joined");
pub(super) const PREFERRED_NODE: Label<NodeId> = Label::new("skep.data.node");
pub(super) const MOVES: Label<u64> = Label::new("skep.data.moves");
pub(super) const PINNED_NODE: Label<NodeId> = Label::new("skep.stack.node");
pub(super) const FAILOVER_AFTER: Label<Span> = Label::new("skep.standby.failover-after");
pub(super) const NEVER_PULLS: Label<Present> = Label::new("skep.update.disabled");

// On services and removed services.
pub(super) const FAILED_IMAGE: Label<String> = Label::new("skep.update.failed-image");
/// Digests, separated by commas.
pub(super) const FAILED_MANIFESTS: Label<String> = Label::new("skep.update.failed-manifests");

// The prefixes of lists, which had one label for each item. The label ended with the item's number.
pub(super) const DATA_BINDS: &str = "skep.data.bind.";
pub(super) const DATA_GROUP: &str = "skep.data.group.";
pub(super) const DATA_CONSTRAINTS: &str = "skep.data.constraint.";
pub(super) const STANDBY_EXCLUDED: &str = "skep.standby.exclude.";

// Only among the service labels of tasks.
pub(super) const KEEPS_IMAGE_VOLUMES: Label<bool> = Label::new("skep.keep-image-volumes");
pub(super) const FENCED: Label<StandbyLease> = Label::new("skep.standby.fenced");
pub(super) const RUN_LEASE: Label<Span> = Label::new("skep.run.lease");

// On containers. `label::CONTAINER_NAME` was also set on services.
pub(super) const EXPOSE: Label<Vec<String>> = Label::new("skep.expose");
pub(super) const RECREATED: Label<u64> = Label::new("skep.recreated");

// On removed services.
pub(super) const RESTORED: Label<RestoredTag> = Label::new("skep.restored");

// On secrets and configs.
pub(super) const VERSION_OF: Label<String> = Label::new("skep.stack.version-of");

impl Upgrade for ServiceSpec {
    fn upgrade(&mut self) {
        upgrade_container(&mut self.task.container, &mut self.labels);
        self.deployment = take_deployment(&mut self.labels);
        // A service that the managers have rebuilt from a task has the labels of that task.
        KEEPS_IMAGE_VOLUMES.remove(&mut self.labels);
        FENCED.remove(&mut self.labels);
        RUN_LEASE.remove(&mut self.labels);
    }
}

impl Upgrade for Task {
    fn upgrade(&mut self) {
        let labels = &mut self.service_labels;
        upgrade_container(&mut self.spec.container, labels);
        self.deployment = take_deployment(labels);
        self.standby_lease = take(labels, &FENCED);
        self.run_stop_after = take(labels, &RUN_LEASE);
        // Below level 7, the first replica of a stack's service kept them without a label.
        let is_first_of_stack = self.slot == 1 && label::STACK.is_set(labels);
        self.keeps_image_volumes = take(labels, &KEEPS_IMAGE_VOLUMES).unwrap_or(is_first_of_stack);
    }
}

impl Upgrade for RemovedService {
    fn upgrade(&mut self) {
        let is_standalone = take(&mut self.labels, &STANDALONE).is_some();
        self.kind = kind(&self.labels, is_standalone);
        self.restored = take(&mut self.labels, &RESTORED);
        self.failed_image = take_failed_image(&mut self.labels);
        // Each deploy takes this from the file.
        NEVER_PULLS.remove(&mut self.labels);
    }
}

impl Upgrade for Annotations {
    fn upgrade(&mut self) {
        self.version_of = take_text(&mut self.labels, &VERSION_OF);
    }
}

pub(super) fn upgrade_container(container: &mut ContainerSpec, service_labels: &mut Labels) {
    let ContainerSpec { labels, options, .. } = container;
    options.kind = kind(labels, take(service_labels, &STANDALONE).is_some());
    options.name = take_text(labels, &label::CONTAINER_NAME);
    options.expose = take(labels, &EXPOSE).unwrap_or_default();
    options.recreations = take(labels, &RECREATED).unwrap_or(0);
}

/// Services store a checksum of their dependencies' containers, from when two fields were labels.
/// This gives a container that form, so that an upgrade does not look like a change.
pub fn move_into_checksummed_labels(container: &mut engine::container_spec::ContainerSpec) {
    if !container.name.is_empty() {
        label::CONTAINER_NAME.set(&mut container.labels, &std::mem::take(&mut container.name));
    }
    if !container.expose.is_empty() {
        EXPOSE.set(&mut container.labels, std::mem::take(&mut container.expose));
    }
}

/// Docker Compose's own labels marked the kind. They stay, for the tools that read them.
pub(super) fn kind(labels: &Labels, is_standalone: bool) -> ServiceKind {
    if !has_compose_labels(labels) {
        return ServiceKind::Swarm;
    }
    let is_one_off = label::ONE_OFF.get(labels) == Some(OneOff(true));
    ServiceKind::with_compose_defaults(is_one_off, is_standalone)
}

pub(super) fn take_deployment(labels: &mut Labels) -> Deployment {
    Deployment {
        auto_remove: take(labels, &AUTO_REMOVE).is_some(),
        await_client: take(labels, &AWAIT_CLIENT),
        create_only: take(labels, &CREATE_ONLY),
        container_name: take_text(labels, &label::CONTAINER_NAME),
        post_start: take(labels, &POST_START).map_or_default(|hooks| hooks.0),
        pre_stop: take(labels, &PRE_STOP).map_or_default(|hooks| hooks.0),
        dependencies_checksum: take(labels, &DEPENDENCIES_CHECKSUM).map(|sum| sum.0),
        reserved_addresses: take(labels, &RESERVED_ADDRESSES).unwrap_or_default(),
        detached: take(labels, &DETACHED).is_some(),
        network_joined: take(labels, &NETWORK_JOINED).is_some(),
        data: DataPlan {
            binds: take_list(labels, DATA_BINDS),
            group: take_list(labels, DATA_GROUP),
            constraints: take_list(labels, DATA_CONSTRAINTS),
            preferred_node: take(labels, &PREFERRED_NODE),
            moves: take(labels, &MOVES),
        },
        pinned_node: take(labels, &PINNED_NODE),
        failover_after: take(labels, &FAILOVER_AFTER),
        standby_excluded: take_list::<DataName>(labels, STANDBY_EXCLUDED),
        never_pulls: take(labels, &NEVER_PULLS).is_some(),
        failed_image: take_failed_image(labels),
    }
}

fn take_failed_image(labels: &mut Labels) -> Option<Box<FailedImage>> {
    let image = labels.remove(FAILED_IMAGE.name)?;
    let manifests = take_text(labels, &FAILED_MANIFESTS);
    let manifests = manifests.split_terminator(',').map(str::to_owned).collect();
    Some(Box::new(FailedImage { image, manifests }))
}

pub(super) fn take<T: Value>(labels: &mut Labels, label: &Label<T>) -> Option<T> {
    let value = label.get(labels)?;
    label.remove(labels);
    Some(value)
}

fn take_text(labels: &mut Labels, label: &Label<String>) -> String {
    labels.remove(label.name).unwrap_or_default()
}

fn take_list<T: From<String>>(labels: &mut Labels, prefix: &str) -> Vec<T> {
    let mut entries = Vec::from_iter(labels.extract_if(.., |key, _| key.starts_with(prefix)));
    // The map has item 10 before item 2.
    entries.sort_by_key(|(key, _)| key.len());
    entries.into_iter().map(|(_, item)| T::from(item)).collect()
}

/// Only the presence of the label counts.
#[derive(Clone, Copy, Debug)]
pub(super) struct Present;

impl Value for Present {
    fn decode(_text: &str) -> Option<Self> {
        Some(Self)
    }

    fn encode(&self) -> String {
        "true".to_owned()
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Checksum(pub u32);

impl Value for Checksum {
    fn decode(text: &str) -> Option<Self> {
        u32::from_str_radix(text, 16).ok().map(Self)
    }

    fn encode(&self) -> String {
        format!("{:08x}", self.0)
    }
}

/// A JSON list of exec requests.
#[derive(Clone, Debug)]
pub(super) struct Hooks(pub Vec<Hook>);

impl Value for Hooks {
    fn decode(text: &str) -> Option<Self> {
        serde_json::from_str(text).ok().map(Self)
    }

    /// Release 0.10.0 compares this text with that of the file, so it has the same keys and order.
    fn encode(&self) -> String {
        let request = |Hook { cmd, env, user, working_dir, privileged }| engine::exec::ExecCreate {
            cmd,
            env,
            user,
            working_dir,
            privileged,
            ..Default::default()
        };
        let requests = Vec::from_iter(self.0.iter().cloned().map(request));
        serde_json::to_string(&requests).unwrap_or_default()
    }
}

impl Value for Span {
    fn decode(text: &str) -> Option<Self> {
        parse_span(text)
    }

    fn encode(&self) -> String {
        format_span(*self)
    }
}

impl Value for StandbyLease {
    fn decode(text: &str) -> Option<Self> {
        Some(parse_span(text).map_or(Self::Short, |stop_after| Self::Extended { stop_after }))
    }

    fn encode(&self) -> String {
        match self {
            Self::Short => "true".to_owned(),
            Self::Extended { stop_after } => format_span(*stop_after),
        }
    }
}

impl Value for RestoredTag {
    fn decode(text: &str) -> Option<Self> {
        Some(if text == "shared-tag" { Self::Shared } else { Self::Own })
    }

    fn encode(&self) -> String {
        match self {
            Self::Own => "true".to_owned(),
            Self::Shared => "shared-tag".to_owned(),
        }
    }
}
