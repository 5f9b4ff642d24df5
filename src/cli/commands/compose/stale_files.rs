//! Finds the files of an earlier state of a folder that would change a project which is written there.

use std::fs;
use std::path::{Path, PathBuf};

use skep_compose::load::OVERRIDE_NAMES;

use crate::error::CliError;

/// The names of the optional files that a command with these `options` reads without being asked to.
/// `variables` is the content of the project's `.env`.
pub(super) fn implicit_names(options: &[String], variables: &[u8]) -> Vec<&'static str> {
    let has_option = |flag: &str| options.iter().step_by(2).any(|it| it == flag);
    let names_files =
        has_option("-f") || String::from_utf8_lossy(variables).contains("COMPOSE_FILE");
    let mut names = Vec::from_iter((!has_option("--env-file")).then_some(".env"));
    if !names_files {
        names.extend(OVERRIDE_NAMES);
    }
    names
}

/// Renames a file or directory to `NAME.replaced-DATE-N`, and returns that path.
pub(super) fn set_aside(path: &Path) -> Result<PathBuf, CliError> {
    let (shown, date) = (path.display(), jiff::Timestamp::now().strftime("%Y%m%d"));
    let mut names = (1..u32::MAX).map(|it| PathBuf::from(format!("{shown}.replaced-{date}-{it}")));
    let aside = names.find(|it| it.symlink_metadata().is_err()).unwrap_or_default();
    fs::rename(path, &aside)
        .map_err(|source| CliError::File { path: shown.to_string(), source })?;
    Ok(aside)
}
