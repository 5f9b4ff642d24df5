//! Chooses the next action from the project's record and its rollout. No I/O.

use skep_model::revision::{Revision, Revisions};

/// What the project's last rollout has left.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Leftover {
    None,
    /// This revision has halted before it could change the data.
    Reversible(Revision),
    /// This revision has halted, and the run must not roll it back.
    Irreversible(Revision),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    /// Deploy the first revision.
    Deploy,
    Apply,
    RollBack,
    /// Add the standbys and change the labels that the current revision asks for.
    Complete,
    End(Verdict),
}

/// Why there is nothing more to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    NoFolder,
    Current,
    Older {
        newest: u64,
    },
    Failed,
    /// The current revision has the folder's number, and other files.
    Conflict,
    /// The user has removed the services.
    Down,
    Unfinished,
}

#[derive(Clone, Copy)]
pub(super) struct Situation<'a> {
    pub revisions: &'a Revisions,
    /// The folder's revision.
    pub wanted: Option<Revision>,
    pub leftover: Leftover,
    pub has_services: bool,
    pub is_retry: bool,
}

impl Situation<'_> {
    pub(super) fn next_action(self) -> Action {
        match self.leftover {
            Leftover::None => self.for_folder(None),
            // A retry is also the way out of a rollback that keeps failing.
            Leftover::Reversible(halted)
                if self.is_retry && self.for_folder(Some(halted)) == Action::Apply =>
            {
                Action::Apply
            }
            Leftover::Reversible(_) => Action::RollBack,
            Leftover::Irreversible(halted) => match self.for_folder(Some(halted)) {
                Action::Apply => Action::Apply,
                _ => Action::End(Verdict::Unfinished),
            },
        }
    }

    fn for_folder(self, halted: Option<Revision>) -> Action {
        let Revisions { current, lacks_files, .. } = self.revisions;
        let Some(wanted) = self.wanted else { return Action::End(Verdict::NoFolder) };
        let first = self.revisions.first();
        let newest = halted.or(first).max(*current).map_or(0, |it| it.number);
        match current {
            _ if wanted.number < newest => Action::End(Verdict::Older { newest }),
            _ if first.is_some() => Action::Deploy,
            Some(_) if !self.has_services => Action::End(Verdict::Down),
            Some(current) if wanted.is_copy_of(*current) && *lacks_files => Action::Complete,
            Some(current) if wanted.is_copy_of(*current) => Action::End(Verdict::Current),
            Some(current) if current.number == wanted.number => Action::End(Verdict::Conflict),
            _ if self.revisions.has_failed(wanted) && !self.is_retry => {
                Action::End(Verdict::Failed)
            }
            _ if self.has_services => Action::Apply,
            _ => Action::Deploy,
        }
    }
}

#[cfg(test)]
mod tests {
    use skep_model::revision::Attempt;

    use super::Action::{Apply, Complete, Deploy, End, RollBack};
    use super::Leftover::{Irreversible, Reversible};
    use super::*;

    const fn revision(number: u64) -> Revision {
        Revision { number, checksum: 1, archives: Some(1) }
    }

    fn situation(revisions: &Revisions, wanted: u64, leftover: Leftover) -> Situation<'_> {
        let wanted = Some(revision(wanted));
        Situation { revisions, wanted, leftover, has_services: true, is_retry: false }
    }

    /// Revision 5 is current, and 6 has failed.
    fn record() -> Revisions {
        Revisions { current: Some(revision(5)), failed: vec![revision(6)], ..Revisions::default() }
    }

    #[test]
    fn the_record_and_the_rollout_decide_the_next_action() {
        let [failed, interrupted] = [6, 7].map(revision);
        for (leftover, wanted, expected) in [
            (Leftover::None, 4, End(Verdict::Older { newest: 5 })),
            (Leftover::None, 5, End(Verdict::Current)),
            (Leftover::None, 6, End(Verdict::Failed)),
            (Leftover::None, 7, Apply),
            (Reversible(interrupted), 1, RollBack),
            (Reversible(interrupted), 7, RollBack),
            (Irreversible(interrupted), 5, End(Verdict::Unfinished)),
            (Irreversible(interrupted), 7, Apply),
            (Irreversible(failed), 6, End(Verdict::Unfinished)),
            (Irreversible(failed), 7, Apply),
        ] {
            let action = situation(&record(), wanted, leftover).next_action();
            assert_eq!(action, expected, "{leftover:?}, folder {wanted}");
        }
    }

    #[test]
    fn other_files_and_a_retry_get_another_attempt() {
        let settled = record();
        let action_for = |wanted| {
            Situation { wanted: Some(wanted), ..situation(&settled, 0, Leftover::None) }
                .next_action()
        };
        let with_other_files = |number| action_for(Revision { checksum: 2, ..revision(number) });
        assert_eq!([5, 6].map(with_other_files), [End(Verdict::Conflict), Apply]);
        let with_archives =
            |number, archives| action_for(Revision { archives, ..revision(number) });
        assert_eq!([5, 6].map(|it| with_archives(it, Some(2))), [End(Verdict::Conflict), Apply]);
        let without_archives = [5, 6].map(|it| with_archives(it, None));
        assert_eq!(without_archives, [End(Verdict::Current), End(Verdict::Failed)]);
        for leftover in [Leftover::None, Reversible(revision(6)), Irreversible(revision(6))] {
            let retry = Situation { is_retry: true, ..situation(&settled, 6, leftover) };
            assert_eq!(retry.next_action(), Apply);
        }
        let incomplete = Revisions { lacks_files: true, ..record() };
        assert_eq!(situation(&incomplete, 5, Leftover::None).next_action(), Complete);
    }

    #[test]
    fn only_a_project_without_a_revision_is_deployed() {
        let when_down = |revisions, wanted| {
            let up = situation(revisions, wanted, Leftover::None);
            Situation { has_services: false, ..up }.next_action()
        };
        let (unknown, settled) = (Revisions::default(), record());
        assert_eq!([when_down(&unknown, 7), when_down(&settled, 7)], [Deploy, End(Verdict::Down)]);
        assert_eq!(when_down(&settled, 5), End(Verdict::Down));
        assert_eq!(situation(&unknown, 7, Leftover::None).next_action(), Apply);
        let attempt = Some(Attempt { revision: revision(2), ..Attempt::default() });
        let first = Revisions { attempt, ..Revisions::default() };
        let actions = [1, 2, 3].map(|it| situation(&first, it, Leftover::None).next_action());
        assert_eq!(actions, [End(Verdict::Older { newest: 2 }), Deploy, Deploy]);
    }
}
