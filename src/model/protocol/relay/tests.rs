//! Golden bytes of the relay frames and of the relay route, and frames of later releases.

use skep_base::hex;

use super::*;
use crate::protocol::control::{Change, Message};
use crate::protocol::route::{OutboundOnlyPeer, OverlayKey, OverlayRoute, RelayRole, RelayRoute};

const GOLDEN: &str = include_str!("../../../../tests/data/wire/relay-level-6.txt");

fn frames() -> Vec<Frame> {
    let node = NodeId::new(0x0102);
    let mut frames = vec![Frame::Uplink, Frame::Accepted, Frame::Ping];
    for service in [Service::Tunnel, Service::Rpc] {
        frames.extend([Frame::Connect(node, service), Frame::DialBack([7; 16], service)]);
    }
    let reasons = [
        RelayRefusal::Unsupported,
        RelayRefusal::UnknownCaller,
        RelayRefusal::UnknownTarget,
        RelayRefusal::NoUplink,
        RelayRefusal::Unreachable,
        RelayRefusal::Full,
    ];
    frames.extend(reasons.map(Frame::Refused));
    frames
}

fn route_changes() -> [Message; 3] {
    let rpc_address = "192.168.1.7:2377".parse().unwrap();
    [RelayRole::Relay, RelayRole::Reachable, RelayRole::OutboundOnly { rpc_address }].map(|role| {
        let outbound_only = vec![
            OutboundOnlyPeer { node: NodeId::new(2), lan_address: None },
            OutboundOnlyPeer { node: NodeId::new(3), lan_address: Some([192, 168, 1, 8].into()) },
        ];
        let route = RelayRoute {
            role,
            relays: vec![NodeId::new(1)],
            outbound_only,
            metered: Default::default(),
        };
        Message::Change(Change {
            full: false,
            base: 1,
            version: 2,
            part: 0,
            parts: 1,
            set: Vec::new(),
            remove: Vec::new(),
            overlay_set: vec![OverlayRoute::Relay(route)],
            overlay_remove: vec![OverlayKey::Relay(())],
        })
    })
}

fn hex(bytes: &[u8]) -> String {
    hex::encode(bytes)
}

#[test]
fn encoding_matches_golden_bytes() {
    let mut encoded = vec![hex(&[REQUEST_PREFIX, DIAL_BACK_PREFIX])];
    for frame in frames() {
        assert_eq!(Frame::decode(frame.encode()), frame);
        encoded.push(hex(&frame.encode()));
    }
    for message in route_changes() {
        let bytes = message.encode().unwrap();
        assert_eq!(Message::decode(&bytes), Ok(message));
        encoded.push(hex(&bytes));
    }
    let golden: Vec<&str> = GOLDEN.lines().filter(|line| !line.starts_with('#')).collect();
    assert_eq!(encoded, golden, "released formats must not change; add a new frame");
}

#[test]
fn unknown_kinds_services_and_reasons_are_decoded() {
    let decode = |kind, code| {
        let mut bytes = [0; FRAME_BYTES];
        bytes[..2].copy_from_slice(&[kind, code]);
        Frame::decode(bytes)
    };
    assert_eq!([decode(99, 1), decode(CONNECT, 3), decode(DIAL_BACK, 0)], [Frame::Unknown; 3]);
    assert_eq!(decode(REFUSED, 99), Frame::Refused(RelayRefusal::Unsupported));
}
