//! Image archives on the client's side: their upload, and the patch archive between two of them.

mod members;
mod patch;
mod plan;
mod upload;

pub(crate) use self::members::{Members, temporary_directory};
pub(crate) use self::patch::write_patch_archive;
pub(crate) use self::upload::Upload;
