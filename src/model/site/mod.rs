//! A site: machines that share a site file, and form a cluster without a command.
//!
//! [`file`] has the file's format, and this module the two messages. `skep_host::site` encrypts them,
//! and `skep_logic::site` describes the protocol.

pub mod file;

use serde::{Deserialize, Serialize};
use skep_base::id::{ClusterId, NodeId};

/// The size of every encoded message. Equal sizes keep an answer from amplifying its question, and
/// hide what it says.
pub const MESSAGE_BYTES: usize = 320;

/// A random number that identifies one run of a machine's daemon.
pub type Instance = u128;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Message {
    Question(Question),
    Answer(Answer),
}

/// Asks every machine of the site for its [`Standing`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Question {
    pub from: Instance,
    /// Random, and new in each round.
    pub challenge: u128,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Answer {
    pub from: Instance,
    /// That of the question.
    pub challenge: u128,
    /// The IPv4 address from which the question came.
    pub asker: [u8; 4],
    pub standing: Standing,
}

/// Whether a machine is in a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Standing {
    Fresh {
        /// The number in its site file.
        managers: u8,
        /// A machine with data from an earlier cluster does not count towards founding.
        has_data: bool,
    },
    Member(Member),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    pub cluster: ClusterId,
    pub node: NodeId,
    /// The machine leaves by itself if its cluster does not form.
    pub is_provisional: bool,
    /// The daemon is still looking for another machine with its node ID.
    pub is_starting: bool,
    /// Only from a manager of a cluster that keeps a number of managers.
    pub invitation: Option<Invitation>,
}

/// What a fresh machine needs for `join`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Invitation {
    /// The manager's `host:port`. The source of a datagram could be forged, so it is not used.
    pub address: String,
    /// The manager token.
    pub token: String,
    /// The number of managers, while the cluster is forming. The new node is then provisional.
    pub forming: Option<u8>,
}

// Omits the token, to keep it out of logs.
impl_debug!(Invitation { address, forming, .. });

impl Message {
    /// `None` if an address is too long.
    #[must_use]
    pub fn encode(&self) -> Option<[u8; MESSAGE_BYTES]> {
        let mut bytes = [0; MESSAGE_BYTES];
        postcard::to_slice(self, &mut bytes).ok()?;
        Some(bytes)
    }

    /// Ignores the padding, in which a later release may append fields.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        postcard::from_bytes(bytes).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::security::join_token::JOIN_TOKEN_CHARS;

    #[test]
    fn the_largest_answer_fits() {
        let invitation = Invitation {
            address: "[ffff:ffff:ffff:ffff:ffff:ffff:255.255.255.255]:65535".to_owned(),
            token: "x".repeat(JOIN_TOKEN_CHARS),
            forming: Some(u8::MAX),
        };
        let standing = Standing::Member(Member {
            cluster: ClusterId::new(u128::MAX),
            node: NodeId::new(u128::MAX),
            is_provisional: true,
            is_starting: true,
            invitation: Some(invitation),
        });
        let (from, challenge) = (u128::MAX, u128::MAX);
        let message = Message::Answer(Answer { from, challenge, asker: [255; 4], standing });
        assert_eq!(Message::decode(&message.encode().unwrap()), Some(message));
    }
}
