//! Lists, promotes and removes the copies that nodes have from an earlier swarm.

use skep_base::escape;
use skep_model::data_name::DataName;
use skep_model::engine::node::Node;
use skep_model::engine::standby::{DetachedCopy, Standby};
use skep_model::engine::state::StandbyState;
use skep_model::engine::volume::ClusterVolumeList;
use skep_model::error_code::ErrorCode;
use skep_model::node::NodeState;
use skep_model::problem::{Problem, argument};
use skep_model::standby_history::HistoryPolicy;

use super::history_loss::{can_keep_history, describe_history};
use super::{ask, fetch, names};
use crate::args::standby::Promote;
use crate::client::{Client, encode};
use crate::commands::binds::report_replaced_edits;
use crate::context::Context;
use crate::error::{CliError, plain};
use crate::output::age;

const PATH: &str = "/skep/detached-copies";

/// How long a node may take to list its copies, and to promote one.
const LIST_TIMEOUT_SECS: u64 = 3;
const PROMOTE_TIMEOUT_SECS: u64 = 24 * 3_600;

pub(super) struct Detached {
    /// Of its node.
    pub(super) client: Client,
    pub(super) standby: Standby,
    pub(super) id: String,
    time: String,
    /// Only its restore points remain.
    is_promoted: bool,
}

/// The cluster's standbys, followed by the detached copies.
pub(super) fn list_with_standbys(client: &Client) -> Result<Vec<Standby>, CliError> {
    let standbys = fetch(client).map_err(with_hint)?;
    Ok(standbys.into_iter().chain(list(client)?.into_iter().map(|it| it.standby)).collect())
}

/// The detached copy that the user means, unless a standby matches.
pub(super) fn find(
    client: &Client,
    name: &DataName,
    node: Option<&str>,
) -> Result<Option<Detached>, CliError> {
    if fetch(client).map_err(with_hint)?.iter().any(|it| is_meant(it, name, node)) {
        return Ok(None);
    }
    let found = on_one_node(client, name, node)?;
    Ok(found.into_iter().min_by_key(|it| (it.is_promoted, it.standby.age)))
}

/// The oldest detached copy of this data, whether or not the data has a standby.
pub(super) fn oldest(
    client: &Client,
    name: &DataName,
    node: Option<&str>,
) -> Result<Detached, CliError> {
    let oldest = on_one_node(client, name, node)?.into_iter().max_by_key(|it| it.standby.age);
    oldest.ok_or_else(|| {
        let problem = Problem::new(format!("{} has no detached copy there", name.describe()));
        plain(problem.about(name).run("see", "skep volume standby ls"))
    })
}

/// The detached copies of this data, on the named node or on all.
pub(super) fn matching(
    client: &Client,
    name: &DataName,
    node: Option<&str>,
) -> Result<Vec<Detached>, CliError> {
    let mut found = list(client)?;
    found.retain(|it| is_meant(&it.standby, name, node));
    Ok(found)
}

fn is_meant(standby: &Standby, name: &DataName, node: Option<&str>) -> bool {
    standby.covers(name)
        && node.is_none_or(|node| node == standby.node_id || node == standby.node_name)
}

/// As [`matching`], but fails if the user has to choose a node.
fn on_one_node(
    client: &Client,
    name: &DataName,
    node: Option<&str>,
) -> Result<Vec<Detached>, CliError> {
    let found = matching(client, name, node)?;
    if found.iter().any(|it| it.standby.node_id != found[0].standby.node_id) {
        let choices = Vec::from_iter(found.iter().map(|it| super::summary(&it.standby))).join(", ");
        return Err(plain(format!("name a node with a standby of {}: {choices}", name.describe())));
    }
    Ok(found)
}

fn with_hint(error: CliError) -> CliError {
    let (condition, effect) = match error {
        CliError::Daemon { code: ErrorCode::NotManager, .. } => {
            ("If the manager is lost,", " says how to use the copies on this worker.")
        }
        CliError::Daemon { status: 503, .. } => {
            ("If the other machine is lost,", " uses the copies on this one.")
        }
        error => return error,
    };
    error.map_problem(|problem| {
        problem.next_remedy("\n").mention(condition, "skep takeover").advise(effect)
    })
}

/// A node that does not respond lists nothing.
fn list(client: &Client) -> Result<Vec<Detached>, CliError> {
    let mut all = Vec::new();
    for node in
        client.get::<Vec<Node>>("/nodes")?.iter().filter(|it| it.status.state == NodeState::Ready)
    {
        let client = client.on_node(&node.id);
        let copies = client.get_within::<Vec<DetachedCopy>>(PATH, LIST_TIMEOUT_SECS);
        for DetachedCopy { name, data, time, id, is_promoted } in copies.unwrap_or_default() {
            let micros = age::parse_micros(&time).map(|it| age::now_micros().saturating_sub(it));
            let problem = if is_promoted {
                "it has only the restore points of a promoted copy: standby rm --detached deletes them"
            } else {
                "it is from an earlier swarm: promote or remove it"
            };
            let standby = Standby {
                name,
                data,
                node_id: node.id.clone(),
                node_name: node.description.hostname.clone(),
                state: StandbyState::Detached,
                age: micros.and_then(|it| u64::try_from(it).ok()?.checked_mul(1_000)),
                problem: problem.into(),
                ..Standby::default()
            };
            all.push(Detached { client: client.clone(), standby, id, time, is_promoted });
        }
    }
    Ok(all)
}

impl Detached {
    pub(super) fn promote(&self, args: &Promote, ctx: &mut Context) -> Result<(), CliError> {
        let ClusterVolumeList { volumes, binds, .. } = ctx.client.get("/skep/volumes")?;
        let (standby, host) = (&self.standby, &self.standby.node_name);
        if self.is_promoted {
            let cause = format!("the copy of {} on {host} is already promoted", names(standby));
            return Err(plain(cause));
        }
        let can_keep = can_keep_history(&ctx.client)?;
        let effect = format!(
            "It takes the place of any files there, which are kept as NAME.replaced-DATE-N.\n{}",
            describe_history(can_keep)
        );
        let history = match (can_keep, args.allow_history_loss) {
            (false, _) => "",
            (true, true) => HistoryPolicy::Prefer.as_str(),
            (true, false) => HistoryPolicy::Require.as_str(),
        };
        let query = format!("allowDamaged={}&history={history}", args.allow_damaged);
        self.change(&effect, args.force, &query, ctx)?;
        self.report_history(ctx)?;
        report_replaced_edits(&standby.data, &standby.node_id, host, ctx)?;
        for claimed in
            volumes.iter().chain(&binds).filter(|it| it.claimed && standby.covers(&it.name))
        {
            ctx.print_error(&format!(
                "WARNING: services use another copy: to use this one, stop them and run \
                 'skep volume release --to {host} {}'",
                claimed.name.argument()
            ))?;
        }
        ctx.print_error(&format!("The data is now on {host}. Deploy its services."))
    }

    /// Says whether the promotion has kept the restore points.
    fn report_history(&self, ctx: &mut Context) -> Result<(), CliError> {
        let Standby { name, node_name, .. } = &self.standby;
        let copies: Vec<DetachedCopy> = self.client.get(PATH)?;
        if !copies
            .iter()
            .any(|copy| copy.is_promoted && copy.name == *name && copy.time == self.time)
        {
            let cause = format!("the restore points of {} were deleted", names(&self.standby));
            return ctx.warn(&Problem::new(cause));
        }
        let arguments = format!("--detached --node {} {}", argument(node_name), name.argument());
        ctx.print_error(&escape::single_line(&format!(
            "The restore points stay on {node_name}, with a second copy of the data. Once you no \
             longer need them, run 'skep volume standby rm {arguments}'."
        )))
    }

    pub(super) fn remove(&self, force: bool, ctx: &mut Context) -> Result<(), CliError> {
        let effect = if self.is_promoted {
            "This deletes its restore points. The promoted data stays."
        } else {
            "WARNING! This deletes it, and it may be the only copy."
        };
        self.change(effect, force, &format!("discard=1&copy={}", encode(&self.id)), ctx)
    }

    fn change(
        &self,
        effect: &str,
        force: bool,
        query: &str,
        ctx: &mut Context,
    ) -> Result<(), CliError> {
        let (Standby { name, node_name, .. }, time) = (&self.standby, age::describe(&self.time));
        ask(
            &format!("The copy of {} on {node_name} is of {time}.\n{effect}", names(&self.standby)),
            force,
            ctx,
        )?;
        let path = format!("{PATH}?name={}&{query}", encode(name.as_str()));
        self.client.post_within::<String>(&path, PROMOTE_TIMEOUT_SECS)?;
        ctx.print_line(name.as_str())
    }
}
