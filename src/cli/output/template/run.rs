//! Evaluates a parsed `--format` template.

use skep_base::escape;

use super::functions::{call, keeps_headings, label};
use super::types::{HEADING, ROW, TypedValue};
use super::{Node, Pipe, TemplateError, Term};

/// The evaluation state.
pub(crate) struct Scope {
    /// Variables in order of declaration. The first is `$`, the root value.
    variables: Vec<(String, TypedValue)>,
    is_heading: bool,
    /// Whether control characters in printed values are escaped.
    escape_controls: bool,
}

impl Scope {
    pub(crate) fn new(root: &TypedValue, escape_controls: bool) -> Self {
        let variables = vec![("$".to_owned(), root.clone())];
        Self { variables, is_heading: root.kind == HEADING, escape_controls }
    }

    /// Evaluates a block with `.` bound to `dot`. Variables declared in it go out of scope at its
    /// end.
    pub(crate) fn run(
        &mut self,
        nodes: &[Node],
        dot: &TypedValue,
        out: &mut String,
    ) -> Result<(), TemplateError> {
        let outer = self.variables.len();
        for node in nodes {
            match node {
                Node::Text(text) => out.push_str(text),
                Node::Print(pipe) => match self.eval_pipe(pipe, dot)? {
                    value if !pipe.bindings.names.is_empty() => {
                        self.bind(pipe, &[&value.unwrap_or_default()])?;
                    }
                    Some(value) if self.escape_controls => {
                        out.push_str(&escape::multi_line(&value.to_go_string()))
                    }
                    Some(value) => out.push_str(&value.to_go_string()),
                    None => out.push_str("<no value>"),
                },
                Node::If(pipe, then, otherwise) => {
                    let declared = self.variables.len();
                    let value = self.eval_pipe(pipe, dot)?.unwrap_or_default();
                    self.bind(pipe, &[&value])?;
                    self.run(if value.is_truthy() { then } else { otherwise }, dot, out)?;
                    self.variables.truncate(declared);
                }
                Node::With(pipe, then, otherwise) => {
                    let declared = self.variables.len();
                    let value = self.eval_pipe(pipe, dot)?.unwrap_or_default();
                    self.bind(pipe, &[&value])?;
                    let (nodes, dot) =
                        if value.is_truthy() { (then, &value) } else { (otherwise, dot) };
                    self.run(nodes, dot, out)?;
                    self.variables.truncate(declared);
                }
                Node::Range(pipe, then, otherwise) => {
                    let items = self.eval_pipe(pipe, dot)?.unwrap_or_default().items();
                    let items =
                        items.ok_or_else(|| execute_error(pipe, "range can't iterate over it"))?;
                    if items.is_empty() {
                        self.run(otherwise, dot, out)?;
                    }
                    for (key, item) in &items {
                        let declared = self.variables.len();
                        self.bind(pipe, &[key, item])?;
                        self.run(then, item, out)?;
                        self.variables.truncate(declared);
                    }
                }
            }
        }
        self.variables.truncate(outer);
        Ok(())
    }

    /// Assigns `values` to the pipeline's variables, matching from the end, so that a `range` with
    /// one variable binds the element and not the key.
    fn bind(&mut self, pipe: &Pipe, values: &[&TypedValue]) -> Result<(), TemplateError> {
        for (name, value) in pipe.bindings.names.iter().rev().zip(values.iter().rev()) {
            if pipe.bindings.is_declaration {
                self.variables.push((name.clone(), (*value).clone()));
            } else {
                let mut declared = self.variables.iter_mut().rev();
                let old = declared.find(|(declared, _)| declared == name);
                old.ok_or_else(|| undefined(name))?.1 = (*value).clone();
            }
        }
        Ok(())
    }

    fn eval_pipe(
        &self,
        pipe: &Pipe,
        dot: &TypedValue,
    ) -> Result<Option<TypedValue>, TemplateError> {
        let mut last: Option<Option<TypedValue>> = None;
        for terms in &pipe.calls {
            let (first, arguments) =
                terms.split_first().ok_or_else(|| execute_error(pipe, "empty"))?;
            let mut values = Vec::new();
            for term in arguments {
                let value = self.eval_term(pipe, term, dot)?.unwrap_or_default();
                let short_circuits = if value.is_truthy() { "or" } else { "and" };
                values.push(value);
                // Short-circuit, as in Go since 1.18: a later argument may be a field of a nil
                // value.
                if matches!(first, Term::Function(name) if name == short_circuits) {
                    break;
                }
            }
            if let Some(value) = last.take() {
                values.push(value.unwrap_or_default());
            }
            last = Some(match (first, values.as_slice()) {
                (Term::Function(name), [text, ..]) if self.is_heading && keeps_headings(name) => {
                    Some(text.clone())
                }
                (Term::Function(name), values) => {
                    Some(call(name, values).map_err(|reason| execute_error(pipe, &reason))?)
                }
                (term, []) => self.eval_term(pipe, term, dot)?,
                (Term::Field(path) | Term::Variable(_, path), [name])
                    if path.last().is_some_and(|it| it == "Label") =>
                {
                    let labels = self.eval_term(pipe, first, dot)?;
                    labels.map(|labels| label(&labels.value, &name.to_go_string()).into())
                }
                _ => return Err(execute_error(pipe, "can't give argument to non-function")),
            });
        }
        Ok(last.flatten())
    }

    fn eval_term(
        &self,
        pipe: &Pipe,
        term: &Term,
        dot: &TypedValue,
    ) -> Result<Option<TypedValue>, TemplateError> {
        match term {
            Term::Literal(value) => Ok(Some(value.clone().into())),
            Term::Nested(inner, path) => match self.eval_pipe(inner, dot)? {
                Some(value) => resolve_fields(pipe, &value, path),
                None => Ok(None),
            },
            Term::Function(name) => {
                call(name, &[]).map(Some).map_err(|reason| execute_error(pipe, &reason))
            }
            Term::Field(path) => resolve_fields(pipe, dot, path),
            Term::Variable(name, path) => {
                let found = self.variables.iter().rev().find(|(declared, _)| declared == name);
                let (_, value) = found.ok_or_else(|| undefined(name))?;
                resolve_fields(pipe, value, path)
            }
        }
    }
}

/// Follows a field path. Returns `None` for Go's `<no value>`.
fn resolve_fields(
    pipe: &Pipe,
    start: &TypedValue,
    path: &[String],
) -> Result<Option<TypedValue>, TemplateError> {
    let Some((first, rest)) = path.split_first() else {
        let mut root = start.clone();
        if root.kind == ROW
            && let Some(line) = root.value.as_object_mut()
        {
            // In a table row, `Label` is a function and not a column.
            line.remove("Label");
        }
        return Ok(Some(root));
    };
    let field = |parent: &TypedValue, name: &str| {
        parent.field(name).map_err(|reason| execute_error(pipe, &reason))
    };
    let mut found = field(start, first)?;
    for name in rest {
        let Some(outer) = found else { return Ok(None) };
        found = field(&outer, name)?;
    }
    Ok(found)
}

fn undefined(name: &str) -> TemplateError {
    TemplateError::Parse(format!("undefined variable {name:?}"))
}

fn execute_error(pipe: &Pipe, reason: &str) -> TemplateError {
    TemplateError::Execute(pipe.text.clone(), reason.to_owned())
}
