//! Applies `--secret`, `--config` and their `-add` and `-rm` forms to a service's spec.

use skep_model::engine::container_spec::{
    ConfigReference, ContainerSpec, FileTarget, SecretReference,
};
use skep_model::engine::payload::Payload;
use skep_model::payload::PayloadKind;

use crate::client::query::Filters;
use crate::context::Context;
use crate::error::{CliError, plain};
use crate::parse::file_ref::FileFlag;

/// A reference to a secret or to a config.
pub(crate) trait Reference: Sized {
    /// Which of the two.
    const KIND: PayloadKind;
    /// Builds a reference.
    fn new(id: String, name: String, file: Option<FileTarget>) -> Self;
    /// The name of the secret or config.
    fn source(&self) -> &str;
    /// The file name in the container, as the user wrote it.
    fn target(&self) -> &str;
}

impl Reference for SecretReference {
    const KIND: PayloadKind = PayloadKind::Secret;
    fn new(secret_id: String, secret_name: String, file: Option<FileTarget>) -> Self {
        Self { file, secret_id, secret_name }
    }
    fn source(&self) -> &str {
        &self.secret_name
    }
    fn target(&self) -> &str {
        self.file.as_ref().map_or("", |file| &file.name)
    }
}

impl Reference for ConfigReference {
    const KIND: PayloadKind = PayloadKind::Config;
    fn new(config_id: String, config_name: String, file: Option<FileTarget>) -> Self {
        Self { file, runtime: None, config_id, config_name }
    }
    fn source(&self) -> &str {
        &self.config_name
    }
    fn target(&self) -> &str {
        self.file.as_ref().map_or("", |file| &file.name)
    }
}

/// Removes the references to the names in `remove`, then adds `add`. An added reference replaces an
/// old one with the same target.
pub(crate) fn apply_changes<R: Reference>(
    ctx: &mut Context,
    references: &mut Vec<R>,
    remove: &[String],
    add: &[FileFlag],
) -> Result<(), CliError> {
    let kind = R::KIND;
    for name in remove.iter().filter(|name| references.iter().all(|it| it.source() != *name)) {
        ctx.print_error(&format!("warning: the service has no {kind} {name} to remove"))?;
    }
    references.retain(|reference| !remove.iter().any(|name| name == reference.source()));
    if add.is_empty() {
        return Ok(());
    }
    let filters = add.iter().fold(Filters::default(), |all, it| all.with("name", &it.source));
    let existing: Vec<Payload> = ctx.client.get(&filters.append_to(&format!("/{kind}s"))?)?;
    let mut added = Vec::new();
    for FileFlag { source, file } in add {
        let found = existing.iter().find(|it| it.spec.name == *source);
        let found = found.ok_or_else(|| plain(format!("{kind} not found: {source}")))?;
        let new = R::new(found.id.clone(), source.clone(), Some(file.clone()));
        // Replacing in place keeps the order, so repeating a command restarts no task.
        let is_first = !added.contains(&&file.name);
        match references.iter_mut().find(|it| is_first && it.target() == file.name) {
            Some(old) => *old = new,
            None => references.push(new),
        }
        added.push(&file.name);
    }
    Ok(())
}

/// The `Configs` and `Secrets` sections of `service inspect --pretty`.
#[must_use]
pub(crate) fn pretty(spec: &ContainerSpec) -> String {
    section("Configs", &spec.configs) + &section("Secrets", &spec.secrets)
}

fn section(heading: &str, references: &[impl Reference]) -> String {
    let lines = references.iter();
    let lines = lines.map(|it| format!(" Target:\t{}\n  Source:\t{}\n", it.target(), it.source()));
    if references.is_empty() {
        String::new()
    } else {
        format!("{heading}:\n{}", String::from_iter(lines))
    }
}
