//! The frame format for everything that is stored or sent: kind, version, length and a postcard
//! payload.
//!
//! The low byte of the version identifies the kind's layout. The high byte is the payload's feature
//! level minus one ([`schema`]). An unknown kind, layout or level is an error, never skipped.
//! Checksums, encryption and file I/O are in `skep_os::disk`.
//!
//! Invariant: [`split`] never reads past the given length, and [`Frame::decode`] rejects trailing
//! bytes.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::schema::{self, BASE_LEVEL, Encoded};
use crate::encoding::FEATURE_LEVEL;
use crate::id::NodeId;

/// Bytes before the payload: kind (2), version (2), length (4), little endian.
pub const HEADER_BYTES: usize = 8;

/// Maximum size of a snapshot on disk (framed membership and store). A larger store could be
/// neither compacted nor sent to a follower, so users cannot add data beyond half of it. All other
/// snapshot limits derive from this one.
pub const SNAPSHOT_BYTES_MAX: usize = 256 << 20;

/// The largest payload of one record of the log. Above the largest proposal (1.5 MiB).
pub const RECORD_BYTES_MAX: usize = 2 << 20;

/// The type of a payload. Numbers are never reused, with the one exception of [`Self::VIRTUAL_IPS`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Kind(pub u16);

/// Declares the constants of [`Kind`] from rows of `NAME = number;`.
macro_rules! kinds {
    ($($(#[$doc:meta])* $visibility:vis $name:ident = $number:literal;)*) => {
        impl Kind {
            $($(#[$doc])* $visibility const $name: Self = Self($number);)*

            /// The name and the kind of each row.
            #[cfg(test)]
            const ALL: &[(&str, Self)] = &[$((stringify!($name), Self::$name)),*];
        }
    };
}

kinds! {
    // 1–63: records of the log.
    /// [`Entry`].
    pub ENTRY = 1;
    /// [`HardState`].
    pub(crate) HARD_STATE = 2;
    /// [`LogRecord::SnapshotMark`].
    pub(crate) SNAPSHOT_MARK = 3;
    /// [`LogRecord::Truncated`].
    pub(crate) TRUNCATED = 4;
    /// [`LogRecord::TruncationRepaired`].
    pub(crate) TRUNCATION_REPAIRED = 5;
    // 64–127: state files.
    /// The encryption key of the Raft log.
    pub LOG_KEY = 64;
    /// This node's identity.
    pub NODE = 65;
    /// The worker's persisted state for one task.
    pub TASK = 66;
    // 67 is reserved.
    /// One image of the store.
    pub IMAGE = 68;
    /// One volume.
    pub VOLUME = 69;
    /// The driver options of one volume.
    pub VOLUME_OPTIONS = 82;
    /// The ID and generation of a node's copy of a volume.
    pub VOLUME_STAMP = 110;
    /// The claims on a node's copies, and the copies that the user removed.
    pub NODE_CLAIMS = 111;
    /// The restore points of a standby copy.
    pub STANDBY_STATE = 112;
    /// The stamps of a node's bind sources.
    pub BIND_STAMPS = 113;
    /// The disks that hold a node's bind sources.
    pub DATA_DISKS = 126;
    /// The content that a configuration bind last had in common with the copy that services use.
    pub BIND_BASELINE = 119;
    /// How many rounds have changed each volume and bind source of a holder.
    pub ROUND_COUNTERS = 114;
    /// What the holder has reported with a standby's last round.
    pub ROUND_ORIGIN = 115;
    /// The damaged files that a verification has found after a promotion.
    pub VERIFICATION_RESULT = 137;
    /// The latest move of one volume from or to this node.
    pub VOLUME_TRANSFER = 97;
    /// Names of the volumes that a task uses.
    pub TASK_VOLUMES = 74;
    /// The worker's fence and address book.
    pub WORKER = 70;
    /// The last known manager addresses.
    pub MANAGERS = 72;
    /// A node's key, certificate and roots.
    pub CREDENTIALS = 71;
    /// Key material that unlocks an autolocked manager.
    pub VAULT = 73;
    /// The gossip generation: the number of starts on this node.
    pub GENERATION = 76;
    /// The last received gossip keys.
    pub GOSSIP_KEYS = 77;
    /// The subnets that the host has been on.
    pub HOST_SUBNETS = 78;
    /// The interface that `--listen-addr` has named.
    pub LISTEN_INTERFACE = 79;
    /// The token's root and the host names with which a node has joined.
    pub JOIN = 120;
    /// The mapping from names to images.
    pub IMAGE_NAMES = 80;
    /// An unpacked layer.
    pub IMAGE_LAYER = 81;
    /// The root digests of the images, and their origins.
    pub IMAGE_ROOTS = 85;
    /// When the user has set each tag of the image store.
    pub IMAGE_TAG_TIMES = 86;
    /// An encrypted secret, config or registry credential of this node's tasks.
    pub SEALED_COPY = 90;
    /// The key of those copies.
    pub SEALED_KEY = 91;
    // 128–191: frames between the processes of one node.
    // 192–: what the log's entries and the snapshots hold.
    /// An entry of the store.
    pub STORE_ENTRY = 192;
    /// A snapshot of the store.
    pub STORE_SNAPSHOT = 193;
    /// A Raft message.
    pub RAFT_MESSAGE = 194;
    /// A no-op entry.
    pub RAFT_NOOP = 195;
    /// A membership entry.
    pub RAFT_MEMBERS = 196;
    /// A store snapshot with its membership.
    pub RAFT_SNAPSHOT = 197;
    /// A command that a manager forwards to the leader.
    pub COMMAND = 198;
    /// The leader's response.
    pub COMMAND_RESPONSE = 199;
    /// A worker's assignments.
    pub ASSIGNMENTS = 200;
    /// A worker's status report.
    pub REPORT = 201;
    /// A node's description.
    pub DESCRIPTION = 202;
    /// Service mesh data for a node.
    pub MESH = 206;
    /// Root, secrets and keys of the cluster.
    pub CLUSTER_TRUST = 203;
    /// The autolock key.
    pub AUTOLOCK = 204;
    /// The workers' reporting interval.
    pub DISPATCHER = 205;
    /// The nodes that hold a volume.
    pub VOLUME_RECORD = 207;
    /// The credentials for one image repository.
    pub REGISTRY_AUTH = 208;
    /// The digests of tags that the leader has resolved.
    pub IMAGE_TAGS = 220;
    /// What outlives the services of a Compose project.
    pub PROJECT_RECORD = 221;
    /// The progress of a restore from a backup.
    pub RESTORE_RECORD = 230;
    /// What a node runs, for the leader of a restored cluster.
    pub LOCAL_STATE = 231;
    /// The highest fences that a store can have sent to absent nodes.
    pub FENCE_RECORD = 232;
    /// A move of volumes between nodes.
    pub VOLUME_MOVE = 215;
    /// A standby copy of a group of volumes.
    pub STANDBY = 216;
    /// The state of a project's rollout.
    pub ROLLOUT = 240;
    /// Its specs and steps.
    pub ROLLOUT_PLAN = 241;
    /// The results of the folders of revisions.
    pub FOLDER_RESULTS = 242;
    /// The virtual IPs of the services on a node's networks.
    ///
    /// This kind shares its number with [`Self::PROJECT_RECORD`], and released data has both. No
    /// reader meets both: this kind is a state file, and the other is a payload in the store.
    pub VIRTUAL_IPS = 221;
    // 256–: frames between nodes, which `model/protocol/peer/message.rs` declares.
}

/// A frame with its payload not yet decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Frame<'a> {
    pub kind: Kind,
    /// Layout and feature level.
    pub version: u16,
    /// The postcard bytes.
    pub payload: &'a [u8],
}

/// A frame encoding or decoding error.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WireError {
    /// The input is shorter than the header or the declared length.
    #[error("truncated frame: expected {need} bytes, found {have}")]
    Short { need: usize, have: usize },
    /// The payload exceeds the limit, when encoding or decoding.
    #[error("kind {} version {version} has {length} bytes, the limit is {limit}", kind.0)]
    TooLong { kind: Kind, version: u16, length: usize, limit: usize },
    /// The reader does not know this kind or version.
    #[error("unknown record kind {} version {version}", kind.0)]
    Unknown { kind: Kind, version: u16 },
    /// The value uses a feature that its reader does not support.
    #[error(
        "the data needs feature level {needed}, but its reader supports only level \
         {supported}: upgrade skep on that node"
    )]
    Level {
        /// The value's level.
        needed: u32,
        /// The reader's level.
        supported: u32,
    },
    /// The payload does not match the layout of its kind and version.
    #[error("malformed record (kind {}, version {version})", kind.0)]
    Malformed { kind: Kind, version: u16 },
}

/// Appends one frame for local storage to `out`; leaves `out` as it was on an error. Advisory fields
/// do not raise its level, so they never prevent a rollback.
pub(crate) fn encode_into<T: Serialize + ?Sized>(
    kind: Kind,
    version: u16,
    value: &T,
    limit: usize,
    out: &mut Vec<u8>,
) -> Result<(), WireError> {
    let payload = schema::encode(value, BASE_LEVEL);
    let payload = payload.map_err(|_postcard| WireError::Malformed { kind, version })?;
    append(kind, version, &payload, limit, out)
}

/// Appends one frame that a reader at feature level `level` can decode; leaves `out` as it was on an
/// error.
pub fn encode_for<T: Serialize + ?Sized>(
    level: u32,
    kind: Kind,
    version: u16,
    value: &T,
    limit: usize,
    out: &mut Vec<u8>,
) -> Result<(), WireError> {
    let payload = schema::encode(value, level);
    let payload = payload.map_err(|_postcard| WireError::Malformed { kind, version })?;
    check_level(payload.level, level)?;
    append(kind, version, &payload, limit, out)
}

/// Checks that a reader at level `supported` can decode data of level `needed`.
pub const fn check_level(needed: u32, supported: u32) -> Result<(), WireError> {
    if needed > supported { Err(WireError::Level { needed, supported }) } else { Ok(()) }
}

fn append(
    kind: Kind,
    version: u16,
    payload: &Encoded,
    limit: usize,
    out: &mut Vec<u8>,
) -> Result<(), WireError> {
    let high = u8::try_from(payload.level - BASE_LEVEL);
    let high = high.map_err(|_range| WireError::Malformed { kind, version })?;
    encode_raw_into(kind, u16::from(high) << 8 | version, &payload.bytes, limit, out)
}

/// Appends one frame with a raw payload; leaves `out` unchanged on an error.
pub fn encode_raw_into(
    kind: Kind,
    version: u16,
    payload: &[u8],
    limit: usize,
    out: &mut Vec<u8>,
) -> Result<(), WireError> {
    let too_long = WireError::TooLong { kind, version, length: payload.len(), limit };
    let length = u32::try_from(payload.len()).map_err(|_range| too_long)?;
    if payload.len() > limit {
        return Err(too_long);
    }
    out.reserve(HEADER_BYTES + payload.len());
    out.extend_from_slice(&kind.0.to_le_bytes());
    out.extend_from_slice(&version.to_le_bytes());
    out.extend_from_slice(&length.to_le_bytes());
    out.extend_from_slice(payload);
    Ok(())
}

/// Encodes one frame into a new buffer.
pub fn encode<T: Serialize + ?Sized>(
    kind: Kind,
    version: u16,
    value: &T,
    limit: usize,
) -> Result<Vec<u8>, WireError> {
    let mut out = Vec::new();
    encode_into(kind, version, value, limit, &mut out)?;
    Ok(out)
}

/// Splits `bytes` into the first frame and the remainder.
pub fn split(bytes: &[u8], limit: usize) -> Result<(Frame<'_>, &[u8]), WireError> {
    let short = |need| WireError::Short { need, have: bytes.len() };
    let (header, rest) =
        bytes.split_first_chunk::<HEADER_BYTES>().ok_or_else(|| short(HEADER_BYTES))?;
    let [k0, k1, v0, v1, l0, l1, l2, l3] = *header;
    let kind = Kind(u16::from_le_bytes([k0, k1]));
    let version = u16::from_le_bytes([v0, v1]);
    let length = usize::try_from(u32::from_le_bytes([l0, l1, l2, l3])).unwrap_or(usize::MAX);
    if length > limit {
        return Err(WireError::TooLong { kind, version, length, limit });
    }
    let (payload, rest) =
        rest.split_at_checked(length).ok_or_else(|| short(HEADER_BYTES + length))?;
    Ok((Frame { kind, version, payload }, rest))
}

/// Bytes that cannot be read, or a value that cannot be written.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CodecError {
    /// The envelope or its payload is invalid.
    #[error(transparent)]
    Wire(WireError),
    /// Something follows the envelope.
    #[error("{0} trailing bytes")]
    TrailingBytes(usize),
}

/// Parses `bytes` as exactly one frame.
///
/// # Errors
/// When it is longer than `limit`, damaged, or something follows it.
pub fn parse_frame(bytes: &[u8], limit: usize) -> Result<Frame<'_>, CodecError> {
    let (frame, rest) = split(bytes, limit).map_err(CodecError::Wire)?;
    if rest.is_empty() { Ok(frame) } else { Err(CodecError::TrailingBytes(rest.len())) }
}

impl<'a> Frame<'a> {
    /// The feature level at which the payload was written.
    #[must_use]
    pub fn level(&self) -> u32 {
        BASE_LEVEL + u32::from(self.version >> 8)
    }

    /// The raw payload, if the frame has this kind and version.
    pub fn raw(&self, kind: Kind, version: u16) -> Result<&'a [u8], WireError> {
        if (self.kind, self.version) != (kind, version) {
            return Err(WireError::Unknown { kind: self.kind, version: self.version });
        }
        Ok(self.payload)
    }

    /// The payload as a value, if the frame is of this kind and version and nothing is left over.
    pub fn decode<T: DeserializeOwned>(&self, kind: Kind, version: u16) -> Result<T, WireError> {
        let payload = Self { version: self.version & 0xff, ..*self }.raw(kind, version)?;
        check_level(self.level(), FEATURE_LEVEL)?;
        schema::decode(payload, self.level()).ok_or(WireError::Malformed { kind, version })
    }
}

/// A Raft log entry. The store interprets `data`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// The term in which the leader appended it.
    pub term: u64,
    /// The log index, starting at 1.
    pub index: u64,
    /// The command.
    pub data: Vec<u8>,
}

/// The Raft state that a member must persist besides its log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HardState {
    /// The newest term it has seen.
    pub term: u64,
    /// Its vote in that term.
    pub vote: Option<NodeId>,
    /// The commit index; may lag behind.
    pub commit: u64,
}

/// One record of the write-ahead log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LogRecord {
    /// An entry. If its index already exists, it replaces that entry and all later ones.
    Entry(Entry),
    /// The latest one wins.
    HardState(HardState),
    /// A snapshot from the leader replaced the log, which continues after this index. Has no effect
    /// if the log contains this exact entry.
    SnapshotMark {
        /// The last index that the snapshot covers.
        index: u64,
        /// The term of that entry.
        term: u64,
    },
    /// The file was truncated after this index when it was opened.
    Truncated {
        /// The last index that was kept.
        index: u64,
    },
    /// The entries that the last truncation may have lost have been restored.
    TruncationRepaired,
}

impl LogRecord {
    /// The version that this release writes, of every kind of record.
    const VERSION: u16 = 1;

    /// Upper bound of the bytes that the record's frame takes.
    #[must_use]
    pub fn size(&self) -> usize {
        const FIXED: usize = 64;
        match self {
            Self::Entry(entry) => FIXED + entry.data.len(),
            Self::HardState(_)
            | Self::SnapshotMark { .. }
            | Self::Truncated { .. }
            | Self::TruncationRepaired => FIXED,
        }
    }

    /// Appends the record's frame to `out`.
    pub fn encode_into(&self, out: &mut Vec<u8>) -> Result<(), WireError> {
        const MAX: usize = RECORD_BYTES_MAX;
        let v = Self::VERSION;
        match self {
            Self::Entry(entry) => encode_into(Kind::ENTRY, v, entry, MAX, out),
            Self::HardState(state) => encode_into(Kind::HARD_STATE, v, state, MAX, out),
            Self::SnapshotMark { index, term } => {
                encode_into(Kind::SNAPSHOT_MARK, v, &(*index, *term), MAX, out)
            }
            Self::Truncated { index } => encode_into(Kind::TRUNCATED, v, index, MAX, out),
            Self::TruncationRepaired => encode_into(Kind::TRUNCATION_REPAIRED, v, &(), MAX, out),
        }
    }

    /// Decodes a record from a frame.
    pub fn decode(frame: &Frame<'_>) -> Result<Self, WireError> {
        let v = Self::VERSION;
        match frame.kind {
            Kind::ENTRY => frame.decode(Kind::ENTRY, v).map(Self::Entry),
            Kind::HARD_STATE => frame.decode(Kind::HARD_STATE, v).map(Self::HardState),
            Kind::SNAPSHOT_MARK => frame
                .decode(Kind::SNAPSHOT_MARK, v)
                .map(|(index, term)| Self::SnapshotMark { index, term }),
            Kind::TRUNCATED => {
                frame.decode(Kind::TRUNCATED, v).map(|index| Self::Truncated { index })
            }
            Kind::TRUNCATION_REPAIRED => {
                frame.decode(Kind::TRUNCATION_REPAIRED, v).map(|()| Self::TruncationRepaired)
            }
            kind => Err(WireError::Unknown { kind, version: frame.version }),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn record() -> impl Strategy<Value = LogRecord> {
        let vote = proptest::option::of(any::<u128>().prop_map(NodeId::new));
        prop_oneof![
            (any::<u64>(), any::<u64>(), proptest::collection::vec(any::<u8>(), 0..64))
                .prop_map(|(term, index, data)| LogRecord::Entry(Entry { term, index, data })),
            (any::<u64>(), vote, any::<u64>()).prop_map(|(term, vote, commit)| {
                LogRecord::HardState(HardState { term, vote, commit })
            }),
            any::<(u64, u64)>().prop_map(|(index, term)| LogRecord::SnapshotMark { index, term }),
            any::<u64>().prop_map(|index| LogRecord::Truncated { index }),
            Just(LogRecord::TruncationRepaired),
        ]
    }

    proptest! {
        #[test]
        fn concatenated_records_round_trip(
            records in proptest::collection::vec(record(), 0..8)
        ) {
            let mut bytes = Vec::new();
            for record in &records {
                record.encode_into(&mut bytes).unwrap();
            }
            let mut rest = &bytes[..];
            for record in &records {
                let (frame, after) = split(rest, RECORD_BYTES_MAX).unwrap();
                prop_assert_eq!(&LogRecord::decode(&frame).unwrap(), record);
                rest = after;
            }
            prop_assert!(rest.is_empty());
        }

        #[test]
        fn arbitrary_bytes_are_rejected_or_round_trip(
            bytes in proptest::collection::vec(any::<u8>(), 0..64)
        ) {
            if let Ok((frame, _)) = split(&bytes, 32) {
                prop_assert!(frame.payload.len() <= 32);
                if let Ok(record) = LogRecord::decode(&frame) {
                    let mut encoded = Vec::new();
                    record.encode_into(&mut encoded).unwrap();
                    let (frame, rest) = split(&encoded, RECORD_BYTES_MAX).unwrap();
                    prop_assert_eq!(LogRecord::decode(&frame).unwrap(), record);
                    prop_assert!(rest.is_empty());
                }
            }
        }
    }

    #[test]
    fn kinds_are_unique_apart_from_one_released_pair() {
        let mut shared = Vec::new();
        for (index, (name, kind)) in Kind::ALL.iter().enumerate() {
            assert!(kind.0 < 256, "{name} has a number of the peer protocol");
            let earlier = Kind::ALL[..index].iter().filter(|(_, other)| other == kind);
            shared.extend(earlier.map(|(other, _)| (*other, *name)));
        }
        assert_eq!(shared, [("PROJECT_RECORD", "VIRTUAL_IPS")]);
    }

    #[test]
    fn truncated_frame_is_reported_as_short() {
        let whole = encode(Kind::NODE, 1, "name", 100).unwrap();
        for length in 0..whole.len() {
            assert!(
                matches!(split(&whole[..length], 100), Err(WireError::Short { .. })),
                "{length}"
            );
        }
    }

    #[test]
    fn limits_kinds_versions_and_leftovers_are_checked() {
        let text = "x".repeat(101);
        let too_long = encode(Kind::NODE, 1, &text, 100);
        assert!(matches!(too_long, Err(WireError::TooLong { length: 102, limit: 100, .. })));
        let long = encode(Kind::NODE, 1, &text, 200).unwrap();
        assert!(matches!(split(&long, 100), Err(WireError::TooLong { .. })));

        let bytes = encode(Kind::NODE, 1, &7u8, 100).unwrap();
        let (frame, _) = split(&bytes, 100).unwrap();
        assert_eq!(frame.decode::<u8>(Kind::NODE, 1), Ok(7));
        let other = Frame { version: 2, ..frame }.decode::<u8>(Kind::NODE, 1).unwrap_err();
        assert_eq!(other.to_string(), "unknown record kind 65 version 2");
        assert!(matches!(frame.decode::<()>(Kind::NODE, 1), Err(WireError::Malformed { .. })));
        assert!(matches!(frame.decode::<u128>(Kind::TASK, 1), Err(WireError::Unknown { .. })));
    }

    #[test]
    fn a_frame_of_a_later_level_is_rejected() {
        let version = u16::try_from(FEATURE_LEVEL << 8 | 1).unwrap();
        let frame = Frame { kind: Kind::NODE, version, payload: &[7] };
        let error = WireError::Level { needed: FEATURE_LEVEL + 1, supported: FEATURE_LEVEL };
        assert_eq!(frame.decode::<u8>(Kind::NODE, 1), Err(error));
    }

    #[test]
    fn an_unknown_record_is_an_error() {
        for (kind, version) in [(Kind(63), 1), (Kind::ENTRY, 2), (Kind::TRUNCATION_REPAIRED, 0)] {
            let frame = Frame { kind, version, payload: &[] };
            assert_eq!(LogRecord::decode(&frame), Err(WireError::Unknown { kind, version }));
        }
    }
}
