//! `--format` of lists and of `inspect`.

use serde_json::{Map, Value, json};
use skep_base::escape;
use skep_model::engine::Labels;
use skep_model::engine::reflect::Reflect;
use skep_model::problem::Problem;

use super::table;
use super::template::Template;
use super::template::types::{HEADING, ROW};
use crate::context::{Context, Rendered};
use crate::error::{CliError, plain};
use crate::json;

/// One line of a list: its columns by their template names.
pub(crate) type Row = Map<String, Value>;

/// The default layout of a list command.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Listing<'a> {
    /// Docker's template of the plain table: `{{.ID}}\t{{.Name}}`.
    pub table: &'a str,
    /// What `-q` shows of each line.
    pub quiet: &'a str,
    /// The headings of the fields that `table` does not show, and those that are not the field's
    /// name in capitals. For example, `DesiredState` in `table` needs no entry for `DESIRED STATE`.
    pub headings: &'a [(&'a str, &'a str)],
}

impl Listing<'_> {
    /// The text of a list; the heading is printed for an empty one too.
    pub(crate) fn text(
        &self,
        rows: &[Row],
        format: Option<&str>,
        quiet: bool,
    ) -> Result<Rendered, CliError> {
        self.render(rows, format, quiet).map(Rendered)
    }

    fn render(&self, rows: &[Row], format: Option<&str>, quiet: bool) -> Result<String, CliError> {
        let format = match format {
            None | Some("") if quiet => self.quiet,
            None | Some("") => "table",
            Some(format) => format,
        };
        let format = if format == "json" { "{{json .}}" } else { format };
        let Some(columns) = format.strip_prefix("table") else {
            return render_lines(&Template::parse(&unescape(format))?, rows)
                .map(|lines_text| lines_text.into_iter().map(|line| line + "\n").collect());
        };
        if quiet {
            let quiet = Template::parse(self.quiet)?;
            return Ok(render_lines(&quiet, rows)?.into_iter().map(|line| line + "\n").collect());
        }
        let columns = match columns.trim() {
            "" => self.table.to_owned(),
            columns => unescape(columns),
        };
        let template = Template::parse(&columns)?;

        let mut all = vec![template.execute(Value::Object(self.heading_row()), HEADING)?];
        for row in rows {
            all.push(template.execute(escape_strings(Value::Object(row.clone())), ROW)?);
        }
        Ok(table::align(&all))
    }

    fn heading_row(&self) -> Row {
        let fields = self.table.split("{{.").skip(1).filter_map(|rest| rest.split("}}").next());
        let derived = fields.map(|field| (field, default_heading(field)));
        let listed = self.headings.iter().map(|(field, heading)| (*field, (*heading).to_owned()));
        derived.chain(listed).map(|(field, heading)| (field.to_owned(), heading.into())).collect()
    }
}

/// The words of a field's name, in capitals.
fn default_heading(field: &str) -> String {
    let mut heading = field.to_owned();
    for (at, _) in field.rmatch_indices(char::is_uppercase) {
        if field[..at].ends_with(char::is_lowercase) {
            heading.insert(at, ' ');
        }
    }
    heading.to_uppercase()
}

fn render_lines(template: &Template, rows: &[Row]) -> Result<Vec<String>, CliError> {
    rows.iter().map(|row| Ok(template.execute(Value::Object(row.clone()), ROW)?)).collect()
}

/// API fields whose text has several lines.
const MULTI_LINE_FIELDS: [&str; 2] = ["TrustRoot", "Warnings"];

/// Decodes an API object for a layout with one value per line, such as `--pretty`.
pub(crate) fn decode_for_display<T: Reflect + Default>(json: &str) -> Result<T, CliError> {
    let value = escape_strings(serde_json::from_slice(json.as_bytes()).map_err(CliError::BadJson)?);
    json::decode(&value.to_string())
}

/// Escapes all keys and strings, so that none of them can add a line or a column.
fn escape_strings(value: Value) -> Value {
    match value {
        Value::String(text) => escape::single_line(&text).into(),
        Value::Array(items) => items.into_iter().map(escape_strings).collect(),
        Value::Object(fields) => {
            let field = |(key, value): (String, Value)| {
                let value = match key.as_str() {
                    // Keys of labels are arbitrary, so the exceptions do not apply to them.
                    "Label" | "Labels" => escape_labels(value),
                    key if MULTI_LINE_FIELDS.contains(&key) => value,
                    _ => escape_strings(value),
                };
                (escape::single_line(&key).into_owned(), value)
            };
            fields.into_iter().map(field).collect()
        }
        Value::Null | Value::Bool(_) | Value::Number(_) => value,
    }
}

fn escape_labels(labels: Value) -> Value {
    let Value::Object(labels) = labels else { return escape_strings(labels) };
    let label = |(key, value): (String, Value)| {
        (escape::single_line(&key).into_owned(), escape_strings(value))
    };
    labels.into_iter().map(label).collect()
}

/// Expands literal `\t` and `\n` outside `{{…}}`. The template parser handles those inside.
fn unescape(text: &str) -> String {
    let mut out = String::new();
    for part in text.split_inclusive("}}") {
        let (plain, action) = part.split_at(part.find("{{").unwrap_or(part.len()));
        out.push_str(&plain.replace("\\t", "\t").replace("\\n", "\n"));
        out.push_str(action);
    }
    out
}

/// A row from names and values.
#[must_use]
pub(crate) fn row<const N: usize>(cells: [(&str, String); N]) -> Row {
    cells.into_iter().map(|(name, value)| (name.to_owned(), Value::String(value))).collect()
}

/// Adds an object's labels to its row: all of them as `Labels`, and each for `.Label "x"`.
#[must_use]
pub(crate) fn with_labels(mut row: Row, labels: &Labels) -> Row {
    let all: Vec<String> = labels.iter().map(|(key, value)| format!("{key}={value}")).collect();
    row.insert("Labels".to_owned(), all.join(",").into());
    row.insert("Label".to_owned(), json!(labels));
    row
}

/// Whether `inspect` should print human-readable output: `--pretty` or `--format pretty`.
pub(crate) fn is_pretty(pretty: bool, format: Option<&str>) -> Result<bool, CliError> {
    match format.unwrap_or("") {
        "" => Ok(pretty),
        _ if pretty => Err(plain("--format is incompatible with human friendly format")),
        "pretty" => Ok(true),
        format if format.starts_with("pretty") => {
            Err(plain("Cannot supply extra formatting options to the pretty template"))
        }
        _ => Ok(false),
    }
}

/// Renders `inspect` output from raw JSON objects of one type: an indented array, or one template
/// result per line.
pub(crate) fn inspect(
    kind: &'static str,
    objects: &[String],
    format: Option<&str>,
) -> Result<Rendered, CliError> {
    let format = match format {
        None | Some("") => {
            let all = format!("[{}]", objects.join(","));
            return Ok(Rendered(escape::multi_line(&indent(&all)).into_owned() + "\n"));
        }
        Some(format) => format,
    };
    let template = Template::parse(if format == "json" { "{{json .}}" } else { format })?;
    let mut out = String::new();
    for object in objects {
        let value: Value = serde_json::from_slice(object.as_bytes()).map_err(CliError::BadJson)?;
        out.push_str(&template.execute(value, kind)?);
        out.push('\n');
    }
    Ok(Rendered(out))
}

/// Fetches each object by name. Returns the rendered output and the errors for the names that
/// failed.
pub(crate) fn inspect_all(
    kind: &'static str,
    names: &[String],
    format: Option<&str>,
    get: impl Fn(&str) -> Result<String, CliError>,
) -> Result<(Rendered, Vec<Problem>), CliError> {
    let (mut found, mut errors) = (Vec::new(), Vec::new());
    for name in names {
        match get(name) {
            Ok(text) => found.push(text.trim().to_owned()),
            Err(error @ CliError::Daemon { .. }) => errors.push(error.problem()),
            Err(error) => return Err(error),
        }
    }
    Ok((inspect(kind, &found, format)?, errors))
}

/// Prints the errors after the output, and fails if there are any.
pub(crate) fn report_errors(ctx: &mut Context, errors: &[Problem]) -> Result<(), CliError> {
    ctx.flush()?;
    errors.iter().try_for_each(crate::error::print)?;
    if errors.is_empty() { Ok(()) } else { Err(CliError::Reported) }
}

/// Pretty-prints JSON with four-space indentation, preserving field order.
#[must_use]
pub(crate) fn indent(json: &str) -> String {
    let mut out = String::new();
    let mut depth = 0usize;
    let mut chars = json.chars().filter(|c| *c >= ' ').peekable();
    while let Some(c) = chars.next() {
        match c {
            '"' => {
                out.push(c);
                let mut escaped = false;
                for c in chars.by_ref() {
                    out.push(c);
                    if c == '"' && !escaped {
                        break;
                    }
                    escaped = c == '\\' && !escaped;
                }
            }
            '{' | '[' => {
                out.push(c);
                while chars.next_if_eq(&' ').is_some() {}
                if matches!(chars.peek(), Some('}' | ']')) {
                    out.extend(chars.next());
                } else {
                    depth += 1;
                    new_line(&mut out, depth);
                }
            }
            '}' | ']' => {
                depth = depth.saturating_sub(1);
                new_line(&mut out, depth);
                out.push(c);
            }
            ',' => {
                out.push(c);
                new_line(&mut out, depth);
            }
            ':' => out.push_str(": "),
            ' ' => {}
            c => out.push(c),
        }
    }
    out
}

fn new_line(out: &mut String, depth: usize) {
    out.push('\n');
    out.extend(std::iter::repeat_n("    ", depth));
}

#[cfg(test)]
mod tests {
    use super::*;

    const LISTING: Listing<'_> =
        Listing { table: "{{.ID}}\t{{.Name}}", quiet: "{{.ID}}", headings: &[("Label", "")] };

    fn render(format: Option<&str>, quiet: bool) -> String {
        let labels = Labels::from([("com.a.my-tier".to_owned(), "x,y=z".to_owned())]);
        let line = row([("ID", "1".to_owned()), ("Name", "web".to_owned())]);
        let rows = [with_labels(line, &labels)];
        LISTING.render(&rows, format, quiet).unwrap_or_else(|error| error.to_string())
    }

    #[test]
    fn derives_headings_unless_they_are_listed() {
        let table = "{{.NodeID}}\t{{.DesiredState}}\t{{.CPUPerc}}";
        let listing = Listing { table, quiet: "", headings: &[("CPUPerc", "CPU %")] };
        assert_eq!(listing.render(&[], None, false).unwrap(), "NODE ID   DESIRED STATE   CPU %\n");
    }

    #[test]
    fn renders_every_list_format() {
        assert_eq!(render(None, false), "ID        NAME\n1         web\n");
        assert_eq!(render(None, true), "1\n");
        let json = "{\"ID\":\"1\",\"Labels\":\"com.a.my-tier=x,y=z\",\"Name\":\"web\"}\n";
        assert_eq!(render(Some("json"), false), json);
        assert_eq!(render(Some("{{.Name}}\\t{{.ID}}"), false), "web\t1\n");
        assert_eq!(render(Some("{{.ID}}\\n{{print \"a\\tb\\n\"}}"), false), "1\na\tb\n\n");
        let label = "{{.Label \"com.a.my-tier\"}}|{{.Label \"no\"}}|";
        assert_eq!(render(Some(label), false), "x,y=z||\n");
        let label = "table {{.ID}}\\t{{.Label \"com.a.my-tier\"}}";
        assert_eq!(render(Some(label), false), "ID        my tier\n1         x,y=z\n");
        assert_eq!(render(Some("table {{.Name}}\\t{{.ID}}"), false), "NAME      ID\nweb       1\n");
        let changed = "table {{json .Name}}\\t{{.ID | lower}}";
        assert_eq!(render(Some(changed), false), "NAME      ID\n\"web\"     1\n");
        let label = "{{with .Name}}{{$.Label \"com.a.my-tier\"}}{{end}}";
        assert_eq!(render(Some(label), false), "x,y=z\n");
        assert!(render(Some("{{.X}}"), false).contains("can't evaluate field X"));
    }

    #[test]
    fn json_is_pretty_printed() {
        let text = indent(r#"{"b": [1, {"x":"a:{\"},"}], "a": {}, "c":[ ]}"#);
        assert_eq!(
            text,
            "{\n    \"b\": [\n        1,\n        {\n            \"x\": \"a:{\\\"},\"\n        }\n    \
             ],\n    \"a\": {},\n    \"c\": []\n}"
        );
        assert_eq!(inspect("", &[], None).unwrap().0, "[]\n");
        let object = r#"{"A":{"B":3}}"#.to_owned();
        assert_eq!(inspect("", std::slice::from_ref(&object), Some("{{.A.B}}")).unwrap().0, "3\n");
        let lines_text = "{{range $k, $v := .A}}{{$k}}={{$v}}{{\"\\n\"}}{{end}}\\n";
        assert_eq!(
            inspect("", &[object], Some(lines_text)).unwrap().0,
            "B=3\n\\n\n",
            "as Docker does"
        );
    }

    #[test]
    fn format_pretty_selects_human_readable_output() {
        let check = |pretty, format| is_pretty(pretty, format).map_err(|error| error.to_string());
        for (pretty, format, expected) in [
            (true, None, true),
            (true, Some(""), true),
            (false, Some("pretty"), true),
            (false, Some("{{.ID}}"), false),
            (false, None, false),
        ] {
            assert_eq!(check(pretty, format), Ok(expected), "{format:?}");
        }
        assert!(check(true, Some("pretty")).unwrap_err().contains("incompatible"));
        assert!(check(false, Some("pretty {{.ID}}")).unwrap_err().contains("extra formatting"));
    }
}
