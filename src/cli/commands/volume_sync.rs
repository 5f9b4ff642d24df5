//! `volume sync`: makes the copies of a configuration bind on this node and another one equal.
//!
//! The winner's copy goes to the other node first, which keeps its own edits of other files. The
//! result then goes back. Each step leaves a state from which the same command continues.

use skep_base::escape;
use skep_model::data_name::DataName;
use skep_model::edits::{self, Edits};
use skep_model::engine::node::Node;
use skep_model::engine::volume::{ClusterVolumeList, Fingerprint};
use skep_model::problem::Problem;

use super::standby::normalize;
use crate::args::volume::Synchronize;
use crate::client::query::resolve_node;
use crate::client::{Client, encode};
use crate::context::Context;
use crate::deploy::apply::bind_copy::BindCopy;
use crate::error::{CliError, plain};

struct Side<'a> {
    id: String,
    name: String,
    copy: BindCopy<'a>,
}

impl<'a> Side<'a> {
    fn fetch(client: &Client, node: &str, path: &'a DataName) -> Result<Self, CliError> {
        let Node { id, description, .. } = find_node(client, node)?;
        let name = escape::single_line(&description.hostname).into_owned();
        let copy = BindCopy::fetch(&client.on_node(&id), path)?;
        let with_remedy = |problem: Problem| {
            problem
                .mention("copy it with", "skep volume export")
                .mention(" and", "skep volume import")
        };
        if !copy.status.exists {
            return Err(plain(with_remedy(
                Problem::new(format!("{name} has no {path:?}")).advise("check the path, or "),
            )));
        } else if copy.status.version.is_none() {
            return Err(plain(with_remedy(Problem::new(format!(
                "{path:?} on {name} is too large to compare"
            )))));
        }
        Ok(Self { id, name, copy })
    }

    fn send(
        &self,
        target: &Self,
        baseline: Option<&Fingerprint>,
        ctx: &mut Context,
    ) -> Result<(), CliError> {
        let (from, to) = (&self.name, &target.name);
        ctx.print_line(&format!("Copying the changes from {from} to {to}"))?;
        let Some(aside) = self.copy.send(&target.copy, baseline)? else { return Ok(()) };
        ctx.print_line(&format!("The replaced version of {to} is now {aside} there"))
    }
}

fn find_node(client: &Client, name: &str) -> Result<Node, CliError> {
    client.get(&format!("/nodes/{}", encode(&resolve_node(client, name)?)))
}

pub(super) fn run(args: &Synchronize, ctx: &mut Context) -> Result<(), CliError> {
    let (path, client) = (&normalize(&args.path), &ctx.client.clone());
    check_is_configuration(client, path)?;
    let here = Side::fetch(client, "self", path)?;
    let there = Side::fetch(client, &args.node, path)?;
    if here.id == there.id {
        return Err(plain(format!("{} is this node: name the other one", here.name)));
    }
    let chosen = match (&args.from, &args.prefer) {
        (Some(_), Some(_)) => return Err(plain("--from cannot be combined with --prefer")),
        (from, prefer) => from.as_ref().or(prefer.as_ref()),
    };
    let chosen = chosen.map(|name| find_node(client, name)).transpose()?.map(|node| node.id);
    if chosen.as_ref().is_some_and(|id| ![&here.id, &there.id].contains(&id)) {
        return Err(plain(format!("--from and --prefer need {} or {}", here.name, there.name)));
    }
    let found = here.copy.compare(&there.copy).unwrap_or_default();
    let baseline = here.copy.status.baseline.as_ref();
    if chosen.is_none() && !found.conflicts.is_empty() {
        let files = edits::list(path, &found.conflicts);
        let cause = edits::describe_conflict(&files, &here.name, &there.name, baseline.is_some());
        return Err(plain(edits::conflict(cause, path, &here.name, &there.name).single_line()));
    }
    // Without a choice, a side that has edits goes first.
    let is_here_first = chosen.map_or(!found.ours.is_empty(), |id| id == here.id);
    let [first, second] = if is_here_first { [&here, &there] } else { [&there, &here] };
    let baseline = baseline.filter(|_| args.from.is_none());
    if found != Edits::default() {
        first.send(second, baseline, ctx)?;
        let second = Side::fetch(client, &second.id, path)?;
        if second.copy.compare(&first.copy) != Some(Edits::default()) {
            second.send(first, baseline, ctx)?;
        }
    }
    let copies = [Side::fetch(client, &here.id, path)?, Side::fetch(client, &there.id, path)?];
    if copies[0].copy.compare(&copies[1].copy) != Some(Edits::default()) {
        return Err(plain(format!("{path:?} has changed meanwhile: run the command again")));
    }
    copies[0].copy.record_baseline()?;
    ctx.print_line(&format!(
        "{} is the same on {} and {}. Restart the services that have to read it again.",
        escape::single_line(path.as_str()),
        here.name,
        there.name
    ))
}

fn check_is_configuration(client: &Client, path: &DataName) -> Result<(), CliError> {
    if !path.is_bind() {
        return Err(plain(format!("{path:?} is not a path: write ./{path} for a bind source")));
    }
    let ClusterVolumeList { binds, .. } = client.get("/skep/volumes")?;
    match binds.iter().find(|bind| bind.written && bind.name.overlaps(path)) {
        Some(bind) => Err(plain(
            Problem::new(format!(
                "services write data to {:?}, so its copies cannot be merged",
                bind.name
            ))
            .run("use", "skep volume move"),
        )),
        None => Ok(()),
    }
}
