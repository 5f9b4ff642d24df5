//! A trace of the most recent events, one line each. Recorded only when a run is replayed for
//! inspection.

use std::cell::RefCell;
use std::collections::VecDeque;

use skep_base::time::Time;
use skep_raft::io::Body;

/// Number of most recent lines kept, unless `TRACE_LINES` asks for more.
const LINES_MAX: usize = 20_000;

thread_local! {
    static LINES: RefCell<Option<VecDeque<String>>> = const { RefCell::new(None) };
    static CAPACITY: usize = {
        let requested = crate::runner::env_number("TRACE_LINES").and_then(|lines| lines.try_into().ok());
        requested.unwrap_or(0).max(LINES_MAX)
    };
}

/// Whether this thread's run is traced.
pub(crate) fn is_enabled() -> bool {
    LINES.with_borrow(Option::is_some)
}

pub(crate) fn start() {
    LINES.set(Some(VecDeque::new()));
}

/// Stops tracing and returns the lines, oldest first.
pub(crate) fn stop() -> Vec<String> {
    LINES.take().map(Vec::from).unwrap_or_default()
}

pub(crate) fn record(at: Time, text: &str) {
    LINES.with_borrow_mut(|lines| {
        if let Some(lines) = lines {
            if lines.len() == CAPACITY.with(|capacity| *capacity) {
                lines.pop_front();
            }
            lines.push_back(format!("{:>12.6} {text}", at.0 as f64 / 1e6));
        }
    });
}

/// Whether to omit this message as noise. `TRACE_ALL` includes heartbeats.
pub(crate) fn is_noise(body: &Body) -> bool {
    matches!(body, Body::Heartbeat { .. } | Body::HeartbeatReply { .. })
        && std::env::var_os("TRACE_ALL").is_none()
}

/// Records a line if tracing is on. Otherwise the arguments are not evaluated.
macro_rules! trace {
    ($at:expr, $($text:tt)*) => {
        if $crate::trace::is_enabled() {
            $crate::trace::record($at, &format!($($text)*));
        }
    };
}
pub(crate) use trace;
