//! Records why this node has no session with the leader.
//!
//! An outage starts with the first attempt to open a session, and ends with the leader's first
//! message.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use async_channel::{Receiver, Sender};
use skep_base::sync::Mutex;
use skep_base::time::Wall;
use skep_model::problem::Problem;
use skep_os::clock;

/// A longer outage is more than an election.
pub(crate) const ELECTION_TIME: Duration = Duration::from_secs(3);

/// An outage is reported once it has lasted this long.
const REPORT_AFTER: Duration = Duration::from_secs(10);

/// The most addresses whose failures are kept. At the limit, the oldest failure is dropped.
const FAILURES_MAX: usize = 8;

/// The current outage, if there is one.
#[derive(Debug)]
pub(crate) struct Outage {
    state: Mutex<Option<State>>,
    /// Wakes [`Self::wait_for_start`].
    started: (Sender<()>, Receiver<()>),
}

#[derive(Debug)]
struct State {
    since: Instant,
    is_logged: bool,
    /// The last failure of each address or name, and its time. Each text names its address.
    failures: BTreeMap<String, (Instant, String)>,
}

impl Default for Outage {
    fn default() -> Self {
        Self { state: Mutex::default(), started: async_channel::bounded(1) }
    }
}

impl Outage {
    /// Records an attempt to open a session, and logs the outage once it is to be reported.
    pub(crate) fn record_attempt(&self) {
        let mut state = self.state.lock();
        let state = state.get_or_insert_with(|| {
            log_unsent!(trace, self.started.0.try_send(()), "a lookup is already due");
            State { since: Instant::now(), is_logged: false, failures: BTreeMap::new() }
        });
        if !state.is_logged
            && let Some(problem) = state.problem()
        {
            state.is_logged = true;
            log::warn!("{problem}");
        }
    }

    pub(crate) fn record_failure(&self, address: &dyn ToString, text: String) {
        let mut state = self.state.lock();
        let Some(State { failures, .. }) = state.as_mut() else { return };
        failures.insert(address.to_string(), (Instant::now(), text));
        if failures.len() > FAILURES_MAX
            && let Some(oldest) = failures.values().map(|(at, _)| *at).min()
        {
            failures.retain(|_, (at, _)| *at != oldest);
        }
    }

    pub(crate) fn forget_failure(&self, address: &str) {
        if let Some(state) = self.state.lock().as_mut() {
            state.failures.remove(address);
        }
    }

    pub(crate) fn end(&self) {
        if self.state.lock().take().is_some_and(|state| state.is_logged) {
            log::info!("this node is no longer without a manager");
        }
    }

    /// Waits until an outage has started since the last call.
    pub(crate) async fn wait_for_start(&self) {
        log_err!(debug, self.started.1.recv().await, "cannot wait for an outage");
    }

    /// Zero if there is no outage.
    pub(crate) fn duration(&self) -> Duration {
        self.state.lock().as_ref().map_or(Duration::ZERO, |state| state.since.elapsed())
    }

    /// Since when the outage lasts, and why. `None` while it is too short to be reported.
    pub(crate) fn problem(&self) -> Option<Problem> {
        self.state.lock().as_ref()?.problem()
    }
}

impl State {
    fn problem(&self) -> Option<Problem> {
        let elapsed = Some(self.since.elapsed()).filter(|elapsed| *elapsed >= REPORT_AFTER)?;
        // The clock may have been set since the outage began.
        let micros = u64::try_from(elapsed.as_micros()).unwrap_or(u64::MAX);
        let since = Wall(clock::wall().0.saturating_sub(micros) / 1_000_000 * 1_000_000);
        let failures = Vec::from_iter(self.failures.values().map(|(_, text)| text.as_str()));
        let reasons = match failures.is_empty() {
            true => "it knows no manager's address".to_owned(),
            false => failures.join("; "),
        };
        let cause =
            format!("this node has been without a leading manager since {since}: {reasons}");
        Some(Problem::new(cause).separated_by(". ").advise(
            "It keeps trying. Check its network, and that most managers run and accept connections",
        ))
    }
}
