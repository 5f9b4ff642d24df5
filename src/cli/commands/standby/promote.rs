//! `volume promote`. It accepts a loss of writes only after it has printed a warning.

use skep_base::escape;
use skep_model::engine::node::Node;
use skep_model::engine::standby::Standby;
use skep_model::engine::state::StandbyState;
use skep_model::node::NodeState;
use skep_model::problem::Problem;
use skep_model::standby::FailureKind;
use skep_model::standby_history::HistoryPolicy;

use super::history_loss::{Consent, can_keep_history, describe_history, promote_with_loss};
use super::{PATH, age, ask, fetch, find, names, normalize, switchover, watch};
use crate::args::standby::Promote;
use crate::client::{Client, data};
use crate::context::Context;
use crate::error::{CliError, plain};
use crate::output::architecture;
use crate::output::standby::{last_error, problem};

/// Whether a promotion may lose the writes since the last round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Loss {
    /// The promotion fails unless its last round succeeds.
    Refused,
    Accepted {
        allow_damaged: bool,
        /// `None` if the cluster's feature level has no policies.
        history: Option<HistoryPolicy>,
    },
}

impl Loss {
    /// The path that begins such a promotion.
    pub(super) fn path(self, standby: &Standby) -> String {
        let query = match self {
            Self::Refused => "acceptLoss=false".to_owned(),
            Self::Accepted { allow_damaged, history } => {
                let history = history.map(HistoryPolicy::as_str).unwrap_or_default();
                format!("acceptLoss=true&allowDamaged={allow_damaged}&history={history}")
            }
        };
        format!("{PATH}/{}/promote?{query}", standby.id)
    }
}

/// Why a standby was not promoted.
#[derive(Debug)]
pub(super) struct Failure {
    pub(super) kind: FailureKind,
    pub(super) cause: Problem,
}

impl Failure {
    pub(super) const fn other(cause: Problem) -> Self {
        Self { kind: FailureKind::Other, cause }
    }

    /// The cause, with its remedy.
    pub(super) fn explain(&self, standby: &Standby) -> Problem {
        let cause = self.cause.clone().single_line();
        if self.kind != FailureKind::ContentMismatch {
            return cause;
        }
        let (name, node) = (standby.name.argument(), &standby.node_name);
        let command = format!("skep volume promote --allow-damaged {name} {node}");
        cause.next_remedy(" ").mention("(", command).advise(")")
    }
}

/// Whether the options cover a loss of writes after a failure of this kind.
const fn may_lose_writes(kind: FailureKind, allow_damaged: bool) -> bool {
    match kind {
        FailureKind::Other | FailureKind::OutOfSpace | FailureKind::OlderSource => true,
        FailureKind::ContentMismatch => allow_damaged,
        FailureKind::Cancelled
        | FailureKind::Destination
        | FailureKind::LostCopy
        | FailureKind::History => false,
    }
}

pub(in crate::commands) fn promote(args: &Promote, ctx: &mut Context) -> Result<(), CliError> {
    let name = normalize(&args.volume);
    if let Some(copy) = super::detached::find(&ctx.client, &name, args.node.as_deref())? {
        return copy.promote(args, ctx);
    }
    let standby = find(&ctx.client, &name, args.node.as_deref())?;
    let standby = after_reversal(standby, ctx)?;
    stalled_reversal(&standby).map_or(Ok(()), |it| Err(plain(it)))?;
    let (from, to) = (&standby.holder_name, &standby.node_name);
    if standby.state == StandbyState::Incomplete {
        return Err(plain(
            Problem::new(format!("the first copy on {to} is not complete"))
                .run("see", "skep volume standby ls"),
        ));
    }
    let Promote { allow_damaged, allow_history_loss, force, .. } = *args;
    let consent = Consent { allow_damaged, allow_history_loss, force };
    let history = describe_history(can_keep_history(&ctx.client)?);
    let is_damaged = !may_lose_writes(standby.problem_kind(), allow_damaged);
    let warning = |cause: &str| format!("{}\n{history}", loss_warning(cause, from));
    let missing = standby.can_copy.then(|| missing_data(&standby, &ctx.client)).flatten();
    let can_copy = standby.can_copy && missing.is_none();
    // The user may have repaired the file since the last round.
    let mut is_lossless = can_copy || is_damaged;
    let effect = if is_lossless {
        switchover::describe(&standby, &ctx.client)?
    } else if standby.problem_kind() == FailureKind::OlderSource {
        format!(
            "The services continue from that copy. {from} sets its older files aside, with what was \
             written to them since.\n{history}"
        )
    } else {
        warning(&missing.clone().unwrap_or_else(|| standby.problem.to_string()))
    };
    let age = standby
        .age
        .map_or_else(|| "of unknown age".to_owned(), |_| format!("{} old", age(&standby)));
    let mut question = vec![format!("The copy of {} on {to} is {age}.", names(&standby)), effect];
    question.extend(architecture::between(&ctx.client, &standby.holder_id, &standby.node_id));
    super::explain_exclusions(&standby, ctx)?;
    ask(&question.join("\n"), args.force, ctx)?;
    check_not_fallen_behind(&standby, &ctx.client)?;
    let may_retry = force && is_lossless;
    let mut failure = if is_lossless {
        attempt(&standby, Some(Loss::Refused), may_retry, ctx)?
    } else {
        promote_with_loss(&standby, consent, ctx)?
    };
    if let Some(first) = &mut failure {
        let has_own_remedy =
            matches!(first.kind, FailureKind::ContentMismatch | FailureKind::Destination);
        if is_damaged && !has_own_remedy {
            *first = Failure { kind: standby.problem_kind(), cause: problem(&standby) };
        }
        if may_retry && may_lose_writes(first.kind, allow_damaged) {
            ctx.print_error(&warning(&first.cause.to_string()))?;
            is_lossless = false;
            failure = promote_with_loss(&standby, consent, ctx)?;
        }
    }
    if let Some(failure) = failure {
        return Err(plain(failure.explain(&standby).prefixed("the standby was not promoted: ")));
    }
    switchover::finish(&standby, is_lossless, ctx)?;
    ctx.print_line(name.as_str())
}

/// The leader may have found an old disk image while the question was open.
fn check_not_fallen_behind(shown: &Standby, client: &Client) -> Result<(), CliError> {
    let is_behind = |it: &Standby| {
        it.id == shown.id && it.state == StandbyState::Behind && !it.lacks_only_image
    };
    if !is_behind(shown) && fetch(client)?.iter().any(is_behind) {
        return Err(plain(format!(
            "the standby was not promoted: the copy on {} has fallen behind since its age was \
             shown: run the command again",
            shown.node_name
        )));
    }
    Ok(())
}

fn loss_warning(cause: &str, holder: &str) -> String {
    format!(
        "WARNING! Newer writes will be lost unless a last round succeeds: {}.\nIf {holder} is only \
         cut off, switch it off, because its services may still be running.",
        escape::single_line(cause)
    )
}

/// Names data that the holder no longer has. The leader learns that only from the next round.
fn missing_data(standby: &Standby, client: &Client) -> Option<String> {
    let holder: Node = client.get(&format!("/nodes/{}", standby.holder_id)).ok()?;
    let statuses = data::inspect(client, &[holder], &standby.data, false);
    let (name, _) = statuses.iter().find(|(_, by_node)| {
        by_node.values().flatten().any(|it| !it.exists || it.is_on_other_disk)
    })?;
    Some(format!("{} is no longer on {}", name.describe(), standby.holder_name))
}

/// Waits while the old holder of a switchover turns its files into the copy, unless that stalls.
fn after_reversal(standby: Standby, ctx: &mut Context) -> Result<Standby, CliError> {
    Ok(watch(&standby, &|it| it.state != StandbyState::Reversing || !it.can_copy, ctx)?
        .unwrap_or(standby))
}

fn stalled_reversal(standby: &Standby) -> Option<Problem> {
    (standby.state == StandbyState::Reversing)
        .then(|| problem(standby).prefixed("the last move to a standby has not finished: "))
}

/// Returns why the standby was not promoted. With `needs_holder`, stops waiting if that node fails.
/// Without `loss`, the promotion has already begun.
pub(super) fn attempt(
    standby: &Standby,
    loss: Option<Loss>,
    needs_holder: bool,
    ctx: &mut Context,
) -> Result<Option<Failure>, CliError> {
    let client = ctx.client.clone();
    // After a refusal, an earlier request may still be promoting the standby.
    let refusal = loss.and_then(|it| client.post_empty(&it.path(standby)).err());
    let has_lost_holder = || {
        let holder = client.get::<Node>(&format!("/nodes/{}", standby.holder_id));
        holder.is_ok_and(|it| it.status.state != NodeState::Ready)
    };
    let is_done = |it: &Standby| {
        it.state != StandbyState::Promoting
            || !it.error.is_empty()
            || (needs_holder && has_lost_holder())
    };
    let last = watch(standby, &is_done, ctx)?;
    // The standby gets a new ID when its promotion ends, and when a switchover rolls back.
    let mut successors = if last.is_none() { fetch(&client)? } else { Vec::new() };
    successors.retain(|it| it.name == standby.name);
    if successors.iter().any(|it| it.holder_id == standby.node_id) {
        return Ok(None);
    }
    let is_rolled_back = |it: &&Standby| it.node_id == standby.node_id && !it.error.is_empty();
    if let Some(successor) = successors.iter().find(is_rolled_back) {
        let outcome =
            format!(". The services continue on {}, with all their data", successor.holder_name);
        let cause = last_error(successor).suffixed(&outcome);
        return Ok(Some(Failure { kind: FailureKind::Destination, cause }));
    }
    Ok(Some(match (refusal, last) {
        (_, Some(it))
            if !it.error.is_empty()
                && it.state == StandbyState::Promoting
                && it.error_kind() != FailureKind::History =>
        {
            let cause = last_error(&it).suffixed(&format!(
                ". The services wait, and the promotion continues by itself once {} can store the \
                 files: remove that cause, or mount another disk in that place",
                it.node_name
            ));
            Failure { kind: FailureKind::Destination, cause }
        }
        (None, Some(it)) if !it.error.is_empty() => {
            Failure { kind: it.error_kind(), cause: last_error(&it) }
        }
        (Some(refusal), _) => Failure::other(refusal.problem()),
        (None, None) => Failure::other("it was removed".into()),
        (None, Some(it)) if it.state == StandbyState::Promoting => {
            Failure::other(format!("{} is not connected", it.holder_name).into())
        }
        (None, Some(it)) => Failure::other(format!("it is {}", it.state).into()),
    }))
}

/// Promotes a standby whose holder is lost. Returns why that has failed.
pub(in crate::commands) fn promote_after_loss(
    id: &str,
    consent: Consent,
    ctx: &mut Context,
) -> Result<Option<Problem>, CliError> {
    let mut failure = None;
    // A new epoch aborts an earlier promotion, and the standby's node may still be reconnecting.
    for delay in [0, 3] {
        std::thread::sleep(std::time::Duration::from_secs(delay));
        let Some(standby) = fetch(&ctx.client)?.into_iter().find(|it| it.id == id) else { break };
        let standby = after_reversal(standby, ctx)?;
        failure = match stalled_reversal(&standby) {
            None => promote_with_loss(&standby, consent, ctx)?,
            Some(stalled) => Some(Failure::other(stalled)),
        };
        if failure.as_ref().is_none_or(|it| it.kind == FailureKind::History) {
            break;
        }
    }
    Ok(failure.map(|it| it.cause))
}
