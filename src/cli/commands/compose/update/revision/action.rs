//! Chooses the next action from the project's record and its services. No I/O.

use skep_model::revision::{AttemptPhase, Revision, Revisions};

/// What the marked services allow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Journal {
    /// No service is marked.
    Empty,
    Reversible,
    /// A rollback needs a restore, for which a node is missing.
    Blocked,
    /// The data may have changed, and this run cannot restore it.
    Irreversible,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    /// Deploy the first revision.
    Deploy,
    Apply,
    RollBack,
    /// Remove the marks and the dropped services of an accepted revision.
    CleanUp,
    /// Store the files and add the standbys of the current revision.
    Complete,
    Wait,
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
    pub journal: Journal,
    pub has_services: bool,
    pub is_retry: bool,
}

impl Situation<'_> {
    pub(super) fn next_action(self) -> Action {
        match (self.revisions.attempt.as_ref().map(|it| it.phase), self.journal) {
            (Some(AttemptPhase::Accepted), _) => Action::CleanUp,
            (None | Some(AttemptPhase::First), Journal::Empty) => self.for_folder(),
            (_, Journal::Empty) => Action::RollBack,
            // A retry is also the way out of a rollback that keeps failing.
            (_, journal)
                if (self.is_retry || journal == Journal::Irreversible)
                    && self.for_folder() == Action::Apply =>
            {
                Action::Apply
            }
            (_, Journal::Reversible) => Action::RollBack,
            (_, Journal::Blocked) => Action::Wait,
            (_, Journal::Irreversible) => Action::End(Verdict::Unfinished),
        }
    }

    fn for_folder(self) -> Action {
        let Revisions { current, attempt, lacks_files, .. } = self.revisions;
        let Some(wanted) = self.wanted else { return Action::End(Verdict::NoFolder) };
        let begun = attempt.as_ref().map(|it| it.revision);
        let newest = begun.max(*current).map_or(0, |it| it.number);
        let is_first = attempt.as_ref().is_some_and(|it| it.phase == AttemptPhase::First);
        match current {
            _ if wanted.number < newest => Action::End(Verdict::Older { newest }),
            _ if is_first => Action::Deploy,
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

    use super::Action::{Apply, CleanUp, Complete, Deploy, End, RollBack, Wait};
    use super::Journal::{Blocked, Empty, Irreversible, Reversible};
    use super::*;

    const fn revision(number: u64) -> Revision {
        Revision { number, checksum: 1, archives: Some(1) }
    }

    fn situation(revisions: &Revisions, wanted: u64, journal: Journal) -> Situation<'_> {
        let wanted = Some(revision(wanted));
        Situation { revisions, wanted, journal, has_services: true, is_retry: false }
    }

    /// Revision 5 is current, and 6 has failed.
    fn record(attempt: Option<(u64, AttemptPhase)>) -> Revisions {
        let attempt = attempt.map(|(number, phase)| Attempt {
            revision: revision(number),
            phase,
            ..<_>::default()
        });
        let (current, failed) = (Some(revision(5)), vec![revision(6)]);
        Revisions { current, failed, attempt, ..Revisions::default() }
    }

    #[test]
    fn the_record_and_the_services_decide_the_next_action() {
        let [failed, interrupted] = [6, 7].map(|number| Some((number, AttemptPhase::Applying)));
        for (attempt, wanted, journal, expected) in [
            (None, 4, Empty, End(Verdict::Older { newest: 5 })),
            (None, 5, Empty, End(Verdict::Current)),
            (None, 6, Empty, End(Verdict::Failed)),
            (None, 7, Empty, Apply),
            (None, 5, Reversible, RollBack),
            (interrupted, 1, Empty, RollBack),
            (interrupted, 7, Reversible, RollBack),
            (interrupted, 8, Blocked, Wait),
            (interrupted, 5, Irreversible, End(Verdict::Unfinished)),
            (interrupted, 7, Irreversible, Apply),
            (failed, 6, Irreversible, End(Verdict::Unfinished)),
            (failed, 7, Irreversible, Apply),
            (Some((5, AttemptPhase::Accepted)), 1, Irreversible, CleanUp),
        ] {
            let action = situation(&record(attempt), wanted, journal).next_action();
            assert_eq!(action, expected, "{attempt:?}, folder {wanted}, {journal:?}");
        }
    }

    #[test]
    fn other_files_and_a_retry_get_another_attempt() {
        let settled = record(None);
        let with_other_files = |number| {
            let wanted = Some(Revision { checksum: 2, ..revision(number) });
            Situation { wanted, ..situation(&settled, 0, Empty) }.next_action()
        };
        assert_eq!([5, 6].map(with_other_files), [End(Verdict::Conflict), Apply]);
        let with_archives = |number, archives| {
            let wanted = Some(Revision { archives, ..revision(number) });
            Situation { wanted, ..situation(&settled, 0, Empty) }.next_action()
        };
        assert_eq!([5, 6].map(|it| with_archives(it, Some(2))), [End(Verdict::Conflict), Apply]);
        let without_archives = [5, 6].map(|it| with_archives(it, None));
        assert_eq!(without_archives, [End(Verdict::Current), End(Verdict::Failed)]);
        let unfinished = record(Some((6, AttemptPhase::Applying)));
        for (revisions, journal) in [(&settled, Empty), (&unfinished, Blocked)] {
            let retry = Situation { is_retry: true, ..situation(revisions, 6, journal) };
            assert_eq!(retry.next_action(), Apply);
        }
        let incomplete = Revisions { lacks_files: true, ..record(None) };
        assert_eq!(situation(&incomplete, 5, Empty).next_action(), Complete);
    }

    #[test]
    fn only_a_project_without_a_revision_is_deployed() {
        let when_down = |revisions| {
            Situation { has_services: false, ..situation(revisions, 7, Empty) }.next_action()
        };
        let (unknown, settled) = (Revisions::default(), record(None));
        assert_eq!([&unknown, &settled].map(when_down), [Deploy, End(Verdict::Down)]);
        let current = Situation { has_services: false, ..situation(&settled, 5, Empty) };
        assert_eq!(current.next_action(), End(Verdict::Down));
        assert_eq!(situation(&unknown, 7, Empty).next_action(), Apply);
        let first = Revisions { current: None, ..record(Some((2, AttemptPhase::First))) };
        let actions = [1, 2, 3].map(|wanted| situation(&first, wanted, Empty).next_action());
        assert_eq!(actions, [End(Verdict::Older { newest: 2 }), Deploy, Deploy]);
    }
}
