//! Records what the first deploy after a restore must read.
//!
//! The user has chosen the version of the backup, so `up` must not ask for a file of a later version.
//! It must ask for the saved version's `--env-file`, and for the variables that the backup lacks.

use std::path::Path;

use skep_compose::project::Project;
use skep_compose::stack::Defaults;
use skep_compose::translate::translate;
use skep_model::engine::project_backup::Manifest;

use super::options;
use crate::context::Context;
use crate::deploy::apply::project_files;
use crate::deploy::input_files;
use crate::deploy::load::{LoadOptions, load_silently};
use crate::deploy::unsaved_variables;
use crate::error::CliError;

/// Replaces the managers' record of the input files, unless it fits the restored folder.
pub(super) fn record(
    name: &str,
    given: &LoadOptions,
    manifest: &Manifest,
    directory: &Path,
    ctx: &mut Context,
) -> Result<(), CliError> {
    let mut load = LoadOptions::default();
    options::apply(&mut load, &manifest.options, directory);
    if given.name.is_some() {
        load.name.clone_from(&given.name);
    }
    let (file, _) = load_silently(&load)?;
    if file.as_ref().is_some_and(|file| file.root.str_at("name") != Some(name)) {
        return Ok(());
    }
    if manifest.unsaved_variables.is_empty() {
        let Some(file) = &file else { return Ok(()) };
        if let Some(last_deploy) = project_files::fetch(name, &ctx.client)?
            && last_deploy.options == manifest.options
            && input_files::find_loss(file, &load, Some(&last_deploy), &ctx.client)?.is_none()
        {
            return Ok(());
        }
    }
    if let Some(file) = &file {
        // The translation reads the files of the secrets and configs.
        drop(translate(file, &*load.host, Defaults::Compose));
    }
    // The files may not load without their variables.
    let file =
        file.unwrap_or_else(|| Project { directory: directory.to_owned(), ..<_>::default() });
    let mut record = project_files::collect(&file, &load);
    record.shell_variables.clear();
    record.unsaved_variables = unsaved_variables::require(&manifest.unsaved_variables, &load);
    project_files::store(name, &record, ctx)
}
