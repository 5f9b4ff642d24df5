//! The fuzz target of gossip. It feeds each layer directly, since no mutation passes the encryption.

use std::collections::BTreeMap;
use std::hint::black_box;
use std::net::SocketAddr;

use chitchat::ChitchatId;
use skep_base::time::Time;

use super::filter::MessageFilter;
use super::fragments::Reassembler;
use super::session::SessionLayer;
use super::{AdmittedNodes, Counters, Key, Keys, Salt, compact, wire};

/// Treats the bytes as a datagram, as a series of fragments, and as a decrypted message.
pub fn gossip(bytes: &[u8]) {
    let (from, salt) = (SocketAddr::from(([10, 0, 0, 1], 7946)), Salt([1; 12]));
    let keys = Keys { primary: Key::new([2; 32]), secondary: None };
    let mut session = SessionLayer::new("swarm", keys, salt);
    let (message, _replies) =
        session.receive(Time(1), from, &mut bytes.to_vec(), &Counters::default());
    assert_eq!(message, None, "an unauthenticated message was accepted");

    let mut reassembler = Reassembler::default();
    for piece in bytes.split(|byte| *byte == 0xfe) {
        let Some((counter, payload)) = piece.split_first() else { continue };
        black_box(reassembler.add_fragment(Time(1), salt, u64::from(*counter), payload));
    }

    let local_id = ChitchatId::new("me", 5, from);
    let Some(decoded) = compact::read(bytes, "swarm", [&local_id].into_iter()) else { return };
    let (nodes, states) = (&AdmittedNodes::All, &BTreeMap::new());
    let message =
        MessageFilter { local_id: &local_id, nodes, states }.apply(decoded.message).message;
    assert_eq!(wire::read(&wire::write(&message)), Some(message), "chitchat gets another message");
}
