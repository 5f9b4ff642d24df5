//! Compose projects and stacks.

mod builds;
mod commands;
mod edits;
mod file_modes;
mod fixed_addresses;
mod input_files;
mod json_progress;
mod local_commands;
mod network_changes;
mod placement;
mod project_files;
mod project_folder;
pub(crate) mod projects;
mod remote_data;
mod replaced_edits;
pub(crate) mod requests;
mod restart_default;
mod screens;
mod sidecars;
pub(crate) mod stack;
mod stack_config;
mod status;
mod web_managers;
