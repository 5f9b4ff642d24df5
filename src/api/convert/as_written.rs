//! Records how a client's spec differs from its normalised form, and restores it for responses.
//!
//! The patch is a JSON object with the written values that differ. Objects are merged key by key.
//! An array of unchanged length is patched by an object whose keys are indexes. Any other value
//! replaces the normalised one, and `null` removes it. A field that the client left out or empty is
//! not recorded, so it reads back with its default.

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};
use skep_model::as_written::AsWritten;

/// The patch from `normalised` to `written`.
pub(crate) fn record(written: &impl Serialize, normalised: &impl Serialize) -> AsWritten {
    let patch = diff(&to_value(written), &to_value(normalised));
    AsWritten(patch.map(|patch| patch.to_string()).unwrap_or_default())
}

/// Applies a patch to the normalised spec for which it was recorded.
pub(crate) fn restore<T: Serialize + DeserializeOwned>(normalised: T, record: &AsWritten) -> T {
    if record.is_empty() {
        return normalised;
    }
    let restored = serde_json::from_slice(record.0.as_bytes()).and_then(|patch| {
        let mut value = to_value(&normalised);
        apply(&mut value, patch);
        serde_json::from_value(value)
    });
    restored.unwrap_or_else(|error| {
        log::warn!("cannot restore the written form of a spec: {error}");
        normalised
    })
}

/// Cannot fail for the API's types, whose map keys are strings.
pub(super) fn to_value(value: &impl Serialize) -> Value {
    serde_json::to_value(value).unwrap_or_default()
}

fn diff(written: &Value, normalised: &Value) -> Option<Value> {
    let patch: Map<String, Value> = match (written, normalised) {
        _ if written == normalised || is_empty_object(written) => return None,
        (Value::String(text), Value::String(_)) if text.is_empty() => return None,
        (Value::Object(fields), Value::Object(_)) => fields
            .iter()
            .filter_map(|(key, field)| Some((key.clone(), diff(field, &normalised[key])?)))
            .collect(),
        (Value::Array(items), Value::Array(others)) if items.len() == others.len() => {
            let patches = items.iter().zip(others).map(|(item, other)| diff(item, other));
            patches.enumerate().filter_map(|(at, it)| Some((at.to_string(), it?))).collect()
        }
        _ => return Some(written.clone()),
    };
    (!patch.is_empty()).then_some(Value::Object(patch))
}

fn is_empty_object(value: &Value) -> bool {
    value.as_object().is_some_and(|fields| fields.values().all(is_empty_object))
}

fn apply(target: &mut Value, patch: Value) {
    match (target, patch) {
        (Value::Object(fields), Value::Object(patches)) => {
            for (key, patch) in patches {
                apply(fields.entry(key).or_insert(Value::Null), patch);
            }
        }
        (Value::Array(items), Value::Object(patches)) => {
            for (key, patch) in patches {
                if let Some(item) = key.parse().ok().and_then(|at: usize| items.get_mut(at)) {
                    apply(item, patch);
                }
            }
        }
        (target, patch) => *target = patch,
    }
}
