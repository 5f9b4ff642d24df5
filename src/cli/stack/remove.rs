//! `stack rm`. Volumes are never removed.

use std::time::Duration;

use super::cluster;
use crate::cli::CliError;
use crate::cli::args::stack::Rm;
use crate::cli::client::Client;
use crate::cli::context::Context;
use crate::cli::error::plain;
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
    let mut incomplete = Vec::new();
    for stack in &args.stacks {
        let removals = list_removals(&ctx.client, stack)?;
        if removals.is_empty() {
            ctx.print_error(&format!("Nothing found in stack: {stack}"))?;
        }
        let mut failed = false;
        for removal in removals {
            if let Err(error) = removal.apply(ctx) {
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
    if incomplete.is_empty() { Ok(()) } else { Err(plain(incomplete.join("\n"))) }
}

/// The stack's objects in removal order: services before the objects that they use.
fn list_removals(client: &Client, stack: &str) -> Result<Vec<Removal>, CliError> {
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

/// Waits for the tasks of the removed services whose IDs `is_removed` accepts. It does not wait for
/// nodes that are down, which cannot report.
pub(super) fn wait_until_stopped(
    ctx: &mut Context,
    stack: &str,
    is_removed: impl Fn(&str) -> bool,
) -> Result<(), CliError> {
    ctx.flush()?;
    loop {
        let tasks: Vec<Task> = cluster::list(&ctx.client, "/tasks", stack)?;
        let nodes: Vec<Node> = ctx.client.get("/nodes")?;
        let is_up = |id: &str| nodes.iter().any(|it| it.id == id && it.status.state != "down");
        let mut tasks = tasks.iter().filter(|it| is_removed(&it.service_id) && is_up(&it.node_id));
        if tasks.all(super::progress::has_ended) {
            return Ok(());
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}
