//! `network_mode: container:NAME` across projects.
//!
//! The member joins the container's service as with `service:NAME`. The member's deploy makes that
//! owner shareable, and the deploys of the owner's project keep it so.

use skep_compose::diagnostic::Diagnostics;
use skep_compose::stack::{CONTAINER_PREFIX, Service as Wanted, Stack};
use skep_compose::translate::share_network;
use skep_model::engine::container::ContainerInspect;
use skep_model::engine::service::{Service, ServiceSpec};
use skep_model::label;
use skep_model::problem::Problem;
use skep_model::service::sharing::{SERVICE_PREFIX, SHAREABLE};

use super::services::ServicePlan;
use crate::client::{Client, container_path};
use crate::deploy::cluster::Cluster;
use crate::deploy::options::DeployOptions;
use crate::deploy::spec::{container, network_mode, stack_of};

/// Sets the network modes that depend on other projects. Returns the updates of their owners.
pub(crate) fn resolve(
    client: &Client,
    stack: &mut Stack,
    cluster: &Cluster,
    options: &DeployOptions,
    diagnostics: &mut Diagnostics,
) -> Vec<ServicePlan> {
    let mut updates: Vec<ServicePlan> = Vec::new();
    for service in &mut stack.services {
        keep_shareable(service, cluster, diagnostics);
        let Wanted { spec, origin, is_skipped, .. } = service;
        let Some(name) = network_mode(spec).strip_prefix(CONTAINER_PREFIX) else { continue };
        let mut mode =
            cluster.service(&spec.name).map_or("", |it| network_mode(&it.spec)).to_owned();
        match (!*is_skipped).then(|| find(client, cluster, &stack.name, name)) {
            None => {}
            Some(Err(cause)) => origin.error(
                diagnostics,
                cause.prefixed(format!("cannot join the network of container {name:?}: ")),
            ),
            Some(Ok(owner)) => {
                mode = format!("{SERVICE_PREFIX}{}", owner.spec.name);
                let is_kept = options.keep_definitions && cluster.service(&spec.name).is_some();
                if !is_kept
                    && network_mode(&owner.spec) != SHAREABLE
                    && updates.iter().all(|it| it.name() != owner.spec.name)
                {
                    let mut update = ServicePlan { current: Some(owner.clone()), ..<_>::default() };
                    update.desired.spec = owner.spec.clone();
                    // No client attaches to the restarted container.
                    update.desired.spec.deployment.await_client = None;
                    share(&mut update.desired.spec);
                    updates.push(update);
                }
            }
        }
        container(spec).network_mode = mode;
    }
    updates
}

/// The service that owns the network of the container `name`.
fn find<'a>(
    client: &Client,
    cluster: &'a Cluster,
    stack: &str,
    name: &str,
) -> Result<&'a Service, Problem> {
    let missing = || {
        Problem::new("it does not exist")
            .mention("check the name with", "skep ps")
            .advise(", or start it first")
    };
    let container: ContainerInspect = match client.get(&container_path(name, "json")) {
        Err(error) if error.is_not_found() => return Err(missing()),
        found => found.map_err(|error| error.problem())?,
    };
    let id = label::SERVICE_ID.get(&container.config.labels);
    let mut owner = cluster
        .services
        .iter()
        .find(|service| Some(service.id.as_str()) == id)
        .ok_or_else(missing)?;
    let joined = network_mode(&owner.spec).strip_prefix(SERVICE_PREFIX);
    if let Some(name) = joined {
        owner =
            cluster.service(name).ok_or("the owner of its network is gone: start that first")?;
    }
    let cause = match stack_of(&owner.spec.labels) {
        Some(own) if own == stack => "that network belongs to this project: write service:NAME",
        _ if network_mode(&owner.spec) == SHAREABLE => return Ok(owner),
        None => {
            return Err(Problem::new("it belongs to no project")
                .mention("start it with", "skep run")
                .advise(" or from a Compose file"));
        }
        _ if !can_own(&owner.spec)
            || matches!(&*container.host_config.network_mode, "host" | "none") =>
        {
            "start it with one replica, without --rm, and on a network other than host and none"
        }
        _ if !container.state.running || owner.is_held() => "it is not running: start it first",
        Some(_) => return Ok(owner),
    };
    Err(cause.into())
}

fn keep_shareable(service: &mut Wanted, cluster: &Cluster, diagnostics: &mut Diagnostics) {
    let Wanted { spec, origin, is_skipped, .. } = service;
    let member = cluster.services.iter().map(|it| &it.spec).find(|it| {
        network_mode(it).strip_prefix(SERVICE_PREFIX) == Some(&spec.name)
            && stack_of(&it.labels) != stack_of(&spec.labels)
    });
    let was_joined =
        cluster.service(&spec.name).is_some_and(|it| it.spec.deployment.network_joined);
    if can_own(spec) && (was_joined || member.is_some()) {
        share(spec);
    } else if let Some(member) = member.filter(|_| !*is_skipped && network_mode(spec) != SHAREABLE)
    {
        let message = format!(
            "service {} joins the network of this one, which so needs one replica and its own \
             network: remove that service first",
            member.name
        );
        origin.error(diagnostics, message);
    }
}

/// Whether a service that shares no network yet can become an owner.
fn can_own(spec: &ServiceSpec) -> bool {
    network_mode(spec).is_empty()
        && spec.mode.replicated.as_ref().is_some_and(|it| it.replicas <= Some(1))
        && spec.task_template.networks.iter().all(|it| !matches!(&*it.target, "host" | "none"))
}

fn share(spec: &mut ServiceSpec) {
    share_network(spec);
    spec.deployment.network_joined = true;
}
