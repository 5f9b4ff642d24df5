//! Brings the objects that earlier releases have stored or sent into today's types.
//!
//! Most migrations run inside the decoder of each type. They therefore apply wherever such a value
//! is read: in log entries, snapshots, backups, task records and messages.  Those that need the
//! store are called by the code that has it.
//!
//! | File | Job |
//! |---|---|
//! | `labels` | Moves state from the labels of levels up to 13 into fields |
//! | `messages` | Reads holds, conditions and kinds of failures from their messages |
//! | `problems` | The layouts that have an error both as text and as fields |
//! | `resources` | Migrates the payloads of store resources |
//! | `updates` | Turns an unfinished `compose update` into a halted rollout |
//! | `level_13` | Writes those forms again, while release 0.10.0 may have to read them |

mod labels;
mod level_13;
mod messages;
mod problems;
mod resources;
#[cfg(test)]
mod tests;
mod updates;

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use skep_base::encoding::schema;

pub use self::labels::move_into_checksummed_labels;
pub use self::level_13::{CONFIDENTIAL_LABELS, downgrade_json, upgrade_json};
pub(crate) use self::messages::upgrade_standby;
pub(crate) use self::resources::upgrade_dispatcher;
pub use self::resources::{image_path_of_early_claim, raised_resource};
pub use self::updates::{
    check_update_labels, is_progress_label, remove_progress_labels, take_update_progress,
    unfinished_update,
};
use crate::payload::Annotations;
use crate::project_record::RemovedService;
use crate::service::{ServiceSpec, UpdateStatus};
use crate::task::{Task, TaskStatus};

/// The feature level from which state is stored in fields instead of labels and messages.
pub const TYPED_STATE_LEVEL: u32 = 14;

/// A type that had another form below [`TYPED_STATE_LEVEL`].
pub trait Upgrade {
    /// Converts a value that was decoded from that form.
    fn upgrade(&mut self);
}

/// Implements serde's traits for types that derive them with `#[serde(remote = "Self")]`. That
/// attribute turns the derived code into inherent functions.
macro_rules! migrated {
    ($($type:ty),*) => { $(
        impl<'de> Deserialize<'de> for $type {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                let mut value = Self::deserialize(deserializer)?;
                if schema::current_level() < TYPED_STATE_LEVEL {
                    value.upgrade();
                }
                Ok(value)
            }
        }

        impl Serialize for $type {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                level_13::serialize(self, serializer, Self::serialize)
            }
        }
    )* };
}

migrated!(ServiceSpec, Task, RemovedService, Annotations, UpdateStatus, TaskStatus);
