//! The functions that `--format` templates may call.

use std::cmp::Ordering;

use serde_json::Value;

use super::types::{TypedValue, zero_value};

/// Upper limit for the width in `printf` and `pad`, and for the precision in `printf`.
const COLUMNS_MAX: usize = 1_000;

/// Whether the function leaves a table's column heading unchanged.
pub(crate) fn keeps_headings(name: &str) -> bool {
    ["json", "join", "split", "lower", "upper", "title", "truncate", "slice"].contains(&name)
}

pub(crate) fn call(name: &str, values: &[TypedValue]) -> Result<TypedValue, String> {
    let text = |text: String| Ok(TypedValue::from(Value::from(text)));
    let boolean = |boolean: bool| Ok(TypedValue::from(Value::from(boolean)));
    match (name, values) {
        ("json", [value]) => text(value.value.to_string()),
        ("lower", [value]) => text(value.to_go_string().to_lowercase()),
        ("upper", [value]) => text(value.to_go_string().to_uppercase()),
        ("title", [value]) => text(title(&value.to_go_string())),
        ("join", [list, separator]) if matches!(list.value, Value::Array(_) | Value::Null) => {
            let items = list.items().unwrap_or_default();
            let texts: Vec<String> = items.iter().map(|(_, item)| item.to_go_string()).collect();
            text(texts.join(&separator.to_go_string()))
        }
        ("split", [value, separator]) => {
            let parts: Vec<Value> =
                value.to_go_string().split(&separator.to_go_string()).map(Value::from).collect();
            Ok(Value::from(parts).into())
        }
        ("truncate", [value, limit]) => {
            text(value.to_go_string().chars().take(count(limit)?).collect::<String>())
        }
        ("pad", [value, before, after]) => text(match value.to_go_string() {
            empty if empty.is_empty() => empty,
            content => format!("{}{content}{}", spaces(before)?, spaces(after)?),
        }),
        ("len", [value]) => Ok(Value::from(length(&value.value)?).into()),
        ("index", [value, keys @ ..]) => index(value, keys),
        ("slice", [value, bounds @ ..]) if bounds.len() <= 2 => slice(value, bounds),
        ("println", values) => {
            let texts: Vec<String> = values.iter().map(TypedValue::to_go_string).collect();
            text(texts.join(" ") + "\n")
        }
        ("print", values) => text(print(values)),
        ("printf", [format, values @ ..]) => text(printf(&format.to_go_string(), values)?),
        ("eq", [first, others @ ..]) => boolean(others.iter().any(|it| it.value == first.value)),
        ("ne", [a, b]) => boolean(a.value != b.value),
        ("lt", [a, b]) => boolean(order(a, b)?.is_lt()),
        ("le", [a, b]) => boolean(order(a, b)?.is_le()),
        ("gt", [a, b]) => boolean(order(a, b)?.is_gt()),
        ("ge", [a, b]) => boolean(order(a, b)?.is_ge()),
        ("not", [value]) => boolean(!value.is_truthy()),
        ("and", [.., last]) => {
            Ok(values.iter().find(|value| !value.is_truthy()).unwrap_or(last).clone())
        }
        ("or", [.., last]) => {
            Ok(values.iter().find(|value| value.is_truthy()).unwrap_or(last).clone())
        }
        _ => Err(format!("wrong number or type of args for {name}: got {}", values.len())),
    }
}

/// Compares two numbers or two strings.
fn order(a: &TypedValue, b: &TypedValue) -> Result<Ordering, String> {
    let order = match (&a.value, &b.value) {
        (Value::Number(a), Value::Number(b)) => a.as_f64().partial_cmp(&b.as_f64()),
        (Value::String(a), Value::String(b)) => Some(a.cmp(b)),
        _ => None,
    };
    order.ok_or_else(|| "invalid type for comparison".to_owned())
}

/// Converts a value to a non-negative integer.
fn count(value: &TypedValue) -> Result<usize, String> {
    let number = value.value.as_u64().and_then(|number| usize::try_from(number).ok());
    number.ok_or_else(|| format!("expected a number, not {}", value.to_go_string()))
}

fn spaces(number: &TypedValue) -> Result<String, String> {
    Ok(" ".repeat(count(number)?.min(COLUMNS_MAX)))
}

/// Go's `Sprint`: adds a space between operands only if neither is a string.
fn print(values: &[TypedValue]) -> String {
    let mut out = String::new();
    let mut previous_is_text = true;
    for value in values {
        let is_text = value.value.is_string() && !value.kind.ends_with("time");
        if !is_text && !previous_is_text {
            out.push(' ');
        }
        out.push_str(&value.to_go_string());
        previous_is_text = is_text;
    }
    out
}

/// Supports Go's `%s`, `%v`, `%d`, `%q`, `%t`, `%f` and `%%`, with width and precision. Unlike in
/// Go, every verb accepts every type.
fn printf(format: &str, values: &[TypedValue]) -> Result<String, String> {
    let mut out = String::new();
    let mut values = values.iter();
    let mut rest = format;
    while let Some((before, verb)) = rest.split_once('%') {
        out.push_str(before);
        let end = verb.find(|c: char| !c.is_ascii_digit() && !"-.".contains(c));
        let (flags, verb) = verb.split_at(end.ok_or("printf: a verb is missing after %")?);
        let mut chars = verb.chars();
        let letter = chars.next().unwrap_or_default();
        rest = chars.as_str();
        if letter == '%' {
            out.push('%');
            continue;
        }
        let Some(value) = values.next() else {
            out.push_str(&format!("%!{letter}(MISSING)"));
            continue;
        };
        let (width, precision) = flags.split_once('.').unwrap_or((flags, ""));
        let precision = precision.parse::<usize>().ok();
        let text = match (letter, value.value.as_f64()) {
            ('f', Some(number)) => {
                format!("{number:.*}", precision.unwrap_or(6).min(COLUMNS_MAX))
            }
            ('d', Some(_)) => value.value.to_string(),
            ('q', _) => Value::from(value.to_go_string()).to_string(),
            ('s' | 'v' | 'd' | 't' | 'f', _) => {
                value.to_go_string().chars().take(precision.unwrap_or(usize::MAX)).collect()
            }
            _ => return Err(format!("printf: %{letter} is not supported")),
        };
        out.push_str(&padded(&text, width, value.value.is_number()));
    }
    Ok(out + rest)
}

/// Pads to a width: `5` on the left, `-5` on the right, `05` with zeros after a number's sign.
fn padded(text: &str, width: &str, is_number: bool) -> String {
    let columns = width.trim_start_matches('-').parse::<usize>().unwrap_or(0).min(COLUMNS_MAX);
    match (width.chars().next(), text.strip_prefix('-')) {
        (Some('-'), _) => format!("{text:<columns$}"),
        (Some('0'), Some(digits)) if is_number => {
            let columns = columns.saturating_sub(1);
            format!("-{digits:0>columns$}")
        }
        (Some('0'), _) => format!("{text:0>columns$}"),
        _ => format!("{text:>columns$}"),
    }
}

/// Evaluates `.Label "x"`: the label's value in a row, or the last part of its name in the heading.
pub(crate) fn label(labels: &Value, name: &str) -> Value {
    match labels {
        Value::Object(labels) => labels.get(name).cloned().unwrap_or_else(|| "".into()),
        _ => name.rsplit('.').next().unwrap_or(name).replace(['-', '_'], " ").into(),
    }
}

fn length(value: &Value) -> Result<usize, String> {
    match value {
        Value::String(text) => Ok(text.len()),
        Value::Array(items) => Ok(items.len()),
        Value::Object(map) => Ok(map.len()),
        Value::Null => Ok(0),
        _ => Err("len of a value that has no length".to_owned()),
    }
}

fn index(value: &TypedValue, keys: &[TypedValue]) -> Result<TypedValue, String> {
    let mut found = value.clone();
    for key in keys {
        let next = match (&found.value, &key.value) {
            (Value::Object(_) | Value::Null, Value::String(name)) => {
                let kind = found.kind_of(name);
                let entry = found.value.get(name).cloned();
                TypedValue { value: entry.unwrap_or_else(|| zero_value(kind)), kind }
            }
            (Value::Array(items), Value::Number(position)) => {
                let item = count(key).ok().and_then(|position| items.get(position));
                let item = item.ok_or_else(|| format!("index out of range: {position}"))?;
                TypedValue { value: item.clone(), kind: found.kind_of("") }
            }
            (_, key) => return Err(format!("can't index item with {key}")),
        };
        found = next;
    }
    Ok(found)
}

/// Slices a string or a list, as in `slice x 1 2`.
fn slice(value: &TypedValue, bounds: &[TypedValue]) -> Result<TypedValue, String> {
    let bound = |position: usize, default: usize| bounds.get(position).map_or(Ok(default), count);
    let (from, to) = (bound(0, 0)?, bound(1, length(&value.value)?)?);
    let part = match &value.value {
        Value::String(text) => text.get(from..to).map(Value::from),
        Value::Array(items) => items.get(from..to).map(Value::from),
        _ => return Err("can't slice a value that is not a string or list".to_owned()),
    };
    let part = part.ok_or_else(|| format!("index out of range: {from} to {to}"))?;
    Ok(TypedValue { value: part, kind: value.kind })
}

/// Capitalizes each word.
fn title(text: &str) -> String {
    let mut out = String::new();
    let mut is_word_start = true;
    for c in text.chars() {
        if is_word_start {
            out.extend(c.to_uppercase());
        } else {
            out.push(c);
        }
        is_word_start =
            if c.is_ascii() { !c.is_alphanumeric() && c != '_' } else { c.is_whitespace() };
    }
    out
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Calls a function and returns its printed result or its error.
    fn call_to_string(name: &str, values: Value) -> String {
        let values: Vec<TypedValue> =
            TypedValue::from(values).items().unwrap().into_iter().map(|it| it.1).collect();
        match call(name, &values) {
            Ok(value) => value.to_go_string(),
            Err(error) => error,
        }
    }

    #[test]
    fn functions_match_go_and_docker() {
        for (name, values, expected) in [
            ("print", json!(["web", "=", "abc"]), "web=abc"),
            ("print", json!([1, 2, "a", 3, true]), "1 2a3 true"),
            ("println", json!(["a", 1]), "a 1\n"),
            ("title", json!(["hello big-world a_b éa ça"]), "Hello Big-World A_b Éa Ça"),
            ("truncate", json!(["hello", 2]), "he"),
            ("truncate", json!(["hello", 9]), "hello"),
            ("truncate", json!(["hello", -1]), "expected a number, not -1"),
            ("pad", json!(["a", 1, 2]), " a  "),
            ("pad", json!(["", 1, 2]), ""),
            ("slice", json!(["hello", 1, 3]), "el"),
            ("slice", json!([["a", "b", "c"], 1]), "[b c]"),
            ("slice", json!(["hello", 4, 9]), "index out of range: 4 to 9"),
            ("slice", json!(["hello", 3, 2]), "index out of range: 3 to 2"),
            ("lt", json!([2, 10]), "true"),
            ("lt", json!(["2", "10"]), "false"),
            ("le", json!([2, 2.0]), "true"),
            ("gt", json!([2, 2]), "false"),
            ("ge", json!([3, 2]), "true"),
            ("gt", json!([3, "2"]), "invalid type for comparison"),
            ("join", json!([["a", 1], "-"]), "a-1"),
            ("split", json!(["a,b", ","]), "[a b]"),
        ] {
            assert_eq!(call_to_string(name, values.clone()), expected, "{name} {values}");
        }
    }

    #[test]
    fn printf_matches_go() {
        let printf = |format: &str, values: Vec<Value>| {
            printf(format, &values.into_iter().map(TypedValue::from).collect::<Vec<_>>())
        };
        for (format, values, expected) in [
            ("%s-%5d|%-5s|", vec![json!("web"), json!(3), json!("ab")], "web-    3|ab   |"),
            (
                "%05.1f|%f|%6.2f",
                vec![json!(1.75), json!(1.5), json!(1.239)],
                "001.8|1.500000|  1.24",
            ),
            ("%05d|%06.1f|%04s", vec![json!(-7), json!(-1.5), json!("-a")], "-0007|-001.5|00-a"),
            (
                "%q %v %t 5%%",
                vec![json!("a\"b"), json!(["x", 1]), json!(true)],
                "\"a\\\"b\" [x 1] true 5%",
            ),
            ("%.2s|%s", vec![json!("abc")], "ab|%!s(MISSING)"),
            ("plain", vec![], "plain"),
        ] {
            assert_eq!(printf(format, values).unwrap(), expected, "{format}");
        }
        let long = printf("%.70000f", vec![json!(1.5)]).unwrap();
        assert_eq!(long.len(), COLUMNS_MAX + 2, "the precision is capped");
        assert_eq!(printf("%x", vec![json!(1)]).unwrap_err(), "printf: %x is not supported");
        assert!(printf("100%", vec![]).is_err());
        let delay = TypedValue { value: json!(10_000_000_000u64), kind: "span" };
        let both = super::printf("%v %d", &[delay.clone(), delay]).unwrap();
        assert_eq!(both, "10s 10000000000");
    }
}
