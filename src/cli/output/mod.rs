//! Formats what commands print: tables, templates and progress lines.

pub(crate) mod age;
pub(crate) mod architecture;
pub(crate) mod atomic_file;
pub(crate) mod cause;
pub(crate) mod format;
pub(super) mod log_stream;
pub(crate) mod private_stdout;
pub(crate) mod progress_bar;
pub(crate) mod pull_progress;
pub(crate) mod schedule;
pub(crate) mod screen;
pub(crate) mod standby;
pub(crate) mod table;
pub(crate) mod task_pull;
pub mod template;
