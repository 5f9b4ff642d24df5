//! Tests a round trip to another member's gossip port.
//!
//! The test is the first half of a handshake, sent from a temporary socket with a salt of its own.
//! It changes no state in the member, and only a holder of the cluster's key can respond.

use std::io;
use std::net::SocketAddr;

use skep_base::time::Time;
use skep_os::entropy;

use super::session::SessionLayer;
use super::{Counters, Keys, Salt};
use crate::net::reachability;

/// Sends a Hello and waits for the Welcome.
pub async fn ping(cluster: &str, keys: Keys, to: SocketAddr) -> io::Result<()> {
    let mut session = Box::new(SessionLayer::new(cluster, keys, Salt(entropy::bytes()?)));
    let (_, hello) = session.send(Time(0), to, &[]).pop().ok_or(io::ErrorKind::InvalidInput)?;
    let counters = Counters::default();
    reachability::exchange(to, &hello, |datagram| {
        session.receive(Time(0), to, datagram, &counters);
        session.is_established(to).then_some(())
    })
    .await
}
