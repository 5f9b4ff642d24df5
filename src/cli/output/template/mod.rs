//! Parser for the subset of Go templates that `--format` needs, evaluated over JSON values.
//!
//! Supports fields (`{{.Spec.Name}}`), pipelines, the functions in `FUNCTIONS`, `if`, `else`,
//! `range`, `with`, variables and comments. Anything else, such as `define`, is rejected by name.
//! Evaluation is in `run`, field types are in `types`.
//!
//! The crate `gtmpl` lacks Docker's functions and field types.

mod functions;
mod run;
mod schema;
pub(crate) mod types;

use std::io::{self, IsTerminal};

use serde_json::Value;

use self::run::Scope;
use self::types::{HEADING, ROW, TypedValue};
use crate::error::CliError;

/// A parsed template.
#[derive(Clone, Debug, PartialEq)]
pub struct Template(Vec<Node>);

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TemplateError {
    /// Invalid syntax.
    #[error("template parsing error: template: :1: {0}")]
    Parse(String),
    /// Evaluation failed on a table row.
    #[error("failed to execute template: template: :1: executing \"\" at <{0}>: {1}")]
    Execute(String, String),
    /// Evaluation failed on an inspected object.
    #[error("template parsing error: template: :1: executing \"\" at <{0}>: {1}")]
    Inspect(String, String),
}

impl From<TemplateError> for CliError {
    fn from(error: TemplateError) -> Self {
        Self::Plain(error.to_string().into())
    }
}

/// Maximum nesting depth of blocks and of parentheses.
const NESTING_MAX: usize = 32;

#[derive(Clone, Debug, PartialEq)]
pub enum Node {
    Text(String),
    Print(Pipe),
    If(Pipe, Vec<Node>, Vec<Node>),
    With(Pipe, Vec<Node>, Vec<Node>),
    Range(Pipe, Vec<Node>, Vec<Node>),
}

/// Calls joined by `|`: the result of each is the last argument of the next.
#[derive(Clone, Debug, PartialEq)]
pub struct Pipe {
    pub(crate) text: String,
    pub(crate) bindings: Bindings,
    pub(crate) calls: Vec<Vec<Term>>,
}

/// The variables that receive a pipeline's result: `$x :=` declares, `$x =` assigns.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Bindings {
    pub(crate) names: Vec<String>,
    pub(crate) is_declaration: bool,
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Term {
    /// `.A.B`
    Field(Vec<String>),
    /// `$x.A.B`; `$` alone is the whole value.
    Variable(String, Vec<String>),
    Literal(Value),
    Function(String),
    /// A parenthesized pipeline and the field path applied to its result.
    Nested(Pipe, Vec<String>),
}

impl Template {
    pub fn parse(text: &str) -> Result<Self, TemplateError> {
        let mut parts = tokenize(text)?.into_iter();
        let (nodes, end) = parse_block(&mut parts, 0)?;
        match end {
            None => Ok(Self(nodes)),
            Some(word) => Err(TemplateError::Parse(format!("unexpected {{{{{word}}}}}"))),
        }
    }

    /// Evaluates the template. `kind` names the value's type in `types`. For an unknown
    /// type, a missing field prints Go's `<no value>`.
    pub fn execute(&self, value: Value, kind: &'static str) -> Result<String, TemplateError> {
        self.execute_for(io::stdout().is_terminal(), value, kind)
    }

    /// On a terminal, control characters in values are escaped. A script receives exact values.
    fn execute_for(
        &self,
        terminal: bool,
        value: Value,
        kind: &'static str,
    ) -> Result<String, TemplateError> {
        let root = TypedValue { value, kind };
        let mut out = String::new();
        let result = Scope::new(&root, terminal).run(&self.0, &root, &mut out);
        match result {
            Err(TemplateError::Execute(position, reason)) if ![ROW, HEADING].contains(&kind) => {
                Err(TemplateError::Inspect(position, reason))
            }
            result => result.map(|()| out),
        }
    }
}

enum Token {
    Text(String),
    Action(String),
}

/// Splits the source into text and actions. `{{-` and `-}}` trim adjacent whitespace.
fn tokenize(text: &str) -> Result<Vec<Token>, TemplateError> {
    let mut out = Vec::new();
    let mut rest = text;
    let mut trim = false;
    while let Some(start) = rest.find("{{") {
        let mut before = &rest[..start];
        if trim {
            before = before.trim_start();
        }
        let after = &rest[start + 2..];
        let Some(end) = after.find("}}") else {
            return Err(TemplateError::Parse("unclosed action".to_owned()));
        };
        let mut action = &after[..end];
        if let Some(inner) = action.strip_prefix("- ") {
            action = inner;
            before = before.trim_end();
        }
        trim = action.ends_with(" -");
        let action = action.trim_suffix(" -").trim();
        out.push(Token::Text(before.to_owned()));
        if !(action.starts_with("/*") && action.ends_with("*/")) {
            out.push(Token::Action(action.to_owned()));
        }
        rest = &after[end + 2..];
    }
    out.push(Token::Text(if trim { rest.trim_start() } else { rest }.to_owned()));
    Ok(out)
}

/// Parses up to `end`, `else` or the end of input, and also returns the terminating action.
fn parse_block(
    parts: &mut impl Iterator<Item = Token>,
    depth: usize,
) -> Result<(Vec<Node>, Option<String>), TemplateError> {
    if depth > NESTING_MAX {
        return Err(TemplateError::Parse("blocks are nested too deeply".to_owned()));
    }
    let mut nodes = Vec::new();
    while let Some(part) = parts.next() {
        let action = match part {
            Token::Text(text) => {
                nodes.push(Node::Text(text));
                continue;
            }
            Token::Action(action) => action,
        };
        let (word, rest) = action.split_once(' ').unwrap_or((&action, ""));
        match word {
            "end" | "else" => return Ok((nodes, Some(action))),
            "if" | "with" | "range" => {
                let pipe = parse_statement(word, rest)?;
                let (then, otherwise) = parse_branches(parts, depth)?;
                nodes.push(match word {
                    "if" => Node::If(pipe, then, otherwise),
                    "with" => Node::With(pipe, then, otherwise),
                    _ => Node::Range(pipe, then, otherwise),
                });
            }
            "define" | "template" | "block" | "break" | "continue" => {
                return Err(TemplateError::Parse(format!("{{{{{word}}}}} is not supported")));
            }
            _ => nodes.push(Node::Print(parse_statement("command", &action)?)),
        }
    }
    Ok((nodes, None))
}

fn parse_branches(
    parts: &mut impl Iterator<Item = Token>,
    depth: usize,
) -> Result<(Vec<Node>, Vec<Node>), TemplateError> {
    let (then, end) = parse_block(parts, depth + 1)?;
    let otherwise = match end.as_deref() {
        Some("end") => return Ok((then, Vec::new())),
        Some("else") => parse_block(parts, depth + 1)?,
        Some(_) => {
            let (word, rest) = ("if", end.as_deref().and_then(|e| e.strip_prefix("else if ")));
            let rest =
                rest.ok_or_else(|| TemplateError::Parse("unexpected {{else}}".to_owned()))?;
            let pipe = parse_statement(word, rest)?;
            let (inner, other) = parse_branches(parts, depth + 1)?;
            return Ok((then, vec![Node::If(pipe, inner, other)]));
        }
        None => return Err(TemplateError::Parse("unexpected EOF".to_owned())),
    };
    match otherwise {
        (nodes, Some(end)) if end == "end" => Ok((then, nodes)),
        _ => Err(TemplateError::Parse("unexpected EOF".to_owned())),
    }
}

/// Parses a pipeline with optional variable declarations. Only `range` may declare two.
fn parse_statement(word: &str, text: &str) -> Result<Pipe, TemplateError> {
    let (bindings, text) = split_bindings(text);
    if bindings.names.len() > if word == "range" { 2 } else { 1 } {
        return Err(TemplateError::Parse(format!("too many declarations in {word}")));
    }
    Ok(Pipe { bindings, ..pipe(text, 0)? })
}

/// Splits off a leading `$a, $b :=` or `$a =`.
fn split_bindings(text: &str) -> (Bindings, &str) {
    let is_variable = |name: &String| {
        let identifier = name.strip_prefix('$');
        identifier.is_some_and(|text| text.chars().all(|c| c.is_alphanumeric() || c == '_'))
    };
    for (operator, is_declaration) in [(":=", true), ("=", false)] {
        if let Some((front, rest)) = text.split_once(operator) {
            let names: Vec<String> = front.split(',').map(|name| name.trim().to_owned()).collect();
            if names.iter().all(is_variable) {
                return (Bindings { names, is_declaration }, rest);
            }
        }
    }
    (Bindings::default(), text)
}

/// Parses a pipeline such as `a b | c`.
fn pipe(text: &str, depth: usize) -> Result<Pipe, TemplateError> {
    if depth > NESTING_MAX {
        return Err(TemplateError::Parse("parentheses are nested too deeply".to_owned()));
    }
    let mut calls = vec![Vec::new()];
    let mut rest = text.trim();
    while !rest.is_empty() {
        if let Some(after) = rest.strip_prefix('|') {
            calls.push(Vec::new());
            rest = after.trim_start();
            continue;
        }
        let (term, after) = term(rest, depth)?;
        if let Some(call) = calls.last_mut() {
            call.push(term);
        }
        rest = after.trim_start();
    }
    if calls.iter().any(Vec::is_empty) {
        return Err(TemplateError::Parse("missing value for command".to_owned()));
    }
    Ok(Pipe { text: text.trim().to_owned(), bindings: Bindings::default(), calls })
}

fn term(text: &str, depth: usize) -> Result<(Term, &str), TemplateError> {
    if let Some(quoted) = text.strip_prefix(['"', '`']) {
        let quote = &text[..1];
        let mut end = 0;
        while let Some(position) = quoted[end..].find(quote) {
            end += position;
            if quote == "`" || !quoted[..end].ends_with('\\') {
                let literal = if quote == "`" {
                    Value::String(quoted[..end].to_owned())
                } else {
                    serde_json::from_slice(&text.as_bytes()[..end + 2])
                        .map_err(|_error| TemplateError::Parse("bad string constant".to_owned()))?
                };
                return Ok((Term::Literal(literal), &quoted[end + 1..]));
            }
            end += 1;
        }
        return Err(TemplateError::Parse("unterminated quoted string".to_owned()));
    }
    if let Some(inner) = text.strip_prefix('(') {
        let mut open = 1usize;
        for (position, c) in inner.char_indices() {
            open = match c {
                '(' => open + 1,
                ')' => open - 1,
                _ => open,
            };
            if open == 0 {
                let after = &inner[position + 1..];
                let end = if after.starts_with('.') { word_end(after) } else { 0 };
                let nested = pipe(&inner[..position], depth + 1)?;
                return Ok((Term::Nested(nested, path(&after[..end])), &after[end..]));
            }
        }
        return Err(TemplateError::Parse("unclosed left paren".to_owned()));
    }
    let (word, rest) = text.split_at(word_end(text));
    if word.starts_with('.') {
        return Ok((Term::Field(path(word)), rest));
    }
    if word.starts_with('$') {
        let (name, fields) = word.split_at(word.find('.').unwrap_or(word.len()));
        return Ok((Term::Variable(name.to_owned(), path(fields)), rest));
    }
    if let Ok(value) = serde_json::from_slice::<Value>(word.as_bytes()) {
        return Ok((Term::Literal(value), rest));
    }
    if !FUNCTIONS.contains(&word) {
        return Err(TemplateError::Parse(format!("function {word:?} not defined")));
    }
    Ok((Term::Function(word.to_owned()), rest))
}

fn word_end(text: &str) -> usize {
    text.find([' ', '|', ')', '\t']).unwrap_or(text.len())
}

/// The names in `.A.B`.
fn path(fields: &str) -> Vec<String> {
    fields.split('.').filter(|name| !name.is_empty()).map(str::to_owned).collect()
}

/// Docker's functions, and Go's built-ins except `call`, `html`, `js` and `urlquery`.
const FUNCTIONS: [&str; 23] = [
    "json", "join", "split", "lower", "upper", "title", "pad", "truncate", "len", "index", "slice",
    "println", "print", "printf", "eq", "ne", "lt", "le", "gt", "ge", "not", "and", "or",
];

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn render(text: &str) -> String {
        let value = json!({
            "Name": "web", "Self": true, "N": 3, "List": ["a", "b"], "Rows": [{"Id": "x1"}, {"Id": "x2"}],
            "Spec": {"Labels": {"x": "1"}, "Empty": ""}
        });
        match Template::parse(text).and_then(|template| template.execute(value, "")) {
            Ok(text) => text,
            Err(error) => error.to_string(),
        }
    }

    #[test]
    fn only_values_are_escaped_and_only_on_a_terminal() {
        let template = Template::parse("\x1b[1m{{.A}} {{json .A}}{{println}}").unwrap();
        let execute =
            |terminal| template.execute_for(terminal, json!({"A": "\x1b\u{9b}"}), "").unwrap();
        assert_eq!(execute(true), "\x1b[1m\\u001b\\u009b \"\\u001b\\u009b\"\n");
        assert_eq!(execute(false), "\x1b[1m\x1b\u{9b} \"\\u001b\u{9b}\"\n");
    }

    #[test]
    fn common_templates_evaluate_as_in_go() {
        for (text, expected) in [
            ("{{.Name}}: {{ .N }}", "web: 3"),
            ("{{.Spec.Labels}} {{.List}}", "map[x:1] [a b]"),
            ("{{json .Spec}}", r#"{"Empty":"","Labels":{"x":"1"}}"#),
            ("{{.Name | upper | json}}", "\"WEB\""),
            ("{{join .List \",\"}}", "a,b"),
            ("{{if .Self}}*{{else}} {{end}}", "*"),
            ("{{.Spec.Labels.y}}{{.spec.labels}}", "<no value>map[x:1]"),
            ("{{if .Spec.Empty}}a{{else if .Name}}b{{else}}c{{end}}", "b"),
            ("{{range .List}}{{.}}-{{$.Name}};{{end}}", "a-web;b-web;"),
            ("{{range $.Nope}}x{{else}}none{{end}}", "none"),
            ("{{with .Spec}}{{.Labels.x}}{{end}}", "1"),
            ("{{index .Spec.Labels \"x\"}} {{index .List 1}}", "1 b"),
            ("{{(index .Rows 0).Id}}{{len (index .Rows 1).Id}}", "x12"),
            ("{{if eq .Name \"web\"}}yes{{end}} {{len .List}}", "yes 2"),
            ("{{if (not .Self)}}a{{end}}b", "b"),
            ("a {{- /* c */ -}} b", "ab"),
            ("{{.Nope}}", "<no value>"),
            ("{{.Name", "template parsing error: template: :1: unclosed action"),
            ("{{foo .Name}}", "template parsing error: template: :1: function \"foo\" not defined"),
            ("{{if .Name}}", "template parsing error: template: :1: unexpected EOF"),
            ("{{end}}", "template parsing error: template: :1: unexpected {{end}}"),
            (
                "{{define \"x\"}}",
                "template parsing error: template: :1: {{define}} is not supported",
            ),
        ] {
            assert_eq!(render(text), expected, "{text}");
        }
    }

    #[test]
    fn variables_are_scoped_to_their_block() {
        for (text, expected) in [
            ("{{range $at, $it := .List}}{{$at}}={{$it}} {{end}}", "0=a 1=b "),
            ("{{range $key,$it := .Spec.Labels}}{{$key}}={{$it}}{{end}}", "x=1"),
            ("{{range $it := .Rows}}{{$it.Id}}{{.Id}}{{end}}", "x1x1x2x2"),
            (
                "{{$x := .Name}}{{if $x}}{{$x = \"a := b\"}}{{$x := 1}}{{$x}}{{end}} {{$x}}",
                "1 a := b",
            ),
            ("{{$x := 1}}{{range .List}}{{$x}}{{$x = 2}}{{$x := 3}}{{end}}{{$x}}", "122"),
            ("{{with $x := .Name}}{{$x}}{{.}}{{end}}{{$.N}}", "webweb3"),
            ("{{if $x := .Spec.Empty}}{{else}}[{{$x}}]{{end}}", "[]"),
            (
                "{{with $x := .Name}}{{end}}{{$x}}",
                "template parsing error: template: :1: undefined variable \"$x\"",
            ),
            (
                "{{if $a, $b := .N}}{{end}}",
                "template parsing error: template: :1: too many declarations in if",
            ),
        ] {
            assert_eq!(render(text), expected, "{text}");
        }
    }

    #[test]
    fn parenthesis_nesting_is_limited() {
        let nested = |depth| format!("{{{{{}.Name{}}}}}", "(".repeat(depth), ")".repeat(depth));
        assert_eq!(render(&nested(NESTING_MAX)), "web");
        let expected = "template parsing error: template: :1: parentheses are nested too deeply";
        assert_eq!(render(&nested(15_000)), expected);
    }

    #[test]
    fn a_missing_column_is_an_error() {
        let template = Template::parse("{{.Nope}}").unwrap();
        let error = template.execute(json!({}), ROW).unwrap_err().to_string();
        assert!(error.starts_with("failed to execute template: "), "{error}");
        assert!(error.ends_with("can't evaluate field Nope"), "{error}");
    }
}
