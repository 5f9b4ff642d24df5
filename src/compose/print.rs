//! Prints a project as YAML or JSON that loads again to the same project.
//!
//! Unlike Compose's, the JSON includes `x-skep` in services, ports and volumes, and omits
//! `label_file`.

use std::collections::BTreeSet;
use std::mem::ManuallyDrop;

use super::node::{Node, Value};
use super::project::Project;

/// YAML allows no longer key without a `?` before it.
const IMPLICIT_KEY_BYTES_MAX: usize = 1000;

/// An output format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// Block-style YAML.
    Yaml,
    /// The JSON of `docker compose config`.
    Json,
}

/// Prints `project`. If it `is_interpolated`, each `$` in a value is escaped as `$$`.
#[must_use]
pub fn print(project: Project, format: Format, is_interpolated: bool) -> String {
    let mut root = project.root;
    if is_interpolated {
        escape_dollars(&mut root);
    }
    root.visit_mut(&["services", "*", "volumes", "*", "bind"], &mut |bind| {
        if bind.get("create_host_path").is_some_and(|node| node.value == Value::Bool(true)) {
            bind.remove("create_host_path");
        }
    });
    if format == Format::Json {
        return format!("{:#}\n", json(root));
    }
    remove_profiles(&mut root);
    root.visit_mut(&["services", "*", "volumes", "*", "tmpfs", "mode"], &mut |mode| {
        if let Value::Int(bits) = mode.value {
            mode.value = Value::String(format!("0{bits:o}"));
        }
    });
    // The process exits after printing, so freeing every value would be wasted time.
    let (mut out, mut root) = (String::new(), ManuallyDrop::new(root));
    for key in ["name", "services"] {
        if let Some(node) = root.remove(key).map(ManuallyDrop::new) {
            write_entry(&mut out, key, &node, 0);
        }
    }
    root.entries().for_each(|(key, node)| write_entry(&mut out, key, node, 0));
    out
}

/// Removes what would make the output depend on the active profiles when it is loaded: the
/// `profiles` of the active services, and the optional dependencies on the others.
pub(super) fn remove_profiles(root: &mut Node) {
    let active: BTreeSet<String> =
        root.entries_at("services").map(|(name, _)| name.into()).collect();
    root.visit_mut(&["services", "*"], &mut |service| {
        service.remove("profiles");
        let Some(dependencies) = service.get_mut("depends_on").and_then(Node::map_mut) else {
            return;
        };
        dependencies.retain(|name, dependency| {
            let required = dependency.get("required");
            active.contains(name) || required.is_none_or(|it| it.value != Value::Bool(false))
        });
        if dependencies.is_empty() {
            service.remove("depends_on");
        }
    });
}

fn escape_dollars(node: &mut Node) {
    match &mut node.value {
        Value::String(text) if text.contains('$') => *text = text.replace('$', "$$"),
        _ => node.visit_mut(&["*"], &mut escape_dollars),
    }
}

pub fn json(node: Node) -> serde_json::Value {
    match node.value {
        Value::Null => serde_json::Value::Null,
        Value::Bool(flag) => flag.into(),
        Value::Int(number) => number.into(),
        // A whole number has no ".0" in Compose's output.
        Value::Float(number) => number.to_string().parse::<i64>().map_or(number.into(), Into::into),
        Value::String(text) => text.into(),
        Value::List(items) => items.into_iter().map(json).collect(),
        Value::Map(map) => map.into_iter().map(|(key, node)| (key, json(node))).collect(),
    }
}

/// Writes `key: value` at the end of a line that is already indented by `indent`.
fn write_entry(out: &mut String, key: &str, node: &Node, indent: usize) {
    let start = out.len();
    write_string(out, key);
    if out.len() - start > IMPLICIT_KEY_BYTES_MAX {
        out.insert_str(start, "? ");
        out.push('\n');
        write_indent(out, indent);
    }
    out.push(':');
    if node.items().is_empty() && node.entries().next().is_none() {
        out.push(' ');
    } else {
        out.push('\n');
        write_indent(out, indent + 2);
    }
    write_value(out, node, indent + 2);
}

/// Writes a value and the final line break. Lines after the first are indented by `indent`.
fn write_value(out: &mut String, node: &Node, indent: usize) {
    match &node.value {
        Value::List(items) if !items.is_empty() => {
            for (index, item) in items.iter().enumerate() {
                write_indent(out, if index == 0 { 0 } else { indent });
                out.push_str("- ");
                write_value(out, item, indent + 2);
            }
        }
        Value::Map(map) if !map.is_empty() => {
            for (index, (key, entry)) in map.iter().enumerate() {
                write_indent(out, if index == 0 { 0 } else { indent });
                write_entry(out, key, entry, indent);
            }
        }
        value => {
            match value {
                Value::List(_) => out.push_str("[]"),
                Value::Map(_) => out.push_str("{}"),
                Value::String(text) => write_string(out, text),
                _ => out.push_str(node.scalar_text().as_deref().unwrap_or("null")),
            }
            out.push('\n');
        }
    }
}

fn write_indent(out: &mut String, indent: usize) {
    out.extend(std::iter::repeat_n(' ', indent));
}

/// Quotes a string unless both YAML 1.1 and YAML 1.2 read it as a string without quotes.
fn write_string(out: &mut String, text: &str) {
    const KEYWORDS: [&str; 9] = ["null", "true", "false", "yes", "no", "on", "off", "y", "n"];
    let is_plain = (text.starts_with(|c: char| c.is_ascii_alphabetic() || c == '/')
        || text.starts_with("./"))
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-./:@=".contains(&byte))
        && !text.ends_with(':')
        && !KEYWORDS.iter().any(|keyword| keyword.eq_ignore_ascii_case(text));
    if is_plain {
        return out.push_str(text);
    }
    out.push('"');
    for c in text.chars() {
        match c {
            '"' | '\\' => out.extend(['\\', c]),
            '\n' => out.push_str("\\n"),
            '\t' => out.push_str("\\t"),
            _ if c.is_control() || "\u{2028}\u{2029}\u{feff}\u{fffe}\u{ffff}".contains(c) => {
                out.push_str(&format!("\\u{:04x}", u32::from(c)));
            }
            _ => out.push(c),
        }
    }
    out.push('"');
}
