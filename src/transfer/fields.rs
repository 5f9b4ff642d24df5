//! The fields of [`Message`](crate::Message) whose encoding is not the one that serde derives.

/// A number as 8 little-endian bytes.
pub(crate) mod fixed_width {
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    pub(crate) fn serialize<S: Serializer>(number: &u64, serializer: S) -> Result<S::Ok, S::Error> {
        number.to_le_bytes().serialize(serializer)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u64, D::Error> {
        Deserialize::deserialize(deserializer).map(u64::from_le_bytes)
    }
}

/// The kind of a failure as its name, without a length. No name may be the prefix of another.
pub(crate) mod kind_name {
    use std::fmt;

    use serde::de::{Error, SeqAccess, Visitor};
    use serde::ser::SerializeTuple;
    use serde::{Deserializer, Serializer};
    use skep_model::standby::FailureKind;

    /// A longer name is invalid.
    const NAME_BYTES_MAX: usize = 64;

    pub(crate) fn serialize<S: Serializer>(
        kind: &FailureKind,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        let name = kind.as_str();
        let mut tuple = serializer.serialize_tuple(name.len())?;
        for byte in name.as_bytes() {
            tuple.serialize_element(byte)?;
        }
        tuple.end()
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<FailureKind, D::Error> {
        deserializer.deserialize_tuple(NAME_BYTES_MAX, NameVisitor)
    }

    struct NameVisitor;

    impl<'de> Visitor<'de> for NameVisitor {
        type Value = FailureKind;

        fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
            formatter.write_str("the name of a kind of failure")
        }

        fn visit_seq<A: SeqAccess<'de>>(self, mut bytes: A) -> Result<FailureKind, A::Error> {
            let mut name = String::new();
            while let Some(byte) = bytes.next_element::<u8>()? {
                name.push(char::from(byte));
                if let Some(kind) = FailureKind::from_name(&name) {
                    return Ok(kind);
                }
            }
            Err(Error::custom("an unknown kind of failure"))
        }
    }
}

/// A request about a standby. [`Round::has_slices`](skep_model::standby::Round::has_slices) comes
/// last, and is false if the request has no round.
pub(crate) mod standby_request {
    use serde::{Deserialize, Deserializer, Serialize, Serializer};
    use skep_model::standby::{NodeAction, NodeRequest, Round};
    use skep_model::standby_history::HistoryAction;

    #[derive(Serialize, Deserialize)]
    struct Fields {
        request: NodeRequest,
        /// Always [`RESERVED`]. The reader ignores it.
        reserved: [u8; 2],
        has_slices: bool,
    }

    const RESERVED: [u8; 2] = [1, 1];

    pub(crate) fn serialize<S: Serializer>(
        request: &NodeRequest,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        let mut request = request.clone();
        let has_slices = round_of(&mut request.action).is_some_and(|round| round.has_slices);
        Fields { request, reserved: RESERVED, has_slices }.serialize(serializer)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<NodeRequest, D::Error> {
        let Fields { mut request, has_slices, .. } = Fields::deserialize(deserializer)?;
        if let Some(round) = round_of(&mut request.action) {
            round.has_slices = has_slices;
        }
        Ok(request)
    }

    const fn round_of(action: &mut NodeAction) -> Option<&mut Round> {
        match action {
            NodeAction::SendRound(round)
            | NodeAction::ReceiveRound(round)
            | NodeAction::History(
                HistoryAction::ReceiveRound(round) | HistoryAction::Thin(round),
            ) => Some(round),
            _ => None,
        }
    }
}
