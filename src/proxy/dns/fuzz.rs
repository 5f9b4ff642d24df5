//! The fuzz target of the resolver's message parser.

use std::hint::black_box;
use std::net::Ipv4Addr;

use super::message::{self, Answer, Parsed, forwarded};

/// Treats the bytes as a task's query, and as an upstream server's response.
pub fn dns(packet: &[u8]) {
    if let Parsed::Query(query) = message::parse(packet) {
        black_box(message::parse_reverse_name(&query.name));
        let addresses = Answer::Addresses(vec![Ipv4Addr::LOCALHOST; 40]);
        for answer in [addresses, Answer::Pointer("web.back".to_owned()), Answer::NoData] {
            let response = query.response(&answer, 5, query.udp_size_max());
            assert!(response.len() <= query.udp_size_max());
            assert!(forwarded::is_response_to(&response, query.id, &packet[2..]));
        }
    }
    black_box((
        forwarded::rcode(packet),
        forwarded::has_answer(packet),
        forwarded::is_truncated(packet),
    ));
    black_box(forwarded::is_response_to(packet, 1, packet.get(2..).unwrap_or_default()));
    if forwarded::min_ttl(packet).is_some() {
        forwarded::reduce_ttls(&mut packet.to_vec(), 7);
    }
}
