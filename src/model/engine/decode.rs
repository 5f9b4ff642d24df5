//! Decodes JSON objects of the API and of image formats by the rules of Go's `encoding/json`.
//!
//! Keys match fields regardless of ASCII case, the last of several matching keys wins, and `null`
//! values and unknown keys are skipped. Keys of maps, such as labels, are data and are not affected.
//!
//! The decoder works on `dyn Reflect`, so the binary contains it once and not once for each type.

use std::fmt;

use serde::de::{
    Deserialize, DeserializeSeed, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor,
};

use super::reflect::{Fields, Reflect, Shape};

/// Replaces `value` with the next JSON value.
pub fn read<'de, D: Deserializer<'de>>(value: &mut dyn Reflect, from: D) -> Result<(), D::Error> {
    match value.reset() {
        Shape::Bool(value) => *value = bool::deserialize(from)?,
        Shape::U8(value) => *value = u8::deserialize(from)?,
        Shape::U16(value) => *value = u16::deserialize(from)?,
        Shape::U32(value) => *value = u32::deserialize(from)?,
        Shape::U64(value) => *value = u64::deserialize(from)?,
        Shape::I32(value) => *value = i32::deserialize(from)?,
        Shape::I64(value) => *value = i64::deserialize(from)?,
        Shape::F64(value) => *value = f64::deserialize(from)?,
        Shape::String(value) => *value = String::deserialize(from)?,
        Shape::Enum(value) => value.set(&String::deserialize(from)?),
        Shape::Ignored(value) => *value = IgnoredAny::deserialize(from)?,
        Shape::Option => UnlessNull(Child::new(value, 0)).deserialize(from)?,
        Shape::List => from.deserialize_seq(ListVisitor(value))?,
        Shape::Map => from.deserialize_map(MapVisitor(value))?,
        Shape::Struct(name, fields) => {
            from.deserialize_struct(name, &[], StructVisitor(value, name, Fields::new(fields)))?;
            value.finish();
        }
    }
    Ok(())
}

/// Reads into [`Reflect::child`], which it calls only once the input has a value.
struct Child<'a> {
    parent: &'a mut dyn Reflect,
    index: usize,
    key: &'a str,
}

impl<'a> Child<'a> {
    fn new(parent: &'a mut dyn Reflect, index: usize) -> Self {
        Self { parent, index, key: "" }
    }
}

impl<'de> DeserializeSeed<'de> for Child<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, from: D) -> Result<(), D::Error> {
        read(self.parent.child(self.index, self.key).unwrap_or(&mut IgnoredAny), from)
    }
}

/// Skips `null`, and reads any other value into the child.
struct UnlessNull<'a>(Child<'a>);

impl<'de> DeserializeSeed<'de> for UnlessNull<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, from: D) -> Result<(), D::Error> {
        from.deserialize_option(self)
    }
}

impl<'de> Visitor<'de> for UnlessNull<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("option")
    }

    fn visit_none<E>(self) -> Result<(), E> {
        Ok(())
    }

    fn visit_some<D: Deserializer<'de>>(self, from: D) -> Result<(), D::Error> {
        self.0.deserialize(from)
    }
}

struct ListVisitor<'a>(&'a mut dyn Reflect);

impl<'de> Visitor<'de> for ListVisitor<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a sequence")
    }

    fn visit_seq<S: SeqAccess<'de>>(self, mut items: S) -> Result<(), S::Error> {
        while items.next_element_seed(Child::new(self.0, 0))?.is_some() {}
        Ok(())
    }
}

struct MapVisitor<'a>(&'a mut dyn Reflect);

impl<'de> Visitor<'de> for MapVisitor<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a map")
    }

    fn visit_map<M: MapAccess<'de>>(self, mut map: M) -> Result<(), M::Error> {
        while let Some(key) = map.next_key::<String>()? {
            map.next_value_seed(Child { parent: self.0, index: 0, key: &key })?;
        }
        Ok(())
    }
}

struct StructVisitor<'a>(&'a mut dyn Reflect, &'static str, Fields);

impl<'de> Visitor<'de> for StructVisitor<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "struct {}", self.1)
    }

    fn visit_map<M: MapAccess<'de>>(self, mut map: M) -> Result<(), M::Error> {
        let Self(value, _, all) = self;
        // Keys usually arrive in the order of the fields, so the search resumes at the last match.
        let mut rest = all.clone();
        while let Some(key) = map.next_key::<String>()? {
            let field = rest.find(|field| field.has_key(&key)).or_else(|| {
                rest = all.clone();
                rest.find(|field| field.has_key(&key))
            });
            match field {
                Some(field) => map.next_value_seed(UnlessNull(Child::new(value, field.index)))?,
                None => map.next_value().map(|IgnoredAny| ())?,
            }
        }
        Ok(())
    }
}
