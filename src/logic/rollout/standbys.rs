//! The steps that ask standbys for a round or a restore. Each commits its request, and then waits
//! until the standby's record shows the result.

use skep_base::time::Span;
use skep_model::data_name::DataName;
use skep_model::node::NodeState;
use skep_model::problem::Problem;
use skep_model::rollout::{Cause, Event, EventKind, Failure, Point, Rollout};
use skep_model::standby::{Freshness, Goal, Phase, RoundOutcome, Standby, StandbyCommand};

use super::advance::Run;
use super::{Decision, Effect, Transition, next_id};

/// The delay before a refused restore is requested again.
const RETRY_DELAY: Span = Span::from_secs(1);

/// The rollout halts once a restore has aborted this often.
const FAILED_RESTORES_MAX: u32 = 3;

fn subject(standby: &Standby) -> String {
    DataName::join(&standby.copied.data, ", ")
}

fn describe(prefix: &str, standby: &Standby, reason: &Problem) -> Problem {
    let problem = Problem::new(format!("{prefix} {}", subject(standby)));
    problem.about_all(&standby.copied.data).followed_by(": ", reason.clone())
}

impl<'a> Run<'a> {
    fn standby(&self, id: u64) -> Option<&'a Standby> {
        self.catalog.standbys().iter().find(|standby| standby.id == id)
    }

    fn request_rounds(&self, standbys: &[&Standby], kind: EventKind) -> Decision {
        let mut rollout = Rollout { request: Some(next_id(self.catalog)), ..self.rollout.clone() };
        standbys.iter().for_each(|standby| rollout.record(kind, &subject(standby)));
        let is_before_update = kind == EventKind::CreatingPoint;
        let request = |standby: &&Standby| {
            Effect::Standby(StandbyCommand::RequestRound { id: standby.id, is_before_update })
        };
        Transition { rollout, plan: None, effects: standbys.iter().map(request).collect() }.into()
    }

    /// The outcome of the step's request. `None` while its round has not ended.
    fn outcome(&self, standby: &Standby) -> Option<RoundOutcome> {
        match &standby.request {
            Some(request) if Some(request.id) >= self.rollout.request => request.outcome.clone(),
            _ => Some(RoundOutcome::Failed(format!("the standby is {}", standby.state()).into())),
        }
    }

    /// Without `--restore-data`, the points only give the user another choice after a failure.
    pub(super) fn create_points(&self) -> Decision {
        let standbys = Vec::from_iter(self.plan.standbys.iter().filter_map(|id| self.standby(*id)));
        if standbys.len() < self.plan.standbys.len() {
            return self.lack_points("a standby of the data was removed or promoted".into());
        }
        if self.rollout.request.is_none() && !standbys.is_empty() {
            return self.request_rounds(&standbys, EventKind::CreatingPoint);
        }
        let mut points = Vec::new();
        for standby in standbys {
            let reason = match self.outcome(standby) {
                Some(RoundOutcome::Copied(Some((number, time)))) => {
                    points.push(Point { standby: standby.id, number: Some(number), time });
                    continue;
                }
                None if self.now < self.deadline() => return Decision::Wait(Some(self.deadline())),
                None => format!("its round has not ended {}", self.timeout_text()).into(),
                Some(RoundOutcome::Copied(None)) => "its node runs an older release".into(),
                Some(RoundOutcome::Failed(reason)) => reason,
                Some(RoundOutcome::HolderFailed) => "its node or its disk has failed".into(),
            };
            return self.lack_points(describe(
                "cannot create a restore point of",
                standby,
                &reason,
            ));
        }
        let mut next = self.next();
        // Later points have data that the previous definitions may not read.
        if !next.follows_migration {
            next.points = points;
            next.are_points_exact = next.closure.is_some();
        }
        Transition::to(next).into()
    }

    fn lack_points(&self, problem: Problem) -> Decision {
        if self.rollout.options.restore_data {
            let failure = Failure { cause: Cause::Outage, problem, service: None, task: None };
            return self.fail(failure).into();
        }
        let mut next = self.next();
        next.warn(problem);
        Transition::to(next).into()
    }

    /// Copies the data to its standbys, so that a failover finds data that matches the definitions.
    /// A lost standby is only a warning. A lost holder may fail over, so the step waits for it.
    pub(super) fn update_standbys(&self) -> Decision {
        let is_affected = |standby: &&Standby| {
            let mut data = self.plan.data.values().flatten();
            standby.copied.freshness != Freshness::Incomplete
                && (self.plan.standbys.contains(&standby.id) || data.any(|it| standby.covers(it)))
        };
        let standbys = Vec::from_iter(self.catalog.standbys().iter().filter(is_affected));
        let waits_for_holder = self.rollout.may_have_migrated;
        for standby in standbys.iter().filter(|_| waits_for_holder) {
            let is_ready = self.catalog.node_state(standby.copied.holder) == NodeState::Ready;
            if !is_ready || standby.phase.blocks_tasks() {
                let reason = "its node is not ready".into();
                return self.wait_for_node(&describe("cannot copy", standby, &reason));
            }
        }
        if self.rollout.request.is_none() && !standbys.is_empty() {
            return self.request_rounds(&standbys, EventKind::UpdatingStandby);
        }
        let mut next = self.next();
        for standby in standbys {
            let is_late = self.now >= self.deadline();
            let reason = match self.outcome(standby) {
                Some(RoundOutcome::Copied(_)) => continue,
                None if !is_late => return Decision::Wait(Some(self.deadline())),
                Some(RoundOutcome::HolderFailed) if waits_for_holder && !is_late => {
                    return Transition::to(Rollout { request: None, ..self.rollout.clone() })
                        .into();
                }
                None => format!("its round has not ended {}", self.timeout_text()).into(),
                Some(RoundOutcome::Failed(reason)) => reason,
                Some(RoundOutcome::HolderFailed) => "its node or its disk has failed".into(),
            };
            next.warn(describe("cannot update the standby of", standby, &reason));
        }
        Transition::to(next).into()
    }

    pub(super) fn restore(&mut self, position: u32) -> Decision {
        let point = self.rollout.points.get(position as usize);
        let found = point.and_then(|it| Some((self.standby(it.standby)?, it.number?, it.time)));
        let Some((standby, number, time)) = found else {
            return self.halt("the restore points are gone".into()).into();
        };
        if self.rollout.request.is_none() {
            let is_automatic = self.rollout.closure.is_some();
            if is_automatic && !self.rollout.are_points_exact {
                return self
                    .halt("clients may have written since the restore points".into())
                    .into();
            }
            let request = Some(next_id(self.catalog));
            let mut rollout = Rollout { request, ..self.rollout.clone() };
            let (subject, detail) = (subject(standby), time.to_string().into());
            rollout.events.push(Event { kind: EventKind::Restoring, subject, detail });
            let begin = StandbyCommand::Begin { id: standby.id, goal: Goal::Restore(number) };
            return Transition::to(rollout).with(Effect::Standby(begin)).into();
        }
        if standby.phase != Phase::Copying {
            if self.now < self.deadline() {
                return Decision::Wait(Some(self.deadline()));
            }
            // The standby keeps the tasks on its data stopped until it ends the restore.
            let reason = format!("it has not ended {}", self.timeout_text()).into();
            return self.halt(describe("cannot restore", standby, &reason)).into();
        }
        if standby.error.is_empty() {
            return Transition::to(self.next()).into();
        }
        self.watch.failed_restores += 1;
        if self.watch.failed_restores >= FAILED_RESTORES_MAX {
            return self.halt(describe("cannot restore", standby, &standby.error)).into();
        }
        Transition::to(Rollout { request: None, ..self.rollout.clone() }).into()
    }

    /// The standby refuses a restore while a node is away, as after a power cut.
    pub(super) fn retry_restore(&self, refusal: &Problem) -> Decision {
        if self.now < self.deadline() {
            return Decision::Wait(Some(self.deadline().min(self.now + RETRY_DELAY)));
        }
        let context = format!("cannot restore the data {}: ", self.timeout_text());
        self.halt(refusal.clone().prefixed(context)).into()
    }
}
