//! Turns a container's secrets and configs into files, expanding those that are templates.
//!
//! **Invariant:** an error never quotes a secret, not even the text of a templated one.

use std::borrow::Cow;
use std::sync::Arc;

use skep_model::payload::PayloadKind;
use skep_model::problem::Problem;
use skep_model::protocol::delivery::{Contents, FileUse, TASK_FILES_BYTES_MAX, TaskFile};
use skep_model::service::ContainerSpec;

use super::{Context, TemplateError, evaluate, expand_with, quote_truncated};

/// The largest result of one template.
const EXPANDED_FILE_BYTES_MAX: usize = 4 << 20;

/// The files of `container`, whose own templates are already expanded.
///
/// # Errors
/// With a message for the task's status.
pub(crate) fn task_files(
    container: &ContainerSpec,
    context: &Context<'_>,
    contents: &Contents,
) -> Result<Vec<TaskFile>, Problem> {
    let (mut files, mut bytes) = (Vec::new(), 0);
    for file in container.files() {
        let FileUse { kind, name, uid, gid, mode, .. } = file;
        let content = contents
            .get(&file.key)
            .ok_or_else(|| Problem::new(format!("{kind} not found: {name}")).about(name))?;
        let data = if content.templating {
            let scope = Scope { container, context, contents };
            let expanded = scope.expand(&content.data, kind == PayloadKind::Secret);
            expanded
                .map_err(|reason| {
                    Problem::new(format!("failed to expand templated {kind} {name}: {reason}"))
                        .about(name)
                })?
                .into()
        } else {
            Arc::clone(&content.data)
        };
        bytes += data.len();
        if bytes > TASK_FILES_BYTES_MAX {
            return Err(Problem::new(format!(
                "the task's secrets and configs expand to more than {TASK_FILES_BYTES_MAX} bytes"
            )));
        }
        files.push(TaskFile { path: file.path(), uid, gid, mode, data });
    }
    Ok(files)
}

/// What a template can refer to.
struct Scope<'a> {
    container: &'a ContainerSpec,
    context: &'a Context<'a>,
    contents: &'a Contents,
}

impl<'a> Scope<'a> {
    fn expand(&self, template: &'a [u8], is_secret: bool) -> Result<Vec<u8>, String> {
        let text = str::from_utf8(template).map_err(|_position| "it is not UTF-8 text")?;
        let expanded = expand_with(text, EXPANDED_FILE_BYTES_MAX, |action| self.evaluate(action));
        expanded.map_err(|(offset, error)| {
            let line = 1 + text[..offset].matches('\n').count();
            let (problem, quotes_action) = describe(&error);
            let action = text[offset..].split_inclusive("}}").next().unwrap_or_default();
            if is_secret || !quotes_action {
                return format!("line {line}: {problem}");
            }
            format!("line {line}: {}: {problem}", quote_truncated(action))
        })
    }

    fn evaluate(&self, action: &'a str) -> Result<Cow<'a, [u8]>, TemplateError> {
        if action.starts_with("/*") && action.ends_with("*/") {
            return Ok(Cow::default());
        }
        if let Some(text) = string_literal(action) {
            return Ok(text.as_bytes().into());
        }
        let (function, argument) = action.split_once(char::is_whitespace).unwrap_or((action, ""));
        match (function, string_literal(argument.trim())) {
            ("env", Some(name)) => {
                let mut variables = self.container.env.iter().filter_map(|it| it.split_once('='));
                let found = variables.rfind(|(key, _)| *key == name);
                Ok(found.map_or("", |(_, value)| value).as_bytes().into())
            }
            // As in Docker, an included file is not expanded again.
            ("secret" | "config", Some(target)) => {
                let kind =
                    if function == "secret" { PayloadKind::Secret } else { PayloadKind::Config };
                let mut files = self.container.files();
                let file = files.find(|file| file.kind == kind && file.target == target);
                let content = file.and_then(|file| self.contents.get(&file.key));
                content.map(|it| Cow::Borrowed(&*it.data)).ok_or(TemplateError::Target)
            }
            _ => evaluate(action, Some(self.context)).map(|text| text.into_bytes().into()),
        }
    }
}

/// The text of a Go string literal without escapes.
fn string_literal(literal: &str) -> Option<&str> {
    let between = |quote| literal.strip_prefix(quote)?.strip_suffix(quote);
    let quoted = between('"').filter(|text| !text.contains(['"', '\\']));
    quoted.or_else(|| between('`').filter(|text| !text.contains('`')))
}

/// Describes an error without quoting the template, and says whether its action is worth showing.
fn describe(error: &TemplateError) -> (String, bool) {
    let problem = match error {
        TemplateError::Unclosed => return ("unclosed action".to_owned(), false),
        TemplateError::TooLong => {
            return (format!("the result exceeds {EXPANDED_FILE_BYTES_MAX} bytes"), false);
        }
        TemplateError::Target => return (error.to_string(), true),
        TemplateError::Empty => "empty action",
        TemplateError::Field(_) => "unknown field",
        TemplateError::Function(_) | TemplateError::Operand(_) => {
            "unsupported action; use a field, index, secret \"TARGET\", config \"TARGET\" or env \
             \"NAME\""
        }
    };
    (problem.to_owned(), true)
}
