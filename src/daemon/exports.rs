//! Re-exports the parts of `host` and `logic` that the API needs but may not import directly.

pub use crate::host::dataplane::DataplaneStats;
pub use crate::host::images::{
    BuildStep, Distribution, ErrorKind, ImageError, ImageRecord, ImageStore, InUse, LoadedName,
    Platform, PullEvent, Removed,
};
pub(crate) use crate::host::os::clock::wall as wall_clock;
pub(crate) use crate::host::runtime::check_task_spec;
pub(crate) use crate::host::runtime::container_fs::{ContainerFs, ReadOnly};
pub(crate) use crate::host::runtime::pause::Pause;
pub(crate) use crate::host::runtime::signals::parse as parse_signal;
pub use crate::host::runtime::volume::Volume;
pub(crate) use crate::host::runtime::volume::archive::{ImportError, VolumeContent};
pub use crate::host::runtime::{Runtime, RuntimeError};
pub(crate) use crate::host::usage::node::usage as node_usage;
pub(crate) use crate::host::usage::{ContainerReader, process::Process};
pub use crate::logic::image_gc::TaskUse;
pub use crate::logic::images::{
    ImageCopy, Survey, copies, pulled as pulled_tags, tags as loaded_tags,
};
pub(crate) use crate::logic::manager::preview;
pub use crate::logic::volume_moves;
pub use crate::logic::volume_usage;
pub use crate::logic::worker::io::ProbeResult;
pub use crate::logic::worker::{Container, Containers, HealthReport, HealthStatus};
