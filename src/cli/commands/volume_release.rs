//! `volume release`: shows the copies of a volume or bind source, and gives up the claimed one.

use skep_base::units::human_size_3;
use skep_model::data_name::DataName;
use skep_model::engine::node::Node;
use skep_model::engine::state::{CopyNodeState, StandbyState};
use skep_model::engine::volume::{ClusterVolume, ClusterVolumeList};
use skep_model::problem::Problem;
use skep_model::standby::FailureKind;

use super::{binds, standby};
use crate::args::volume::Release;
use crate::client::data::{self, Status};
use crate::client::query::resolve_node;
use crate::client::{Client, encode};
use crate::context::{Context, confirm};
use crate::error::{CliError, plain};
use crate::node_warnings::sanitize;
use crate::output::age;
use crate::output::table::{align, natural_cmp};
use crate::text::capitalize;

/// A node's copy, and what the node reports about it.
struct NodeCopy {
    listed: ClusterVolume,
    status: Status,
}

pub(super) fn run(args: &Release, ctx: &mut Context) -> Result<(), CliError> {
    let name = &standby::normalize(&args.volume);
    let (copies, subject) = (fetch(&ctx.client, name)?, name.describe());
    let argument = name.argument();
    let to = args.to.as_deref().map(|node| find_target(&ctx.client, node)).transpose()?;
    let given_up = given_up(&copies, to.as_ref());
    if given_up.is_empty() && (to.is_none() || copies.is_empty()) {
        binds::check_not_meant(name, &ctx.client.get("/skep/volumes")?)?;
        let flag = if name.is_bind() { "--binds" } else { "--cluster" };
        return Err(plain(
            Problem::new(format!("no service has claimed a {subject}"))
                .mention("", format!("skep volume ls {flag}"))
                .advise(" lists the claims"),
        ));
    }
    ctx.print_error(table(&copies).trim_end())?;
    if to.is_none() && needs_choice(name, &copies) {
        return Err(plain(
            Problem::new(format!("{subject} has several copies"))
                .mention("choose one with", format!("skep volume release --to NODE {argument}")),
        ));
    }
    let standbys = crate::client::standbys::fetch(&ctx.client)?;
    if let Some(node) = to.as_ref().filter(|it| !has_copy(it, &copies))
        && standbys.iter().any(|it| {
            it.covers(name) && matches!(it.state, StandbyState::Current | StandbyState::Behind)
        })
    {
        return Err(plain(
            Problem::new(format!(
                "{} has no files of {subject}, but a standby has",
                sanitize(&node.description.hostname)
            ))
            .mention("use them with", format!("skep volume promote {argument}"))
            .mention(", or first delete them with", format!("skep volume standby rm {argument}")),
        ));
    }
    if let Some(node) = to.as_ref().filter(|it| name.is_bind() && lacks(&ctx.client, it, name)) {
        let node = sanitize(&node.description.hostname);
        return Err(plain(
            Problem::new(format!("{node} has no {subject}"))
                .mention(
                    "bring the files there with",
                    format!("skep volume move {argument} {node}"),
                )
                .mention(" or", format!("skep volume import --node {node} {argument}"))
                .advise(", or create the path there to start empty"),
        ));
    }
    let mut warning = warning(&subject, &given_up, to.as_ref(), &copies);
    if let Some(newer) =
        standbys.iter().find(|it| it.covers(name) && it.problem_kind() == FailureKind::OlderSource)
    {
        let node = sanitize(&newer.node_name);
        warning += &format!("\nThe newer copy on {node} is replaced, and becomes a restore point.");
    }
    if args.force {
        ctx.print_error(&warning)?;
    } else if !confirm(ctx, &warning)? {
        return Err(plain(format!("{subject} was not released")));
    }
    let query = to.as_ref().map(|node| format!("?to={}", encode(&node.id))).unwrap_or_default();
    ctx.client.post_empty(&format!("/skep/volumes/{}/release{query}", encode(name.as_str())))?;
    report_kept_claims(ctx, name, to.as_ref())?;
    ctx.print_line(name.as_str())
}

/// If several nodes have claims, the manager may keep those that are in use.
fn report_kept_claims(
    ctx: &mut Context,
    name: &DataName,
    to: Option<&Node>,
) -> Result<(), CliError> {
    // Without a choice, a waiting task may already have made a new claim.
    let Some(to) = to else { return Ok(()) };
    let ClusterVolumeList { volumes, binds, .. } = ctx.client.get("/skep/volumes")?;
    let copies = volumes.into_iter().chain(binds);
    for kept in copies.filter(|it| it.name == *name && it.claimed && it.node_id != to.id) {
        ctx.print_error(&sanitize(&format!(
            "WARNING: {} on {} is still the copy of service {}.",
            name.describe(),
            kept.node_label(),
            kept.claimed_by.join(", ")
        )))?;
    }
    Ok(())
}

/// Whether the node responds that the path does not exist.
fn lacks(client: &Client, node: &Node, path: &DataName) -> bool {
    let statuses =
        data::inspect(client, std::slice::from_ref(node), std::slice::from_ref(path), false);
    statuses.values().flat_map(|it| it.values()).flatten().any(|it| !it.exists)
}

fn find_target(client: &Client, name: &str) -> Result<Node, CliError> {
    client.get(&format!("/nodes/{}", encode(&resolve_node(client, name)?)))
}

/// The copies, sorted by node. For a claimed bind source, also other nodes with content there.
fn fetch(client: &Client, name: &DataName) -> Result<Vec<NodeCopy>, CliError> {
    let ClusterVolumeList { volumes, binds, .. } = client.get("/skep/volumes")?;
    let mut listed: Vec<_> =
        volumes.into_iter().chain(binds).filter(|it| it.name == *name).collect();
    let mut nodes: Vec<Node> = client.get("/nodes")?;
    let is_listed = |node: &Node| listed.iter().any(|it| it.node_id == node.id);
    nodes.retain(|node| is_listed(node) || (name.is_bind() && !listed.is_empty()));
    let statuses = data::inspect(client, &nodes, std::slice::from_ref(name), true)
        .remove(name)
        .unwrap_or_default();
    let status = |id: &str| statuses.get(id).cloned().flatten();
    nodes.retain(|node| !is_listed(node) && status(&node.id).is_some_and(|it| it.has_content));
    listed.extend(nodes.into_iter().map(|node| ClusterVolume {
        name: name.clone(),
        node_id: node.id,
        node_name: node.description.hostname,
        node_state: match node.spec.availability.as_str() {
            "drain" => CopyNodeState::Drained,
            "pause" => CopyNodeState::Paused,
            _ => CopyNodeState::from_name(node.status.state.as_str()).unwrap_or_default(),
        },
        ..ClusterVolume::default()
    }));
    listed.sort_by(|a, b| natural_cmp(&a.node_name, &b.node_name));
    let copy = |listed: ClusterVolume| NodeCopy { status: status(&listed.node_id), listed };
    Ok(listed.into_iter().map(copy).collect())
}

impl NodeCopy {
    fn is_unavailable(&self) -> bool {
        matches!(
            self.listed.node_state,
            CopyNodeState::Down | CopyNodeState::Drained | CopyNodeState::Removed
        )
    }

    fn is_missing(&self) -> bool {
        self.status.as_ref().is_some_and(|it| !it.exists)
    }

    fn is_unusable(&self) -> bool {
        self.is_unavailable() || !self.listed.problem.is_empty()
    }

    /// Whether services could use this copy after a release.
    fn is_candidate(&self) -> bool {
        (!self.listed.claimed || self.is_unusable())
            && !(self.is_unavailable() || self.is_missing() || self.listed.remote)
    }
}

/// The copies that the manager gives up. If some claims are unusable, it keeps the others.
fn given_up<'a>(copies: &'a [NodeCopy], to: Option<&Node>) -> Vec<&'a NodeCopy> {
    let keeps_others = copies.iter().any(|it| it.listed.claimed && it.is_unusable());
    let is_given_up = |it: &&NodeCopy| match to {
        Some(node) if node.id == it.listed.node_id => false,
        Some(_) if !it.listed.claimed => true,
        _ => it.is_unusable() || (it.listed.claimed && !keeps_others),
    };
    copies.iter().filter(is_given_up).collect()
}

fn has_copy(node: &Node, copies: &[NodeCopy]) -> bool {
    copies.iter().any(|it| it.listed.node_id == node.id && !it.is_missing())
}

/// A task follows the only copy of a volume, but not the files of a bind source.
fn needs_choice(name: &DataName, copies: &[NodeCopy]) -> bool {
    copies.iter().any(|it| it.listed.claimed)
        && copies.iter().filter(|it| it.is_candidate()).count() > usize::from(!name.is_bind())
}

fn warning(subject: &str, given_up: &[&NodeCopy], to: Option<&Node>, all: &[NodeCopy]) -> String {
    let mut candidates = all.iter().filter(|it| it.is_candidate()).map(|it| &it.listed.node_name);
    let next = to.map(|node| &node.description.hostname).or_else(|| candidates.next());
    let outcome = match next {
        Some(node) if to.is_some_and(|it| !has_copy(it, all)) => {
            format!("Its services will run on {node}, which reports no files there.")
        }
        Some(node) => format!("Its services will use the copy on {node}, which may be older."),
        None => "No other node has a copy, so its services may start empty.".to_owned(),
    };
    let left =
        given_up.iter().filter(|it| !it.is_missing() && (to.is_some() || !it.is_candidate()));
    let nodes: Vec<_> = left.map(|it| it.listed.node_label()).collect();
    sanitize(&match nodes.as_slice() {
        [] => format!("WARNING! This replaces the claim on {subject}. {outcome}"),
        _ => format!(
            "WARNING! The data of {subject} stays behind on {}. {outcome}",
            nodes.join(", ")
        ),
    })
}

fn table(copies: &[NodeCopy]) -> String {
    let (now, mut lines) = (age::now_micros(), Vec::new());
    lines.push("NODE\tNODE STATE\tCLAIMED\tSIZE\tLAST CHANGE".to_owned());
    for copy in copies {
        let measured = match copy.status.as_ref().and_then(|it| it.size.as_ref()) {
            Some(size) => {
                let prefix = if size.is_partial { "over " } else { "" };
                let changed = age::ago(&size.modified_at, now);
                format!("{prefix}{}\t{changed}", human_size_3(size.bytes))
            }
            None if copy.is_missing() => "missing\t-".to_owned(),
            None => "unknown\tunknown".to_owned(),
        };
        let ClusterVolume { node_name, node_state, claimed, .. } = &copy.listed;
        let (node, claimed) = (sanitize(node_name), if *claimed { "yes" } else { "no" });
        lines.push(format!("{node}\t{}\t{claimed}\t{measured}", capitalize(node_state.as_str())));
    }
    align(&lines)
}
