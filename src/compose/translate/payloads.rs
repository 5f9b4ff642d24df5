//! Secrets and configs: their content, and a service's references to them.

use skep_model::engine::container_spec::{
    CONTAINER_USER, ConfigReference, FileTarget, SecretReference,
};
use skep_model::payload::{PayloadKind, check_name};
use skep_model::problem::Problem;

use super::Scope;
use super::field::Field;
use crate::stack::{Defaults, Payload};

/// The key that lists objects of this kind, in a service and at the top level.
pub(super) const fn section(kind: PayloadKind) -> &'static str {
    match kind {
        PayloadKind::Secret => "secrets",
        PayloadKind::Config => "configs",
    }
}

pub(super) fn secrets(scope: &Scope<'_>, service: &Field<'_>) -> Vec<SecretReference> {
    let reference = |(secret_name, mut file): (String, FileTarget)| {
        // Templates name a secret by its target, which Docker keeps relative.
        file.name = file.name.trim_prefix("/run/secrets/").to_owned();
        SecretReference { file: Some(file), secret_name, secret_id: String::new() }
    };
    references(scope, PayloadKind::Secret, service).into_iter().map(reference).collect()
}

pub(super) fn configs(scope: &Scope<'_>, service: &Field<'_>) -> Vec<ConfigReference> {
    let reference = |(config_name, file)| ConfigReference {
        file: Some(file),
        config_name,
        ..ConfigReference::default()
    };
    references(scope, PayloadKind::Config, service).into_iter().map(reference).collect()
}

fn references(
    scope: &Scope<'_>,
    kind: PayloadKind,
    service: &Field<'_>,
) -> Vec<(String, FileTarget)> {
    let mut found = Vec::new();
    for item in service.list(section(kind)) {
        let key = item.text("source").unwrap_or_default();
        let definition = scope.definition(section(kind), &key);
        let source = definition.as_ref().and_then(|(it, _)| it.get("file"));
        let mut file = FileTarget {
            name: item.text("target").unwrap_or_else(|| key.clone()),
            uid: item.number::<u32>("uid").unwrap_or(0).to_string(),
            gid: item.number::<u32>("gid").unwrap_or(0).to_string(),
            mode: item.mode("mode").unwrap_or_else(|| default_mode(scope, &item, source.as_ref())),
        };
        if item.get("mode").is_none() && is_private(scope, source.as_ref()) {
            file.mode &= if item.get("gid").is_some() { 0o550 } else { 0o500 };
            if item.get("uid").is_none() {
                CONTAINER_USER.clone_into(&mut file.uid);
            }
        }
        found.extend(definition.map(|(_, name)| (name, file)));
    }
    found
}

/// Whether the copy of `file` must be closed to other users. Docker Compose binds the source, so its
/// mode applies. Files for Docker Swarm rely on 0444.
fn is_private(scope: &Scope<'_>, file: Option<&Field<'_>>) -> bool {
    let path = file.and_then(|file| Some(scope.resolve(file, &file.as_text()?)));
    scope.defaults == Defaults::Compose && path.is_some_and(|path| scope.files.is_private(&path))
}

/// Docker Compose binds the source `file`, so a script stays executable. Docker Swarm uses 0444.
fn default_mode(scope: &Scope<'_>, reference: &Field<'_>, file: Option<&Field<'_>>) -> u32 {
    let path = file.and_then(|file| Some(scope.resolve(file, &file.as_text()?)));
    if path.is_some_and(|path| scope.files.is_executable(&path)) {
        if scope.defaults == Defaults::Compose {
            return 0o555;
        }
        reference
            .warning("the file is executable, but its copy is not: set `mode` to 0555 or 0444");
    }
    0o444
}

/// Whether a container uses the object. The cluster does not store a secret that only builds use.
pub(super) fn is_mounted(scope: &Scope<'_>, kind: PayloadKind, key: &str) -> bool {
    let mut references =
        scope.root.node.entries_at("services").flat_map(|it| it.1.items_at(section(kind)));
    let is_mounted = references.any(|it| it.str_at("source") == Some(key));
    if !is_mounted {
        scope.definition(section(kind), key).inspect(|it| it.0.skip());
    }
    is_mounted
}

/// The secret or config that the file calls `key`.
pub(super) fn define(scope: &Scope<'_>, kind: PayloadKind, key: &str) -> Option<Payload> {
    let (field, name) = scope.definition(section(kind), key)?;
    let mut payload = Payload { origin: field.origin(), name, ..Payload::default() };
    if field.flag("external") {
        field.skip();
        return Some(payload);
    }
    if let Err(error) = check_name(&payload.name) {
        field.error(format!("{:?}: {error}", payload.name));
    }
    payload.labels = scope.labels(Some(&field));
    payload.templating = field.choice("template_driver", &["golang"]).is_some();
    let (source, data) = content(scope, kind, &field)?;
    if data.len() >= kind.size_limit() {
        source.error(format!(
            "the content must be smaller than {} KiB: use a bind mount for larger files",
            kind.size_limit() >> 10
        ));
    }
    Some(Payload { data: Some(data), ..payload })
}

/// The content, and the key that provides it.
fn content<'a>(
    scope: &Scope<'_>,
    kind: PayloadKind,
    definition: &Field<'a>,
) -> Option<(Field<'a>, Vec<u8>)> {
    if let Some(file) = definition.get("file") {
        let path = scope.resolve(&file, &file.as_text()?);
        let data = scope.files.read(&path, kind.size_limit()).inspect_err(|error| {
            let path = path.display();
            file.error(Problem::new(format!("cannot read {path}: {error}")).about(path));
        });
        return Some((file, data.ok()?));
    }
    if let Some(variable) = definition.get("environment") {
        let data = variable.parse(|name| match scope.project.environment.get(name) {
            Some(value) => Ok(value.clone().into_bytes()),
            None => Err(format!("the variable {name} is not set: export it, or add it to .env")),
        })?;
        return Some((variable, data));
    }
    let Some(content) = definition.get("content") else {
        definition.refuse("give the content with `file` or `environment`, or set external: true");
        return None;
    };
    let data = content.as_text()?.into_bytes();
    Some((content, data))
}
