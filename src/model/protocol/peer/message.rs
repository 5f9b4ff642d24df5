//! The messages of the peer protocol, with their encoding and size limits.

use std::collections::BTreeSet;

use super::{
    ExecMessage, ExecRequest, Hello, Join, Joined, LogsRequest, Refusal, Registration, Renewed,
    SessionUpdate, TaskLine, Welcome,
};
use crate::base::id::TaskId;
use crate::model::encoding::wire;
use crate::model::encoding::wire::{Frame, Kind, WireError};

/// Size limit of frames with a few numbers or a refusal.
const SMALL_BYTES_MAX: usize = 4 << 10;

/// Size limit of frames with a node's description, or with certificates and addresses.
const JOIN_BYTES_MAX: usize = 128 << 10;

/// Size limit of frames that only members send: Raft messages (the largest proposal is sent alone),
/// assignments, reports and commands.
pub const MEMBER_BYTES_MAX: usize = 2 << 20;

/// The frame version of formats that never change.
const FRAME_VERSION: u16 = 1;

/// One frame.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Message {
    /// Starts every connection.
    Hello(Hello),
    /// Accepts the call.
    Welcome(Welcome),
    /// Refuses and ends the call.
    Refused(Refusal),
    /// A join request; the response is `Joined`.
    Join(Join),
    /// A new member's credentials.
    Joined(Joined),
    /// A certificate request (PKCS#10, DER); the response is `Renewed`.
    Renew(Vec<u8>),
    /// The renewed certificate.
    Renewed(Renewed),
    /// A Raft message, in Raft's codec.
    Raft(Vec<u8>),
    /// The caller's first message in a session.
    Register(Registration),
    /// A leading fragment of the next `Assign`, `Mesh` or `Report`, which is too large for one
    /// frame.
    Part(Vec<u8>),
    /// Assignments, in the dispatcher's codec.
    Assign(Vec<u8>),
    /// Mesh records, in the dispatcher's codec.
    Mesh(Vec<u8>),
    /// A worker's report, in the dispatcher's codec.
    Report(Vec<u8>),
    /// The caller's daemon is restarting gracefully.
    Restarting,
    /// The caller's host is shutting down along with its tasks, or the node is leaving the cluster.
    /// As the first message of a session, it means that the node joined but never ran and should be
    /// removed.
    ShuttingDown,
    /// Any other session update.
    SessionUpdate(SessionUpdate),
    /// The response, if any, is a `Pong` with the same number.
    Ping(u64),
    /// The response to a `Ping`.
    Pong(u64),
    /// A command for the leader, in the store's codec; the response is `Forwarded`.
    Forward(Vec<u8>),
    /// The leader's response.
    Forwarded(Vec<u8>),
    /// A manager's request for logs.
    LogsRequest(LogsRequest),
    /// Log lines in time order. An empty list means that all existing lines were sent.
    Logs(Vec<TaskLine>),
    /// All the logs have ended.
    LogsEnd,
    /// A manager's request to run a process in a container.
    ExecRequest(ExecRequest),
    /// A message of a running exec session.
    Exec(ExecMessage),
    /// In a request, volumes of the caller. In the response, those that services refer to.
    VolumeNames(BTreeSet<String>),
    /// Asks whether the image tag of one of these tasks now refers to another image.
    CheckImages(Vec<TaskId>),
    /// The response to `CheckImages`.
    ImagesStale(bool),
}

/// The size limit of this kind of frame; 0 for kinds that are not part of the peer protocol.
#[must_use]
pub const fn limit(kind: Kind) -> usize {
    match kind {
        Kind::PEER_HELLO
        | Kind::PEER_WELCOME
        | Kind::PEER_REFUSED
        | Kind::PEER_RENEW
        | Kind::PEER_PING
        | Kind::PEER_RESTARTING
        | Kind::PEER_SHUTTING_DOWN
        | Kind::PEER_LOGS_END
        | Kind::PEER_IMAGES_STALE
        | Kind::PEER_PONG => SMALL_BYTES_MAX,
        Kind::PEER_JOIN
        | Kind::PEER_JOINED
        | Kind::PEER_RENEWED
        | Kind::PEER_REGISTER
        | Kind::PEER_LOGS_REQUEST
        | Kind::PEER_EXEC_REQUEST
        | Kind::PEER_EXEC
        | Kind::PEER_CHECK_IMAGES
        | Kind::PEER_SESSION_UPDATE => JOIN_BYTES_MAX,
        Kind::PEER_RAFT
        | Kind::PEER_PART
        | Kind::PEER_ASSIGN
        | Kind::PEER_MESH
        | Kind::PEER_REPORT
        | Kind::PEER_FORWARD
        | Kind::PEER_FORWARDED
        | Kind::PEER_VOLUME_NAMES
        | Kind::PEER_LOGS => MEMBER_BYTES_MAX,
        _ => 0,
    }
}

impl Message {
    /// The message's frame kind.
    #[must_use]
    pub const fn kind(&self) -> Kind {
        match self {
            Self::Hello(_) => Kind::PEER_HELLO,
            Self::Welcome(_) => Kind::PEER_WELCOME,
            Self::Refused(_) => Kind::PEER_REFUSED,
            Self::Join(_) => Kind::PEER_JOIN,
            Self::Joined(_) => Kind::PEER_JOINED,
            Self::Renew(_) => Kind::PEER_RENEW,
            Self::Renewed(_) => Kind::PEER_RENEWED,
            Self::Raft(_) => Kind::PEER_RAFT,
            Self::Register(_) => Kind::PEER_REGISTER,
            Self::Part(_) => Kind::PEER_PART,
            Self::Assign(_) => Kind::PEER_ASSIGN,
            Self::Mesh(_) => Kind::PEER_MESH,
            Self::Report(_) => Kind::PEER_REPORT,
            Self::Restarting => Kind::PEER_RESTARTING,
            Self::ShuttingDown => Kind::PEER_SHUTTING_DOWN,
            Self::SessionUpdate(_) => Kind::PEER_SESSION_UPDATE,
            Self::Ping(_) => Kind::PEER_PING,
            Self::Pong(_) => Kind::PEER_PONG,
            Self::Forward(_) => Kind::PEER_FORWARD,
            Self::Forwarded(_) => Kind::PEER_FORWARDED,
            Self::LogsRequest(_) => Kind::PEER_LOGS_REQUEST,
            Self::Logs(_) => Kind::PEER_LOGS,
            Self::LogsEnd => Kind::PEER_LOGS_END,
            Self::ExecRequest(_) => Kind::PEER_EXEC_REQUEST,
            Self::Exec(_) => Kind::PEER_EXEC,
            Self::VolumeNames(_) => Kind::PEER_VOLUME_NAMES,
            Self::CheckImages(_) => Kind::PEER_CHECK_IMAGES,
            Self::ImagesStale(_) => Kind::PEER_IMAGES_STALE,
        }
    }

    /// Appends the message's frame to `out`; leaves `out` as it was on an error.
    ///
    /// # Errors
    /// Fails if the frame exceeds its kind's limit, or a peer at feature level `level` cannot
    /// decode it.
    pub fn encode_into(&self, level: u32, out: &mut Vec<u8>) -> Result<(), WireError> {
        let kind = self.kind();
        let max = limit(kind);
        match self {
            Self::Hello(it) => wire::encode_for(level, kind, FRAME_VERSION, it, max, out),
            Self::Welcome(it) => wire::encode_for(level, kind, FRAME_VERSION, it, max, out),
            Self::Refused(it) => wire::encode_for(level, kind, FRAME_VERSION, it, max, out),
            Self::Join(it) => wire::encode_for(level, kind, FRAME_VERSION, it, max, out),
            Self::Joined(it) => wire::encode_for(level, kind, FRAME_VERSION, it, max, out),
            Self::Renewed(it) => wire::encode_for(level, kind, FRAME_VERSION, it, max, out),
            Self::SessionUpdate(it) => wire::encode_for(level, kind, FRAME_VERSION, it, max, out),
            Self::Register(it) => wire::encode_for(level, kind, FRAME_VERSION, it, max, out),
            Self::Restarting | Self::ShuttingDown | Self::LogsEnd => {
                wire::encode_for(level, kind, FRAME_VERSION, &(), max, out)
            }
            Self::LogsRequest(it) => wire::encode_for(level, kind, FRAME_VERSION, it, max, out),
            Self::Logs(it) => wire::encode_for(level, kind, FRAME_VERSION, it, max, out),
            Self::ExecRequest(it) => wire::encode_for(level, kind, FRAME_VERSION, it, max, out),
            Self::Exec(it) => wire::encode_for(level, kind, FRAME_VERSION, it, max, out),
            Self::VolumeNames(it) => wire::encode_for(level, kind, FRAME_VERSION, it, max, out),
            Self::CheckImages(it) => wire::encode_for(level, kind, FRAME_VERSION, it, max, out),
            Self::ImagesStale(it) => wire::encode_for(level, kind, FRAME_VERSION, it, max, out),
            Self::Ping(it) | Self::Pong(it) => {
                wire::encode_for(level, kind, FRAME_VERSION, it, max, out)
            }
            Self::Renew(bytes)
            | Self::Raft(bytes)
            | Self::Part(bytes)
            | Self::Assign(bytes)
            | Self::Mesh(bytes)
            | Self::Report(bytes)
            | Self::Forward(bytes)
            | Self::Forwarded(bytes) => wire::encode_raw_into(kind, FRAME_VERSION, bytes, max, out),
        }
    }

    /// Decodes a frame.
    ///
    /// # Errors
    /// Fails if the kind or version is unknown, or the payload is malformed.
    pub fn decode(frame: &Frame<'_>) -> Result<Self, WireError> {
        let kind = frame.kind;
        let raw = || frame.raw(kind, FRAME_VERSION).map(<[u8]>::to_vec);
        match kind {
            Kind::PEER_HELLO => frame.decode(kind, FRAME_VERSION).map(Self::Hello),
            Kind::PEER_WELCOME => frame.decode(kind, FRAME_VERSION).map(Self::Welcome),
            Kind::PEER_REFUSED => frame.decode(kind, FRAME_VERSION).map(Self::Refused),
            Kind::PEER_JOIN => frame.decode(kind, FRAME_VERSION).map(Self::Join),
            Kind::PEER_JOINED => frame.decode(kind, FRAME_VERSION).map(Self::Joined),
            Kind::PEER_RENEW => raw().map(Self::Renew),
            Kind::PEER_RENEWED => frame.decode(kind, FRAME_VERSION).map(Self::Renewed),
            Kind::PEER_RAFT => raw().map(Self::Raft),
            Kind::PEER_REGISTER => frame.decode(kind, FRAME_VERSION).map(Self::Register),
            Kind::PEER_PART => raw().map(Self::Part),
            Kind::PEER_ASSIGN => raw().map(Self::Assign),
            Kind::PEER_MESH => raw().map(Self::Mesh),
            Kind::PEER_REPORT => raw().map(Self::Report),
            Kind::PEER_RESTARTING => frame.decode(kind, FRAME_VERSION).map(|()| Self::Restarting),
            Kind::PEER_SHUTTING_DOWN => {
                frame.decode(kind, FRAME_VERSION).map(|()| Self::ShuttingDown)
            }
            Kind::PEER_SESSION_UPDATE => frame.decode(kind, FRAME_VERSION).map(Self::SessionUpdate),
            Kind::PEER_PING => frame.decode(kind, FRAME_VERSION).map(Self::Ping),
            Kind::PEER_PONG => frame.decode(kind, FRAME_VERSION).map(Self::Pong),
            Kind::PEER_FORWARD => raw().map(Self::Forward),
            Kind::PEER_LOGS_REQUEST => frame.decode(kind, FRAME_VERSION).map(Self::LogsRequest),
            Kind::PEER_LOGS => frame.decode(kind, FRAME_VERSION).map(Self::Logs),
            Kind::PEER_LOGS_END => frame.decode(kind, FRAME_VERSION).map(|()| Self::LogsEnd),
            Kind::PEER_EXEC_REQUEST => frame.decode(kind, FRAME_VERSION).map(Self::ExecRequest),
            Kind::PEER_EXEC => frame.decode(kind, FRAME_VERSION).map(Self::Exec),
            Kind::PEER_VOLUME_NAMES => frame.decode(kind, FRAME_VERSION).map(Self::VolumeNames),
            Kind::PEER_CHECK_IMAGES => frame.decode(kind, FRAME_VERSION).map(Self::CheckImages),
            Kind::PEER_IMAGES_STALE => frame.decode(kind, FRAME_VERSION).map(Self::ImagesStale),
            Kind::PEER_FORWARDED => raw().map(Self::Forwarded),
            _ => Err(WireError::Unknown { kind, version: frame.version }),
        }
    }
}
