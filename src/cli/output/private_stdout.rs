//! Protects confidential output that the shell has redirected to a file.

use std::fs::{File, Permissions};
use std::io;
use std::os::fd::AsFd as _;
use std::os::unix::fs::PermissionsExt as _;

use crate::error::{CliError, error_line};

/// If standard output is a regular file, lets only its owner read it. The shell has created that
/// file with its umask. Warns if the mode cannot be changed.
pub(crate) fn restrict() -> Result<(), CliError> {
    set_mode().or_else(|error| {
        error_line(&format!("WARNING: other users may be able to read the file: {error}"))
    })
}

fn set_mode() -> io::Result<()> {
    let output = File::from(io::stdout().as_fd().try_clone_to_owned()?);
    if output.metadata()?.is_file() {
        output.set_permissions(Permissions::from_mode(0o600))?;
    }
    Ok(())
}
