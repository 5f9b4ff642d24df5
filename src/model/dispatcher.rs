//! The `--dispatcher-heartbeat` setting. As in Docker, a node's tasks are replaced after three
//! missed heartbeat periods.
//!
//! With a long period, an outbound-only worker counts as *metered*: it pings as rarely as its router
//! allows, and neither gossips nor keeps spare tunnels. For all other nodes, the setting changes
//! neither how often they ping nor when routing to them stops.

use serde::{Deserialize, Serialize};
use skep_base::encoding::wire;
use skep_base::encoding::wire::{Kind, WireError};
use skep_base::time::Span;

use crate::node::Node;

/// The resource's kind in the store.
pub const RESOURCE_KIND: &str = "dispatcher";

/// The resource's name.
pub const RESOURCE_NAME: &str = "cluster";

/// The largest record, in bytes.
const RECORD_BYTES_MAX: usize = 64;

const VERSION: u16 = 1;

/// The default and shortest period: the interval at which sessions ping.
pub const HEARTBEAT_MIN: Span = Span::from_millis(400);

/// The shortest period at which outbound-only workers are metered.
const METERED_HEARTBEAT_MIN: Span = Span::from_secs(5);

/// The longest time between two pings. Some routers forget an idle connection after 30 s.
pub const PING_INTERVAL_MAX: Span = Span::from_secs(25);

/// The longest time that a ping or its response may be late.
const PING_DELAY_MAX: Span = Span::from_secs(10);

/// How long a connection that pings at this interval may be silent.
#[must_use]
pub fn ping_timeout(interval: Span) -> Span {
    interval + (interval + interval).min(PING_DELAY_MAX)
}

/// A node whose host responds but whose daemon does not is Down after this long.
pub const DAEMON_TIMEOUT: Span = Span::from_secs(10);

/// The number of missed periods after which a node's tasks are replaced.
const MISSED_HEARTBEATS: u64 = 3;

/// The stored dispatcher settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Dispatcher {
    /// The heartbeat period.
    pub heartbeat: Span,
}

impl Default for Dispatcher {
    fn default() -> Self {
        Self { heartbeat: HEARTBEAT_MIN }
    }
}

impl Dispatcher {
    /// How long a node must be unresponsive before its tasks are replaced.
    #[must_use]
    pub const fn replace_after(self) -> Span {
        Span::from_nanos(self.heartbeat.as_nanos().saturating_mul(MISSED_HEARTBEATS))
    }

    /// The interval of an outbound-only worker's pings, if such workers are metered.
    #[must_use]
    pub fn metered_ping_interval(self) -> Option<Span> {
        (self.heartbeat >= METERED_HEARTBEAT_MIN).then(|| self.heartbeat.min(PING_INTERVAL_MAX))
    }

    /// The ping interval of `node`, if it is a metered worker.
    #[must_use]
    pub fn ping_interval_of(self, node: &Node) -> Option<Span> {
        node.description.outbound_only?;
        self.metered_ping_interval()
    }

    /// How much later than other nodes a silent metered worker is Down, if there are such workers.
    /// Its session lasts longer, and nobody can probe its host.
    #[must_use]
    pub fn metered_delay(self) -> Option<Span> {
        let usual = ping_timeout(HEARTBEAT_MIN);
        let extension = ping_timeout(self.metered_ping_interval()?).0 - usual.0;
        Some(Span(extension + DAEMON_TIMEOUT.0 - usual.0))
    }

    /// Encodes the record for the store.
    ///
    /// # Errors
    /// Cannot fail for this type.
    pub fn encode(&self) -> Result<Vec<u8>, WireError> {
        wire::encode(Kind::DISPATCHER, VERSION, self, RECORD_BYTES_MAX)
    }

    /// Decodes a stored record.
    ///
    /// # Errors
    /// Fails if the version is unknown or the bytes are malformed.
    pub fn decode(bytes: &[u8]) -> Result<Self, WireError> {
        let (frame, _rest) = wire::split(bytes, RECORD_BYTES_MAX)?;
        frame.decode(Kind::DISPATCHER, VERSION).map(crate::migration::upgrade_dispatcher)
    }
}

#[cfg(test)]
mod tests {
    use skep_base::hex;

    use super::*;

    #[test]
    fn record_format_is_stable() {
        let record = Dispatcher { heartbeat: Span::from_secs(30) };
        let bytes = record.encode().unwrap();
        let text = hex::encode(&bytes);
        expect_test::expect_file!["../../tests/data/wire/dispatcher-1.hex"]
            .assert_eq(&format!("{text}\n"));
        assert_eq!(Dispatcher::decode(&bytes), Ok(record));
    }

    #[test]
    fn a_stored_period_below_the_minimum_reads_as_the_default() {
        let bytes = Dispatcher { heartbeat: Span::from_millis(10) }.encode().unwrap();
        assert_eq!(Dispatcher::decode(&bytes), Ok(Dispatcher::default()));
    }
}
