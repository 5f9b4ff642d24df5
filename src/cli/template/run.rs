//! Evaluates a parsed `--format` template.

use super::functions::{call, keeps_headings, label};
use super::types::{HEADING, LINE, Typed};
use super::{Node, Pipe, TemplateError, Term};
use crate::base::escape;

/// The evaluation state.
pub(in crate::cli) struct Scope {
    /// Variables in order of declaration. The first is `$`, the root value.
    variables: Vec<(String, Typed)>,
    is_heading: bool,
    /// Whether control characters in printed values are escaped.
    escapes: bool,
}

impl Scope {
    pub(in crate::cli) fn new(whole: &Typed, escapes: bool) -> Self {
        let variables = vec![("$".to_owned(), whole.clone())];
        Self { variables, is_heading: whole.kind == HEADING, escapes }
    }

    /// Evaluates a block with `.` bound to `dot`. Variables declared in it go out of scope at its
    /// end.
    pub(in crate::cli) fn run(
        &mut self,
        nodes: &[Node],
        dot: &Typed,
        out: &mut String,
    ) -> Result<(), TemplateError> {
        let outer = self.variables.len();
        for node in nodes {
            match node {
                Node::Text(text) => out.push_str(text),
                Node::Print(pipe) => match self.pipe(pipe, dot)? {
                    value if !pipe.sets.names.is_empty() => {
                        self.set(pipe, &[&value.unwrap_or_default()])?;
                    }
                    Some(value) if self.escapes => {
                        out.push_str(&escape::multi_line(&value.shown()))
                    }
                    Some(value) => out.push_str(&value.shown()),
                    None => out.push_str("<no value>"),
                },
                Node::If(pipe, then, otherwise) => {
                    let known = self.variables.len();
                    let value = self.pipe(pipe, dot)?.unwrap_or_default();
                    self.set(pipe, &[&value])?;
                    self.run(if value.truth() { then } else { otherwise }, dot, out)?;
                    self.variables.truncate(known);
                }
                Node::With(pipe, then, otherwise) => {
                    let known = self.variables.len();
                    let value = self.pipe(pipe, dot)?.unwrap_or_default();
                    self.set(pipe, &[&value])?;
                    let (nodes, dot) =
                        if value.truth() { (then, &value) } else { (otherwise, dot) };
                    self.run(nodes, dot, out)?;
                    self.variables.truncate(known);
                }
                Node::Range(pipe, then, otherwise) => {
                    let items = self.pipe(pipe, dot)?.unwrap_or_default().items();
                    let items = items.ok_or_else(|| failed(pipe, "range can't iterate over it"))?;
                    if items.is_empty() {
                        self.run(otherwise, dot, out)?;
                    }
                    for (key, item) in &items {
                        let known = self.variables.len();
                        self.set(pipe, &[key, item])?;
                        self.run(then, item, out)?;
                        self.variables.truncate(known);
                    }
                }
            }
        }
        self.variables.truncate(outer);
        Ok(())
    }

    /// Assigns `values` to the pipeline's variables, matching from the end, so that a `range` with
    /// one variable binds the element and not the key.
    fn set(&mut self, pipe: &Pipe, values: &[&Typed]) -> Result<(), TemplateError> {
        for (name, value) in pipe.sets.names.iter().rev().zip(values.iter().rev()) {
            if pipe.sets.are_new {
                self.variables.push((name.clone(), (*value).clone()));
            } else {
                let mut known = self.variables.iter_mut().rev();
                let old = known.find(|(known, _)| known == name);
                old.ok_or_else(|| undefined(name))?.1 = (*value).clone();
            }
        }
        Ok(())
    }

    fn pipe(&self, pipe: &Pipe, dot: &Typed) -> Result<Option<Typed>, TemplateError> {
        let mut last: Option<Option<Typed>> = None;
        for terms in &pipe.calls {
            let (first, arguments) = terms.split_first().ok_or_else(|| failed(pipe, "empty"))?;
            let mut values = Vec::new();
            for term in arguments {
                let value = self.term(pipe, term, dot)?.unwrap_or_default();
                let decides = if value.truth() { "or" } else { "and" };
                values.push(value);
                // Short-circuit, as in Go since 1.18: a later argument may be a field of a nil
                // value.
                if matches!(first, Term::Function(name) if name == decides) {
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
                    Some(call(name, values).map_err(|why| failed(pipe, &why))?)
                }
                (term, []) => self.term(pipe, term, dot)?,
                (Term::Field(path) | Term::Variable(_, path), [name])
                    if path.last().is_some_and(|it| it == "Label") =>
                {
                    let labels = self.term(pipe, first, dot)?;
                    labels.map(|labels| label(&labels.value, &name.shown()).into())
                }
                _ => return Err(failed(pipe, "can't give argument to non-function")),
            });
        }
        Ok(last.flatten())
    }

    fn term(&self, pipe: &Pipe, term: &Term, dot: &Typed) -> Result<Option<Typed>, TemplateError> {
        match term {
            Term::Literal(value) => Ok(Some(value.clone().into())),
            Term::Nested(inner, path) => match self.pipe(inner, dot)? {
                Some(value) => fields(pipe, &value, path),
                None => Ok(None),
            },
            Term::Function(name) => call(name, &[]).map(Some).map_err(|why| failed(pipe, &why)),
            Term::Field(path) => fields(pipe, dot, path),
            Term::Variable(name, path) => {
                let found = self.variables.iter().rev().find(|(known, _)| known == name);
                let (_, value) = found.ok_or_else(|| undefined(name))?;
                fields(pipe, value, path)
            }
        }
    }
}

/// Follows a field path. Returns `None` for Go's `<no value>`.
fn fields(pipe: &Pipe, from: &Typed, path: &[String]) -> Result<Option<Typed>, TemplateError> {
    let Some((first, rest)) = path.split_first() else {
        let mut whole = from.clone();
        if whole.kind == LINE
            && let Some(line) = whole.value.as_object_mut()
        {
            // In a table row, `Label` is a function and not a column.
            line.remove("Label");
        }
        return Ok(Some(whole));
    };
    let field = |of: &Typed, name: &str| of.field(name).map_err(|why| failed(pipe, &why));
    let mut found = field(from, first)?;
    for name in rest {
        let Some(outer) = found else { return Ok(None) };
        found = field(&outer, name)?;
    }
    Ok(found)
}

fn undefined(name: &str) -> TemplateError {
    TemplateError::Parse(format!("undefined variable {name:?}"))
}

fn failed(pipe: &Pipe, why: &str) -> TemplateError {
    TemplateError::Execute(pipe.text.clone(), why.to_owned())
}
