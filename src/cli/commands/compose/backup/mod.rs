//! `compose backup` and `compose restore`. `model::engine::project_backup` describes the format.
//!
//! ```text
//! save             writes the archives
//! options          finds the options of the last deploy
//! content          decides what a backup contains
//! unclaimed        finds the file's data that no service claims
//! previous         refuses to replace a backup after an accident
//! archived         compares the copies of some data in two backups
//! earlier          keeps the files that a new folder lacks
//! differences      compares the saved files with the deployed services
//! stop             stops and starts the services for `--stop`
//! images           selects and exports its images
//! folder           the backup's own folder
//! restore          verifies a backup, asks, and imports its data
//! files            unpacks the project's folder, and merges it into the current directory
//! owners           finds what belongs to other projects
//! targets          chooses the name and the node of each archive
//! overrides        keeps a restored copy's mounts away from other projects' data
//! isolation        keeps a restored copy away from the original's networks, names and ports
//! override_file    writes the Compose file with both kinds of changes
//! restored_images  loads the images, and reports the missing ones
//! restored_inputs  records what the first deploy after a restore must read
//! ```
//!
//! **Invariant:** the previous backup stays whole until one rename has published the new manifest. A
//! restore changes nothing until every archive is verified, and `up` refuses until it has ended.

mod archived;
mod content;
mod differences;
mod earlier;
mod files;
mod folder;
mod folder_mode;
mod images;
mod isolation;
mod options;
mod override_file;
mod overrides;
mod owners;
mod previous;
mod restore;
mod restored_images;
mod restored_inputs;
mod save;
mod stop;
mod targets;
mod unclaimed;

use std::io;
use std::path::Path;

use skep_model::problem::Problem;

pub(super) use self::restore::run as restore;
pub(super) use self::save::run as save;
use crate::context::Context;
use crate::error::{CliError, plain};

fn failed(path: &Path) -> impl Fn(io::Error) -> CliError {
    |error| plain(Problem::new(format!("{}: {error}", path.display())).about(path.display()))
}

fn warn(
    warnings: impl IntoIterator<Item = impl Into<Problem>>,
    ctx: &mut Context,
) -> Result<(), CliError> {
    warnings.into_iter().try_for_each(|warning| ctx.warn(&warning.into().single_line()))
}

fn require_local(ctx: &Context) -> Result<(), CliError> {
    if ctx.client.is_remote() {
        return Err(plain("this command needs the project's folder on a manager: run it there"));
    }
    Ok(())
}
