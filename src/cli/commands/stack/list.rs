//! `stack ls`, `stack services` and `stack ps`.

use std::collections::BTreeMap;

use skep_model::engine::service::Service;

use crate::args::service::{Ps as ServicePs, PsArgs};
use crate::args::stack::{Ls, Ps, Services};
use crate::client::query::Filters;
use crate::commands::service;
use crate::context::Context;
use crate::deploy::cluster;
use crate::deploy::spec::stack_of;
use crate::error::{CliError, plain};
use crate::output::format::{Listing, Row, row};
use crate::output::table::natural_cmp;

const LISTING: Listing<'_> = Listing {
    table: "{{.Name}}\t{{.Services}}",
    quiet: "{{.Name}}",
    headings: &[("Name", "NAME"), ("Services", "SERVICES")],
};

pub(super) fn stacks(args: &Ls, ctx: &mut Context) -> Result<(), CliError> {
    let services: Vec<Service> = ctx.client.get("/services")?;
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    for stack in services.iter().filter_map(|service| stack_of(&service.spec.labels)) {
        *counts.entry(stack).or_default() += 1;
    }
    let mut counts: Vec<_> = counts.into_iter().collect();
    counts.sort_by(|a, b| natural_cmp(a.0, b.0));
    let line = |(name, count): (&str, usize)| {
        row([("Name", name.to_owned()), ("Services", count.to_string())])
    };
    let rows: Vec<Row> = counts.into_iter().map(line).collect();
    ctx.print(&LISTING.text(&rows, args.format.as_deref(), false)?)
}

pub(super) fn services(args: &Services, ctx: &mut Context) -> Result<(), CliError> {
    let filters = Filters::new(&args.filter).with("label", &cluster::label_filter(&args.stack));
    let services: Vec<Service> = ctx.client.get(&filters.append_to("/services?status=true")?)?;
    if services.is_empty() {
        return ctx.print_error(&format!("Nothing found in stack: {}", args.stack));
    }
    service::ls::print(ctx, services, args.format.as_deref(), args.quiet)
}

pub(super) fn tasks(args: Ps, ctx: &mut Context) -> Result<(), CliError> {
    let services: Vec<Service> = cluster::list(&ctx.client, "/services", &args.stack)?;
    if services.is_empty() {
        return Err(plain(format!("nothing found in stack: {}", args.stack)));
    }
    let services = services.into_iter().map(|service| service.id).collect();
    service::ps::run(&ServicePs { own: PsArgs { services }, list: args.list }, ctx)
}
