//! Tests of the shim protocol: golden bytes and malformed input.

use super::*;
use crate::hex;

fn state() -> State {
    let exit = Exit {
        code: 137,
        signal: 9,
        oom_killed: true,
        lease_expired: false,
        started_us: 0x0102_0304_0506_0708,
        finished_us: 0x1112_1314_1516_1718,
    };
    State {
        phase: Phase::Exited,
        record_saved: true,
        pid: 0xa1a2_a3a4,
        started_us: 0x0102_0304_0506_0708,
        exit,
        log_written: 77,
        log_dropped: 3,
        text: Text::new("why it failed"),
    }
}

#[test]
#[allow(clippy::disallowed_methods, reason = "the golden bytes are a file")]
fn golden_bytes_of_version_one() {
    let requests = [
        Request::Hello { version: 1 },
        Request::Start,
        Request::Signal { number: 15 },
        Request::Resize { rows: 24, cols: 80 },
        Request::Bye,
    ];
    let replies = [
        Reply::State(state()),
        Reply::Done { request: KIND_SIGNAL, errno: 3, text: Text::new("no such process") },
    ];
    let hex = |bytes: &[u8]| {
        let end = bytes.iter().rposition(|b| *b != 0).map_or(0, |n| n + 1);
        let digits = hex::encode(&bytes[..end]);
        format!("{digits} +{}", bytes.len() - end)
    };
    let mut out = String::new();
    for request in requests {
        let packet = request.encode();
        assert_eq!(Request::decode(packet.as_bytes()), Ok(request));
        out += &format!("{request:?}\n{}\n", hex(packet.as_bytes()));
    }
    for reply in replies {
        let packet = reply.encode();
        assert_eq!(Reply::decode(packet.as_bytes()), Ok(reply));
        out += &format!("{reply:?}\n{}\n", hex(packet.as_bytes()));
    }
    let exit = state().exit;
    for exit in [exit, Exit { oom_killed: false, lease_expired: true, ..exit }] {
        let record = exit.encode_record(0x1234_5678);
        assert_eq!(Exit::decode_record(&record, 0x1234_5678), Ok(exit));
        let packet = Reply::State(State { exit, ..state() }).encode();
        assert_eq!(Reply::decode(packet.as_bytes()), Ok(Reply::State(State { exit, ..state() })));
        out += &format!("{exit:?}\n{}\n", hex(&record));
    }
    for until in [0x0102_0304_0506_0708, LEASE_ENDLESS] {
        assert_eq!(decode_lease(&encode_lease(until)), Some(until));
        out += &format!("lease until {until}\n{}\n", hex(&encode_lease(until)));
    }
    expect_test::expect_file!["../../../tests/data/wire/shim-v1.txt"].assert_eq(&out);
}

#[test]
fn corrupt_and_truncated_records_are_detected() {
    let good = state().exit.encode_record(7);
    assert_eq!(Exit::decode_record(&good, 7), Ok(state().exit));
    assert_eq!(Exit::decode_record(&good, 8), Err(DecodeError::OtherTask));
    for offset in 0..RECORD_BYTES {
        let mut bad = good;
        bad[offset] ^= 1;
        assert!(Exit::decode_record(&bad, 7).is_err(), "byte {offset}");
        assert_eq!(Exit::decode_record(&good[..offset], 7), Err(DecodeError::Record));
    }
}

#[test]
fn malformed_packets_are_rejected() {
    let good = Reply::State(state()).encode();
    for len in 0..good.as_bytes().len() {
        assert!(Reply::decode(&good.as_bytes()[..len]).is_err());
        assert!(Request::decode(&good.as_bytes()[..len]).is_err());
    }
    let mut long = good.clone();
    long.bytes[HEAD_BYTES + 56..HEAD_BYTES + 58].copy_from_slice(&u16::MAX.to_le_bytes());
    assert_eq!(Reply::decode(long.as_bytes()), Err(DecodeError::Packet));
    let mut newer = good;
    newer.bytes[2] = 2;
    assert_eq!(Reply::decode(newer.as_bytes()), Err(DecodeError::Version(2)));
}

#[test]
fn text_is_truncated_at_a_char_boundary() {
    let long = "é".repeat(TEXT_BYTES_MAX);
    let text = Text::new(&long);
    assert_eq!(text.as_str().len(), TEXT_BYTES_MAX);
    assert_eq!(Text::new(&format!("x{long}")).as_str().len(), TEXT_BYTES_MAX - 1);
}

#[test]
fn torn_lease_write_decodes_as_none() {
    let (old, new) = (encode_lease(1), encode_lease(0x0102_0304_0506_0708));
    for offset in 1..LEASE_BYTES {
        let mut torn = old;
        torn[..offset].copy_from_slice(&new[..offset]);
        assert_eq!(decode_lease(&torn), None, "{offset}");
    }
    assert_eq!(decode_lease(&[0; LEASE_BYTES]), None, "never written");
}
