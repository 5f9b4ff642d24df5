//! Parses `.env`, `env_file` and `label_file`. These hold passwords, so no diagnostic quotes them.

use std::collections::BTreeMap;

use super::interpolate::{Lookup, interpolate};
use super::reader::Source;
use super::session::{Session, Size};
use crate::node::{Location, Node, Value};

/// How the values of a file are read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Format {
    /// With quotes, escapes, comments and interpolation.
    Compose,
    /// Unchanged up to the end of the line.
    Raw,
}

/// A value before interpolation.
enum RawValue {
    /// The line has only a name.
    Inherited,
    Literal(String),
    Template(String),
}

/// Adds the variables of `source` to `variables`. A reference to a variable is resolved with `outer`
/// first, then with the variables that were assigned so far.
pub(super) fn parse(
    source: &Source,
    format: Format,
    outer: Lookup<'_>,
    variables: &mut BTreeMap<String, Node>,
    session: &mut Session,
) -> Option<()> {
    session.charge(Size::value(source.text.len()), &source.line(0))?;
    let mut lines = source.text.split('\n').zip(1..);
    while let Some((line, number)) = lines.next() {
        let line = line.trim_start_matches(|c: char| c.is_whitespace() || c == '\u{feff}');
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let location = source.line(number);
        session.charge(Size::value(0), &location)?;
        let (name, raw_value) =
            match parse_assignment(line, format, &mut lines.by_ref().map(|it| it.0)) {
                Ok(assignment) => assignment,
                Err(message) => {
                    session.error(&location, "", message);
                    continue;
                }
            };
        if format == Format::Compose && looks_like_comment_only(line) {
            let message = "the text from \"#\" on is the value, as in Compose, and not a comment; \
                           write \"\" before the comment for an empty value";
            session.warning(&location, name, message);
        }
        let text = match raw_value {
            RawValue::Inherited => {
                let Some(text) = outer(name) else { continue };
                session.charge(Size::text(text.len()), &location)?;
                text.to_owned()
            }
            RawValue::Literal(text) => text,
            RawValue::Template(template) => {
                let lookup = |name: &str| outer(name).or_else(|| variables.get(name)?.as_str());
                expand(&template, &lookup, (&location, name), session)
            }
        };
        variables.insert(name.to_owned(), Node { value: Value::String(text), location });
    }
    Some(())
}

fn expand(
    template: &str,
    lookup: Lookup<'_>,
    at: (&Location, &str),
    session: &mut Session,
) -> String {
    let result = interpolate(template, lookup, at, session).unwrap_or_default();
    if !result.unset.is_empty() {
        // The variable is not named: in `PASSWORD=abc$def`, its name is a part of the password.
        let message = "the value refers to a variable that is not set, which is replaced by an \
                       empty string; put the value in single quotes to keep a literal $";
        session.warning(at.0, at.1, message);
    }
    result.text
}

/// Parses one assignment. A quoted value may continue in `more_lines`.
fn parse_assignment<'a>(
    line: &'a str,
    format: Format,
    more_lines: &mut dyn Iterator<Item = &'a str>,
) -> Result<(&'a str, RawValue), &'static str> {
    let line = match line.strip_prefix("export") {
        Some(rest) if rest.starts_with([' ', '\t']) && !rest.trim_start().starts_with('=') => rest,
        _ => line,
    };
    let (name, value) = match line.split_once(['=', ':']) {
        Some((name, value)) => (name.trim(), Some(value)),
        None => (without_comment(line).trim(), None),
    };
    if name.is_empty() || !name.chars().all(|c| c.is_alphanumeric() || "_.-[]/".contains(c)) {
        return Err(
            "expected NAME=VALUE, with a name of letters, digits, \"_\", \".\" and \"-\"; \
                    start a comment with \"#\"",
        );
    }
    let Some(value) = value else { return Ok((name, RawValue::Inherited)) };
    let start = value.trim_start();
    let raw_value = if format == Format::Raw {
        RawValue::Literal(value.to_owned())
    } else if let Some(rest) = start.strip_prefix('\'') {
        RawValue::Literal(parse_quoted('\'', rest, more_lines)?)
    } else if let Some(rest) = start.strip_prefix('"') {
        RawValue::Template(parse_quoted('"', rest, more_lines)?)
    } else {
        RawValue::Template(without_comment(start).trim_end().to_owned())
    };
    Ok((name, raw_value))
}

/// Whether the line is like `NAME= # comment`.
fn looks_like_comment_only(line: &str) -> bool {
    let value = line.split_once(['=', ':']).map_or("", |(_, value)| value);
    value.starts_with([' ', '\t']) && value.trim_start().starts_with('#')
}

/// Removes a comment, which starts at a `#` after a blank.
fn without_comment(text: &str) -> &str {
    let mut prefixes = text.match_indices('#').map(|(index, _)| &text[..index]);
    prefixes.find(|before| before.ends_with([' ', '\t'])).unwrap_or(text)
}

/// Reads up to the closing `quote` and resolves escapes. `\$` becomes the `$$` of interpolation.
fn parse_quoted<'a>(
    quote: char,
    first_line: &'a str,
    more_lines: &mut dyn Iterator<Item = &'a str>,
) -> Result<String, &'static str> {
    let mut value = String::new();
    let mut chars = first_line.chars();
    loop {
        match chars.next() {
            Some(c) if c == quote => break,
            Some('\\') => match (quote, chars.next()) {
                (_, Some(c)) if c == quote => value.push(c),
                ('"', Some('n')) => value.push('\n'),
                ('"', Some('r')) => value.push('\r'),
                ('"', Some('t')) => value.push('\t'),
                ('"', Some('\\')) => value.push('\\'),
                ('"', Some('$')) => value.push_str("$$"),
                (_, other) => value.extend(std::iter::once('\\').chain(other)),
            },
            Some(c) => value.push(c),
            None => {
                chars = more_lines.next().ok_or("the value has no closing quote; add it")?.chars();
                value.push('\n');
            }
        }
    }
    let rest = chars.as_str().trim();
    if rest.is_empty() || rest.starts_with('#') {
        Ok(value)
    } else {
        Err("text follows the closing quote; quote the whole value and escape inner quotes with \\")
    }
}
