//! Keeps the restore points through a promotion without a last round, or asks before it gives them up.

use skep_base::escape;
use skep_model::engine::standby::Standby;
use skep_model::problem::Problem;
use skep_model::standby::FailureKind;
use skep_model::standby_history::{self, HistoryPolicy};

use super::promote::{Failure, Loss, attempt};
use super::{fetch, names};
use crate::client::Client;
use crate::client::data::feature_level;
use crate::context::{Context, confirm};
use crate::error::CliError;

/// What the user has allowed a promotion with the command's flags.
#[derive(Clone, Copy, Debug)]
pub(in crate::commands) struct Consent {
    pub allow_damaged: bool,
    pub allow_history_loss: bool,
    /// The command must not prompt.
    pub force: bool,
}

pub(super) fn can_keep_history(client: &Client) -> Result<bool, CliError> {
    Ok(feature_level(client)? >= standby_history::LEVEL)
}

/// The sentence about the restore points in the question before a promotion.
pub(in crate::commands) fn describe_history(can_keep: bool) -> String {
    if can_keep {
        return "The restore points are kept, if the node has the room and the time.".to_owned();
    }
    format!(
        "The restore points are deleted, because the cluster's feature level is below {}.",
        standby_history::LEVEL
    )
}

/// Promotes a standby even if its last round fails. Returns why the standby was not promoted.
pub(super) fn promote_with_loss(
    standby: &Standby,
    consent: Consent,
    ctx: &mut Context,
) -> Result<Option<Failure>, CliError> {
    let loss = |history| Some(Loss::Accepted { allow_damaged: consent.allow_damaged, history });
    let policy =
        if consent.allow_history_loss { HistoryPolicy::Prefer } else { HistoryPolicy::Require };
    let policy = can_keep_history(&ctx.client)?.then_some(policy);
    let failure = match attempt(standby, loss(policy), false, ctx)? {
        None => return warn_if_lost(standby, ctx).map(|()| None),
        Some(failure) if failure.kind == FailureKind::History => failure,
        other => return Ok(other),
    };

    let question = format!(
        "WARNING! The promotion of {} has to delete the restore points: {}.\nTo save one \
         first, answer no and run 'skep volume restore --at TIME --into NEW {}'.",
        names(standby),
        escape::single_line(&failure.cause.to_string()),
        escape::single_line(&standby.data.first().unwrap_or(&standby.name).argument())
    );
    if !consent.force && confirm(ctx, &question)? {
        return attempt(standby, loss(Some(HistoryPolicy::Discard)), false, ctx);
    }
    let cause = failure
        .cause
        .prefixed("the restore points cannot be kept: ")
        .suffixed(". To give them up, repeat the command with --allow-history-loss");
    Ok(Some(Failure { kind: FailureKind::History, cause }))
}

fn warn_if_lost(old: &Standby, ctx: &mut Context) -> Result<(), CliError> {
    let is_successor = |it: &Standby| it.name == old.name && it.node_id == old.holder_id;
    match fetch(&ctx.client)?.into_iter().find(is_successor) {
        Some(new) if !new.history_loss.is_empty() => ctx.warn(&Problem::new(format!(
            "the restore points of {} were deleted: {}",
            names(old),
            escape::single_line(&new.history_loss)
        ))),
        _ => Ok(()),
    }
}
