//! One node's daemon: its configuration, its crashes, its disk and its reports.

mod code_lock;
mod config_file;
mod core_dumps;
pub(crate) mod crash_recovery;
mod damaged_files;
mod demo;
mod diagnosis;
mod edge_cases;
mod full_disk;
mod info;
mod metrics;
mod unreadable_records;
