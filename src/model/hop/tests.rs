//! Tests of the tunnel protocol: golden bytes, arbitrary splits and malformed input.

use proptest::prelude::*;

use super::*;

const GOLDEN: &str = include_str!("../../../tests/data/wire/hop-v1.txt");

fn samples() -> Vec<Signal> {
    let task = TaskId::new(7);
    let through = Through::Port { port: 80, protocol: Protocol::Tcp };
    let on_network = Through::Network {
        network: NetworkId::new(5),
        address: [10, 0, 1, 3].into(),
        port: 53,
        protocol: Protocol::Udp,
    };
    let client = Some("[fd00::1]:4711".parse().unwrap());
    let mut all = vec![
        Signal::Open(Some(Open { task, to: through, client: None, asked: None })),
        Signal::Open(Some(Open {
            task: TaskId::new(u128::MAX),
            to: on_network,
            client,
            asked: client,
        })),
        Signal::OpenOk,
    ];
    all.extend((1..=6).map(|code| Signal::Refused(Reason::of(code))));
    all.extend([Signal::Fin, Signal::Reset, Signal::Ping]);
    all
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn decode(pieces: &[&[u8]]) -> Result<(Vec<u8>, Vec<Signal>), BadFrame> {
    let (mut decoder, mut data, mut signals) = (Decoder::default(), Vec::new(), VecDeque::new());
    for piece in pieces {
        decoder.take(piece, &mut data, &mut signals)?;
    }
    Ok((data, signals.into()))
}

#[test]
fn the_bytes_are_frozen() {
    let mut shown: Vec<String> = samples().iter().map(|signal| hex(&signal.encode())).collect();
    shown.push(hex(&[&data_head(3)[..], b"abc"].concat()));
    let golden: Vec<&str> = GOLDEN.lines().filter(|line| !line.starts_with('#')).collect();
    assert_eq!(shown, golden, "released formats must not change; add a new version");
}

#[test]
fn malformed_frames_are_rejected() {
    let bad = |bytes: &[u8]| decode(&[bytes]).unwrap_err();
    assert_eq!(bad(&[0, 0, 0]), BadFrame::Kind(0));
    assert_eq!(bad(&[8, 0, 0]), BadFrame::Kind(8));
    assert_eq!(bad(&[DATA, 0, 0]), BadFrame::Length { kind: DATA, bytes: 0 });
    assert_eq!(bad(&[FIN, 1, 0, 0]), BadFrame::Length { kind: FIN, bytes: 1 });
    assert_eq!(bad(&[OPEN, 0, 1]), BadFrame::Length { kind: OPEN, bytes: 256 });
    assert_eq!(bad(&[OPEN, 2, 0, VERSION, 0]), BadFrame::Body(OPEN));
    assert_eq!(bad(&[PING, 0, 0].repeat(SIGNALS_MAX + 1)), BadFrame::Flood);
    let newer = decode(&[&[OPEN, 3, 0, VERSION + 1, 0, 0], &[PING, 0, 0]]).unwrap();
    assert_eq!(newer.1, [Signal::Open(None), Signal::Ping]);
}

proptest! {
    #[test]
    fn frames_decode_across_arbitrary_splits(
        order in prop::collection::vec((0usize..13, 1usize..40), 0..20),
        cuts in prop::collection::vec(1usize..30, 1..200),
    ) {
        let (mut stream, mut data, mut signals) = (Vec::new(), Vec::new(), Vec::new());
        for (which, length) in order {
            if let Some(signal) = samples().get(which) {
                stream.extend(signal.encode());
                signals.push(*signal);
            } else {
                let bytes: Vec<u8> = (0u8..).take(length).collect();
                stream.extend(data_head(length));
                stream.extend(&bytes);
                data.extend(bytes);
            }
        }
        let (mut rest, mut pieces) = (&stream[..], Vec::new());
        for cut in cuts.iter().cycle() {
            let (piece, left) = rest.split_at((*cut).min(rest.len()));
            pieces.push(piece);
            rest = left;
            if rest.is_empty() {
                break;
            }
        }
        prop_assert_eq!(decode(&pieces), Ok((data, signals)));
    }

    #[test]
    fn arbitrary_bytes_do_not_panic(bytes in prop::collection::vec(any::<u8>(), 0..300)) {
        drop(decode(&[&bytes]));
    }
}
