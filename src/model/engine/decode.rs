//! Decodes JSON objects into the API's structs by the rules that clients know from Go servers.
//!
//! Keys match fields regardless of ASCII case, the last of several matching keys wins, and `null`
//! values and unknown keys are skipped. Keys of maps, such as labels, are data and are not affected.

use std::fmt;

use serde::de::{Deserialize, Deserializer, IgnoredAny, MapAccess, Visitor};

/// A struct declared with `engine!`.
pub(super) trait Object: Default {
    /// The name of the struct.
    const NAME: &'static str;
    /// For each field, its explicit JSON name or else its Rust name.
    const FIELDS: &'static [&'static str];

    /// Reads the next value of `map` into `field`, which is one of [`Self::FIELDS`].
    fn read<'de, M: MapAccess<'de>>(&mut self, field: &str, map: &mut M) -> Result<(), M::Error>;
}

/// Decodes one struct.
pub(super) fn object<'de, T: Object, D: Deserializer<'de>>(deserializer: D) -> Result<T, D::Error> {
    deserializer.deserialize_struct(T::NAME, T::FIELDS, ObjectVisitor(T::default()))
}

/// Reads the next value of `map` into `field`, unless it is `null`.
pub(super) fn value<'de, T, M>(field: &mut T, map: &mut M) -> Result<(), M::Error>
where
    T: Deserialize<'de>,
    M: MapAccess<'de>,
{
    if let Some(value) = map.next_value()? {
        *field = value;
    }
    Ok(())
}

/// Discards the next value of `map`.
pub(super) fn skip<'de, M: MapAccess<'de>>(map: &mut M) -> Result<(), M::Error> {
    map.next_value().map(|IgnoredAny| ())
}

/// The field that a key names.
fn find(fields: &[&'static str], key: &str) -> Option<&'static str> {
    let lower = |byte: u8| byte.to_ascii_lowercase();
    fields.iter().copied().find(|field| {
        let name = field.strip_prefix("r#").unwrap_or(field).bytes().filter(|byte| *byte != b'_');
        name.map(lower).eq(key.bytes().map(lower))
    })
}

struct ObjectVisitor<T>(T);

impl<'de, T: Object> Visitor<'de> for ObjectVisitor<T> {
    type Value = T;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "struct {}", T::NAME)
    }

    fn visit_map<M: MapAccess<'de>>(mut self, mut map: M) -> Result<T, M::Error> {
        while let Some(key) = map.next_key::<String>()? {
            match find(T::FIELDS, &key) {
                Some(field) => self.0.read(field, &mut map)?,
                None => skip(&mut map)?,
            }
        }
        Ok(self.0)
    }
}
