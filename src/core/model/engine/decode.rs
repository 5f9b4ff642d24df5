//! Decodes JSON objects of the API and of image formats by the rules of Go's `encoding/json`.
//!
//! Keys match fields regardless of ASCII case, the last of several matching keys wins, and `null`
//! values and unknown keys are skipped. Keys of maps, such as labels, are data and are not affected.

use std::fmt;

use serde::de::{Deserialize, Deserializer, IgnoredAny, MapAccess, Visitor};

/// A struct declared with `engine!`, or passed to [`json_keys`].
pub trait Object: Default {
    /// The name of the struct.
    const NAME: &'static str;
    /// For each field, its explicit JSON name or else its Rust name.
    const FIELDS: &'static [&'static str];
    /// Whether the underscores in [`Self::FIELDS`] are a part of the JSON keys.
    const KEEPS_UNDERSCORES: bool = false;

    /// Reads the next value of `map` into `field`, which is one of [`Self::FIELDS`].
    fn read<'de, M: MapAccess<'de>>(&mut self, field: &str, map: &mut M) -> Result<(), M::Error>;
}

/// Implements `Deserialize` for a struct, given the JSON key of each field.
#[macro_export]
macro_rules! json_keys {
    ($name:ident { $($field:ident: $key:literal),* $(,)? }) => {
        impl $crate::model::engine::decode::Object for $name {
            const NAME: &'static str = stringify!($name);
            const FIELDS: &'static [&'static str] = &[$($key),*];
            const KEEPS_UNDERSCORES: bool = true;

            fn read<'de, M>(&mut self, field: &str, map: &mut M) -> ::std::result::Result<(), M::Error>
            where
                M: serde::de::MapAccess<'de>,
            {
                match field {
                    $($key => $crate::model::engine::decode::value(&mut self.$field, map),)*
                    _ => $crate::model::engine::decode::skip(map),
                }
            }
        }

        impl<'de> serde::Deserialize<'de> for $name {
            fn deserialize<D>(deserializer: D) -> ::std::result::Result<Self, D::Error>
            where
                D: serde::Deserializer<'de>,
            {
                $crate::model::engine::decode::object(deserializer)
            }
        }
    };
}
pub use json_keys;

/// Decodes one struct.
pub fn object<'de, T: Object, D: Deserializer<'de>>(deserializer: D) -> Result<T, D::Error> {
    deserializer.deserialize_struct(T::NAME, T::FIELDS, ObjectVisitor(T::default()))
}

/// Reads the next value of `map` into `field`, unless it is `null`.
pub fn value<'de, T, M>(field: &mut T, map: &mut M) -> Result<(), M::Error>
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
pub fn skip<'de, M: MapAccess<'de>>(map: &mut M) -> Result<(), M::Error> {
    map.next_value().map(|IgnoredAny| ())
}

/// The field that a key names.
fn find(fields: &[&'static str], keeps_underscores: bool, key: &str) -> Option<&'static str> {
    let lower = |byte: u8| byte.to_ascii_lowercase();
    fields.iter().copied().find(|field| {
        let name = field.strip_prefix("r#").unwrap_or(field).bytes();
        let name = name.filter(|byte| keeps_underscores || *byte != b'_');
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
            match find(T::FIELDS, T::KEEPS_UNDERSCORES, &key) {
                Some(field) => self.0.read(field, &mut map)?,
                None => skip(&mut map)?,
            }
        }
        Ok(self.0)
    }
}
