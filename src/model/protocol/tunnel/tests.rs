//! Tests of the tunnel protocol: golden bytes, arbitrary splits and malformed input.

use proptest::prelude::*;
use skep_base::hex;

use super::*;

const GOLDEN: &str = include_str!("../../../../tests/data/wire/hop-v1.txt");

fn samples() -> Vec<ControlFrame> {
    let task = TaskId::new(7);
    let published_port = StreamTarget::Port { port: 80, protocol: Protocol::Tcp };
    let on_network = StreamTarget::Network {
        network: NetworkId::new(5),
        address: [10, 0, 1, 3].into(),
        port: 53,
        protocol: Protocol::Udp,
    };
    let client = Some("[fd00::1]:4711".parse().unwrap());
    let mut all = vec![
        ControlFrame::Open(Some(Open {
            task,
            target: published_port,
            client: None,
            destination: None,
        })),
        ControlFrame::Open(Some(Open {
            task: TaskId::new(u128::MAX),
            target: on_network,
            client,
            destination: client,
        })),
        ControlFrame::OpenOk,
    ];
    all.extend((1..=6).map(|code| ControlFrame::Refused(RefusalReason::from_code(code))));
    all.extend([ControlFrame::Fin, ControlFrame::Reset, ControlFrame::Ping]);
    all
}

fn hex(bytes: &[u8]) -> String {
    hex::encode(bytes)
}

fn decode(chunks: &[&[u8]]) -> Result<(Vec<u8>, Vec<ControlFrame>), FrameError> {
    let (mut decoder, mut data, mut frames) = (Decoder::default(), Vec::new(), VecDeque::new());
    for chunk in chunks {
        decoder.decode(chunk, &mut data, &mut frames)?;
    }
    Ok((data, frames.into()))
}

#[test]
fn encoding_matches_golden_bytes() {
    let mut encoded: Vec<String> = samples().iter().map(|frame| hex(&frame.encode())).collect();
    encoded.push(hex(&[&data_header(3)[..], b"abc"].concat()));
    let golden: Vec<&str> = GOLDEN.lines().filter(|line| !line.starts_with('#')).collect();
    assert_eq!(encoded, golden, "released formats must not change; add a new version");
}

#[test]
fn malformed_frames_are_rejected() {
    let bad = |bytes: &[u8]| decode(&[bytes]).unwrap_err();
    assert_eq!(bad(&[0, 0, 0]), FrameError::Kind(0));
    assert_eq!(bad(&[8, 0, 0]), FrameError::Kind(8));
    assert_eq!(bad(&[DATA, 0, 0]), FrameError::Length { kind: DATA, bytes: 0 });
    assert_eq!(bad(&[FIN, 1, 0, 0]), FrameError::Length { kind: FIN, bytes: 1 });
    assert_eq!(bad(&[OPEN, 0, 1]), FrameError::Length { kind: OPEN, bytes: 256 });
    assert_eq!(bad(&[OPEN, 2, 0, VERSION, 0]), FrameError::Body(OPEN));
    assert_eq!(bad(&[PING, 0, 0].repeat(CONTROL_FRAMES_MAX + 1)), FrameError::Flood);
    let newer = decode(&[&[OPEN, 3, 0, VERSION + 1, 0, 0], &[PING, 0, 0]]).unwrap();
    assert_eq!(newer.1, [ControlFrame::Open(None), ControlFrame::Ping]);
}

proptest! {
    #[test]
    fn frames_decode_across_arbitrary_splits(
        order in prop::collection::vec((0usize..13, 1usize..40), 0..20),
        split_sizes in prop::collection::vec(1usize..30, 1..200),
    ) {
        let (mut stream, mut data, mut frames) = (Vec::new(), Vec::new(), Vec::new());
        for (which, length) in order {
            if let Some(frame) = samples().get(which) {
                stream.extend(frame.encode());
                frames.push(*frame);
            } else {
                let bytes: Vec<u8> = (0u8..).take(length).collect();
                stream.extend(data_header(length));
                stream.extend(&bytes);
                data.extend(bytes);
            }
        }
        let (mut rest, mut chunks) = (&stream[..], Vec::new());
        for size in split_sizes.iter().cycle() {
            let (chunk, tail) = rest.split_at((*size).min(rest.len()));
            chunks.push(chunk);
            rest = tail;
            if rest.is_empty() {
                break;
            }
        }
        prop_assert_eq!(decode(&chunks), Ok((data, frames)));
    }

    #[test]
    fn arbitrary_bytes_do_not_panic(bytes in prop::collection::vec(any::<u8>(), 0..300)) {
        drop(decode(&[&bytes]));
    }
}
