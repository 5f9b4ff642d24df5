//! Re-exports the parts of `host` and `logic` that the API needs but may not import directly.

pub use crate::host::dataplane::DataplaneStats;
pub use crate::host::images::{
    Distribution, ErrorKind, ImageError, ImageRecord, ImageStore, InUse, Platform, PullEvent,
    Removed,
};
pub use crate::host::runtime::RuntimeError;
pub(crate) use crate::host::runtime::check_task_spec;
pub use crate::host::runtime::volume::Volume;
pub(crate) use crate::logic::manager::preview;
pub use crate::logic::volume_usage;
