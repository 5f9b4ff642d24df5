//! Schema evolution for postcard, which writes neither field names nor field counts.
//!
//! A field or variant that is added after feature level 1 declares its level:
//!
//! ```text
//! #[serde(with = "Since::<2>")]      pub setting: bool,    an older reader must not lose it
//! #[serde(with = "Advisory::<2>")]   pub detail: u32,      an older reader works without it
//! Variant(#[serde(serialize_with = "Since::<2>::variant")] T),     appended to its enum
//! ```
//!
//! At a lower level such a field takes no bytes and decodes as its default. [`encode`] chooses the
//! lowest level that represents a value, so data that uses no new feature keeps its released bytes.
//! The caller stores that level beside the bytes and passes it to [`decode`].
//!
//! Serde passes no context to a field, so the level lives in a thread-local for the duration of
//! one call. The results depend only on the arguments.

use std::cell::Cell;
use std::convert::Infallible;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// The feature level of the first release. Every node reads it.
pub const BASE_LEVEL: u32 = 1;

/// State of one pass over a value.
#[derive(Clone, Copy)]
struct Pass {
    /// The level that is being written or read.
    level: u32,
    /// Advisory fields above this level do not raise `needed`.
    advisory_limit: u32,
    /// The lowest level that represents all fields visited so far.
    needed: u32,
    /// A field that is set was left out.
    lossy: bool,
}

impl Pass {
    const fn new(level: u32, advisory_limit: u32) -> Self {
        Self { level, advisory_limit, needed: level, lossy: false }
    }

    fn run<R>(self, work: impl FnOnce() -> R) -> (R, Self) {
        let outer = PASS.replace(self);
        let result = work();
        (result, PASS.replace(outer))
    }
}

thread_local! {
    /// Outside this module's functions all fields are included, as size estimates require.
    static PASS: Cell<Pass> = const { Cell::new(Pass::new(u32::MAX, u32::MAX)) };
}

/// A field added at `LEVEL` that changes behaviour. A value that sets it requires that level.
#[derive(Debug)]
pub struct Since<const LEVEL: u32, const ADVISORY: bool = false>;

/// A field added at `LEVEL` that only informs. It is left out for readers below that level.
pub type Advisory<const LEVEL: u32> = Since<LEVEL, true>;

impl<const LEVEL: u32, const ADVISORY: bool> Since<LEVEL, ADVISORY> {
    /// Writes the field, or nothing below its level.
    pub fn serialize<T, S>(value: &T, serializer: S) -> Result<S::Ok, S::Error>
    where
        T: Serialize + Default + PartialEq,
        S: Serializer,
    {
        let mut pass = PASS.get();
        if LEVEL <= pass.level {
            return value.serialize(serializer);
        }
        if *value != T::default() {
            pass.lossy = true;
            if !ADVISORY || LEVEL <= pass.advisory_limit {
                pass.needed = pass.needed.max(LEVEL);
            }
            PASS.set(pass);
        }
        serializer.serialize_unit()
    }

    /// Reads the field, or returns its default below its level.
    pub fn deserialize<'de, T, D>(deserializer: D) -> Result<T, D::Error>
    where
        T: Deserialize<'de> + Default,
        D: Deserializer<'de>,
    {
        if LEVEL <= PASS.get().level { T::deserialize(deserializer) } else { Ok(T::default()) }
    }
}

impl<const LEVEL: u32> Since<LEVEL> {
    /// Writes the content of an enum variant that was added at `LEVEL`.
    pub fn variant<T: Serialize, S: Serializer>(
        value: &T,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        require(LEVEL);
        value.serialize(serializer)
    }
}

/// The level that is being read or written. It is `u32::MAX` outside [`encode`] and [`decode`].
#[must_use]
pub fn current_level() -> u32 {
    PASS.get().level
}

/// What [`encode`] is writing, for a type that has different forms at different levels.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target {
    /// An earlier part of the value needs a higher level, so the encoder will start again.
    Discarded,
    /// The bytes have this `level`. Their reader is known to support `reader_level`.
    Level { level: u32, reader_level: u32 },
}

#[must_use]
pub fn target() -> Target {
    let Pass { level, advisory_limit, needed, .. } = PASS.get();
    if needed > level {
        Target::Discarded
    } else {
        Target::Level { level, reader_level: advisory_limit }
    }
}

/// Makes [`encode`] write the whole value at `level` or a higher one.
pub fn require(level: u32) {
    let pass = PASS.get();
    PASS.set(Pass { needed: pass.needed.max(level), ..pass });
}

/// Tells [`encode`] that the bytes decode to a different value.
pub fn mark_lossy() {
    PASS.set(Pass { lossy: true, ..PASS.get() });
}

/// An encoded value.
#[derive(Debug)]
pub struct Encoded {
    /// The postcard bytes.
    pub bytes: Vec<u8>,
    /// The level that a reader needs. [`Since`] fields can raise it above the advisory limit.
    pub level: u32,
    /// An advisory field was left out, so the bytes decode to a different value.
    pub lossy: bool,
}

/// Encodes `value` at the lowest level that keeps its [`Since`] fields, and its [`Advisory`]
/// fields up to `advisory_limit`.
pub fn encode<T: Serialize + ?Sized>(
    value: &T,
    advisory_limit: u32,
) -> Result<Encoded, postcard::SerializerError<Infallible, Infallible>> {
    let mut level = BASE_LEVEL;
    // A field that one pass skipped may itself contain newer fields.
    loop {
        let (bytes, pass) = Pass::new(level, advisory_limit).run(|| postcard::to_vec(value));
        if pass.needed == level {
            return Ok(Encoded { bytes: bytes?, level, lossy: pass.lossy });
        }
        level = pass.needed;
    }
}

/// Decodes bytes that were written at `level`. `None` if they are malformed or have a remainder.
#[must_use]
pub fn decode<T: DeserializeOwned>(bytes: &[u8], level: u32) -> Option<T> {
    match Pass::new(level, level).run(|| postcard::take_from_bytes(bytes)).0 {
        Ok((value, [])) => Some(value),
        Ok(_) | Err(_) => None,
    }
}

/// The lowest level at which a node can receive `value`.
#[must_use]
pub fn required_level<T: Serialize>(value: &T) -> u32 {
    encode(value, BASE_LEVEL).map_or(u32::MAX, |encoded| encoded.level)
}

/// `value` as a reader at `level` receives it, or `None` if it arrives unchanged.
#[must_use]
pub fn downgraded<T: Serialize + DeserializeOwned>(value: &T, level: u32) -> Option<T> {
    let encoded = encode(value, level).ok().filter(|encoded| encoded.lossy)?;
    decode(&encoded.bytes, encoded.level)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
    struct Spec {
        first: u8,
        #[serde(with = "Since::<2>")]
        nested: Option<Nested>,
        #[serde(with = "Advisory::<3>")]
        detail: u8,
        mode: Mode,
    }

    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    struct Nested(#[serde(with = "Since::<4>")] u8);

    #[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
    enum Mode {
        #[default]
        Old,
        New(#[serde(serialize_with = "Since::<2>::variant")] u8),
    }

    fn spec(nested: Option<u8>, detail: u8, mode: Option<u8>) -> Spec {
        Spec {
            first: 7,
            nested: nested.map(Nested),
            detail,
            mode: mode.map_or(Mode::Old, Mode::New),
        }
    }

    #[test]
    fn a_value_is_written_at_the_lowest_level_that_represents_it() {
        for (value, advisory_limit, level, bytes, lossy) in [
            (spec(None, 0, None), 9, 1, &[7, 0][..], false),
            (spec(Some(0), 0, None), 1, 2, &[7, 1, 0], false),
            (spec(None, 0, Some(0)), 1, 2, &[7, 0, 1, 0], false),
            (spec(None, 5, None), 2, 1, &[7, 0], true),
            (spec(None, 5, None), 3, 3, &[7, 0, 5, 0], false),
            (spec(Some(0), 5, None), 2, 2, &[7, 1, 0], true),
            (spec(Some(6), 5, None), 1, 4, &[7, 1, 6, 5, 0], false),
        ] {
            let actual = encode(&value, advisory_limit).unwrap();
            let actual = (actual.level, &actual.bytes[..], actual.lossy);
            assert_eq!(actual, (level, bytes, lossy), "{value:?} up to {advisory_limit}");
        }
    }

    #[test]
    fn missing_and_surplus_bytes_are_rejected() {
        assert_eq!(decode::<Spec>(&[7, 0], 1), Some(spec(None, 0, None)));
        assert_eq!(decode::<Spec>(&[7, 0], 2), None);
        assert_eq!(decode::<Spec>(&[7, 0, 0], 1), None);
    }

    proptest! {
        #[test]
        fn only_advisory_fields_above_the_limit_are_lost(
            fields in prop::collection::vec(
                (prop::option::of(0..2u8), 0..2u8, prop::option::of(0..2u8)),
                0..4,
            ),
            limit in 1..5u32,
        ) {
            let mut specs: Vec<Spec> = fields.into_iter().map(|(a, b, c)| spec(a, b, c)).collect();
            let encoded = encode(&specs, limit).unwrap();
            prop_assert!(encoded.level <= limit.max(required_level(&specs)));
            let received = downgraded(&specs, limit).unwrap_or_else(|| specs.clone());
            if limit.max(encoded.level) < 3 {
                specs.iter_mut().for_each(|spec| spec.detail = 0);
            }
            prop_assert_eq!(&received, &specs);
            prop_assert_eq!(decode(&encoded.bytes, encoded.level), Some(specs));
        }
    }
}
