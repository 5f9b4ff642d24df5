//! Plans each service: resolves its image and references, and has the daemon validate its spec.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use super::cluster::{Cluster, stack_of};
use super::payloads::PayloadPlan;
use crate::cli::CliError;
use crate::cli::client::Client;
use crate::cli::client::query::strip_digest;
use crate::cli::context::Context;
use crate::cli::credentials::registry_auth;
use crate::cli::service::image::{self, Lookup};
use crate::compose::diagnostic::Diagnostics;
use crate::compose::stack::{ResolveImage, Service as Wanted};
use crate::model::engine::container_spec::{ContainerSpec, Mount};
use crate::model::engine::service::{Service, ServiceCheck, ServiceSpec};
use crate::model::engine::task::TaskSpec;
use crate::model::network::PREDEFINED;

/// What a deploy does with one service.
#[derive(Clone, Default)]
pub(super) struct ServicePlan {
    /// The service from the file. Its spec has all defaults, so it compares with the current one.
    pub desired: Wanted,
    pub current: Option<Service>,
    /// The IDs of the nodes that satisfy its constraints.
    pub eligible_nodes: Vec<String>,
    /// The paths that its image declares as `VOLUME`, if it is new or its image or mounts change.
    pub image_volumes: Vec<String>,
    /// The `X-Registry-Auth` value for its image.
    pub registry_auth: Option<String>,
    /// Services that must be written first, because they give up a port that this one takes.
    pub port_predecessors: BTreeSet<String>,
    /// The spec is written even if it is unchanged, because its last rollout failed.
    pub retry: bool,
    /// Changes when its container does. Dependents with `restart: true` store it.
    pub checksum: u32,
}

impl ServicePlan {
    pub(super) fn name(&self) -> &str {
        &self.desired.spec.name
    }

    /// Whether the constraints in the file admit the node with this ID.
    pub(super) fn admits(&self, node: &str) -> bool {
        self.eligible_nodes.iter().any(|it| it == node)
    }

    pub(super) fn needs_write(&self) -> bool {
        self.retry || self.current.as_ref().is_none_or(|it| it.spec != self.desired.spec)
    }

    /// The fields of the current spec that change. Their values may be confidential.
    pub(super) fn changed_fields(&self) -> Vec<String> {
        let json = |spec: &ServiceSpec| serde_json::to_value(spec).unwrap_or_default();
        let mut fields = Vec::new();
        if let Some(current) = &self.current {
            collect_differences(&json(&current.spec), &json(&self.desired.spec), &mut fields);
        }
        fields
    }
}

fn collect_differences(old: &Value, new: &Value, fields: &mut Vec<String>) {
    let keys = [old, new].into_iter().filter_map(Value::as_object).flat_map(|it| it.keys());
    for key in keys.collect::<BTreeSet<_>>() {
        match key.as_str() {
            _ if old[key] == new[key] => {}
            "TaskTemplate" | "ContainerSpec" => collect_differences(&old[key], &new[key], fields),
            _ => fields.push(key.clone()),
        }
    }
}

/// The container of a spec that is being built.
pub(super) fn container(spec: &mut ServiceSpec) -> &mut ContainerSpec {
    spec.task_template.container_spec.get_or_insert_default()
}

pub(super) fn mounts(spec: &ServiceSpec) -> &[Mount] {
    spec.task_template.container_spec.as_ref().map_or(&[], |container| &container.mounts)
}

pub(super) fn image_of(spec: &ServiceSpec) -> &str {
    spec.task_template.container_spec.as_ref().map_or("", |container| &container.image)
}

/// Plans the services of one deploy.
pub(super) struct Planner<'a> {
    pub cluster: &'a Cluster,
    pub secrets: &'a PayloadPlan,
    pub configs: &'a PayloadPlan,
    /// The value of `--resolve-image`.
    pub resolve_image: Option<ResolveImage>,
    pub with_registry_auth: bool,
    /// The result of each registry lookup, so that an image is looked up once.
    pub lookups: BTreeMap<String, (TaskSpec, Lookup)>,
}

impl Planner<'_> {
    /// Returns `None` after recording an error.
    pub(super) fn plan(
        &mut self,
        ctx: &mut Context,
        mut desired: Wanted,
        diagnostics: &mut Diagnostics,
    ) -> Result<Option<ServicePlan>, CliError> {
        let current = self.cluster.service(&desired.spec.name).cloned();
        if let Some(current) = &current {
            if stack_of(&current.spec.labels) != stack_of(&desired.spec.labels) {
                let name = &current.spec.name;
                let message =
                    format!("service {name} exists outside this stack: rename or remove one");
                desired.origin.error(diagnostics, message);
                return Ok(None);
            }
            desired.spec.task_template.force_update = current.spec.task_template.force_update;
        }
        let registry_auth = match self.with_registry_auth {
            true => registry_auth::header(image_of(&desired.spec))?,
            false => None,
        };
        let lookup =
            self.pin_image(ctx, &mut desired, current.as_ref(), registry_auth.as_deref())?;
        let references = container(&mut desired.spec);
        for secret in &mut references.secrets {
            self.secrets.resolve(&mut secret.secret_name, &mut secret.secret_id);
        }
        for config in &mut references.configs {
            self.configs.resolve(&mut config.config_name, &mut config.config_id);
        }
        let check = match self.check(
            &ctx.client.with_registry_auth(registry_auth.as_deref()),
            &desired.spec,
            lookup,
        ) {
            Ok(check) => check,
            Err(CliError::Daemon { message, .. }) => {
                let cause = message.split_once(" desc = ").map_or(&*message, |(_, cause)| cause);
                desired.origin.error(diagnostics, cause);
                return Ok(None);
            }
            Err(error) => return Err(error),
        };
        // Services with the same image get the same warning.
        for warning in check.warnings {
            if diagnostics.warnings.iter().all(|earlier| earlier.message != warning) {
                desired.origin.warning(diagnostics, warning);
            }
        }
        desired.spec = check.spec;
        // A daemon that predates this field responds with a normalised spec.
        let normalised = check.normalised_container;
        let checksum = checksum(normalised.unwrap_or_else(|| container(&mut desired.spec).clone()));
        let eligible_nodes = check.nodes;
        Ok(Some(ServicePlan {
            desired,
            current,
            eligible_nodes,
            image_volumes: check.image_volumes,
            registry_auth,
            checksum,
            ..<_>::default()
        }))
    }

    fn pin_image(
        &mut self,
        ctx: &mut Context,
        desired: &mut Wanted,
        current: Option<&Service>,
        auth: Option<&str>,
    ) -> Result<Lookup, CliError> {
        let policy = self.resolve_image.or(desired.resolve_image).unwrap_or(ResolveImage::Always);
        let lookup = image::pin(ctx, &mut desired.spec.task_template, false, auth)?;
        let name = image_of(&desired.spec).to_owned();
        let template = &mut desired.spec.task_template;
        let is_same = |it: &&Service| {
            [image_of(&it.spec), strip_digest(image_of(&it.spec))].contains(&&*name)
        };
        if let Some(current) = current.filter(is_same).filter(|_| policy != ResolveImage::Always) {
            image::copy_pin(template, &current.spec.task_template);
            return Ok(lookup);
        }
        if policy == ResolveImage::Never {
            return Ok(lookup);
        }
        if let Some((pinned, lookup)) = self.lookups.get(&name) {
            image::copy_pin(template, pinned);
            return Ok(*lookup);
        }
        let lookup = image::pin(ctx, template, true, auth)?;
        self.lookups.insert(name, (template.clone(), lookup));
        Ok(lookup)
    }

    /// Has the daemon validate `spec` and fill in its defaults, without networks that do not exist.
    fn check(
        &self,
        client: &Client,
        spec: &ServiceSpec,
        lookup: Lookup,
    ) -> Result<ServiceCheck, CliError> {
        let mut request = spec.clone();
        let exists =
            |name: &str| PREDEFINED.contains(&name) || self.cluster.network(name).is_some();
        request.task_template.networks.retain(|network| exists(&network.target));
        let path = format!("/skep/services/check{}", lookup.parameter('?'));
        let mut check: ServiceCheck = client.post_json(&path, &request)?;
        if request.task_template.networks != spec.task_template.networks {
            let networks = &spec.task_template.networks;
            check.spec.task_template.networks.clone_from(networks);
            check.warnings.extend(networks.iter().find_map(|network| network.warning()));
        }
        Ok(check)
    }
}

/// Covers the container without IDs, which are not known before its first deploy.
fn checksum(mut container: ContainerSpec) -> u32 {
    container.secrets.iter_mut().for_each(|it| it.secret_id.clear());
    container.configs.iter_mut().for_each(|it| it.config_id.clear());
    crc32fast::hash(&serde_json::to_vec(&container).unwrap_or_default())
}
