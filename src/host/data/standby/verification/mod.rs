//! Verifies the content of a copy when it is promoted.
//!
//! `CheckCopy` reads the copy for a limited time, and refuses the promotion if it finds damage. The
//! publication hands the remaining files to `background`, which reads them while the services run.
//! A publication never fails because of the content: the leader can no longer abort it.

mod background;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use skep_archive::origin;
use skep_base::io_error::if_exists;
use skep_base::sync::Mutex;
use skep_model::data_name::DataName;
use skep_model::restore_point::Reason;
use skep_model::standby::NodeRequest;
use skep_transfer::PassError;
use skep_transfer::replica::Replica;
use skep_transfer::rounds::checksums::{Verification, deferred};

use self::background::BackgroundVerifier;
use super::Standbys;
use crate::data::error::IoContext;
use crate::data::volume::{DATA_DIR, Volumes};

/// How long the services wait for the verification. The rest follows after their start.
const WAIT_MAX: Duration = Duration::from_secs(10);

/// The same in a switchover, where both nodes have just compared all their files.
const SWITCHOVER_WAIT_MAX: Duration = Duration::from_millis(250);

/// A check belongs to a switchover if it follows the last round of one within this time.
const SWITCHOVER_AGE_MAX: Duration = Duration::from_secs(30);

#[derive(Debug)]
pub(super) struct Verifications {
    /// By the name of the standby. The next round removes the entry of an aborted promotion.
    progress: Mutex<BTreeMap<DataName, Progress>>,
    background: Arc<BackgroundVerifier>,
}

/// How far the promotion of a copy has come.
#[derive(Debug)]
enum Progress {
    /// The last round of a switchover has ended at this time.
    Switchover(Instant),
    /// The check has found no damage.
    Checked { rest: Verification, is_switchover: bool },
    /// The user has accepted the damage, in the phase with this step.
    Accepted(Verification, u64),
}

impl Verifications {
    pub(super) fn new(volumes: Arc<Volumes>) -> Self {
        Self { progress: Mutex::default(), background: BackgroundVerifier::start(volumes) }
    }

    /// Drops what is known about the copy, because a round or its removal changes the files.
    pub(super) fn forget(&self, standby: &DataName) {
        self.progress.lock().remove(standby);
    }

    /// Records a round that has succeeded.
    pub(super) fn end_round(&self, standby: &DataName, reason: Reason) {
        // The leader gives this reason only to the last round of a switchover.
        if reason == Reason::Replacement {
            self.progress.lock().insert(standby.clone(), Progress::Switchover(Instant::now()));
        }
    }
}

impl Standbys {
    pub fn background_verifier(&self) -> &Arc<BackgroundVerifier> {
        &self.verifications.background
    }

    /// Fails if the copy has damaged content that the user has not accepted. The copy must be at its
    /// newest point.
    pub(super) fn verify_content(
        &self,
        request: &NodeRequest,
        replica: &Replica,
    ) -> Result<(), PassError> {
        let is_switchover = match self.verifications.progress.lock().get(&request.name) {
            Some(Progress::Accepted(_, step)) if *step == request.step => return Ok(()),
            Some(Progress::Switchover(at)) => at.elapsed() < SWITCHOVER_AGE_MAX,
            _ => false,
        };
        self.verifications.forget(&request.name);
        let deadline = if is_switchover {
            Some(Instant::now() + SWITCHOVER_WAIT_MAX)
        } else {
            self.verification_deadline(replica)
        };
        let Some(mut verification) = replica.verification() else {
            log::warn!(
                "the standby copy of {:?} has no checksums yet, so its content is not verified",
                request.name
            );
            return Ok(());
        };
        verification.run(&replica.tree(&members(replica)), deadline)?;
        // If the holder is alive, the comparison finds the damage too, and the copy is then Behind.
        replica
            .require_undamaged(&verification)
            .inspect_err(|_| self.require_comparison(&request.name))?;
        let checked = Progress::Checked { rest: verification, is_switchover };
        self.verifications.progress.lock().insert(request.name.clone(), checked);
        Ok(())
    }

    /// `None` if the whole copy has to be read now. That is so if a member will be on a file system on
    /// which `background` could not distinguish damage from a service's write.
    fn verification_deadline(&self, replica: &Replica) -> Option<Instant> {
        let can_defer = |name: &DataName| {
            let destination = self.volumes.location(name);
            destination.ancestors().find(|path| path.exists()).is_some_and(deferred::is_possible_at)
        };
        members(replica).iter().all(can_defer).then(|| Instant::now() + WAIT_MAX)
    }

    /// Lets [`Self::verify_content`] pass in this phase. Marks the damaged members, so that they do
    /// not replace a backup. The copy must be at its newest point.
    pub(super) fn accept_damaged_content(
        &self,
        request: &NodeRequest,
        replica: &Replica,
    ) -> Result<(), PassError> {
        if !replica.is_complete() {
            return Ok(());
        }
        let earlier = self.verifications.progress.lock().remove(&request.name);
        let verification = match earlier {
            // The leader repeats the request before the publication.
            Some(Progress::Accepted(verification, _)) => verification,
            _ => mark_damaged_members(replica)?,
        };
        let accepted = Progress::Accepted(verification, request.step);
        self.verifications.progress.lock().insert(request.name.clone(), accepted);
        Ok(())
    }

    /// Starts the verification of the files that the check has not reached. Call this once all
    /// members are published, and before the services start.
    pub(super) fn verify_rest_in_background(&self, request: &NodeRequest, replica: &Replica) {
        let progress = self.verifications.progress.lock().remove(&request.name);
        let is_compared = matches!(progress, Some(Progress::Checked { is_switchover: true, .. }));
        let verification = match progress {
            Some(Progress::Checked { rest, .. } | Progress::Accepted(rest, _)) => Some(rest),
            // The daemon has restarted since the check.
            Some(Progress::Switchover(_)) | None => replica.verification(),
        };
        if let Some(verification) = verification {
            self.verifications.background.add(&request.data, &verification, is_compared);
        }
        log_err!(warn, replica.remove_checksums(), "cannot clean up after a promotion");
    }
}

fn members(replica: &Replica) -> Vec<DataName> {
    replica.state.members.keys().cloned().collect()
}

fn mark_damaged_members(replica: &Replica) -> Result<Verification, PassError> {
    let (deadline, members) = (Instant::now() + WAIT_MAX, members(replica));
    let mut verification = replica.verification().unwrap_or_default();
    // The user wants this copy, whatever state it is in.
    let verified = verification.run(&replica.tree(&members), Some(deadline));
    log_err!(warn, verified, "cannot verify a standby copy");
    if let Err(error) = replica.require_undamaged(&verification) {
        log::warn!("the user accepts that {error}");
    }
    for name in members.iter().filter(|name| verification.has_damage_in(name)) {
        let root = replica.member_dir(name).join(DATA_DIR);
        if_exists(origin::mark_damaged(&root)).context("set the origin of", &root)?;
    }
    Ok(verification)
}
