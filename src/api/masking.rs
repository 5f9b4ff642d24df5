//! Hides confidential values in the JSON responses for read-only clients. No I/O.
//!
//! The rules match the keys of the Engine API, whatever the route. They therefore also cover
//! previous specs, the responses of other nodes, and a new route that returns a known type.
//!
//! A Compose file also interpolates variables into commands and driver options, so these are hidden
//! together with the environment. Labels stay visible, because reverse proxies route by them.

use serde_json::{Map, Value};
use skep_model::engine::Labels;
use skep_model::{label, migration, redaction};

/// Replaces each hidden value.
const MASK: &str = "***";

/// Replaces an error message that quotes a template, which may be the value of a variable.
const TEMPLATE_ERROR: &str = "a template cannot be expanded; the full API shows the details";

/// Returns a JSON document with its confidential values hidden.
///
/// # Errors
/// If `body` is not one JSON value.
pub(crate) fn mask_body(body: &[u8]) -> serde_json::Result<Vec<u8>> {
    let mut document = serde_json::from_slice(body)?;
    mask(&mut document);
    let mut masked = serde_json::to_vec(&document)?;
    masked.push(b'\n');
    Ok(masked)
}

fn mask(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(mask),
        Value::Object(fields) => mask_object(fields),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
    }
}

fn mask_object(fields: &mut Map<String, Value>) {
    let visible = if fields.contains_key("Env") { visible_variables(fields) } else { Vec::new() };
    // The remedy of a problem also has a `Command`, which must stay whole.
    let is_container_summary = fields.contains_key("ImageID");
    for (key, value) in fields {
        match (key.as_str(), value) {
            ("Env", Value::Array(variables)) => {
                variables.iter_mut().for_each(|variable| mask_variable(variable, &visible));
            }
            ("Args" | "Cmd", Value::Array(arguments)) => arguments.fill(MASK.into()),
            // The first word names the program, or the kind of health check.
            ("Command" | "Entrypoint" | "Test", Value::Array(words)) => {
                words.iter_mut().skip(1).for_each(hide);
            }
            ("Command", Value::String(line)) if is_container_summary => {
                if let Some((program, _arguments)) = line.split_once(' ') {
                    *line = format!("{program} {MASK}");
                }
            }
            ("Err" | "Error" | "Message" | "Cause", Value::String(message))
                if redaction::may_quote_template(message) =>
            {
                TEMPLATE_ERROR.clone_into(message);
            }
            // The keys of labels are the user's own, apart from those for the command of 0.10.0.
            ("Labels", Value::Object(labels)) => {
                for name in migration::CONFIDENTIAL_LABELS {
                    labels.get_mut(name).into_iter().for_each(hide);
                }
            }
            ("LogDriver" | "LogConfig", Value::Object(driver)) => mask_log_options(driver),
            // The mount options of a volume. A password in them may contain a comma, so the list
            // cannot be split safely.
            ("Options", Value::Object(options)) => options.get_mut("o").into_iter().for_each(hide),
            (_, other) => mask(other),
        }
    }
}

fn hide(value: &mut Value) {
    *value = MASK.into();
}

/// The allow list in the labels of a container, a container spec or an image.
fn visible_variables(fields: &Map<String, Value>) -> Vec<String> {
    let labels = fields.get("Labels").cloned().unwrap_or_default();
    let labels: Labels = serde_json::from_value(labels).unwrap_or_default();
    label::VISIBLE_ENV.get(&labels).unwrap_or_default()
}

/// Hides the value in `NAME=VALUE`, unless one of the patterns matches the name.
fn mask_variable(variable: &mut Value, visible: &[String]) {
    let Some((name, _value)) = variable.as_str().and_then(|text| text.split_once('=')) else {
        return;
    };
    let matches_name = |pattern: &str| match pattern.strip_suffix('*') {
        Some(prefix) => name.starts_with(prefix),
        None => name == pattern,
    };
    if !visible.iter().any(|pattern| matches_name(pattern.trim())) {
        *variable = format!("{name}={MASK}").into();
    }
}

/// The options of a remote log driver contain its token or its URL with a password.
fn mask_log_options(driver: &mut Map<String, Value>) {
    for (name, value) in driver.values_mut().filter_map(Value::as_object_mut).flatten() {
        if !matches!(name.as_str(), "max-size" | "max-file") {
            hide(value);
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn masked(document: &Value) -> Value {
        serde_json::from_slice(&mask_body(document.to_string().as_bytes()).unwrap()).unwrap()
    }

    #[test]
    fn confidential_values_are_hidden_at_any_depth() {
        for (original, expected) in [
            (json!({"Env": ["A=b=c", "B=", "C"]}), json!({"Env": ["A=***", "B=***", "C"]})),
            (
                json!({"Labels": {"skep.pre_stop": "a", "skep.post_start": "b", "Env": "c"}}),
                json!({"Labels": {"skep.pre_stop": "***", "skep.post_start": "***", "Env": "c"}}),
            ),
            (json!({"Args": ["a"], "Cmd": ["b"]}), json!({"Args": ["***"], "Cmd": ["***"]})),
            (json!({"Entrypoint": ["sh", "a"]}), json!({"Entrypoint": ["sh", "***"]})),
            (json!({"Test": ["CMD-SHELL", "a"]}), json!({"Test": ["CMD-SHELL", "***"]})),
            (
                json!({"ImageID": "i", "Command": "redis --requirepass a"}),
                json!({"ImageID": "i", "Command": "redis ***"}),
            ),
            (
                json!({"Options": {"type": "cifs", "o": "password=a,,b"}}),
                json!({"Options": {"type": "cifs", "o": "***"}}),
            ),
            (
                json!({"LogDriver": {"Name": "l", "Options": {"token": "a", "max-file": "2"}}}),
                json!({"LogDriver": {"Name": "l", "Options": {"token": "***", "max-file": "2"}}}),
            ),
            (
                json!({"Deployment": {"PreStop": [{"Cmd": ["flush"], "Env": ["KEY=a"]}]}}),
                json!({"Deployment": {"PreStop": [{"Cmd": ["***"], "Env": ["KEY=***"]}]}}),
            ),
            (
                json!({"Err": "expanding env failed: expanding \"A=b{{\": unclosed action"}),
                json!({"Err": TEMPLATE_ERROR}),
            ),
        ] {
            let nested = |value| json!([{"PreviousSpec": value}]);
            assert_eq!(masked(&nested(original)), nested(expected));
        }
    }

    #[test]
    fn the_allow_list_matches_whole_names_and_prefixes() {
        let labels = json!({"skep.api.visible-env": "VIRTUAL_*, PORT,"});
        let spec = json!({"Labels": labels, "Env": ["VIRTUAL_HOST=a", "PORT=1", "PORT_KEY=b"]});
        let response = masked(&json!([spec, {"Env": ["PORT=1"]}]));
        assert_eq!(response[0]["Env"], json!(["VIRTUAL_HOST=a", "PORT=1", "PORT_KEY=***"]));
        assert_eq!(response[1]["Env"], json!(["PORT=***"]));
    }

    #[test]
    fn other_values_are_unchanged() {
        let document = json!({
            "Labels": {"Env": "A=b", "Error": "expanding a"},
            "Remedy": [{"Command": "skep node ls"}],
            "Err": "task: non-zero exit (1)",
            "Env": null,
            "MemTotal": u64::MAX,
        });
        assert_eq!(masked(&document), document);
    }

    #[test]
    fn a_body_that_cannot_be_parsed_is_an_error() {
        assert!(mask_body(br#"{"Env": ["A=b"]} {"#).is_err());
    }
}
