//! What the API uses of `host` and `logic`, which it may not import directly.

pub use crate::host::dataplane::DataplaneStats;
pub use crate::host::images::{
    Distribution, ErrorKind, ImageError, ImageRecord, ImageStore, InUse, Platform, PullEvent,
    Removed,
};
pub use crate::host::runtime::RuntimeError;
pub use crate::host::runtime::volume::Volume;
pub use crate::logic::volume_usage;
