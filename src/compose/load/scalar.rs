//! Converts scalars to the types and forms that Compose prints.
//!
//! Each function reads the scalar's text, so a quoted and an unquoted value give the same result.

use std::path::Path;

use skep_base::duration::{format_duration, parse_positive_duration};
use skep_base::units::{parse_float, parse_ram};

use super::paths::clean;
use crate::node::{Node, Value};

type Parsed = Result<Value, String>;

fn expected(value: Option<Value>, form: &str) -> Parsed {
    value.ok_or_else(|| format!("expected {form}"))
}

pub(super) fn boolean(text: &str, _: &Node) -> Parsed {
    parse_boolean(text).map_or_else(|| expected(None, "true or false"), |it| Ok(Value::Bool(it)))
}

pub(crate) fn parse_boolean(text: &str) -> Option<bool> {
    match text.to_ascii_lowercase().as_str() {
        "true" | "yes" | "y" | "on" => Some(true),
        "false" | "no" | "n" | "off" => Some(false),
        _ => None,
    }
}

pub(super) fn integer(text: &str, _: &Node) -> Parsed {
    expected(text.parse().ok().map(Value::Int), "a whole decimal number")
}

pub(super) fn count(text: &str, _: &Node) -> Parsed {
    let number = text.parse().ok().filter(|number| *number >= 0);
    expected(number.map(Value::Int), "a whole decimal number that is not negative")
}

pub(super) fn device_count(text: &str, _: &Node) -> Parsed {
    let number = if text.eq_ignore_ascii_case("all") { Some(-1) } else { text.parse().ok() };
    expected(number.map(Value::Int), "a whole number or \"all\"")
}

pub(super) fn float(text: &str, _: &Node) -> Parsed {
    let number = parse_float(text).ok().filter(|number| *number >= 0.0);
    expected(number.map(Value::Float), "a number that is not negative, such as 0.5")
}

pub(super) fn bytes(text: &str, _: &Node) -> Parsed {
    let bytes = if text == "-1" { Some(-1) } else { parse_ram(text).ok() };
    expected(bytes.map(|bytes| Value::String(bytes.to_string())), "a size such as 512m or 1.5g")
}

pub(super) fn duration(text: &str, _: &Node) -> Parsed {
    let duration = parse_positive_duration(text).ok().map(format_duration).map(Value::String);
    expected(duration, "a duration with a unit, such as 30s or 1m30s")
}

pub(super) fn microseconds(text: &str, _: &Node) -> Parsed {
    let number = text.parse().ok().or_else(|| Some(parse_positive_duration(text).ok()? / 1000));
    expected(number.map(Value::Int), "a number of microseconds, or a duration such as 400ms")
}

pub(super) fn pull_policy(text: &str, _: &Node) -> Parsed {
    match text {
        "if_not_present" => Ok("missing".into()),
        "always" | "never" | "missing" | "build" | "refresh" | "daily" | "weekly" => {
            Ok(text.into())
        }
        _ if text
            .strip_prefix("every_")
            .and_then(|it| parse_positive_duration(it).ok())
            .is_some() =>
        {
            Ok(text.into())
        }
        _ => expected(None, "always, never, missing, build, daily, weekly or every_DURATION"),
    }
}

pub(super) fn mount_target(text: &str, _: &Node) -> Parsed {
    let target = (!text.is_empty()).then(|| clean(Path::new(text)).display().to_string());
    expected(target.map(Value::String), "a path in the container")
}

pub(super) fn file_mode(text: &str, node: &Node) -> Parsed {
    Ok(Value::String(format!("0{:o}", mode(text, node)?)))
}

pub(super) fn tmpfs_mode(text: &str, node: &Node) -> Parsed {
    mode(text, node).map(|mode| Value::Int(mode.into()))
}

/// Parses permission bits, which are octal.
///
/// An unquoted number without a leading zero is ambiguous: people write `440` for 0440, while
/// Docker's tools read and print it as decimal, 288. It is accepted if only one reading is a
/// conventional mode.
fn mode(text: &str, node: &Node) -> Result<u16, String> {
    let read =
        |digits, radix| u16::from_str_radix(digits, radix).ok().filter(|mode| *mode <= 0o7777);
    let octal = read(text.trim_prefix("0o"), 8);
    let mode = match (octal, read(text, 10)) {
        (Some(octal), Some(decimal @ 8..)) if matches!(node.value, Value::Int(_)) => {
            match (is_conventional(octal), is_conventional(decimal)) {
                (true, false) => Some(octal),
                (false, true) => Some(decimal),
                _ => return Err("the mode could be octal or decimal; write it like 0440".into()),
            }
        }
        (None, Some(decimal)) if matches!(node.value, Value::Int(_)) => {
            Some(decimal).filter(|mode| is_conventional(*mode))
        }
        _ => octal,
    };
    mode.ok_or_else(|| "expected an octal mode such as 0440".into())
}

/// Whether the owner can read, and the group and others can each do no more than the class before
/// them, and nothing unless they can read.
fn is_conventional(mode: u16) -> bool {
    let [owner, group, others] = [6, 3, 0].map(|shift| mode >> shift & 7);
    let follows = |class: u16, before: u16| class == 0 || (class >= 4 && class <= before);
    owner >= 4 && follows(group, owner) && follows(others, group)
}
