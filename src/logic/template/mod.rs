//! Expands Go templates in a service's env, hostname and mounts. Supports the subset that Swarm
//! documents.
//!
//! An action is one field of the context, or `index` of a label map. Everything else (pipes,
//! conditions, variables) is rejected at service creation with Docker's error message.

mod files;

use std::borrow::Cow;

use skep_base::id::NodeId;
use skep_model::node::NodeDescription;
use skep_model::service::{ContainerSpec, MountKind};
use skep_model::task::Task;

pub(crate) use self::files::task_files;

/// Maximum size of an expanded template.
pub(crate) const EXPANDED_BYTES_MAX: usize = 64 << 10;

/// The whitespace that Go's trim markers remove.
const SPACES: [char; 4] = [' ', '\t', '\r', '\n'];

/// Why a template cannot be expanded.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TemplateError {
    /// `{{` without `}}`.
    #[error("template: expansion:1: unclosed action")]
    Unclosed,
    /// Nothing between the braces.
    #[error("template: expansion:1: missing value for command")]
    Empty,
    /// An identifier that is neither a field nor a known function.
    #[error("template: expansion:1: function \"{0}\" not defined")]
    Function(String),
    /// A field that the context does not have.
    #[error("template: expansion:1: executing \"expansion\" at <{0}>: can't evaluate field {0}")]
    Field(String),
    /// Syntax that Go accepts but skep does not support.
    #[error("template: expansion:1: unexpected \"{0}\" in operand")]
    Operand(String),
    /// `secret` or `config` names a target that the service does not have.
    #[error("target not found: the service has no secret or config with that target")]
    Target,
    /// The result is too long.
    #[error("template: expansion:1: the result is longer than {EXPANDED_BYTES_MAX} bytes")]
    TooLong,
}

/// The data that templates can reference.
#[derive(Clone, Copy, Debug)]
pub struct Context<'a> {
    pub task: &'a Task,
    /// The task's node.
    pub node: NodeId,
    /// That node's description.
    pub description: &'a NodeDescription,
}

/// Expands the actions in `text`. Without a context, only validates them.
///
/// # Errors
/// Returns Docker's error for an invalid template.
pub fn expand(text: &str, context: Option<&Context<'_>>) -> Result<String, TemplateError> {
    let resolved = |action| evaluate(action, context).map(|text| text.into_bytes().into());
    let bytes =
        expand_with(text, EXPANDED_BYTES_MAX, resolved).map_err(|(_offset, error)| error)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// Replaces each action with its `value`. An error comes with the offset of its action.
fn expand_with<'a>(
    text: &'a str,
    limit: usize,
    resolve: impl Fn(&'a str) -> Result<Cow<'a, [u8]>, TemplateError>,
) -> Result<Vec<u8>, (usize, TemplateError)> {
    let mut out = Vec::with_capacity(text.len());
    let mut rest = text;
    while let Some(at) = rest.find("{{") {
        let offset = text.len() - rest.len() + at;
        let literal = &rest[..at];
        let inner = &rest[at + 2..];
        let end = inner.find("}}").ok_or((offset, TemplateError::Unclosed))?;
        let action = &inner[..end];
        let trim_left = action.starts_with("- ");
        let trim_right = action.ends_with(" -");
        // Trim only literal text, not the output of an action.
        let literal = if trim_left { literal.trim_end_matches(SPACES) } else { literal };
        out.extend_from_slice(literal.as_bytes());
        let action = action.trim_prefix("- ");
        let action = action.trim_suffix(" -").trim();
        out.extend_from_slice(&resolve(action).map_err(|error| (offset, error))?);
        rest = &inner[end + 2..];
        if trim_right {
            rest = rest.trim_start_matches(SPACES);
        }
        if out.len() > limit {
            return Err((offset, TemplateError::TooLong));
        }
    }
    out.extend_from_slice(rest.as_bytes());
    if out.len() > limit { Err((text.len(), TemplateError::TooLong)) } else { Ok(out) }
}

/// The text of each action in a template, without spaces and trim markers.
pub fn actions(text: &str) -> impl Iterator<Item = &str> {
    let actions = text.split("{{").skip(1).filter_map(|rest| rest.split_once("}}"));
    actions.map(|(action, _)| action.trim_matches(|c: char| c == '-' || c.is_whitespace()))
}

fn evaluate(action: &str, context: Option<&Context<'_>>) -> Result<String, TemplateError> {
    if action.is_empty() {
        return Err(TemplateError::Empty);
    }
    // Go's way to write the delimiter as text.
    if action == r#""{{""# {
        return Ok("{{".to_owned());
    }
    if let Some(rest) = action.strip_prefix("index ") {
        let (map, key) = rest.trim().split_once(' ').unwrap_or((rest, ""));
        let key = key.trim();
        let quoted = key.strip_circumfix('"', '"');
        let raw = key.strip_circumfix('`', '`');
        let Some(key) = quoted.or(raw) else {
            return Err(TemplateError::Operand(key.to_owned()));
        };
        return match map {
            ".Service.Labels" => Ok(label(key, context)),
            _ => Err(TemplateError::Field(map.to_owned())),
        };
    }
    if let Some(bad) = action.chars().find(|c| "|()$\"`".contains(*c) || c.is_whitespace()) {
        return Err(TemplateError::Operand(bad.to_string()));
    }
    if !action.starts_with('.') {
        return Err(TemplateError::Function(action.to_owned()));
    }
    if let Some(key) = action.strip_prefix(".Service.Labels.") {
        return Ok(label(key, context));
    }
    field(action, context)
}

fn label(key: &str, context: Option<&Context<'_>>) -> String {
    let resolved = context.and_then(|context| context.task.service_labels.get(key));
    // Go prints a missing key of a string map as an empty string.
    resolved.cloned().unwrap_or_default()
}

fn field(name: &str, context: Option<&Context<'_>>) -> Result<String, TemplateError> {
    type Read = fn(&Context<'_>) -> String;
    let read: Read = match name {
        ".Service.ID" => |c| c.task.service.to_string(),
        ".Service.Name" => |c| c.task.service_name.to_string(),
        ".Node.ID" => |c| c.node.to_string(),
        ".Node.Hostname" => |c| c.description.hostname.clone(),
        ".Node.Platform.OS" => |c| c.description.platform.os.clone(),
        ".Node.Platform.Architecture" => |c| uname_arch(&c.description.platform.arch).to_owned(),
        ".Task.ID" => |c| c.task.id.to_string(),
        ".Task.Name" => |c| task_name(c.task),
        ".Task.Slot" => |c| match c.task.slot {
            0 => c.node.to_string(),
            slot => slot.to_string(),
        },
        _ => return Err(TemplateError::Field(name.to_owned())),
    };
    Ok(context.map(read).unwrap_or_default())
}

/// Converts Go's architecture name to the `uname` name, which Docker uses here.
fn uname_arch(arch: &str) -> &str {
    match arch {
        "amd64" => "x86_64",
        "arm64" => "aarch64",
        other => other,
    }
}

/// `service.slot.task`, or `service.node.task` in a global service: also the container's name.
#[must_use]
pub(crate) fn task_name(task: &Task) -> String {
    let (service, id) = (&task.service_name, task.id);
    match (task.slot, task.node) {
        (0, Some(node)) => format!("{service}.{node}.{id}"),
        (slot, _) => format!("{service}.{slot}.{id}"),
    }
}

/// Expands the templates in a container spec. Without a context, only validates them.
///
/// # Errors
/// Returns the message with which Docker rejects the service creation.
pub fn expand_container(
    container: &ContainerSpec,
    context: Option<&Context<'_>>,
) -> Result<ContainerSpec, String> {
    let mut container = container.clone();
    for mount in &mut container.mounts {
        let failed = |what: &str, text: &str, error: TemplateError| {
            format!(
                "expanding mounts failed: expanding mount {what} {}: {error}",
                quote_truncated(text)
            )
        };
        match &mut mount.kind {
            MountKind::Bind { source, .. } | MountKind::BindReadOnly { source, .. } => {
                *source = expand(source, context).map_err(|e| failed("source", source, e))?;
            }
            MountKind::Volume { name, .. } => {
                *name = expand(name, context).map_err(|e| failed("source", name, e))?;
            }
            MountKind::Tmpfs { .. } => {}
        }
        for (key, resolved) in &mut mount.driver_options {
            // The value may contain a password, and so may the template's error.
            *resolved = expand(resolved, context).map_err(|_may_quote| {
                format!("expanding mounts failed: invalid template in volume option {key:?}")
            })?;
        }
        let target = &mount.target;
        mount.target = expand(target, context).map_err(|e| failed("target", target, e))?;
    }
    for env in &mut container.env {
        *env = expand(env, context).map_err(|e| {
            format!("expanding env failed: expanding {}: {e}", quote_truncated(env))
        })?;
    }
    container.hostname = expand(&container.hostname, context)
        .map_err(|e| format!("expanding hostname failed: {e}"))?;
    Ok(container)
}

/// Quotes a value for an error message and truncates it if it is long.
fn quote_truncated(text: &str) -> String {
    const CHARS_MAX: usize = 100;
    match text.char_indices().nth(CHARS_MAX) {
        Some((at, _)) => format!("{:?}…", &text[..at]),
        None => format!("{text:?}"),
    }
}

#[cfg(test)]
mod tests;
