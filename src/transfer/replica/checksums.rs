//! Keeps the [checksums](crate::rounds::checksums) of a copy, and verifies the copy with them.

use std::path::PathBuf;

use skep_base::io_error::ignore_not_found;
use skep_model::data_name::DataName;
use skep_model::problem::Problem;
use skep_model::restore_point::Point;

use super::{Replica, damage};
use crate::PassError;
use crate::rounds::Tree;
use crate::rounds::checksums::{ChecksumLog, Checksums, PointId, Verification};

pub(super) const FILE: &str = "checksums";

impl Replica {
    /// Opens the log for a round of these members. The copy must be at its newest point, if it has
    /// one. A copy without valid checksums gets a new log.
    pub(super) fn open_checksums(&self, names: &[DataName]) -> Result<ChecksumLog, PassError> {
        let add = |log: &mut ChecksumLog, name: &DataName| {
            log.add_root(&self.tree(std::slice::from_ref(name)), &Tree::key(name))
        };
        let path = self.checksums_path();
        let (mut log, covered) = match self.state.points.last() {
            None => (ChecksumLog::create(path)?, &[][..]),
            Some(point) => match ChecksumLog::open(&path, PointId::of(point))? {
                Some(log) => (log, &point.data[..]),
                None => {
                    let mut log = ChecksumLog::create(path)?;
                    point.data.iter().try_for_each(|name| add(&mut log, name))?;
                    log.commit(PointId::of(point))?;
                    (log, &point.data[..])
                }
            },
        };
        for name in covered.iter().filter(|name| !names.contains(name)) {
            log.remove_root(&Tree::key(name))?;
        }
        // The copy may have files of a new member, from an earlier point or an unfinished round.
        for name in names.iter().filter(|name| !covered.contains(name)) {
            add(&mut log, name)?;
        }
        Ok(log)
    }

    /// Prepares the verification of the newest point. `None` if the copy has no checksums for it.
    pub fn verification(&self) -> Option<Verification> {
        let point = PointId::of(self.state.points.last()?);
        Some(Verification::new(Checksums::load(&self.checksums_path(), point)?, point))
    }

    /// Whether the copy has checksums, and matches them. Reads the whole copy.
    pub(super) fn is_verified_intact(&self, names: &[DataName]) -> bool {
        self.verification().is_some_and(|mut verification| {
            verification.run(&self.tree(names), None).is_ok()
                && verification.damaged_files().is_empty()
        })
    }

    /// Fails if the restore point `to` of the member `name` needs damaged content of the copy. The
    /// copy must be at its newest point.
    pub fn verify_for_restore(&self, name: &DataName, to: &Point) -> Result<(), PassError> {
        let Some(newest) = self.state.points.last().map(PointId::of) else { return Ok(()) };
        let Some(mut checksums) = Checksums::load(&self.checksums_path(), newest) else {
            return Ok(());
        };
        checksums.retain_root(&Tree::key(name));
        self.rewind(to, &mut checksums.forget_replaced())?;
        let mut verification = Verification::new(checksums, newest);
        verification.run(&self.tree(std::slice::from_ref(name)), None)?;
        self.require_undamaged(&verification)
    }

    /// Fails if the verification has found damage. The error names the files and the remedies.
    pub fn require_undamaged(&self, verification: &Verification) -> Result<(), PassError> {
        let files = verification.damaged_files();
        let Some(name) = self.state.members.keys().find(|it| verification.has_damage_in(it)) else {
            return Ok(());
        };
        let restore = format!("skep volume restore --at TIME --into NEW {}", name.argument());
        let problem = Problem::new(format!("{}: {}", damage::DAMAGED, damage::log_and_list(files)))
            .about_all(self.state.members.keys())
            .separated_by(". ")
            .mention("An earlier restore point may have intact versions: try", restore);
        Err(damage::with_backup_remedy(problem))
    }

    /// Deletes the checksums of a copy whose files a promotion has taken.
    pub fn remove_checksums(&self) -> Result<(), PassError> {
        ignore_not_found(std::fs::remove_file(self.checksums_path())).map_err(self.failed())
    }

    fn checksums_path(&self) -> PathBuf {
        self.directory.join(FILE)
    }
}
