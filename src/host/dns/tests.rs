//! Tests lookups against scripted name servers on loopback.

use std::io::{Read, Write};
use std::net::{Ipv6Addr, SocketAddr, TcpListener, UdpSocket};
use std::thread;
use std::time::Duration;

use super::config::Config;
use super::unicast;

/// What a server does with a query for `hub.lan`. It denies all other names.
#[derive(Clone, Copy, Debug)]
enum Action {
    /// Responds with a CNAME and an address that ends in the server's position.
    Answer,
    /// Answers after this many milliseconds.
    Delay(u64),
    /// Responds with these flags and no records.
    Flags(u16),
    /// Answers only over TCP.
    Truncate,
    /// Sends denials with another ID and another question, and then answers.
    Mismatch,
    /// Responds with SERVFAIL once, and then answers.
    FailOnce,
    /// Drops the queries for all names.
    Ignore,
}
use Action::{Answer, Delay, FailOnce, Flags, Ignore, Mismatch, Truncate};

const NXDOMAIN: Action = Flags(0x8183);
const SERVFAIL: Action = Flags(0x8182);
const NO_DATA: Action = Flags(0x8180);
const REFERRAL: Action = Flags(0x8100);

fn is_ipv6(query: &[u8]) -> bool {
    query.ends_with(b"\0\x1c\0\x01")
}

fn with_flags(query: &[u8], flags: u16) -> Vec<u8> {
    [&query[..2], &flags.to_be_bytes(), &query[4..]].concat()
}

fn answer(query: &[u8], position: u8) -> Vec<u8> {
    let mut packet = with_flags(query, 0x8180);
    (packet[7], packet[11]) = (2, 1);
    packet.extend(b"\xc0\x0c\0\x05\0\x01\0\0\0\x0a\0\x05\x03cdn\0\x03cdn\0");
    if is_ipv6(query) {
        packet.extend(b"\0\x1c\0\x01\0\0\0\x0a\0\x10");
        packet.extend(Ipv6Addr::from_bits(position.into()).octets());
    } else {
        packet.extend(b"\0\x01\0\x01\0\0\0\x0a\0\x04\x7f\0\0");
        packet.push(position);
    }
    // The address of a name server, in the additional section.
    packet.extend(b"\x02ns\0\0\x01\0\x01\0\0\0\x0a\0\x04\x7f\0\0\x35");
    packet
}

/// Starts a server with one action for A queries and one for AAAA queries.
fn serve(mut actions: [Action; 2], position: u8) -> SocketAddr {
    let bind = |_| {
        let tcp = TcpListener::bind("127.0.0.1:0").unwrap();
        Some((UdpSocket::bind(tcp.local_addr().unwrap()).ok()?, tcp))
    };
    let (udp, tcp) = (0..100).find_map(bind).expect("a port that is free for UDP and TCP");
    let (address, mut buffer) = (udp.local_addr().unwrap(), [0; 512]);
    thread::spawn(move || {
        while let Ok((length, client)) = udp.recv_from(&mut buffer) {
            let query = &buffer[..length];
            assert_eq!(query[2], 1, "the query asks for recursion");
            let send = |packet: Vec<u8>| assert!(udp.send_to(&packet, client).is_ok());
            let action = &mut actions[usize::from(is_ipv6(query))];
            match *action {
                Ignore => {}
                _ if !query[12..].starts_with(b"\x03hub\x03lan\0") => {
                    send(with_flags(query, 0x8183))
                }
                Flags(flags) => send(with_flags(query, flags)),
                Answer => send(answer(query, position)),
                Delay(millis) => {
                    thread::sleep(Duration::from_millis(millis));
                    send(answer(query, position));
                }
                FailOnce => {
                    send(with_flags(query, 0x8182));
                    *action = Answer;
                }
                Mismatch => {
                    for at in [0, 13] {
                        let mut denial = with_flags(query, 0x8183);
                        denial[at] ^= 1;
                        send(denial);
                    }
                    send(answer(query, position));
                }
                Truncate => {
                    send(with_flags(&answer(query, position)[..length + 5], 0x8380));
                    let (mut stream, mut framed) = (tcp.accept().unwrap().0, vec![0; length + 2]);
                    stream.read_exact(&mut framed).unwrap();
                    let packet = answer(&framed[2..], position);
                    stream.write_all(&u16::try_from(packet.len()).unwrap().to_be_bytes()).unwrap();
                    stream.write_all(&packet).unwrap();
                }
            }
        }
    });
    address
}

fn lookup(servers: &[[Action; 2]], settings: &str, timeout: Duration) -> String {
    let servers = servers.iter().zip(1..).map(|(actions, at)| serve(*actions, at)).collect();
    let config = Config { servers, ..Config::parse(settings, "pi") };
    match unicast::lookup(&config, "hub", timeout) {
        Ok(found) => format!("{found:?}"),
        Err(error) => error.to_string(),
    }
}

/// Runs the cases concurrently, because some wait for a server's head start.
fn check(settings: &str, cases: &[(&[[Action; 2]], &str)]) {
    thread::scope(|scope| {
        for (servers, expected) in cases {
            scope.spawn(move || {
                let result = lookup(servers, settings, Duration::from_secs(20));
                assert!(result.contains(expected), "{servers:?}: {result}");
            });
        }
    });
}

#[test]
fn servers_are_asked_in_order() {
    let knows = [Answer, NO_DATA];
    check(
        "search lan\noptions timeout:30",
        &[
            (&[[Delay(50), NO_DATA], [NXDOMAIN; 2]], "[127.0.0.1]"),
            (&[[Delay(1_200), NO_DATA], [NXDOMAIN; 2]], "[127.0.0.1]"),
            (&[[Delay(50), NO_DATA], knows], "[127.0.0.1]"),
            (&[[NXDOMAIN; 2], knows], "not in /etc/hosts or DNS"),
            (&[[Ignore; 2], knows], "[127.0.0.2]"),
            (&[[SERVFAIL; 2], [REFERRAL; 2], knows], "[127.0.0.3]"),
            (&[[FailOnce, NO_DATA]], "[127.0.0.1]"),
            (&[[SERVFAIL; 2], [Flags(0x8185); 2]], "(127.0.0.1: SERVFAIL, 127.0.0.1: REFUSED)"),
        ],
    );
}

#[test]
fn either_family_is_enough() {
    check(
        "search other lan",
        &[
            (&[[Delay(50), Answer]], "[127.0.0.1, ::1]"),
            (&[[Answer, NXDOMAIN]], "[127.0.0.1]"),
            (&[[Answer, SERVFAIL]], "[127.0.0.1]"),
            (&[[NXDOMAIN, Answer]], "[::1]"),
            (&[[SERVFAIL, Answer]], "[::1]"),
        ],
    );
    check("search lan", &[(&[[Answer, Ignore]], "[127.0.0.1]")]);
}

#[test]
fn truncated_and_mismatched_responses_are_not_used() {
    check(
        "search lan",
        &[(&[[Truncate, NO_DATA]], "[127.0.0.1]"), (&[[Mismatch, NO_DATA]], "[127.0.0.1]")],
    );
}

#[test]
fn a_lookup_ends_at_its_timeout() {
    let result = lookup(&[[Delay(3_000); 2]], "search lan", Duration::from_millis(50));
    assert!(result.contains("no name server answered (127.0.0.1: timed out)"), "{result}");
}

#[test]
fn a_silent_server_leaves_time_for_all_search_domains() {
    let servers = [[Ignore; 2], [Answer, NO_DATA]];
    assert_eq!(lookup(&servers, "search a b c d lan", Duration::from_secs(4)), "[127.0.0.2]");
}
