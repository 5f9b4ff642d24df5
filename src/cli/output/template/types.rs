//! Annotates the API's JSON with the Go types of Docker's client, for use in templates. The JSON
//! alone omits empty fields and cannot distinguish a time from a string or a map from a struct.

use serde_json::{Map, Value};
use skep_base::base64;
use skep_base::duration::format_duration;

use super::schema::field_type;

/// The type name of a table row.
pub(crate) const ROW: &str = "Line";

/// The type name of a table heading.
pub(crate) const HEADING: &str = "Heading";

/// A JSON value with its Go type.
#[derive(Clone, Debug, Default)]
pub(crate) struct TypedValue {
    pub(crate) value: Value,
    /// `text`, `number`, `truth` (bool), `time`, `span` (duration), `bytes` or a struct name,
    /// prefixed with `*` for a pointer, `[]` for a slice or `{}` for a map. Empty if the type is
    /// unknown.
    pub(crate) kind: &'static str,
}

impl From<Value> for TypedValue {
    fn from(value: Value) -> Self {
        Self { value, kind: "" }
    }
}

impl TypedValue {
    /// Looks up a struct field or map entry. Returns `None` if it is missing from a map or from a
    /// value of unknown type.
    pub(crate) fn field(&self, name: &str) -> Result<Option<Self>, String> {
        if self.value.is_null() && self.kind.starts_with('*') {
            return Err(format!("nil pointer evaluating {}.{name}", self.kind));
        }
        if let Some(kind) = self.kind.strip_prefix("{}") {
            // Map keys are user-defined, so they are case-sensitive.
            return Ok(self.value.get(name).map(|value| Self { value: value.clone(), kind }));
        }
        let found = self.value.get(name).or_else(|| get_ignoring_case(&self.value, name));
        let kind = field_type(self.kind.trim_start_matches('*'), name).unwrap_or_default();
        let is_untyped =
            self.kind.is_empty() && matches!(self.value, Value::Null | Value::Object(_));
        match (found, kind) {
            (Some(value), "") => Ok(Some(value.clone().into())),
            (Some(value), _) if !value.is_null() => Ok(Some(Self { value: value.clone(), kind })),
            (None, "@") => Ok(Some(self.clone())),
            (None, "") if is_untyped => Ok(None),
            (None, "") => Err(format!("can't evaluate field {name}")),
            _ => Ok(Some(Self { value: zero_value(kind), kind })),
        }
    }

    /// The type of a field, map entry or list element.
    pub(crate) fn kind_of(&self, name: &str) -> &'static str {
        let kind = self.kind.trim_start_matches('*');
        let item = kind.strip_prefix("[]").or_else(|| kind.strip_prefix("{}"));
        item.or_else(|| field_type(kind, name)).unwrap_or_default()
    }

    /// The keys and values of a list or map, or `None` for other types.
    pub(crate) fn items(&self) -> Option<Vec<(Self, Self)>> {
        let item = |key: Value, name: &str, value: &Value| {
            (Self::from(key), Self { value: value.clone(), kind: self.kind_of(name) })
        };
        match &self.value {
            Value::Null => Some(Vec::new()),
            Value::Array(items) => Some(
                (0u64..)
                    .zip(items)
                    .map(|(position, value)| item(position.into(), "", value))
                    .collect(),
            ),
            Value::Object(map) => {
                let entries = map.iter();
                Some(entries.map(|(key, value)| item(key.as_str().into(), key, value)).collect())
            }
            _ => None,
        }
    }

    /// Go's truthiness: not nil, zero or empty. Structs and non-nil pointers are always true.
    pub(crate) fn is_truthy(&self) -> bool {
        match &self.value {
            Value::Null => false,
            _ if self.kind.starts_with('*') || self.kind == "time" => true,
            Value::Bool(truth) => *truth,
            Value::Number(number) => number.as_f64() != Some(0.0),
            Value::String(text) => !text.is_empty(),
            Value::Array(items) => !items.is_empty(),
            Value::Object(map) => {
                !map.is_empty() || self.kind.starts_with(|first: char| first.is_ascii_uppercase())
            }
        }
    }

    /// Formats the value like Go's `%v`.
    pub(crate) fn to_go_string(&self) -> String {
        match (&self.value, self.kind.trim_start_matches('*')) {
            (Value::Null, kind) if kind.starts_with("[]") => "[]".to_owned(),
            (Value::Null, kind) if kind.starts_with("{}") => "map[]".to_owned(),
            (Value::Null, _) => "<nil>".to_owned(),
            (Value::Number(nanos), "span") => format_duration(nanos.as_i64().unwrap_or(i64::MAX)),
            (Value::Bool(_) | Value::Number(_), _) => self.value.to_string(),
            (Value::String(time), "time") => format_time(time),
            // As with `%s`, which is how users print a config.
            (Value::String(text), "bytes") => {
                String::from_utf8_lossy(&base64::decode(text).unwrap_or_default()).into_owned()
            }
            (Value::String(text), _) => text.clone(),
            (Value::Array(_), _) => {
                let items = self.items().unwrap_or_default();
                let texts: Vec<String> =
                    items.iter().map(|(_, item)| item.to_go_string()).collect();
                format!("[{}]", texts.join(" "))
            }
            (Value::Object(_), _) => {
                let items = self.items().unwrap_or_default();
                let pairs = items
                    .iter()
                    .map(|(key, item)| format!("{}:{}", key.to_go_string(), item.to_go_string()));
                format!("map[{}]", pairs.collect::<Vec<_>>().join(" "))
            }
        }
    }
}

/// Looks up a field ignoring case, because Go and the API sometimes differ, as in `ID` and `Id`.
fn get_ignoring_case<'a>(value: &'a Value, name: &str) -> Option<&'a Value> {
    let mut fields = value.as_object()?.iter();
    fields.find(|(key, _)| key.eq_ignore_ascii_case(name)).map(|(_, value)| value)
}

/// The zero value for a field that the JSON omits.
pub(crate) fn zero_value(kind: &str) -> Value {
    match kind {
        "" | "text" | "bytes" => "".into(),
        "number" | "span" => Value::from(0),
        "truth" => false.into(),
        "time" => "0001-01-01T00:00:00Z".into(),
        kind if kind.starts_with(['*', '[', '{']) => Value::Null,
        _ => Value::Object(Map::new()),
    }
}

/// `2026-11-22 10:21:42.29 +0000 UTC`, as Go prints a time.
fn format_time(time: &str) -> String {
    match time.strip_suffix('Z') {
        Some(time) => time.replacen('T', " ", 1) + " +0000 UTC",
        None => time.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::output::template::Template;

    fn check(kind: &'static str, value: &Value, cases: &[(&str, &str)]) {
        for (text, expected) in cases {
            let filled = Template::parse(text).and_then(|it| it.execute(value.clone(), kind));
            assert_eq!(filled.unwrap_or_else(|error| error.to_string()), *expected, "{text}");
        }
    }

    #[test]
    fn service_fields_print_as_in_go() {
        let container = json!({"Image": "a", "StopGracePeriod": 3_000_000_000u64});
        let service = json!({
            "ID": "s1", "CreatedAt": "2026-11-22T10:21:42.29Z", "Endpoint": {"Spec": {}},
            "Spec": {
                "Name": "web", "Labels": {"x": "1"}, "Mode": {"Global": {}},
                "UpdateConfig": {"Parallelism": 1, "Delay": 10_000_000_000u64},
                "TaskTemplate": {"ContainerSpec": container, "Resources": {"Limits": {}}}
            }
        });
        check(
            "Service",
            &service,
            &[
                (
                    "{{if .Spec.Mode.Global}}global{{end}}{{if .Spec.Mode.Replicated}}x{{end}}",
                    "global",
                ),
                (
                    "{{with .Spec.TaskTemplate.Resources}}{{if .Limits}}limits{{end}}{{end}}",
                    "limits",
                ),
                ("{{if .Spec.TaskTemplate.ContainerSpec.Sysctls}}x{{end}}", ""),
                ("{{.Spec.UpdateConfig.Delay}} {{.Spec.UpdateConfig.Monitor}}", "10s 0s"),
                ("{{with .Spec.TaskTemplate}}{{.ContainerSpec.StopGracePeriod}}{{end}}", "3s"),
                ("{{json .Spec.UpdateConfig.Delay}}", "10000000000"),
                ("{{.CreatedAt}}", "2026-11-22 10:21:42.29 +0000 UTC"),
                ("{{json .CreatedAt}}", "\"2026-11-22T10:21:42.29Z\""),
                (
                    "{{.Endpoint.Ports}} {{len .Endpoint.Ports}} {{json .Endpoint.Ports}}",
                    "[] 0 null",
                ),
                ("{{.Spec.TaskTemplate.ContainerSpec.Labels}} {{.UpdateStatus}}", "map[] <nil>"),
                ("{{.Spec.Labels.x}} {{.Spec.Labels.X}} {{.spec.labels}}", "1 <no value> map[x:1]"),
                ("[{{index .Spec.Labels \"y\"}}] {{.Spec.Annotations.Name}}", "[] web"),
            ],
        );
    }

    #[test]
    fn unknown_fields_fail_but_omitted_fields_do_not() {
        let error = |position: &str, reason: &str| {
            format!(
                "template parsing error: template: :1: executing \"\" at <{position}>: {reason}"
            )
        };
        let service = json!({"Spec": {"Name": "web"}, "Endpoint": {}});
        for (position, reason) in [
            (".Spec.Nmae", "can't evaluate field Nmae"),
            (".Spec.Leader", "can't evaluate field Leader"),
            (".Spec.Name.First", "can't evaluate field First"),
            (".Endpoint.Ports.TargetPort", "can't evaluate field TargetPort"),
            (".UpdateStatus.State", "nil pointer evaluating *UpdateStatus.State"),
        ] {
            let (text, expected) = (format!("{{{{{position}}}}}"), error(position, reason));
            check("Service", &service, &[(text.as_str(), expected.as_str())]);
        }
        let guarded = [
            ("{{if and .UpdateStatus .UpdateStatus.State}}a{{else}}b{{end}}", "b"),
            ("{{or (not .UpdateStatus) .UpdateStatus.State}}", "true"),
        ];
        check("Service", &service, &guarded);
        let node = json!({"Status": {"State": "ready"}, "ManagerStatus": {"Addr": "a"}});
        let leader = error(".Status.Leader", "can't evaluate field Leader");
        check(
            "Node",
            &node,
            &[
                ("{{.ManagerStatus.Leader}} [{{.Status.Message}}]", "false []"),
                ("{{json .ManagerStatus}}", "{\"Addr\":\"a\"}"),
                ("{{.Status.Leader}}", leader.as_str()),
            ],
        );
        check("Info", &json!({"Swarm": {}}), &[("{{.Swarm.Nodes}} {{.Swarm.Managers}}", "0 0")]);
    }
}
