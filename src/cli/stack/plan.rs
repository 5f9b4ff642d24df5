//! Compares a stack with the cluster and lists the changes. Planning writes nothing.

use std::collections::{BTreeMap, BTreeSet};

use super::cluster::{Cluster, stack_of};
use super::payloads::PayloadPlan;
use super::progress::{self, Snapshot};
use super::remove::Removal;
use super::services::{Planner, ServicePlan, image_of};
use super::{data, load, order, resources};
use crate::cli::CliError;
use crate::cli::args::stack::Deploy;
use crate::cli::client::data::inspect;
use crate::cli::context::Context;
use crate::cli::credentials::registry_auth;
use crate::compose::diagnostic::Diagnostics;
use crate::compose::stack::Stack;
use crate::model::engine::network::NetworkCreate;
use crate::model::engine::service::{Service, ServiceSpec};
use crate::model::engine::volume::BindClaim;

/// The service label with a checksum of the dependencies that have `restart: true`. It makes the
/// restart due until the service is written, even if the deploy is interrupted.
const LABEL_DEPENDENCIES: &str = "skep.stack.dependencies";

/// The changes of one deploy, in the order in which they are applied.
pub(super) struct Plan {
    pub stack: String,
    /// Informational messages about the changes.
    pub notes: Vec<String>,
    /// The services that `--prune` removes.
    pub prune: Vec<Removal>,
    pub networks: Vec<NetworkCreate>,
    pub secrets: PayloadPlan,
    pub configs: PayloadPlan,
    pub claims: Vec<BindClaim>,
    /// Each service follows those that it waits for.
    pub services: Vec<ServicePlan>,
    /// Old versions of secrets and configs that not even a rollback needs.
    pub obsolete: Vec<Removal>,
}

impl Plan {
    /// Prints warnings, and fails with all errors that the cluster would report.
    pub(super) fn new(ctx: &mut Context, stack: Stack, args: &Deploy) -> Result<Self, CliError> {
        let mut cluster = Cluster::fetch(&ctx.client, &stack.name)?;
        let mut diagnostics = Diagnostics::default();
        let networks = resources::plan_networks(&stack, &cluster, &mut diagnostics);
        resources::check_external_volumes(&ctx.client, &stack, &cluster, &mut diagnostics)?;
        if ctx.client.is_remote() {
            resources::reject_relative_binds(&stack, &mut diagnostics);
        } else {
            resources::check_bind_sources(&stack, &cluster, &mut diagnostics);
        }
        let secrets = PayloadPlan::new(&ctx.client, "secret", &stack.secrets, &mut diagnostics)?;
        let configs = PayloadPlan::new(&ctx.client, "config", &stack.configs, &mut diagnostics)?;
        let in_file: BTreeSet<String> =
            stack.services.iter().map(|it| it.spec.name.clone()).collect();
        let is_orphan = |it: &Service| {
            stack_of(&it.spec.labels) == Some(&stack.name) && !in_file.contains(&it.spec.name)
        };
        let mut planner = Planner {
            cluster: &cluster,
            secrets: &secrets,
            configs: &configs,
            resolve_image: args.resolve_image,
            with_registry_auth: args.with_registry_auth,
            lookups: BTreeMap::new(),
        };
        let mut services = Vec::new();
        for desired in stack.services {
            services.extend(planner.plan(ctx, desired, &mut diagnostics)?);
        }
        let external = stack.external_volumes.into_iter().map(|(name, _)| name).collect();
        let orphans: Vec<_> = cluster.services.iter().filter(|it| is_orphan(it)).cloned().collect();
        data::mark_image_volumes(&services, &mut cluster);
        let names = data::names_to_inspect(&services, &orphans, &cluster);
        cluster.statuses = inspect(&ctx.client, &cluster.nodes, &names, false);
        let input = data::Input {
            cluster: &cluster,
            orphans: &orphans,
            prune: args.prune,
            external: &external,
        };
        let data::DataPlan { claims, mut notes } =
            data::plan(&mut services, input, &mut diagnostics);
        let (pruned, retained): (Vec<&Service>, Vec<&Service>) =
            cluster.services.iter().partition(|it| args.prune && is_orphan(it));
        order::check_ports(&mut services, &retained, &mut diagnostics);
        let mut services = order::sort(services, &mut diagnostics);
        load::report(diagnostics)?;
        if args.with_registry_auth && services.iter().all(|it| it.registry_auth.is_none()) {
            // Warns that there is no login, with one image as the example.
            let images = services.iter().map(|it| image_of(&it.desired.spec));
            let image = images.max_by_key(|image| image.matches('/').count());
            registry_auth::requested_header(ctx, image.unwrap_or_default())?;
        }
        add_restarts(&mut services, &Snapshot::fetch(&ctx.client, &stack.name)?);
        notes.extend(orphans.iter().filter(|_| !args.prune).map(keeping_note));
        let mut obsolete = Vec::new();
        if args.prune || services.iter().any(ServicePlan::needs_write) {
            let used = used_payloads(&services, &retained);
            obsolete = [secrets.obsolete(&used), configs.obsolete(&used)].concat();
        }
        let prune = pruned.into_iter().map(Removal::of_service).collect();
        Ok(Self {
            stack: stack.name,
            notes,
            prune,
            networks,
            secrets,
            configs,
            claims,
            services,
            obsolete,
        })
    }

    /// The output of `--dry-run`.
    pub(super) fn describe(&self) -> Vec<String> {
        let remove = |it: &Removal| format!("Would remove {} {}", it.kind, it.name);
        let mut lines: Vec<String> = self.prune.iter().map(remove).collect();
        lines.extend(self.networks.iter().map(|it| format!("Would create network {}", it.name)));
        for PayloadPlan { kind, create, relabel, .. } in [&self.secrets, &self.configs] {
            lines.extend(create.iter().map(|it| format!("Would create {kind} {}", it.name)));
            lines.extend(
                relabel.iter().map(|it| format!("Would update {kind} {}: Labels", it.spec.name)),
            );
        }
        for service in &self.services {
            let (name, fields) = (service.name(), service.changed_fields());
            lines.push(match service.current {
                None => format!("Would create service {name}"),
                Some(_) if service.retry => format!("Would retry service {name}"),
                Some(_) if fields.is_empty() => format!("Service {name} is up to date"),
                Some(_) => format!("Would update service {name}: {}", fields.join(", ")),
            });
        }
        lines.extend(self.obsolete.iter().map(remove));
        lines
    }
}

fn keeping_note(orphan: &Service) -> String {
    format!("Keeping service {}, which is not in the file: --prune removes it", orphan.spec.name)
}

/// Restarts services for reasons other than their own spec: a failed rollout, or a changed
/// dependency with `restart: true`.
fn add_restarts(services: &mut [ServicePlan], snapshot: &Snapshot) {
    let checksums: BTreeMap<String, u32> =
        services.iter().map(|it| (it.name().to_owned(), it.checksum)).collect();
    for service in services {
        let watched = service.desired.depends_on.iter().filter(|it| it.restart);
        let sum =
            watched.filter_map(|it| checksums.get(&it.service).copied()).reduce(u32::wrapping_add);
        let label = sum.map(|sum| format!("{sum:08x}"));
        service
            .desired
            .spec
            .labels
            .extend(label.clone().map(|it| (LABEL_DEPENDENCIES.to_owned(), it)));
        let Some(current) = &service.current else { continue };
        let previous = current.spec.labels.get(LABEL_DEPENDENCIES);
        let mut restart =
            previous.zip(label.as_ref()).is_some_and(|(previous, now)| previous != now);
        if !service.needs_write() {
            let is_paused = current.update_status.as_ref().is_some_and(|it| it.state == "paused");
            let has_failed_permanently = progress::has_failed_permanently(current, snapshot);
            service.retry = is_paused || has_failed_permanently;
            restart = has_failed_permanently && !is_paused;
        }
        let template = &mut service.desired.spec.task_template;
        if restart && *template == current.spec.task_template {
            template.force_update = template.force_update.wrapping_add(1);
        }
    }
}

/// The IDs of the secrets and configs in any current or previous spec after the deploy.
fn used_payloads<'a>(planned: &'a [ServicePlan], retained: &[&'a Service]) -> BTreeSet<&'a str> {
    let is_changed =
        |name: &str| planned.iter().any(|it| it.name() == name && !it.changed_fields().is_empty());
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
