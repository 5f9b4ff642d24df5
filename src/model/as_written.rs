//! The values of a client's spec that the model normalises or does not use.

use serde::{Deserialize, Serialize};

/// A JSON patch that turns an object's normalised spec back into the one that the client wrote.
/// Empty if the two are the same. `api::convert::as_written` defines the format.
///
/// Only the API reads it, so it never affects a task. It is part of the spec that it describes, and
/// is replaced or rolled back together with it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AsWritten(pub String);

impl AsWritten {
    /// Whether the normalised spec is the one that the client wrote.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}
