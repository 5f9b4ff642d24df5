//! `service ps`.

use skep_model::engine::node::Node;
use skep_model::engine::service::Service;
use skep_model::engine::task::Task;

use super::path;
use crate::args::service::Ps;
use crate::client::Client;
use crate::client::query::{Filters, resolve_node};
use crate::commands::tasks::{self, LISTING, NameResolver};
use crate::context::Context;
use crate::error::CliError;
use crate::node_warnings::sanitize;

/// Lists the tasks of services. Warnings and unknown services are reported after the table.
pub(crate) fn run(args: &Ps, ctx: &mut Context) -> Result<(), CliError> {
    let list = &args.list;
    let (services, missing) = resolve(&ctx.client, &args.services)?;
    let ids: Vec<String> = services.iter().map(|service| service.id.clone()).collect();
    if !ids.is_empty() {
        let filters = filters(&ctx.client, args, &ids)?;
        let listed: Vec<Task> = ctx.client.get(&filters.append_to("/tasks")?)?;
        let text = {
            let mut names = NameResolver::new(&ctx.client, !list.no_resolve);
            let is_table = list.format.as_deref().is_none_or(|format| format.starts_with("table"));
            let truncate_ids = !list.no_trunc && !list.quiet;
            let rows = tasks::rows(listed, &mut names, !list.no_trunc, truncate_ids, is_table);
            LISTING.text(&rows, list.format.as_deref(), list.quiet)?
        };
        ctx.print(&text)?;
    }
    ctx.flush()?;
    for service @ Service { spec, warnings, .. } in &services {
        if let Some(text) = crate::output::schedule::describe(service).filter(|_| !list.quiet) {
            ctx.print_error(&format!("Schedule of {}: {text}", spec.name))?;
        }
        for warning in warnings {
            ctx.print_error(&format!(
                "WARNING: service {}: {}",
                spec.name,
                sanitize(&warning.to_string())
            ))?;
        }
    }
    for name in &missing {
        ctx.print_error(&format!("no such service: {name}"))?;
    }
    if missing.is_empty() { Ok(()) } else { Err(CliError::Reported) }
}

/// Returns the services that exist and the names of those that do not.
fn resolve(client: &Client, names: &[String]) -> Result<(Vec<Service>, Vec<String>), CliError> {
    let (mut services, mut missing) = (Vec::new(), Vec::new());
    for name in names {
        match client.get::<Service>(&path(name)) {
            Ok(service) => services.push(service),
            Err(error) if error.is_not_found() => missing.push(name.clone()),
            Err(error) => return Err(error),
        }
    }
    Ok((services, missing))
}

/// Builds the task filters: the user's, with node names resolved to ids, plus the services.
fn filters(client: &Client, args: &Ps, ids: &[String]) -> Result<Filters, CliError> {
    let mut filters = Filters::new(&args.list.filter);
    for name in filters.take("node") {
        let name = resolve_node(client, &name)?;
        let node: Node = client.get(&format!("/nodes/{}", crate::client::encode(&name)))?;
        filters = filters.with("node", &node.id);
    }
    Ok(ids.iter().fold(filters, |filters, id| filters.with("service", id)))
}
