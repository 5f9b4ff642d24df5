//! The messages of the peer protocol, with their encoding and size limits.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use skep_base::encoding::wire;
use skep_base::encoding::wire::{Frame, Kind, WireError};
use skep_base::id::TaskId;
use skep_base::time::Span;

use super::{
    BlobRequest, ExecMessage, ExecRequest, Hello, ImageCommand, ImageRequest, ImageResponse, Join,
    Joined, LayerRequest, LogsRequest, Refusal, Registration, Renewed, SessionUpdate, TaskLine,
    Welcome,
};
use crate::data_name::DataName;
use crate::floating_ip::ProbeReport;
use crate::image::collection::{ImageNames, ImageUses};
use crate::image::inventory::Inventory;

/// Size limit of frames with a few numbers or a refusal.
const SMALL_BYTES_MAX: usize = 4 << 10;

/// Size limit of frames with a node's description, or with certificates and addresses.
const JOIN_BYTES_MAX: usize = 128 << 10;

/// Size limit of frames that only members send: Raft messages (the largest proposal is sent alone),
/// assignments, reports and commands.
pub const MEMBER_BYTES_MAX: usize = 2 << 20;

/// The frame version of formats that never change.
const FRAME_VERSION: u16 = 1;

/// Generates [`Message`], its frame kinds, [`limit`] and the codec from rows of
/// `Variant = KIND(number), size limit;`. The numbers start at 256 and are never reused.
///
/// The section determines the payload: `typed` is a serde value, `opaque` is a `Vec<u8>` that is
/// sent unchanged, and `empty` has none.
macro_rules! messages {
    (
        typed { $(
            $(#[$t_doc:meta])*
            $typed:ident($payload:ty) = $t_kind:ident($t_id:literal), $t_max:ident;
        )* }
        opaque { $(
            $(#[$o_doc:meta])* $opaque:ident = $o_kind:ident($o_id:literal), $o_max:ident;
        )* }
        empty { $($(#[$e_doc:meta])* $empty:ident = $e_kind:ident($e_id:literal), $e_max:ident;)* }
    ) => {
        /// The frame kind of each message.
        pub mod kinds {
            use super::Kind;

            $(pub const $t_kind: Kind = Kind($t_id);)*
            $(pub const $o_kind: Kind = Kind($o_id);)*
            $(pub const $e_kind: Kind = Kind($e_id);)*

            #[cfg(test)]
            pub(crate) const ALL: &[Kind] = &[$($t_kind,)* $($o_kind,)* $($e_kind,)*];
        }

        /// The content of one frame.
        #[derive(Clone, Debug, PartialEq, Eq)]
        pub enum Message {
            $($(#[$t_doc])* $typed($payload),)*
            $($(#[$o_doc])* $opaque(Vec<u8>),)*
            $($(#[$e_doc])* $empty,)*
        }

        /// The size limit of this kind of frame; 0 for kinds that are not part of the peer protocol.
        #[must_use]
        pub const fn limit(kind: Kind) -> usize {
            match kind {
                $(kinds::$t_kind => $t_max,)*
                $(kinds::$o_kind => $o_max,)*
                $(kinds::$e_kind => $e_max,)*
                _ => 0,
            }
        }

        impl Message {
            /// The message's frame kind.
            #[must_use]
            pub const fn kind(&self) -> Kind {
                match self {
                    $(Self::$typed(_) => kinds::$t_kind,)*
                    $(Self::$opaque(_) => kinds::$o_kind,)*
                    $(Self::$empty => kinds::$e_kind,)*
                }
            }

            /// Appends the message's frame to `out`; leaves `out` as it was on an error.
            ///
            /// # Errors
            /// Fails if the frame exceeds its kind's limit, or a peer at feature level `level`
            /// cannot decode it.
            pub fn encode_into(&self, level: u32, out: &mut Vec<u8>) -> Result<(), WireError> {
                let (kind, version) = (self.kind(), FRAME_VERSION);
                let max = limit(kind);
                match self {
                    $(Self::$typed(it) => wire::encode_for(level, kind, version, it, max, out),)*
                    $(Self::$opaque(it) => wire::encode_raw_into(kind, version, it, max, out),)*
                    $(Self::$empty => wire::encode_for(level, kind, version, &(), max, out),)*
                }
            }

            /// Decodes a frame.
            ///
            /// # Errors
            /// Fails if the kind or version is unknown, or the payload is malformed.
            pub fn decode(frame: &Frame<'_>) -> Result<Self, WireError> {
                let (kind, version) = (frame.kind, FRAME_VERSION);
                match kind {
                    $(kinds::$t_kind => frame.decode(kind, version).map(Self::$typed),)*
                    $(kinds::$o_kind => Ok(Self::$opaque(frame.raw(kind, version)?.to_vec())),)*
                    $(kinds::$e_kind => frame.decode(kind, version).map(|()| Self::$empty),)*
                    _ => Err(WireError::Unknown { kind, version: frame.version }),
                }
            }
        }
    };
}

messages! {
    typed {
        /// Starts every connection.
        Hello(Hello) = PEER_HELLO(256), SMALL_BYTES_MAX;
        /// Accepts the call.
        Welcome(Welcome) = PEER_WELCOME(257), SMALL_BYTES_MAX;
        /// Refuses and ends the call.
        Refused(Refusal) = PEER_REFUSED(258), SMALL_BYTES_MAX;
        /// A join request; the response is `Joined`.
        Join(Join) = PEER_JOIN(259), JOIN_BYTES_MAX;
        /// A new member's credentials.
        Joined(Joined) = PEER_JOINED(260), JOIN_BYTES_MAX;
        /// The renewed certificate.
        Renewed(Renewed) = PEER_RENEWED(262), JOIN_BYTES_MAX;
        /// The caller's first message in a session.
        Register(Registration) = PEER_REGISTER(271), JOIN_BYTES_MAX;
        /// Any other session update.
        SessionUpdate(SessionUpdate) = PEER_SESSION_UPDATE(266), JOIN_BYTES_MAX;
        /// The response, if any, is a `Pong` with the same number.
        Ping(u64) = PEER_PING(267), SMALL_BYTES_MAX;
        /// The response to a `Ping`.
        Pong(u64) = PEER_PONG(268), SMALL_BYTES_MAX;
        /// The time until each of the caller's next pings. Only a metered worker sends it.
        PingInterval(Span) = PEER_PING_INTERVAL(400), SMALL_BYTES_MAX;
        /// The text of a metered worker's `NodeLoad`, which other nodes gossip.
        Load(String) = PEER_LOAD(401), JOIN_BYTES_MAX;
        /// The leader of a restored cluster, in this epoch, requests the node's tasks.
        LocalStateRequest(u64) = PEER_LOCAL_STATE_REQUEST(340), SMALL_BYTES_MAX;
        /// Asks a manager to connect to the caller, which advertises this `host:port`.
        DialBack(String) = PEER_DIAL_BACK(370), SMALL_BYTES_MAX;
        /// The response to `DialBack`: whether the manager reached the caller.
        DialBackResult(bool) = PEER_DIAL_BACK_RESULT(371), SMALL_BYTES_MAX;
        /// Asks for a round of each standby of the caller's data. A repeated token starts none.
        LastRounds(u64) = PEER_LAST_ROUNDS(390), SMALL_BYTES_MAX;
        /// The response to `LastRounds`, unless a round has failed.
        LastRoundsEnded(bool) = PEER_LAST_ROUNDS_ENDED(391), SMALL_BYTES_MAX;
        /// A manager's request for logs.
        LogsRequest(LogsRequest) = PEER_LOGS_REQUEST(281), JOIN_BYTES_MAX;
        /// Log lines in time order. An empty list means that all existing lines were sent.
        Logs(Vec<TaskLine>) = PEER_LOGS(282), MEMBER_BYTES_MAX;
        /// A manager's request to run a process in a container.
        ExecRequest(ExecRequest) = PEER_EXEC_REQUEST(290), JOIN_BYTES_MAX;
        /// A message of a running exec session.
        Exec(ExecMessage) = PEER_EXEC(291), JOIN_BYTES_MAX;
        /// In a request, volumes of the caller. In the response, those that services refer to.
        VolumeNames(BTreeSet<DataName>) = PEER_VOLUME_NAMES(295), MEMBER_BYTES_MAX;
        /// The images that the caller could remove.
        ImageNames(Vec<ImageNames>) = PEER_IMAGE_NAMES(330), MEMBER_BYTES_MAX;
        /// The response to `ImageNames`.
        ImageUses(ImageUses) = PEER_IMAGE_USES(331), MEMBER_BYTES_MAX;
        /// Asks whether the image tag of one of these tasks now refers to another image.
        CheckImages(Vec<TaskId>) = PEER_CHECK_IMAGES(297), JOIN_BYTES_MAX;
        /// The response to `CheckImages`.
        ImagesStale(bool) = PEER_IMAGES_STALE(298), SMALL_BYTES_MAX;
        /// Asks a node to send ARP probes for an address.
        ProbeAddress(Ipv4Addr) = PEER_PROBE_ADDRESS(360), SMALL_BYTES_MAX;
        /// The response to `ProbeAddress`; `None` if the node is not on the address's subnet.
        AddressProbed(Option<ProbeReport>) = PEER_ADDRESS_PROBED(361), SMALL_BYTES_MAX;
        /// A manager's request about a node's images.
        ImageCommand(ImageCommand) = PEER_IMAGE_COMMAND(320), SMALL_BYTES_MAX;
        /// The response to `ImageCommand`.
        Inventory(Inventory) = PEER_INVENTORY(321), MEMBER_BYTES_MAX;
        /// A node's request to the leader for an image.
        ImageRequest(ImageRequest) = PEER_IMAGE_REQUEST(322), SMALL_BYTES_MAX;
        /// The response to `ImageRequest`.
        ImageResponse(ImageResponse) = PEER_IMAGE_RESPONSE(323), JOIN_BYTES_MAX;
        /// A node's request to another for a blob.
        BlobRequest(BlobRequest) = PEER_BLOB_REQUEST(324), SMALL_BYTES_MAX;
        /// A node's request to another for a layer.
        LayerRequest(LayerRequest) = PEER_LAYER_REQUEST(325), SMALL_BYTES_MAX;
    }
    opaque {
        /// A certificate request (PKCS#10, DER); the response is `Renewed`.
        Renew = PEER_RENEW(261), SMALL_BYTES_MAX;
        /// A Raft message, in Raft's codec.
        Raft = PEER_RAFT(263), MEMBER_BYTES_MAX;
        /// A leading fragment of the next `Assign`, `Mesh` or `Report`, which is too large for
        /// one frame.
        Part = PEER_PART(272), MEMBER_BYTES_MAX;
        /// Assignments, in the dispatcher's codec.
        Assign = PEER_ASSIGN(264), MEMBER_BYTES_MAX;
        /// Mesh records, in the dispatcher's codec.
        Mesh = PEER_MESH(300), MEMBER_BYTES_MAX;
        /// A worker's report, in the dispatcher's codec.
        Report = PEER_REPORT(265), MEMBER_BYTES_MAX;
        /// A command for the leader, in the store's codec; the response is `Forwarded`.
        Forward = PEER_FORWARD(269), MEMBER_BYTES_MAX;
        /// The leader's response.
        Forwarded = PEER_FORWARDED(270), MEMBER_BYTES_MAX;
    }
    empty {
        /// The caller's daemon is restarting gracefully.
        Restarting = PEER_RESTARTING(273), SMALL_BYTES_MAX;
        /// The caller's host is shutting down along with its tasks, or the node is leaving the
        /// cluster. As the first message of a session, it means that the node joined but never ran
        /// and should be removed.
        ShuttingDown = PEER_SHUTTING_DOWN(280), SMALL_BYTES_MAX;
        /// All logs have ended.
        LogsEnd = PEER_LOGS_END(283), SMALL_BYTES_MAX;
    }
}
