//! Encodes and decodes manager and worker messages in the [`wire`](skep_base::encoding::wire) envelope.
//!
//! The daemon authorizes senders by certificate; this module checks only structure and size. A
//! command's spec is validated again on decode, like user input.
//!
//! Every encoder takes the receiver's feature level, and fails if the message needs a higher one.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use skep_base::encoding::FEATURE_LEVEL;
use skep_base::encoding::wire::CodecError;
use skep_base::encoding::wire::parse_frame;
use skep_base::encoding::wire::{Kind, WireError};
use skep_base::id::{Id, RequestId};
use skep_model::node::NodeDescription;
use skep_raft::io::PROPOSAL_BYTES_MAX;

use crate::codec::frame;
use crate::command::Command;
use crate::command::CommandError;
use crate::command::Reply;
use crate::mesh;
use crate::store::INTERNAL_REQUEST;
use crate::worker_protocol::Assignments;
use crate::worker_protocol::Report;

/// The message version of this release.
const VERSION: u16 = 2;

/// The version of node descriptions.
const DESCRIPTION_VERSION: u16 = 3;

/// Size limit of a command or a response.
pub(crate) const COMMAND_BYTES_MAX: usize = PROPOSAL_BYTES_MAX + (64 << 10);

/// Size limit of a node's assignments, and of a mesh update.
pub const ASSIGNMENTS_BYTES_MAX: usize = 64 << 20;

/// Largest report.
pub const REPORT_BYTES_MAX: usize = 16 << 20;

/// Largest description of a node.
pub const DESCRIPTION_BYTES_MAX: usize = 64 << 10;

/// A command forwarded to the leader. Retries with the same request id are applied once.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ForwardedCommand {
    /// The idempotency key.
    pub request: RequestId,
    pub command: Command,
}

/// The leader's response to a forwarded command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CommandResponse {
    /// The object was created.
    Created(Id),
    /// The command succeeded.
    Done,
    /// The command failed.
    Refused(CommandError),
}

impl CommandResponse {
    /// Converts a manager's reply to its wire form.
    #[must_use]
    pub fn new(reply: Result<Reply, CommandError>) -> Self {
        match reply {
            Ok(Reply::Created { id }) => Self::Created(id),
            // Reads are served locally and never forwarded.
            Ok(Reply::Done | Reply::View(_)) => Self::Done,
            Err(error) => Self::Refused(error),
        }
    }

    /// Converts back to a local manager's reply.
    ///
    /// # Errors
    /// The error that the leader returned.
    pub fn into_reply(self) -> Result<Reply, CommandError> {
        match self {
            Self::Created(id) => Ok(Reply::Created { id }),
            Self::Done => Ok(Reply::Done),
            Self::Refused(error) => Err(error),
        }
    }
}

fn encode<T: Serialize>(
    kind: Kind,
    value: &T,
    level: u32,
    limit: usize,
) -> Result<Vec<u8>, CodecError> {
    frame(kind, VERSION, value, level, limit)
}

fn decode<T: DeserializeOwned>(kind: Kind, bytes: &[u8], limit: usize) -> Result<T, CodecError> {
    parse_frame(bytes, limit)?.decode(kind, VERSION).map_err(CodecError::Wire)
}

/// Encodes a command for the leader.
///
/// # Errors
/// When it is longer than [`COMMAND_BYTES_MAX`].
pub fn encode_command(forwarded: &ForwardedCommand, level: u32) -> Result<Vec<u8>, CodecError> {
    encode(Kind::COMMAND, forwarded, level, COMMAND_BYTES_MAX)
}

/// Decodes a command forwarded by another manager.
///
/// # Errors
/// When the kind, version, length, structure or contained spec is invalid.
pub fn decode_command(bytes: &[u8]) -> Result<ForwardedCommand, CodecError> {
    let forwarded: ForwardedCommand = decode(Kind::COMMAND, bytes, COMMAND_BYTES_MAX)?;
    if forwarded.request == INTERNAL_REQUEST {
        return Err(CodecError::Wire(WireError::Malformed {
            kind: Kind::COMMAND,
            version: VERSION,
        }));
    }
    Ok(forwarded)
}

/// Encodes the leader's response.
///
/// # Errors
/// When it is longer than [`COMMAND_BYTES_MAX`].
pub fn encode_response(response: &CommandResponse, level: u32) -> Result<Vec<u8>, CodecError> {
    encode(Kind::COMMAND_RESPONSE, response, level, COMMAND_BYTES_MAX)
}

/// Decodes the leader's response.
///
/// # Errors
/// As [`decode_command`].
pub fn decode_response(bytes: &[u8]) -> Result<CommandResponse, CodecError> {
    decode(Kind::COMMAND_RESPONSE, bytes, COMMAND_BYTES_MAX)
}

/// Encodes a worker's assignments.
///
/// # Errors
/// When it is longer than [`ASSIGNMENTS_BYTES_MAX`].
pub fn encode_assignments(assignments: &Assignments, level: u32) -> Result<Vec<u8>, CodecError> {
    encode(Kind::ASSIGNMENTS, assignments, level, ASSIGNMENTS_BYTES_MAX)
}

/// Decodes a worker's assignments.
///
/// # Errors
/// As [`decode_command`].
pub fn decode_assignments(bytes: &[u8]) -> Result<Assignments, CodecError> {
    decode(Kind::ASSIGNMENTS, bytes, ASSIGNMENTS_BYTES_MAX)
}

/// Encodes a mesh update.
///
/// # Errors
/// When it is longer than [`ASSIGNMENTS_BYTES_MAX`].
pub fn encode_mesh(update: &mesh::Update, level: u32) -> Result<Vec<u8>, CodecError> {
    encode(Kind::MESH, update, level, ASSIGNMENTS_BYTES_MAX)
}

/// Decodes a mesh update.
///
/// # Errors
/// As [`decode_command`].
pub fn decode_mesh(bytes: &[u8]) -> Result<mesh::Update, CodecError> {
    decode(Kind::MESH, bytes, ASSIGNMENTS_BYTES_MAX)
}

/// Encodes a worker's report.
///
/// # Errors
/// When it is longer than [`REPORT_BYTES_MAX`].
pub fn encode_report(report: &Report, level: u32) -> Result<Vec<u8>, CodecError> {
    encode(Kind::REPORT, report, level, REPORT_BYTES_MAX)
}

/// Decodes a worker's report.
///
/// # Errors
/// As [`decode_command`].
pub fn decode_report(bytes: &[u8]) -> Result<Report, CodecError> {
    decode(Kind::REPORT, bytes, REPORT_BYTES_MAX)
}

/// Encodes this node's description and the highest feature level that this release supports.
///
/// # Errors
/// When it is longer than [`DESCRIPTION_BYTES_MAX`].
pub fn encode_description(
    description: &NodeDescription,
    level: u32,
) -> Result<Vec<u8>, CodecError> {
    encode_description_with_level(description, FEATURE_LEVEL, level)
}

fn encode_description_with_level(
    description: &NodeDescription,
    supported: u32,
    level: u32,
) -> Result<Vec<u8>, CodecError> {
    let message = (description, supported);
    frame(Kind::DESCRIPTION, DESCRIPTION_VERSION, &message, level, DESCRIPTION_BYTES_MAX)
}

/// Decodes a node's description and the highest feature level that it supports.
///
/// # Errors
/// As [`decode_command`].
pub fn decode_description(bytes: &[u8]) -> Result<(NodeDescription, u32), CodecError> {
    let frame = parse_frame(bytes, DESCRIPTION_BYTES_MAX)?;
    frame.decode(Kind::DESCRIPTION, DESCRIPTION_VERSION).map_err(CodecError::Wire)
}

#[cfg(test)]
mod tests {

    use expect_test::expect_file;
    use skep_base::hex;
    use skep_base::id::NodeId;
    use skep_model::fixture as sample;
    use skep_model::service::ServiceSpec;

    use super::*;
    use crate::fixture;

    #[test]
    fn description_encoding_is_frozen() {
        let description = sample::node().description;
        let bytes = encode_description_with_level(&description, 7, 1).unwrap();
        let text = hex::encode(&bytes);
        expect_file!["../../../tests/data/wire/description-3.hex"].assert_eq(&format!("{text}\n"));
        assert_eq!(decode_description(&bytes).unwrap(), (description, 7));
    }

    #[test]
    fn invalid_spec_is_rejected_on_decode() {
        #[derive(Serialize)]
        enum Unchecked {
            CreateService { spec: ServiceSpec },
        }
        let mut spec = fixture::spec("a", "b", 2);
        let bytes = |spec: &ServiceSpec| {
            let command = Unchecked::CreateService { spec: spec.clone() };
            encode(Kind::COMMAND, &(RequestId::new(4), command), 1, COMMAND_BYTES_MAX).unwrap()
        };
        assert!(decode_command(&bytes(&spec)).is_ok());
        spec.task.container.image = "not an image".to_owned();
        assert!(decode_command(&bytes(&spec)).is_err());
    }

    #[test]
    fn truncated_padded_or_wrong_kind_messages_are_rejected() {
        let command = Command::Transfer { to: Some(NodeId::new(1)) };
        let bytes =
            encode_command(&ForwardedCommand { request: RequestId::new(4), command }, 1).unwrap();
        for end in 0..bytes.len() {
            assert!(decode_command(&bytes[..end]).is_err(), "{end}");
        }
        assert!(decode_response(&bytes).is_err());
        assert!(decode_command(&[bytes.as_slice(), &[0]].concat()).is_err());
    }
}
