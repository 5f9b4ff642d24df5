//! Tracks whether the standby's node has the images that the services would start from.
//!
//! The node fetches an image after the first round, and as soon as a service changes it. A missing
//! image is reported, but the store does not record it. It therefore prevents no failover, after
//! which the node tries to fetch the image again.

use std::collections::{BTreeMap, BTreeSet};

use skep_base::time::{Span, Time};
use skep_model::problem::Problem;
use skep_model::standby::Summary;

use super::Context;
use super::io::Action;

/// How long a successful fetch counts, because a user may have removed the image since. It is also
/// the longest delay after a failed one.
const FETCH_INTERVAL: Span = Span::from_secs(300);

/// The delay after a first failure, which may come from a restart of the node.
const RETRY_DELAY_MIN: Span = Span::from_secs(5);

#[derive(Debug, Default)]
pub(super) struct Images(BTreeMap<String, Fetch>);

#[derive(Debug)]
struct Fetch {
    /// When to fetch the image again.
    due: Time,
    state: State,
}

#[derive(Debug)]
enum State {
    /// An earlier leader has had the node fetch it, and this one has yet to check that.
    Presumed,
    Present,
    Missing,
    Failed {
        error: Problem,
        delay: Span,
    },
}

impl Images {
    /// The images of a standby that had a complete copy before this leader began.
    pub(super) fn presumed(now: Time, wanted: &BTreeSet<String>) -> Self {
        let fetch = || Fetch { due: now, state: State::Presumed };
        Self(wanted.iter().map(|image| (image.clone(), fetch())).collect())
    }

    /// Adopts the images that the services use now.
    pub(super) fn follow(&mut self, now: Time, wanted: &BTreeSet<String>) {
        self.0.retain(|image, _| wanted.contains(image));
        for image in wanted {
            self.0.entry(image.clone()).or_insert(Fetch { due: now, state: State::Missing });
        }
    }

    /// The fetches that follow a round. They also check the images that were present.
    pub(super) fn after_round(&self, now: Time) -> impl Iterator<Item = Action> {
        let due = self.0.iter().filter(move |(_, fetch)| fetch.due <= now);
        due.map(|(image, _)| Action::Prefetch(image.clone()))
    }

    /// A fetch that does not wait for a round, because the node may lack the image.
    pub(super) fn between_rounds(&self, cx: &mut Context<'_>) -> Option<Action> {
        let mut unconfirmed = self.0.iter().filter(|it| !matches!(it.1.state, State::Present));
        let (image, _) = unconfirmed.find(|(_, fetch)| cx.is_due(fetch.due))?;
        Some(Action::Prefetch(image.clone()))
    }

    /// Records the result of a fetch. Ignores an image that no service uses any more.
    pub(super) fn end_fetch(&mut self, now: Time, image: &str, result: Result<Summary, Problem>) {
        let Some(fetch) = self.0.get_mut(image) else { return };
        *fetch = match result {
            Ok(summary) if summary.has_more_work => Fetch { due: now, state: State::Missing },
            Ok(_) => Fetch { due: now + FETCH_INTERVAL, state: State::Present },
            Err(error) => {
                let delay = match fetch.state {
                    State::Failed { delay, .. } => (delay + delay).min(FETCH_INTERVAL),
                    _ => RETRY_DELAY_MIN,
                };
                Fetch { due: now + delay, state: State::Failed { error, delay } }
            }
        };
    }

    /// Names an image that the node lacks.
    pub(super) fn problem(&self) -> Option<Problem> {
        self.0.iter().find_map(|(image, fetch)| match &fetch.state {
            State::Presumed | State::Present => None,
            State::Missing => {
                Some(Problem::new(format!("the standby is still fetching image {image}")))
            }
            State::Failed { error, .. } => Some(
                error.clone().prefixed(format!("cannot provide the standby with image {image}: ")),
            ),
        })
    }
}
