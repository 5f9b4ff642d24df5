//! Formats what commands print: tables, templates and progress lines.

pub mod age;
pub(crate) mod architecture;
pub(crate) mod atomic_file;
pub(crate) mod cause;
pub mod format;
pub(super) mod log_stream;
pub(crate) mod progress_bar;
pub mod pull_progress;
pub(crate) mod schedule;
pub(crate) mod screen;
pub(crate) mod standby;
pub mod table;
pub(crate) mod task_pull;
pub mod template;
