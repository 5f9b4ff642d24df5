//! `stack rm`. Volumes are never removed.

use std::time::Duration;

use super::cluster;
use super::progress::has_ended;
use crate::cli::args::stack::Rm;
use crate::cli::client::Client;
use crate::cli::context::Context;
use crate::cli::error::{CliError, plain};
use crate::model::engine::network::NetworkResource;
use crate::model::engine::node::Node;
use crate::model::engine::payload::Payload;
use crate::model::engine::service::Service;
use crate::model::engine::task::Task;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// An object to remove.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Removal {
    /// `service`, `secret`, `config` or `network`.
    pub kind: &'static str,
    pub name: String,
    pub id: String,
}

impl Removal {
    pub(super) fn of_service(service: &Service) -> Self {
        Self { kind: "service", name: service.spec.name.clone(), id: service.id.clone() }
    }

    /// The name of a service that uses this network, secret or config.
    fn find_user(&self, client: &Client) -> Result<Option<String>, CliError> {
        let is_user = |service: &Service| {
            let template = &service.spec.task_template;
            template.networks.iter().any(|it| it.target == self.id)
                || template.container_spec.iter().any(|container| {
                    container.secrets.iter().any(|it| it.secret_id == self.id)
                        || container.configs.iter().any(|it| it.config_id == self.id)
                })
        };
        Ok(client
            .get::<Vec<Service>>("/services")?
            .into_iter()
            .find(is_user)
            .map(|it| it.spec.name))
    }

    /// Removes the object, or says which service still uses it.
    pub(super) fn apply_if_unused(&self, ctx: &mut Context) -> Result<(), CliError> {
        let Some(user) = self.find_user(&ctx.client)? else { return self.apply(ctx) };
        ctx.print_line(&format!("Keeping {} {}, which service {user} uses", self.kind, self.name))
    }

    /// Announces and removes the object. It may already be gone.
    pub(super) fn apply(&self, ctx: &mut Context) -> Result<(), CliError> {
        let Self { kind, name, id } = self;
        ctx.print_line(&format!("Removing {kind} {name}"))?;
        match ctx.client.delete(&format!("/{kind}s/{id}")) {
            Err(error @ CliError::Daemon { .. }) if !error.is_not_found() => {
                Err(plain(format!("Failed to remove {kind} {name}: {error}")))
            }
            Err(error) if !error.is_not_found() => Err(error),
            Ok(_) | Err(_) => Ok(()),
        }
    }
}

pub(super) fn run(args: &Rm, ctx: &mut Context) -> Result<(), CliError> {
    let (mut incomplete, mut shared) = (Vec::new(), Vec::new());
    for stack in &args.stacks {
        let removals = list_removals(&ctx.client, stack)?;
        if removals.is_empty() {
            ctx.print_error(&format!("Nothing found in stack: {stack}"))?;
        }
        let mut failed = false;
        for removal in removals {
            if removal.kind == "network" && removal.find_user(&ctx.client)?.is_some() {
                // Its user may be in one of the following stacks.
                shared.push(removal);
            } else if let Err(error) = removal.apply(ctx) {
                ctx.print_error(&error.to_string())?;
                failed = true;
            }
        }
        if failed {
            incomplete.push(format!("failed to remove some resources from stack: {stack}"));
        } else if args.detach == Some(false) {
            wait_until_stopped(ctx, stack, |_| true)?;
        }
    }
    shared.iter().try_for_each(|network| network.apply_if_unused(ctx))?;
    if incomplete.is_empty() { Ok(()) } else { Err(plain(incomplete.join("\n"))) }
}

/// The stack's objects in removal order: services before the objects that they use.
pub(super) fn list_removals(client: &Client, stack: &str) -> Result<Vec<Removal>, CliError> {
    let services: Vec<Service> = cluster::list(client, "/services", stack)?;
    let mut groups = vec![services.iter().map(Removal::of_service).collect::<Vec<_>>()];
    for kind in ["secret", "config"] {
        let payloads: Vec<Payload> = cluster::list(client, &format!("/{kind}s"), stack)?;
        let removal = |it: Payload| Removal { kind, name: it.spec.name, id: it.id };
        groups.push(payloads.into_iter().map(removal).collect());
    }
    let networks: Vec<NetworkResource> = cluster::list(client, "/networks", stack)?;
    let removal = |it: NetworkResource| Removal { kind: "network", name: it.name, id: it.id };
    groups.push(networks.into_iter().map(removal).collect());
    groups.iter_mut().for_each(|group| group.sort_by(|a, b| a.name.cmp(&b.name)));
    Ok(groups.concat())
}

/// Waits for the tasks of the removed or stopped services whose IDs `is_removed` accepts. It warns of
/// those on nodes that are down, which cannot report, and of services that have started meanwhile.
pub(super) fn wait_until_stopped(
    ctx: &mut Context,
    stack: &str,
    is_removed: impl Fn(&str) -> bool,
) -> Result<(), CliError> {
    ctx.flush()?;
    loop {
        let tasks: Vec<Task> = cluster::list(&ctx.client, "/tasks", stack)?;
        let nodes: Vec<Node> = ctx.client.get("/nodes")?;
        let mut started: Vec<Service> = cluster::list(&ctx.client, "/services", stack)?;
        started.retain(|service| is_removed(&service.id) && !service.spec.stopped);
        let stays = |task: &Task| {
            task.desired_state != "shutdown"
                && started.iter().any(|service| service.id == task.service_id)
        };
        let live = tasks
            .iter()
            .filter(|task| is_removed(&task.service_id) && !has_ended(task) && !stays(task));
        let mut busy = nodes.iter().filter(|node| live.clone().any(|it| it.node_id == node.id));
        if busy.clone().all(|node| node.status.state == "down") {
            for Service { spec, .. } in &started {
                ctx.print_error(&format!(
                    "WARNING: another command has started service {} meanwhile, so it keeps running",
                    spec.name
                ))?;
            }
            return busy.try_for_each(|node| {
                let name = &node.description.hostname;
                ctx.print_error(&format!(
                    "WARNING: node {name} is down, and stops its tasks when it reconnects"
                ))
            });
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}
