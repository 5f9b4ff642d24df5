//! Backups and restores of a cluster and of a project.

mod accidents;
pub(crate) mod cluster_file;
mod cluster_restore;
mod contents;
mod files;
mod project;
mod rehearsal;
mod rehearsal_isolation;
mod restored_images;
