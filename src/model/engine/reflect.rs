//! Describes JSON types at run time, for the decoder and for `--format` templates.

use std::collections::BTreeMap;

use serde::de::IgnoredAny;

/// A value that can be inspected and filled in without knowing its type.
pub trait Reflect {
    /// Empties an option, list, map or struct. Returns the shape of any value.
    fn reset(&mut self) -> Shape<'_>;

    /// The field `index` of a struct, the entry `key` of a map, the content of an option, or a new
    /// last item of a list. Inserts a default value where there is none.
    fn child(&mut self, _index: usize, _key: &str) -> Option<&mut dyn Reflect> {
        None
    }

    /// The decoder calls this once it has read all fields of a struct.
    fn finish(&mut self) {}
}

/// An enum that the API shows by the names of its variants.
pub trait Named: std::fmt::Debug {
    /// An unknown name, as from a later release, gives the default variant.
    fn set(&mut self, name: &str);
}

/// Declares an enum with the API's name for each variant.
#[macro_export]
macro_rules! named_enum {
    ($(
        $(#[$meta:meta])*
        $name:ident { $($(#[$attribute:meta])* $variant:ident = $text:literal),* $(,)? }
    )*) => { $(
        $(#[$meta])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[derive(serde::Serialize, serde::Deserialize)]
        pub enum $name {
            $($(#[$attribute])* #[serde(rename = $text)] $variant),*
        }

        impl $name {
            /// The name in the API.
            #[must_use]
            pub const fn as_str(self) -> &'static str {
                match self { $(Self::$variant => $text),* }
            }

            #[must_use]
            pub fn from_name(name: &str) -> Option<Self> {
                [$(Self::$variant),*].into_iter().find(|it| it.as_str() == name)
            }

            /// Parses a field of a request, in which an empty name selects the default variant.
            #[must_use]
            pub fn from_field(name: &str) -> Option<Self> {
                if name.is_empty() { Some(Self::default()) } else { Self::from_name(name) }
            }
        }

        const _: () = {
            use $crate::engine::reflect::{Named, Reflect, Shape};

            impl std::fmt::Display for $name {
                fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                    f.pad(self.as_str())
                }
            }

            impl Named for $name {
                fn set(&mut self, name: &str) {
                    *self = Self::from_name(name).unwrap_or_default();
                }
            }

            impl Reflect for $name {
                fn reset(&mut self) -> Shape<'_> {
                    Shape::Enum(self)
                }
            }
        };
    )* };
}

macro_rules! shapes {
    ($($variant:ident($scalar:ty)),*) => {
        /// A scalar, or the kind of a value that has children.
        #[derive(Debug)]
        pub enum Shape<'a> {
            $($variant(&'a mut $scalar),)*
            Enum(&'a mut dyn Named),
            Option,
            List,
            Map,
            /// The name of the struct, and its table for [`Fields::new`].
            Struct(&'static str, &'static str),
        }

        $(impl Reflect for $scalar {
            fn reset(&mut self) -> Shape<'_> {
                Shape::$variant(self)
            }
        })*
    };
}

shapes! {
    Bool(bool), U8(u8), U16(u16), U32(u32), U64(u64), I32(i32), I64(i64), F64(f64), String(String),
    Ignored(IgnoredAny)
}

impl<T: Reflect + Default> Reflect for Option<T> {
    fn reset(&mut self) -> Shape<'_> {
        *self = None;
        Shape::Option
    }

    fn child(&mut self, _: usize, _: &str) -> Option<&mut dyn Reflect> {
        Some(self.get_or_insert_default())
    }
}

impl<T: Reflect + Default> Reflect for Vec<T> {
    fn reset(&mut self) -> Shape<'_> {
        *self = Self::new();
        Shape::List
    }

    fn child(&mut self, _: usize, _: &str) -> Option<&mut dyn Reflect> {
        self.push(T::default());
        Some(self.last_mut()?)
    }
}

impl<T: Reflect + Default> Reflect for BTreeMap<String, T> {
    fn reset(&mut self) -> Shape<'_> {
        *self = Self::new();
        Shape::Map
    }

    fn child(&mut self, _: usize, key: &str) -> Option<&mut dyn Reflect> {
        Some(self.entry(key.to_owned()).or_default())
    }
}

/// Implements [`Reflect`] and `Deserialize` for a struct, given its fields with their JSON keys.
/// With `@reflect`, it implements only the first.
#[macro_export]
macro_rules! json_keys {
    (@key $field:ident) => { stringify!($field) };
    (@key $field:ident $key:literal) => { concat!("=", $key) };
    (@reflect $name:ident { $($field:ident $(: $key:literal)? $(as $go:ident)?),* $(,)? }
        $(finish $finish:ident)?) => {
        const _: () = {
            use $crate::engine::reflect::{Reflect, Shape};

            impl Reflect for $name {
                fn reset(&mut self) -> Shape<'_> {
                    *self = Self::default();
                    let table = concat!($(
                        $crate::json_keys!(@key $field $($key)?), $(":", stringify!($go),)? " ",
                    )*);
                    Shape::Struct(stringify!($name), table)
                }

                fn child(&mut self, _index: usize, _: &str) -> Option<&mut dyn Reflect> {
                    $(
                        if _index == 0 {
                            return Some(&mut self.$field);
                        }
                        let _index = _index - 1;
                    )*
                    None
                }

                $(fn finish(&mut self) {
                    self.$finish();
                })?
            }
        };
    };
    ($name:ident { $($fields:tt)* } problems $problems:tt) => {
        $crate::json_keys!($name { $($fields)* details } finish attach_details);
        $crate::engine::details::with_details!($name $problems);
    };
    ($name:ident { $($fields:tt)* } $(finish $finish:ident)?) => {
        $crate::json_keys!(@reflect $name { $($fields)* } $(finish $finish)?);

        impl<'de> serde::Deserialize<'de> for $name {
            fn deserialize<D>(from: D) -> ::std::result::Result<Self, D::Error>
            where
                D: serde::Deserializer<'de>,
            {
                let mut value = Self::default();
                $crate::engine::decode::read(&mut value, from)?;
                Ok(value)
            }
        }
    };
}
pub use json_keys;

/// Iterates over the fields of a struct.
#[derive(Clone, Debug)]
pub struct Fields {
    table: &'static str,
    index: usize,
}

impl Fields {
    /// Each entry of `table` is `rust_name` or `=JsonKey`, an optional `:go_type`, and a space. One
    /// string is much smaller than a list of strings, each with its pointer and relocation.
    #[must_use]
    pub const fn new(table: &'static str) -> Self {
        Self { table, index: 0 }
    }
}

impl Iterator for Fields {
    type Item = Field;

    fn next(&mut self) -> Option<Field> {
        let end = self.table.as_bytes().iter().position(|byte| *byte == b' ')?;
        let field = Field { index: self.index, entry: &self.table[..end] };
        *self = Self { table: &self.table[end + 1..], index: self.index + 1 };
        Some(field)
    }
}

/// A field of a struct.
#[derive(Clone, Copy, Debug)]
pub struct Field {
    /// The argument for [`Reflect::child`].
    pub index: usize,
    entry: &'static str,
}

impl Field {
    /// Whether `key` is the field's JSON key, regardless of ASCII case.
    #[must_use]
    pub fn has_key(self, key: &str) -> bool {
        let (mut name, is_rust_name) = match self.entry.as_bytes() {
            [b'=', name @ ..] => (name, false),
            [b'r', b'#', name @ ..] | name => (name, true),
        };
        let mut key = key.as_bytes();
        loop {
            match (name, key) {
                ([] | [b':', ..], _) => return key.is_empty(),
                ([b'_', rest @ ..], _) if is_rust_name => name = rest,
                ([a, name_rest @ ..], [b, key_rest @ ..]) if a.eq_ignore_ascii_case(b) => {
                    (name, key) = (name_rest, key_rest);
                }
                _ => return false,
            }
        }
    }

    /// The Go type that `engine!` declares with `as`.
    #[must_use]
    pub fn go_type(self) -> Option<&'static str> {
        self.entry.split_once(':').map(|(_, name)| name)
    }
}
