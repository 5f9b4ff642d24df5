//! Plans each service: resolves its image and references, and has the daemon validate its spec.
//!
//! If a service becomes a job or stops being one, `compose up` creates it again once it has exited,
//! with its mounts but without its logs. Data in an image's `VOLUME` prevents that. `stack deploy`
//! needs a `service rm` first.

use std::collections::BTreeSet;

use serde_json::Value;
use skep_compose::diagnostic::Diagnostics;
use skep_compose::stack::Service as Wanted;
use skep_model::data_name::DataName;
use skep_model::dependency::Dependency;
use skep_model::engine::container_spec::{CONTAINER_USER, ContainerSpec};
use skep_model::engine::service::{Service, ServiceCheck, ServiceSpec};
use skep_model::error_code::ErrorCode;
use skep_model::network::PREDEFINED;
use skep_model::payload::USER_OWNER_LEVEL;
use skep_model::problem::Problem;
use skep_model::service::RestartPolicy;

use super::images::Images;
use super::payloads::PayloadPlan;
use super::update_state;
use crate::client::Client;
use crate::client::data::check_feature_level;
use crate::context::Context;
use crate::credentials::registry_auth;
use crate::deploy::cluster::Cluster;
use crate::deploy::spec::{container, image_of, mounts, stack_of};
use crate::error::{CliError, report};
use crate::images::move_own_tag;

/// What a deploy does with one service.
#[derive(Clone, Default)]
pub(crate) struct ServicePlan {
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
    /// The owner of its network, if that takes one of its ports. Only its task waits for that service.
    pub port_successor: Option<String>,
    /// The spec is written even if it is unchanged, because its last rollout failed.
    pub retry: bool,
    /// Its tag now means another image than the one that it last ran.
    pub moves_tag: bool,
    /// The deploy copies edited files to its node, so it has to restart.
    pub has_new_files: bool,
    /// Changes when its container does. Dependents with `restart: true` store it.
    pub checksum: u32,
}

impl ServicePlan {
    pub(crate) fn name(&self) -> &str {
        &self.desired.spec.name
    }

    /// The dependencies that its write waits for.
    pub(crate) fn awaited(&self) -> impl Iterator<Item = &Dependency> {
        self.desired
            .depends_on
            .iter()
            .filter(|it| Some(&it.service) != self.port_successor.as_ref())
    }

    pub(crate) fn adds_mount(&self, source: &DataName) -> bool {
        let has_mount = |spec: &ServiceSpec| mounts(spec).iter().any(|it| *source == *it.source);
        has_mount(&self.desired.spec) && !self.current.iter().any(|it| has_mount(&it.spec))
    }

    pub(crate) fn needs_write(&self) -> bool {
        self.retry || self.current.as_ref().is_none_or(|it| it.spec != self.desired.spec)
    }

    /// Whether the write does more than start or restart an existing service.
    pub(crate) fn changes_definition(&self) -> bool {
        self.changed_fields().iter().any(|it| !matches!(it.as_str(), "ForceUpdate" | "Stopped"))
    }

    /// The fields of the current spec that change. Their values may be confidential.
    pub(crate) fn changed_fields(&self) -> Vec<String> {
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

/// Whether `compose up` turns a replicated service into a job or back, which no update can do. That
/// happens when another service starts or stops waiting for its completion.
pub(crate) fn needs_replacement(old: &ServiceSpec, new: &ServiceSpec) -> bool {
    let changes = |a: &ServiceSpec, b: &ServiceSpec| {
        a.mode.replicated.is_some() && b.mode.replicated_job.is_some()
    };
    new.kind().is_compose() && (changes(old, new) || changes(new, old))
}

/// Plans the services of one deploy.
pub(crate) struct Planner<'a> {
    pub cluster: &'a Cluster,
    pub secrets: &'a PayloadPlan,
    pub configs: &'a PayloadPlan,
    pub images: Images<'a>,
    pub with_registry_auth: bool,
    /// The services whose addresses the deploy can free.
    pub releasing: Vec<&'a Service>,
    /// The names of the networks that do not have the file's addresses yet.
    pub outdated_networks: &'a [&'a str],
}

impl Planner<'_> {
    /// Leaves out a service after recording its error, and a skipped one without that.
    pub(crate) fn plan_all(
        &mut self,
        ctx: &mut Context,
        desired: &[Wanted],
        diagnostics: &mut Diagnostics,
    ) -> Result<Vec<ServicePlan>, CliError> {
        let mut plans = Vec::new();
        for service in desired.iter().cloned() {
            plans.extend(match service.is_skipped {
                true => self.plan(ctx, service, &mut Diagnostics::default()).unwrap_or(None),
                false => self.plan(ctx, service, diagnostics)?,
            });
        }
        // A skipped dependency stays as it is deployed, so its dependents must not restart.
        let watched = Vec::from_iter(
            desired.iter().filter(|it| !it.is_skipped).flat_map(|it| &it.depends_on),
        );
        for plan in plans.iter_mut().filter(|it| it.desired.is_skipped) {
            let is_watched = watched.iter().any(|it| it.restart && it.service == plan.name());
            if let Some(current) = plan.current.as_ref().filter(|_| is_watched) {
                plan.checksum = deployed_checksum(&ctx.client, &current.spec)?;
            }
        }
        Ok(plans)
    }

    /// Returns the header with the user's registry login, if the deploy sends one for the service.
    fn registry_auth(&self, desired: &Wanted) -> Result<Option<String>, CliError> {
        if !self.with_registry_auth || desired.is_skipped {
            Ok(None)
        } else if desired.spec.kind().is_compose() {
            registry_auth::header(image_of(&desired.spec))
        } else {
            registry_auth::header_to_store(image_of(&desired.spec))
        }
    }

    fn plan(
        &mut self,
        ctx: &mut Context,
        mut desired: Wanted,
        diagnostics: &mut Diagnostics,
    ) -> Result<Option<ServicePlan>, CliError> {
        check_feature_level(&ctx.client, &desired.spec)?;
        if self.cluster.feature_level < RestartPolicy::ON_INTERRUPTION_LEVEL {
            use_older_restart_default(&mut desired.spec);
        }
        if self.cluster.feature_level < USER_OWNER_LEVEL {
            use_older_file_default(&mut desired.spec);
        }
        let current = self.cluster.service(&desired.spec.name).cloned();
        if let Some(current) = &current {
            refuse_one_off(&current.spec)?;
            if stack_of(&current.spec.labels) != stack_of(&desired.spec.labels) {
                let name = &current.spec.name;
                let message =
                    format!("service {name} exists outside this stack: rename or remove one");
                desired.origin.error(diagnostics, Problem::new(message).about(name));
                return Ok(None);
            }
            keep_counters(&mut desired.spec, &current.spec);
        }
        let registry_auth = self.registry_auth(&desired)?;
        let references = container(&mut desired.spec);
        for secret in &mut references.secrets {
            self.secrets.resolve(&mut secret.secret_name, &mut secret.secret_id);
        }
        for config in &mut references.configs {
            self.configs.resolve(&mut config.config_name, &mut config.config_id);
        }
        let auth = registry_auth.as_deref();
        let client = ctx.client.with_registry_auth(auth);
        let check = |spec: &ServiceSpec, query: &str| {
            check(&client, self.cluster, spec, query, &self.releasing, self.outdated_networks)
        };
        let previous = update_state::previous(&desired, self.cluster);
        let specs = (current.as_ref().map(|it| &it.spec), previous);
        let pinned = self.images.pin(ctx, &mut desired, specs, auth, &check);
        let keep = |pinned| update_state::keep(pinned, &desired, self.cluster, (&client, &check));
        let check = match pinned.and_then(keep) {
            Ok(check) => check,
            Err(CliError::Daemon { problem, .. }) => {
                desired.origin.error(diagnostics, problem);
                return Ok(None);
            }
            Err(error) => return Err(error),
        };
        if desired.spec.kind().is_compose() && self.images.has_looked_up(image_of(&check.spec)) {
            report(move_own_tag(ctx, image_of(&check.spec)));
        }
        // Services with the same image get the same warning.
        for warning in check.warnings.iter().cloned() {
            if diagnostics.warnings.iter().all(|earlier| earlier.message != warning) {
                desired.origin.warning(diagnostics, warning);
            }
        }
        desired.spec = check.spec;
        let moves_tag = previous.is_some_and(|it| update_state::moves_tag(it, &desired));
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
            moves_tag,
            checksum,
            ..<_>::default()
        }))
    }
}

/// Until an upgrade is finalized, only `on-failure` lets a service without `restart` survive a reboot.
fn use_older_restart_default(spec: &mut ServiceSpec) {
    if let Some(policy) = spec.task_template.restart_policy.as_mut().filter(|it| it.on_interruption)
    {
        policy.on_interruption = false;
        "on-failure".clone_into(&mut policy.condition);
    }
}

/// Until an upgrade is finalized, only a copy that all users can read reaches the container's user.
fn use_older_file_default(spec: &mut ServiceSpec) {
    let ContainerSpec { secrets, configs, .. } = container(spec);
    let secrets = secrets.iter_mut().filter_map(|it| it.file.as_mut());
    let files = secrets.chain(configs.iter_mut().filter_map(|it| it.file.as_mut()));
    for file in files.filter(|file| file.uid == CONTAINER_USER) {
        "0".clone_into(&mut file.uid);
        file.mode = if file.mode & 0o100 == 0 { 0o444 } else { 0o555 };
    }
}

fn refuse_one_off(current: &ServiceSpec) -> Result<(), CliError> {
    if !current.kind().is_one_off() {
        return Ok(());
    }
    let message = format!("the one-off task {} already exists", current.name);
    Err(CliError::Coded(ErrorCode::AlreadyExists.error(message)))
}

/// Keeps the counts of forced restarts and of new containers, which no file has.
fn keep_counters(spec: &mut ServiceSpec, current: &ServiceSpec) {
    spec.task_template.force_update = current.task_template.force_update;
    if let Some(old) = &current.task_template.container_spec {
        container(spec).recreations = old.recreations;
    }
}

/// Has the daemon validate `spec` and fill in its defaults, without networks that do not exist.
fn check(
    client: &Client,
    cluster: &Cluster,
    spec: &ServiceSpec,
    query: &str,
    releasing: &[&Service],
    outdated_networks: &[&str],
) -> Result<ServiceCheck, CliError> {
    let mut request = spec.clone();
    let exists = |name: &str| PREDEFINED.contains(&name) || cluster.network(name).is_some();
    request.task_template.networks.retain(|network| {
        exists(&network.target) && !outdated_networks.contains(&&*network.target)
    });
    let mut path = format!("/skep/services/check{query}");
    if cluster.service(&spec.name).is_some_and(|it| needs_replacement(&it.spec, spec)) {
        path += if query.is_empty() { "?replace=1" } else { "&replace=1" };
    }
    if request.task_template.networks.iter().any(|it| !it.ipv4_address.is_empty()) {
        let others = releasing.iter().filter(|it| it.spec.name != spec.name);
        let ids = others.map(|it| &*it.id).collect::<Vec<_>>().join(",");
        path += &format!("{}removed={ids}", if path.contains('?') { '&' } else { '?' });
    }
    let mut check: ServiceCheck = client.post_json(&path, &request)?;
    if request.task_template.networks != spec.task_template.networks {
        let networks = &spec.task_template.networks;
        check.spec.task_template.networks.clone_from(networks);
        check
            .warnings
            .extend(networks.iter().find_map(|network| network.warning()).map(Problem::new));
    }
    Ok(check)
}

/// Covers the container without IDs, which are not known before its first deploy.
fn checksum(mut container: ContainerSpec) -> u32 {
    // Neither of these is a setting in the file.
    (container.kind, container.recreations) = Default::default();
    skep_model::migration::move_into_checksummed_labels(&mut container);
    // The daemon fills in this field, and its default changes with the cluster's feature level.
    container.allow_link_local = None;
    container.secrets.iter_mut().for_each(|it| it.secret_id.clear());
    container.configs.iter_mut().for_each(|it| it.config_id.clear());
    crc32fast::hash(&serde_json::to_vec(&container).unwrap_or_default())
}

/// The value of [`ServicePlan::checksum`] for a spec from the cluster.
pub(crate) fn deployed_checksum(client: &Client, spec: &ServiceSpec) -> Result<u32, CliError> {
    let check: ServiceCheck = client.post_json("/skep/services/check", spec)?;
    Ok(check.normalised_container.map_or(0, checksum))
}
