//! The history: a file with one line of JSON for each operation on a config.

use std::fmt;
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::Result;

/// The value with which a config is created. Every write has another, unique value.
pub(crate) const INITIAL_VALUE: u64 = 0;

#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub(crate) struct Operation {
    pub(crate) client: usize,
    pub(crate) config: usize,
    /// Microseconds on the recorder's monotonic clock, before the client connected.
    pub(crate) start: i64,
    /// The same after the response, or after the client gave up.
    pub(crate) end: i64,
    #[serde(flatten)]
    pub(crate) outcome: Outcome,
}

/// A read has the version and the value that it returned. A write has the version that it required
/// and its new value; the API does not return the new version.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
#[serde(tag = "outcome", rename_all = "snake_case")]
pub(crate) enum Outcome {
    Read {
        version: u64,
        value: u64,
    },
    ReadFailed,
    Written {
        version: u64,
        value: u64,
    },
    /// The manager responded that the config has another version.
    Refused {
        version: u64,
        value: u64,
    },
    /// The write was not sent, or the manager responded that it has changed nothing.
    WriteFailed {
        version: u64,
        value: u64,
    },
    /// The write may take effect at any time after its start, or never.
    Unknown {
        version: u64,
        value: u64,
    },
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (start, end) = (self.start as f64 / 1e6, self.end as f64 / 1e6);
        write!(f, "{start:.6} to {end:.6} s, client {}: ", self.client)?;
        let (version, value, result) = match self.outcome {
            Outcome::Read { version, value } => {
                return write!(f, "read value {value} at version {version}");
            }
            Outcome::ReadFailed => return write!(f, "read failed"),
            Outcome::Written { version, value } => (version, value, "written"),
            Outcome::Refused { version, value } => (version, value, "refused"),
            Outcome::WriteFailed { version, value } => (version, value, "failed"),
            Outcome::Unknown { version, value } => (version, value, "unknown"),
        };
        write!(f, "write value {value} if the version is {version}: {result}")
    }
}

pub(crate) fn load(path: &Path) -> Result<Vec<Operation>> {
    std::fs::read_to_string(path)?.lines().map(|line| Ok(serde_json::from_str(line)?)).collect()
}
