//! The service labels in which `compose update` keeps its state.
//!
//! A write that changes only these labels runs no job again, and keeps the rollback target.

/// The feature level from which the leader knows these labels.
pub const LEVEL: u32 = 11;

pub const PREFIX: &str = "skep.update.";

/// The file has `pull_policy: never`, so the service is not updated.
pub const DISABLED: &str = "skep.update.disabled";

/// The last image with which the service has failed.
pub const FAILED_IMAGE: &str = "skep.update.failed-image";

/// Until an update is finished: the image from before it. Nodes keep that image.
pub const PREVIOUS_IMAGE: &str = "skep.update.previous-image";

/// The platforms of [`PREVIOUS_IMAGE`], as JSON.
pub const PREVIOUS_PLATFORMS: &str = "skep.update.previous-platforms";

/// Until an update is finished: `STANDBY_ID=TIME` for each restore point, separated by commas.
pub const RESTORE_POINTS: &str = "skep.update.restore-points";

/// A new value requests a restore point from the standbys of the service's data.
pub const POINT_REQUEST: &str = "skep.update.point-request";
