//! Adds standbys and changes their phases. Each command becomes one log entry.

use skep_base::id::NodeId;
use skep_model::data_name::DataName;
use skep_model::lease::Lease;
use skep_model::node::NodeState;
use skep_model::problem::Problem;
use skep_model::rollout;
use skep_model::standby::{
    FailureKind, Freshness, Goal, Observed, Phase, PromotionKind, RoundOutcome, RoundRequest,
    STANDBYS_MAX, Settings, Standby, StandbyCommand,
};
use skep_model::standby_history::{self, History, HistoryEvent, HistoryPolicy};
use skep_model::volume_move::EPOCH_SHIFT;
use skep_model::volume_move::ERROR_BYTES_MAX;

use crate::command::CommandError;
use crate::data::Group;
use crate::data::standby::candidates;
use crate::data::standby::plan::{self, Plan, displaced, tasks_on_data};
use crate::data::standby::rollback;
use crate::orchestrator::transaction::Transaction;

/// Validates a command, and writes its changes to the transaction.
///
/// # Errors
/// `OutOfSequence` if the standby or its phase is gone. `Conflict` has a message for the user.
pub(crate) fn execute(
    tx: &mut Transaction<'_>,
    command: StandbyCommand,
) -> Result<(), CommandError> {
    use StandbyCommand::{Abort, Add, Advance, Begin, Promote, PromoteDamaged, Remove, Update};
    let found = tx.data.standbys().iter().find(|it| match &command {
        Add { .. } => false,
        Remove { id, .. }
        | Begin { id, .. }
        | PromoteDamaged { id }
        | Promote { id, .. }
        | StandbyCommand::RequestRound { id, .. } => it.id == *id,
        Update { step, .. }
        | Advance { step }
        | Abort { step, .. }
        | StandbyCommand::EndRequest { step, .. }
        | StandbyCommand::History { step, .. } => it.step == *step,
    });
    let record = found.cloned().ok_or(CommandError::OutOfSequence);
    let result = match command {
        Add { name, node, settings, excluded, wanted } => {
            add(tx, &name, node, settings, excluded, wanted).map_err(|reason| {
                reason
                    .prefixed(format!("cannot add a standby for {}: ", name.describe()))
                    .about(&name)
            })
        }
        Remove { observed, .. } => remove(tx, record?, observed),
        Begin { goal, .. } => {
            let record = Standby { promotion: PromotionKind::Plain, ..record? };
            begin(tx, record, goal, HistoryPolicy::Prefer)
        }
        PromoteDamaged { .. } => promote_damaged(tx, record?, HistoryPolicy::Prefer),
        Promote { allows_damage, history, .. } => promote(tx, record?, allows_damage, history),
        StandbyCommand::History { event, .. } => record_history_event(tx, record?, event),
        Update { copied, .. } => put(tx, Standby { copied, ..record? }),
        StandbyCommand::RequestRound { is_before_update, .. } => {
            request_round(tx, record?, is_before_update)
        }
        StandbyCommand::EndRequest { request, outcome, .. } => {
            let mut record = record?;
            if let Some(pending) = record.request.as_mut().filter(|it| it.id == request) {
                pending.outcome = Some(outcome);
            }
            put(tx, record)
        }
        Advance { .. } => advance(tx, record?),
        Abort { error, kind, .. } => abort(tx, record?, kind, error),
    };
    result.map_err(CommandError::Conflict)
}

fn add(
    tx: &mut Transaction<'_>,
    name: &DataName,
    node: Option<NodeId>,
    settings: Settings,
    excluded: Option<Vec<DataName>>,
    wanted: Vec<DataName>,
) -> Result<(), Problem> {
    settings.check()?;
    let (mut lost, mut existing): (Vec<_>, Vec<_>) = tx
        .data
        .standbys()
        .iter()
        .filter(|it| it.covers(name))
        .cloned()
        .partition(|it| tx.store.node(it.node).is_none());
    // After a promotion, the node that a script or a Compose file names is the holder.
    existing.retain(|standby| {
        node.is_none_or(|node| node == standby.node || node == standby.copied.holder)
    });
    // A further standby that only its node has reported needs that node's name.
    if existing.iter().any(|it| !it.is_unconfirmed) {
        existing.retain(|it| !it.is_unconfirmed || node == Some(it.node));
    }
    if !existing.is_empty() {
        for (record, excluded) in existing.iter_mut().zip(excluded.iter().cycle()) {
            record.excluded.clone_from(excluded);
        }
        for record in existing.iter_mut().filter(|_| !wanted.is_empty()) {
            record
                .wanted
                .retain(|it| !wanted.contains(it) && !tx.data.record(it).claims.is_empty());
            record.wanted.extend_from_slice(&wanted);
        }
        drop_lost(tx, lost)?;
        return change_settings(tx, existing, settings);
    }
    if tx.data.standbys().len() >= STANDBYS_MAX {
        return Err(format!("the swarm has {STANDBYS_MAX} standbys: remove one").into());
    }
    let mut record =
        candidates::find(&tx.data, name, node, &excluded.unwrap_or_default(), &wanted)?.remove(0);
    if let Some(predecessor) = inherit_history(tx, &mut record) {
        lost.iter_mut().filter(|it| it.id == predecessor.id).for_each(|it| it.history.kept = None);
        put(tx, predecessor)?;
    }
    drop_lost(tx, lost)?;
    enter(tx, Standby { id: next_step(tx), settings, ..record }, Phase::Copying)
}

/// Gives a new standby the restore points that a promoted node keeps for another one. That other
/// standby is on the old holder, which may never return. Returns its record without the points.
fn inherit_history(tx: &Transaction<'_>, record: &mut Standby) -> Option<Standby> {
    let all = tx.data.standbys();
    // A node stores a history under the name of its standby, so the new standby takes that name.
    let is_free = |name: &DataName| all.iter().all(|it| it.node != record.node || it.name != *name);
    let can_pass_on = |it: &&Standby| {
        it.phase == Phase::Copying
            && it.history.keeper().is_some_and(|keeper| keeper != record.node)
            && it.covers(&record.name)
            && is_free(&it.name)
    };
    let mut predecessor = all.iter().find(can_pass_on)?.clone();
    record.name.clone_from(&predecessor.name);
    record.history.kept = predecessor.history.kept.take();
    Some(predecessor)
}

/// Forgets the standbys whose nodes were removed. A promoted node first deletes what it keeps for one.
fn drop_lost(tx: &mut Transaction<'_>, lost: Vec<Standby>) -> Result<(), Problem> {
    for record in lost.into_iter().filter(|it| it.phase == Phase::Copying) {
        if record.history.kept.is_some() {
            put(tx, Standby { phase: Phase::Removing, ..record })?;
        } else {
            tx.set_standby(record.id, None);
        }
    }
    Ok(())
}

/// Also confirms the standbys. Fails if the data is now on each standby's own node.
fn change_settings(
    tx: &mut Transaction<'_>,
    records: Vec<Standby>,
    settings: Settings,
) -> Result<(), Problem> {
    let is_displaced = |it: &Standby| {
        it.phase == Phase::Copying && Plan::of(&tx.data, it).wanted.holder == it.node
    };
    if records.iter().all(is_displaced) {
        return Err(displaced());
    }
    records.into_iter().try_for_each(|mut it| {
        if it.phase == Phase::Copying {
            it.error = Problem::default();
            it.history.loss = Problem::default();
        }
        put(tx, Standby { settings, is_unconfirmed: false, ..it })
    })
}

fn remove(
    tx: &mut Transaction<'_>,
    record: Standby,
    observed: Option<Observed>,
) -> Result<(), Problem> {
    if record.phase != Phase::Removing && observed.is_some_and(|it| it != record.observed()) {
        return Err(Problem::new(format!(
            "the standby has changed since the removal was requested, and is now {}",
            record.state()
        ))
        .mention("see", "skep volume standby ls")
        .advise(", and run the command again"));
    }
    match record.phase {
        Phase::Restoring => Err("a restore is changing the files, and only the standby has a \
                                 complete copy: wait for the restore, or promote the standby"
            .into()),
        Phase::Publishing if record.error.is_empty() => Err(format!(
            "the standby is being promoted, and services need its copy: wait for {}, or remove \
             that node if it is lost",
            tx.data.node_name(record.node)
        )
        .into()),
        // The claims name this copy, so its files stay.
        Phase::Publishing => {
            tx.set_standby(record.id, None);
            Ok(())
        }
        _ => enter(tx, record, Phase::Removing),
    }
}

fn request_round(
    tx: &mut Transaction<'_>,
    mut record: Standby,
    is_before_update: bool,
) -> Result<(), Problem> {
    if !tx.data.has_level(rollout::LEVEL, &[]) {
        let problem = Problem::new("a round on request needs a finished upgrade");
        return Err(problem.run("upgrade all managers, then run", "skep upgrade --finalize"));
    }
    let pending = record.pending_request();
    let is_before_update = is_before_update || pending.is_some_and(|it| it.is_before_update);
    let outcome = (!record.phase.is_copying())
        .then(|| RoundOutcome::Failed(format!("the standby is {}", record.state()).into()));
    record.request = Some(RoundRequest { id: next_step(tx), is_before_update, outcome });
    put(tx, record)
}

fn promote(
    tx: &mut Transaction<'_>,
    mut record: Standby,
    allows_damage: bool,
    policy: HistoryPolicy,
) -> Result<(), Problem> {
    // A promotion during a restore has no `Stopping` that could abort, so it waits for this answer.
    if record.phase == Phase::Publishing && record.error_kind == Some(FailureKind::History) {
        record.history.policy = policy;
        return put(tx, Standby { error: Problem::default(), error_kind: None, ..record });
    }
    if allows_damage {
        return promote_damaged(tx, record, policy);
    }
    begin(tx, Standby { promotion: PromotionKind::Plain, ..record }, Goal::Promotion, policy)
}

fn promote_damaged(
    tx: &mut Transaction<'_>,
    record: Standby,
    policy: HistoryPolicy,
) -> Result<(), Problem> {
    let record = Standby { promotion: PromotionKind::Damaged, error: Problem::default(), ..record };
    match record.phase {
        Phase::Stopping(Goal::Promotion) | Phase::Publishing => put(tx, record),
        _ => begin(tx, record, Goal::Promotion, policy),
    }
}

fn begin(
    tx: &mut Transaction<'_>,
    mut record: Standby,
    goal: Goal,
    policy: HistoryPolicy,
) -> Result<(), Problem> {
    // Even a connected holder may be unable to finish a restore. Its files may be a mixture, so it
    // gets no last round.
    let is_stranded = record.phase == Phase::Restoring && goal == Goal::Promotion;
    let is_forced = matches!(
        (record.phase, goal),
        (Phase::Stopping(Goal::Switchover), Goal::Promotion)
            | (Phase::Verifying, Goal::Promotion | Goal::Failover)
    );
    if record.phase != Phase::Copying && !is_stranded && !is_forced {
        return Err(Problem::new(format!("the standby is {}", record.state()))
            .run("see", "skep volume standby ls"));
    }
    let restores_kept_point = matches!(goal, Goal::Restore(_)) && record.history.keeper().is_some();
    if record.copied.freshness == Freshness::Incomplete && !restores_kept_point {
        return Err(
            Problem::new("the first copy is not complete").run("see", "skep volume standby ls")
        );
    }
    prepare(tx, &mut record, goal)?;
    let can_keep_history = matches!(goal, Goal::Promotion | Goal::Failover)
        && tx.data.has_level(standby_history::LEVEL, &[record.node]);
    record.history.policy = if can_keep_history { policy } else { HistoryPolicy::Discard };
    if goal == Goal::Switchover {
        return enter(
            tx,
            Standby { promotion: PromotionKind::Planned, ..record },
            Phase::Verifying,
        );
    }
    if is_stranded { switch_claims(tx, record) } else { enter(tx, record, Phase::Stopping(goal)) }
}

/// Checks that tasks may stop for this goal, and gives the record the current holder and data.
fn prepare(tx: &Transaction<'_>, record: &mut Standby, goal: Goal) -> Result<(), Problem> {
    let plan = Plan::of(&tx.data, record);
    check_ready(tx, record.history_node())?;
    let problem = match goal {
        Goal::Promotion => plan.promotion_problem.clone().or(plan.split_problem()),
        Goal::Failover if record.settings.failover_after.is_none() => {
            Some("automatic failover is off".into())
        }
        Goal::Failover => plan.failover_problem(record),
        Goal::Switchover | Goal::Restore(_) => {
            check_ready(tx, plan.wanted.holder)?;
            if goal == Goal::Switchover {
                Group::on_node(&tx.data, &plan.wanted.data, plan.wanted.holder)
                    .check_updates(&tx.data)?;
            }
            record.copied.data.clone_from(&plan.wanted.data);
            plan.group_problem(record)
                .or(plan.source_problem(goal))
                .or(plan.promotion_problem.filter(|_| goal == Goal::Switchover))
        }
    };
    problem.or_else(|| check_holds(tx, record, plan.wanted.holder)).map_or(Ok(()), Err)?;
    // The user has chosen this node, so it gets a last round if that is possible.
    record.is_unconfirmed &= record.copied.holder != plan.wanted.holder;
    (record.copied.holder, record.error) = (plan.wanted.holder, Problem::default());
    Ok(())
}

/// The orchestrator would not stop the task of a held service.
fn check_holds(tx: &Transaction<'_>, record: &Standby, holder: NodeId) -> Option<Problem> {
    check_ready(tx, holder).ok()?;
    tx.store.tasks_of_node(holder).filter(|it| it.is_active()).find_map(|task| {
        let service = tx.service_of(task).filter(|it| it.hold().is_some())?;
        let name = &service.spec.name;
        super::uses(Some(service), task, record).then(|| {
            Problem::new(format!(
                "service {name} is held since the swarm was restored: deploy or update it first"
            ))
            .about(name)
        })
    })
}

fn advance(tx: &mut Transaction<'_>, mut record: Standby) -> Result<(), Problem> {
    let holder = record.copied.holder;
    match record.phase {
        Phase::Verifying => {
            let mut next = record.clone();
            match prepare(tx, &mut next, Goal::Switchover) {
                Ok(()) => enter(tx, next, Phase::Stopping(Goal::Switchover)),
                Err(problem) => abort(tx, record, FailureKind::Other, problem),
            }
        }
        Phase::Stopping(goal) => {
            let plan = Plan::of(&tx.data, &record);
            let problem = match goal {
                Goal::Promotion => plan.split_problem(),
                _ => plan.group_problem(&record),
            };
            if let Some(problem) = problem {
                return abort(tx, record, FailureKind::Other, problem);
            }
            let has_lease =
                tx.last_contact(holder).is_some_and(|it| tx.now.mono < it + plan.dead_after);
            let unfenced = plan.unfenced.filter(|_| goal != Goal::Promotion);
            if let Some(service) =
                plan.running.filter(|_| has_lease || check_ready(tx, holder).is_ok()).or(unfenced)
            {
                return Err(
                    Problem::new(format!("service {service} may still be running")).about(service)
                );
            }
            match (goal, plan.promotion_problem) {
                (Goal::Restore(_), _) => enter(tx, record, Phase::Restoring),
                (_, Some(problem)) => abort(tx, record, FailureKind::Other, problem),
                (_, None) => switch_claims(tx, record),
            }
        }
        Phase::Publishing => {
            tx.set_standby(record.id, None);
            if record.history.policy != HistoryPolicy::Discard {
                record.history = History::kept_on(record.node);
            }
            (record.id, record.copied.holder, record.node) = (next_step(tx), record.node, holder);
            (record.copied.freshness, record.error) = (Freshness::Incomplete, Problem::default());
            let is_planned = record.promotion == PromotionKind::Planned;
            let phase = if is_planned { Phase::Reversing } else { Phase::Copying };
            enter(tx, Standby { is_unconfirmed: false, ..record }, phase)
        }
        // The copy shows the instant of the switchover, which may be long ago.
        Phase::Reversing => {
            record.copied.freshness = Freshness::Behind;
            enter(tx, record, Phase::Copying)
        }
        Phase::Copying | Phase::Restoring | Phase::Removing => {
            abort(tx, record, FailureKind::Other, Problem::default())
        }
    }
}

fn record_history_event(
    tx: &mut Transaction<'_>,
    mut record: Standby,
    event: HistoryEvent,
) -> Result<(), Problem> {
    let history = &mut record.history;
    match event {
        HistoryEvent::Deleted => history.kept = None,
        HistoryEvent::Delivered => history.kept.iter_mut().for_each(|it| it.is_obsolete = true),
        HistoryEvent::Lost(reason) if record.phase.blocks_tasks() => {
            history.policy = HistoryPolicy::Discard;
            history.loss = reason.truncated(ERROR_BYTES_MAX);
            // Keeping the history is the last operation of that phase.
            if matches!(record.phase, Phase::Stopping(_)) {
                return advance(tx, record);
            }
        }
        HistoryEvent::Lost(reason) => {
            // A new standby may have inherited the history since the delivery began.
            if let Some(kept) = &mut history.kept {
                kept.is_obsolete = true;
                history.loss = reason.truncated(ERROR_BYTES_MAX);
            }
        }
    }
    put(tx, record)
}

/// Gives the standby the claims and a new generation, and releases the holder's copies.
fn switch_claims(tx: &mut Transaction<'_>, record: Standby) -> Result<(), Problem> {
    let (from, to) = (record.copied.holder, record.node);
    shorten_expired_leases(tx, &record);
    let (step, host) = (next_step(tx), tx.data.node_name(to));
    let excluded = excluded_data(tx, &record, from);
    tx.data.switch(&record.copied.data, from, to, Some(step));
    excluded.iter().for_each(|name| tx.data.edit(name).transfer(from, to, &host));
    if record.phase == Phase::Stopping(Goal::Promotion) {
        record.copied.data.iter().for_each(|name| tx.data.record_choice(name, tx.index));
    }
    // Two groups that have merged may each have had a standby on this node.
    let is_twin =
        |it: &&Standby| it.id != record.id && it.node == to && it.copied.data == record.copied.data;
    let twins = Vec::from_iter(tx.data.standbys().iter().filter(is_twin).cloned());
    twins.into_iter().try_for_each(|it| put(tx, Standby { phase: Phase::Removing, ..it }))?;
    enter(tx, record, Phase::Publishing)
}

/// The data of the group on this node that the standby leaves out.
fn excluded_data(tx: &Transaction<'_>, record: &Standby, node: NodeId) -> Vec<DataName> {
    let mut excluded = Group::on_node(&tx.data, &record.named_data(), node).names;
    excluded.retain(|name| record.excludes(name) && !record.covers(name));
    excluded
}

/// Undoes [`switch_claims`], as [`rollback`] describes.
fn roll_back(tx: &mut Transaction<'_>, mut record: Standby) -> Result<(), Problem> {
    let (holder, host) = (record.copied.holder, tx.data.node_name(record.copied.holder));
    let excluded = excluded_data(tx, &record, record.node);
    tx.data.switch(&record.copied.data, record.node, holder, None);
    excluded.iter().for_each(|name| tx.data.edit(name).transfer(record.node, holder, &host));
    for name in record.copied.data.iter().chain(&excluded) {
        let volume = tx.data.edit(name);
        if let Some(claimed) = volume.copies.get(&holder).copied().filter(|it| it.stamp.id != 0) {
            volume.issue_generation(holder, claimed.stamp);
        }
    }
    tx.set_standby(record.id, None);
    record.id = next_step(tx);
    // The publication may have taken files from the copy. If not, the next round keeps the history.
    record.copied.freshness = Freshness::Incomplete;
    enter(tx, record, Phase::Copying)
}

/// Records that the extended leases on the holder have expired. A leader that has never reached
/// that node would otherwise wait for them again before it starts the tasks' successors.
fn shorten_expired_leases(tx: &mut Transaction<'_>, record: &Standby) {
    let store = tx.store;
    let tasks = tasks_on_data(store, record.copied.holder, record);
    for task in tasks.filter(|it| it.has_extended_lease() && !it.status.state.is_terminal()) {
        if let Some(task) = tx.edit(task.id) {
            task.set_standby_lease(Some(Lease::short(&task.spec)));
            task.run_stop_after = None;
        }
    }
}

fn abort(
    tx: &mut Transaction<'_>,
    mut record: Standby,
    kind: FailureKind,
    error: Problem,
) -> Result<(), Problem> {
    let error = error.truncated(ERROR_BYTES_MAX);
    let is_storable =
        kind != FailureKind::History || tx.data.has_level(standby_history::LEVEL, &[]);
    record.error_kind = is_storable.then_some(kind);
    if rollback::is_possible(&tx.data, &record) && check_ready(tx, record.copied.holder).is_ok() {
        return roll_back(tx, Standby { error, ..record });
    }
    match record.phase {
        // The promotion may have given up the history, but has not deleted it.
        Phase::Stopping(Goal::Promotion | Goal::Failover) => {
            record.history.loss = Problem::default();
            enter(tx, Standby { error, ..record }, Phase::Copying)
        }
        // The claims have switched, so the phase continues. The error lets the user end it.
        Phase::Publishing if tx.store.node(record.node).is_some() => {
            put(tx, Standby { error, ..record })
        }
        Phase::Publishing | Phase::Removing => {
            tx.set_standby(record.id, None);
            Ok(())
        }
        _ => enter(tx, Standby { error, ..record }, Phase::Copying),
    }
}

fn check_ready(tx: &Transaction<'_>, node: NodeId) -> Result<(), Problem> {
    if tx.store.node(node).is_some() && tx.node_state(node) == NodeState::Ready {
        return Ok(());
    }
    Err(Problem::new(format!("{} is not connected", plan::node_name(tx.store, node)))
        .run("see", "skep node ls"))
}

fn next_step(tx: &Transaction<'_>) -> u64 {
    tx.store.cluster().map_or(0, |cluster| cluster.epoch << EPOCH_SHIFT) | tx.index
}

fn enter(tx: &mut Transaction<'_>, mut record: Standby, phase: Phase) -> Result<(), Problem> {
    if phase == Phase::Copying {
        record.promotion = PromotionKind::Plain;
        record.history.policy = HistoryPolicy::Discard;
    }
    put(tx, Standby { step: next_step(tx), phase, request: None, ..record })
}

fn put(tx: &mut Transaction<'_>, record: Standby) -> Result<(), Problem> {
    record.encode().map_err(|error| error.to_string())?;
    tx.set_standby(record.id, Some(record));
    Ok(())
}
