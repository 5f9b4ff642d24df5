//! Describes the state of a standby for the API.

use skep_base::time::Time;
use skep_model::problem::Problem;
use skep_model::standby::{Freshness, Phase};

use super::Tracker;
use crate::standby::io::Status;

impl Tracker {
    pub(in crate::standby) fn status(&self, now: Time) -> Status {
        let mut problems = self.round_problems();
        // Rounds still work from a disk that has turned read-only.
        let can_copy = self.waiting.is_none() && self.rounds.error().is_none();
        let mut destination_problem = None;
        let image_problem = self.images.problem().filter(|_| self.fetches_images());
        if self.record.phase == Phase::Copying {
            destination_problem = self.destination.problem().cloned();
            problems.extend(self.promotion_problem());
            problems.dedup();
            problems.extend(image_problem.clone());
            if let Some(service) = self.awaited_service() {
                problems.push(
                    Problem::new(format!("the first copy waits for service {service} to start"))
                        .about(service),
                );
            }
        }
        let age = now.since(self.rounds.copied_at);
        Status {
            id: self.record.id,
            last_round: self.rounds.last.as_ref().map(|(_, summary)| (age, *summary)),
            rounds: self.rounds.count,
            duration: self.rounds.duration,
            pause_percent: self.rounds.pauses.lasting_percent(),
            can_copy,
            stop_after: self.plan.leases.iter().map(|lease| lease.stop_after()).min(),
            kill_after: self.plan.leases.iter().map(|lease| lease.kill_after()).max(),
            problem: Problem::join(problems, "; "),
            problem_kind: self.rounds.conflict.unwrap_or_default(),
            destination_problem: destination_problem.unwrap_or_default(),
            lacks_image: image_problem.is_some(),
        }
    }

    /// Why rounds fail or cannot start.
    fn round_problems(&self) -> Vec<Problem> {
        let Some(waiting) = self.waiting.clone() else {
            let error = self.kept.error.clone().or_else(|| self.rounds.error());
            return Vec::from_iter(error.or_else(|| self.health.disk_error()));
        };
        let mut problems = vec![waiting];
        // The error names the data that is in conflict, which matters most when the holder is lost.
        if self.rounds.conflict.is_some() {
            problems.extend(self.rounds.error());
        }
        problems
    }

    /// Why a promotion would fail, or an automatic failover would not begin.
    fn promotion_problem(&self) -> Option<Problem> {
        if let Some(problem) = &self.plan.promotion_problem {
            return Some(problem.clone());
        }
        if let Some(problem) = self.destination.problem() {
            return Some(problem.clone().prefixed("a promotion would fail: "));
        }
        let is_automatic = self.record.settings.failover_after.is_some()
            && self.record.copied.freshness != Freshness::Incomplete;
        let problem = self.plan.failover_problem(&self.record).filter(|_| is_automatic)?;
        Some(problem.prefixed("no automatic failover, because "))
    }
}
