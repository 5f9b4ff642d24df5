//! Compares a stack with the cluster and lists the changes. Planning writes nothing.
//!
//! The plan of the services is made in four phases, each of which needs the result of the one before:
//!
//! 1. *Specs.* Each service gets its desired spec, with the IDs of its secrets and its image's digest.
//! 2. *Placement.* The manager ties the services to the nodes of their data, which changes specs.
//! 3. *Selection.* The final specs show which services are written, restarted or created again.
//! 4. *Order.* A write waits for the services that give up its ports and addresses, and for its
//!    dependencies. That depends on which services the deploy removes.
//!
//! The phases collect their findings, so that the user sees all errors at once.

pub(crate) mod addresses;
pub(crate) mod data;
mod dry_run;
pub(crate) mod events;
pub(crate) mod images;
pub(crate) mod names;
mod networks;
pub(crate) mod notes;
pub(crate) mod order;
mod owners;
pub(crate) mod payloads;
mod resources;
pub(crate) mod restarts;
pub(crate) mod services;
mod socket;
pub(crate) mod update_state;
pub(crate) mod variants;

use std::collections::BTreeSet;

use skep_compose::diagnostic::Diagnostics;
use skep_compose::stack::{Defaults, Stack};
use skep_model::data_name::DataName;
use skep_model::engine::deploy::{DeployContext, DeployPlan};
use skep_model::engine::network::NetworkCreate;
use skep_model::engine::service::{Service, ServiceSpec};
use skep_model::kind::ServiceKind;
use skep_model::problem::Problem;
use skep_model::verdict::Verdict;

use self::addresses::{AddressPlan, AddressPlanner};
use self::images::Images;
use self::networks::NetworkPlan;
use self::payloads::PayloadPlan;
use self::services::{Planner, ServicePlan, needs_replacement};
use super::cluster::Cluster;
use super::load;
use super::options::DeployOptions;
use super::removal::Removal;
use super::spec::stack_of;
use super::wait::snapshot::Snapshot;
use crate::context::Context;
use crate::error::CliError;

/// The changes of one deploy, in the order in which they are applied.
#[derive(Default)]
pub(crate) struct Plan {
    pub stack: String,
    pub defaults: Defaults,
    /// Informational messages about the changes.
    pub notes: Vec<Problem>,
    /// The services of other projects that have to share their networks.
    pub owners: Vec<ServicePlan>,
    /// The services that `--prune` removes, and those that are created again.
    pub prune: Vec<Removal>,
    pub addresses: AddressPlan,
    pub networks: Vec<NetworkCreate>,
    pub secrets: PayloadPlan,
    pub configs: PayloadPlan,
    pub data: DeployPlan,
    /// Each service follows those that it waits for.
    pub services: Vec<ServicePlan>,
    /// The data for which the file asks for a standby. `None` for `run`, or without a project's record.
    pub standby_names: Option<Vec<DataName>>,
    /// Old versions of secrets and configs that not even a rollback needs.
    pub obsolete: Vec<Removal>,
    /// The state that the plan has found, if no service or container has to change. The rollout
    /// then does not fetch it again.
    pub unchanged: Option<Snapshot>,
}

impl Plan {
    /// Prints warnings, and fails with all errors that the cluster would report.
    pub(crate) fn new(
        ctx: &mut Context,
        stack: &mut Stack,
        options: &DeployOptions,
    ) -> Result<Self, CliError> {
        let is_compose = stack.defaults == Defaults::Compose;
        let fetch = if is_compose { Cluster::fetch_with_record } else { Cluster::fetch };
        let cluster = fetch(&ctx.client, &stack.name)?;
        let first_snapshot = Snapshot::of_cluster(&ctx.client, &stack.name, &cluster)?;
        let mut diagnostics = Diagnostics::default();
        let owners = owners::resolve(&ctx.client, stack, &cluster, options, &mut diagnostics);
        let networks = networks::plan(&ctx.client, stack, &cluster, options, &mut diagnostics)?;
        check_resources(ctx, stack, &cluster, &mut diagnostics)?;
        let secrets = PayloadPlan::new(&ctx.client, "secret", &stack.secrets, &mut diagnostics)?;
        let configs = PayloadPlan::new(&ctx.client, "config", &stack.configs, &mut diagnostics)?;
        let (orphans, mut prune) = find_orphans(stack, &cluster, options.prune);
        let mut planner = Planner {
            cluster: &cluster,
            secrets: &secrets,
            configs: &configs,
            images: Images::new(stack.defaults, options),
            with_registry_auth: options.with_registry_auth,
            releasing: releasing(stack, &cluster, &prune),
            outdated_networks: &networks.outdated,
        };
        let services = planner.plan_all(ctx, &stack.services, &mut diagnostics)?;
        let mut draft = Draft { stack, cluster: &cluster, options, services, diagnostics };
        draft.complete_specs(ctx, &prune)?;

        // A registry may have taken minutes.
        let recent = (!planner.images.has_asked_registry()).then_some(first_snapshot);
        let snapshot = current_snapshot(ctx, stack, recent)?;
        let (data, mut notes) = draft.place(ctx, &orphans)?;
        let exited = draft.select(&snapshot, &mut prune);
        let mut retained: Vec<&Service> = cluster.services.iter().collect();
        retained.retain(|service| prune.iter().all(|it| it.id != service.id));
        let addresses = draft.order(ctx, &retained, &networks)?;

        let Draft { services, diagnostics, .. } = draft;
        notes.extend(services.iter().flat_map(notes::service_notes));
        if !options.prune && !options.ignore_orphans {
            notes.extend(orphans.iter().map(|orphan| notes::keeping_note(orphan, stack.defaults)));
        }

        load::report(diagnostics)?;
        notes::warn(ctx, stack, &services, exited, options)?;
        let plan = Self {
            stack: stack.name.clone(),
            defaults: stack.defaults,
            notes,
            owners,
            prune,
            addresses,
            networks: networks.create,
            secrets,
            configs,
            data,
            services,
            standby_names: standby_names(stack, &cluster),
            ..Self::default()
        };
        Ok(plan.with_obsolete(&retained, options.prune).with_snapshot(snapshot))
    }

    fn with_snapshot(mut self, snapshot: Snapshot) -> Self {
        let is_unchanged = self.owners.is_empty()
            && self.prune.is_empty()
            && self.addresses.is_empty()
            && self.data.copies.is_empty()
            && self.data.claims.is_empty()
            && !self.services.iter().any(ServicePlan::needs_write);
        self.unchanged = is_unchanged.then_some(snapshot);
        self
    }

    fn with_obsolete(mut self, retained: &[&Service], prune: bool) -> Self {
        if prune || self.services.iter().any(ServicePlan::needs_write) {
            let used = used_payloads(&self.services, retained);
            self.obsolete = [self.secrets.obsolete(&used), self.configs.obsolete(&used)].concat();
        }
        self
    }
}

/// The plan of the services while its phases run.
struct Draft<'a> {
    stack: &'a Stack,
    cluster: &'a Cluster,
    options: &'a DeployOptions,
    services: Vec<ServicePlan>,
    diagnostics: Diagnostics,
}

impl Draft<'_> {
    /// Ends the first phase. A conflict of names fails at once, because the findings of later checks
    /// would follow from it.
    fn complete_specs(&mut self, ctx: &Context, prune: &[Removal]) -> Result<(), CliError> {
        let Self { cluster, services, diagnostics, .. } = self;
        services.iter_mut().for_each(keep_job_unnamed);
        resources::check_volume_options(&ctx.client, services, cluster, diagnostics);
        let mut conflicts = Diagnostics::default();
        names::check(services, &cluster.services, prune, &mut conflicts);
        load::report(conflicts)
    }

    /// Places the services with the API socket and with their data. Also returns the notes about that.
    fn place(
        &mut self,
        ctx: &Context,
        orphans: &[Service],
    ) -> Result<(DeployPlan, Vec<Problem>), CliError> {
        let Self { stack, cluster, options, services, diagnostics } = self;
        let context = DeployContext {
            orphans: orphans.iter().map(|it| it.spec.name.clone()).collect(),
            prune: options.prune,
            external_volumes: stack.external_volumes.iter().map(|(name, _)| name.clone()).collect(),
            ..DeployContext::default()
        };
        let plan_data = |all: &[ServicePlan]| data::fetch(&ctx.client, all, &context);
        // The socket adds constraints, which the placement of the data has to respect.
        let socket_notes = socket::place(services, cluster, &plan_data, diagnostics)?;
        let data = plan_data(services)?;
        let mut notes = data::apply(&data, services, diagnostics);
        notes.extend(socket_notes);
        Ok((data, notes))
    }

    /// Decides which services restart, and adds those that are created again to `prune`. Returns a
    /// warning for each service that stays down.
    fn select(&mut self, snapshot: &Snapshot, prune: &mut Vec<Removal>) -> Vec<String> {
        let Self { stack, cluster, options, services, diagnostics } = self;
        let exited = restarts::add(services, snapshot, stack.defaults, options);
        // The services that the command does not select were needed only up to here.
        remove_skipped(services, stack, diagnostics);
        prune.extend(services.iter_mut().filter_map(|it| replace(it, cluster, diagnostics)));
        exited
    }

    /// Sorts the services. `retained` has the cluster's services that the deploy does not remove.
    fn order(
        &mut self,
        ctx: &Context,
        retained: &[&Service],
        networks: &NetworkPlan<'_>,
    ) -> Result<AddressPlan, CliError> {
        let Self { stack, cluster, options, services, diagnostics } = self;
        let holders = order::port_holders(&ctx.client, services, retained)?;
        order::check_ports(services, &holders, diagnostics);
        resources::check_standbys(&ctx.client, services, cluster, diagnostics);
        let planner = AddressPlanner {
            stack,
            cluster,
            recreated: &networks.recreated,
            may_recreate: options.change_addresses,
            no_start: options.no_start,
        };
        let addresses = planner.plan(services, retained, diagnostics);
        *services = order::sort(std::mem::take(services), diagnostics);
        Ok(addresses)
    }
}

/// The state of the stack's tasks, which their nodes confirm for a Compose project.
fn current_snapshot(
    ctx: &Context,
    stack: &Stack,
    recent: Option<Snapshot>,
) -> Result<Snapshot, CliError> {
    match (stack.defaults, recent) {
        (Defaults::Compose, Some(recent)) => recent.confirm(&ctx.client, &stack.name),
        (Defaults::Compose, None) => Snapshot::fetch_confirmed(&ctx.client, &stack.name),
        (Defaults::Swarm, Some(recent)) => Ok(recent),
        (Defaults::Swarm, None) => Snapshot::fetch(&ctx.client, &stack.name),
    }
}

fn standby_names(stack: &Stack, cluster: &Cluster) -> Option<Vec<DataName>> {
    let is_run = |kind: ServiceKind| kind.is_one_off() || kind.is_standalone();
    let deployed = stack
        .services
        .iter()
        .filter(|it| !it.is_skipped || cluster.service(&it.spec.name).is_some());
    let names = deployed.flat_map(|it| &it.standbys).map(|it| it.request.name.clone());
    let has_run = stack.services.iter().any(|it| is_run(it.spec.kind()));
    (!has_run).then(|| names.collect())
}

/// The services whose addresses the deploy can free.
fn releasing<'a>(stack: &Stack, cluster: &'a Cluster, prune: &[Removal]) -> Vec<&'a Service> {
    let can_release = |service: &&Service| match stack.defaults {
        Defaults::Compose => stack_of(&service.spec.labels) == Some(&stack.name),
        Defaults::Swarm => prune.iter().any(|it| it.id == service.id),
    };
    cluster.services.iter().filter(can_release).collect()
}

fn check_resources(
    ctx: &Context,
    stack: &Stack,
    cluster: &Cluster,
    diagnostics: &mut Diagnostics,
) -> Result<(), CliError> {
    resources::check_port_addresses(&ctx.client, stack, cluster, diagnostics)?;
    resources::check_external_volumes(&ctx.client, stack, cluster, diagnostics)?;
    if ctx.client.is_remote() {
        resources::reject_relative_binds(stack, diagnostics);
    }
    Ok(())
}

/// Any update runs a job again, so a job of an older release gets its `container_name`
/// only when its task changes.
fn keep_job_unnamed(service: &mut ServicePlan) {
    let spec = &mut service.desired.spec;
    let Some(current) = service.current.as_ref().filter(|it| it.job_status.is_some()) else {
        return;
    };
    let (old, new) = (&current.spec.task_template, &spec.task_template);
    // The placement is not final yet.
    let is_unchanged = old.container_spec == new.container_spec && old.networks == new.networks;
    if is_unchanged && current.spec.deployment.container_name.is_empty() {
        spec.deployment.container_name.clear();
    }
}

/// The stack's services that are not in the file, and the removals if `prune` is set. These include
/// the one-off tasks that have ended.
fn find_orphans(stack: &Stack, cluster: &Cluster, prune: bool) -> (Vec<Service>, Vec<Removal>) {
    let is_orphan = |Service { id, spec, .. }: &Service| {
        let is_running = || cluster.tasks.iter().any(|it| it.service_id == *id && !it.has_ended());
        let is_exempt = (spec.kind().is_one_off() && is_running())
            || (stack.defaults == Defaults::Compose && stack.inactive.contains(&spec.name));
        stack_of(&spec.labels) == Some(&stack.name)
            && stack.services.iter().all(|it| it.spec.name != spec.name)
            && !is_exempt
    };
    let orphans = cluster.services.iter().filter(|it| is_orphan(it));
    let removals =
        if prune { orphans.clone().map(Removal::of_service).collect() } else { Vec::new() };
    (orphans.filter(|it| !it.spec.kind().is_one_off()).cloned().collect(), removals)
}

/// Plans a removal and a creation in place of an update that is not possible.
fn replace(
    service: &mut ServicePlan,
    cluster: &Cluster,
    diagnostics: &mut Diagnostics,
) -> Option<Removal> {
    let old = service.current.take_if(|it| needs_replacement(&it.spec, &service.desired.spec))?;
    let mut tasks = cluster.tasks.iter().filter(|it| it.service_id == old.id);
    if tasks.any(|it| it.verdict.has_process() || it.verdict == Verdict::Lost) {
        let message = Problem::new(
            "the service still runs, and must be created again because it becomes a job or stops \
             being one",
        )
        .mention("wait for its exit, or use", "skep compose stop");
        service.desired.origin.error(diagnostics, message);
    }
    Some(Removal::of_service(&old))
}

/// Leaves out the services that are only planned, their warnings, and the waits for them.
fn remove_skipped(services: &mut Vec<ServicePlan>, stack: &Stack, diagnostics: &mut Diagnostics) {
    let removed: Vec<_> = services.extract_if(.., |service| service.desired.is_skipped).collect();
    // A one-off task has the key of its service.
    let has_key =
        |all: &[ServicePlan], key: &str| all.iter().any(|it| it.desired.origin.key == key);
    diagnostics.warnings.retain(|it| !has_key(&removed, &it.key) || has_key(services, &it.key));
    let skipped = stack.services.iter().filter(|it| it.is_skipped).map(|it| &it.spec.name);
    let skipped: BTreeSet<_> = skipped.collect();
    for service in services {
        service.desired.depends_on.retain(|it| !skipped.contains(&it.service));
    }
}

/// The IDs of the secrets and configs in any current or previous spec after the deploy.
fn used_payloads<'a>(planned: &'a [ServicePlan], retained: &[&'a Service]) -> BTreeSet<&'a str> {
    let is_changed =
        |name: &str| planned.iter().any(|it| it.name() == name && it.changes_definition());
    let mut specs: Vec<&ServiceSpec> = planned.iter().map(|it| &it.desired.spec).collect();
    for service in retained {
        specs.push(&service.spec);
        specs.extend(service.previous_spec.iter().filter(|_| !is_changed(&service.spec.name)));
    }
    let containers = specs.into_iter().flat_map(|spec| &spec.task_template.container_spec);
    let ids = containers.flat_map(|container| {
        let secrets = container.secrets.iter().map(|it| it.secret_id.as_str());
        secrets.chain(container.configs.iter().map(|it| it.config_id.as_str()))
    });
    ids.collect()
}
