//! Checks the frames against those of skep 0.10.0. The next release deletes this file.
//!
//! Each frame of 0.10.0 is written as two parts. The first is its message, as in the golden files
//! `volume-transfer-messages.hex` and `standby-rounds.hex`. The second is what it appends.

use skep_base::hex;
use skep_base::id::NodeId;
use skep_base::time::{Span, Wall};
use skep_model::problem::Problem;
use skep_model::restore_point::Reason;
use skep_model::standby::{FailureKind, Method, NodeAction, NodeRequest, Round, Size, Summary};
use skep_model::volume_copy::Stamp;

use crate::replica::{Member, State};
use crate::rounds::counters::{Counts, Origin};
use crate::rounds::exchange::{Begin, Commit, RoundMessage};
use crate::{FrameReader, Message, Offer, Operation, PassError, Request, Usage, write_frame};

const REQUEST: &str = "00ac020264620001";
const FAILED: &str = "030166";
const OFFER: &str = "0401016b01760301020104";
const ACCEPT: &str = "05";
const CHECK_DISK: &str = "110102016e010264620003";
const SEND_ROUND: &str = "110102016e0102646201010201030403";
const MEMBER: &str = "1201016b0176010203";
const BEGIN: &str = "1300010203";
const COMMIT: &str = "13040102030405060100";
const SUSPEND: &str = "1305";
const STORED: &str = "130601";

fn frame(message: &str, appended: &str) -> Vec<u8> {
    let digits = format!("{message}{appended}");
    let byte = |at| u8::from_str_radix(&digits[at..at + 2], 16).unwrap();
    let length = u32::try_from(digits.len() / 2).unwrap();
    length.to_le_bytes().into_iter().chain((0..digits.len()).step_by(2).map(byte)).collect()
}

fn read(mut frame: &[u8]) -> Result<Message, PassError> {
    let mut reader = FrameReader::new(&mut frame);
    let message = reader.read()?;
    assert_eq!(reader.data(), [0_u8; 0], "a relay would repeat these bytes of {message:?}");
    Ok(message)
}

fn written(message: &Message) -> Vec<u8> {
    let mut frame = Vec::new();
    write_frame(&mut frame, message, &[]).unwrap();
    frame
}

fn offer(has_rounds: bool) -> Message {
    Message::Offer(Offer {
        labels: [("k".into(), "v".into())].into(),
        created_us: 3,
        usage: Usage { content_bytes: 1, disk_bytes: 2 },
        freeze_token: Some(4),
        has_rounds,
    })
}

fn standby(action: NodeAction) -> Message {
    let data = vec!["db".into()];
    Message::Standby(NodeRequest { id: 1, step: 2, name: "n".into(), data, action, last_change: 3 })
}

fn send_round(has_slices: bool) -> Message {
    standby(NodeAction::SendRound(Round {
        holder: NodeId::new(1),
        started: Wall(2),
        reason: Reason::Update,
        max_pause: Span(3),
        history_bytes: 4,
        has_slices,
    }))
}

fn member(new_disk_bytes: u64) -> Message {
    let labels = [("k".into(), "v".into())].into();
    let member = Member { labels, created_us: 1, stamp: Stamp { id: 2, generation: 3 } };
    Message::Member { member, new_disk_bytes }
}

fn begin(counts: Option<Counts>) -> Message {
    Message::Round(RoundMessage::Begin(Begin { token: 1, next_token: 2, seed: 3, counts }))
}

fn describe(source_clock: u64, listed_clock: u64) -> Message {
    Message::Round(RoundMessage::Describe { source_clock, listed_clock })
}

fn commit(origin: Option<Origin>) -> Message {
    let summary = Summary {
        source_clock: 1,
        captured_after: Span(2),
        pause: Span(3),
        sent_bytes: 4,
        size: Size { files: 5, bytes: 6 },
        has_links: true,
        ..Summary::default()
    };
    Message::Round(RoundMessage::Commit(Commit { summary, method: Method::Hint, origin }))
}

fn stored(daily_bytes: Option<u64>) -> Message {
    Message::Round(RoundMessage::Stored { source_clock: 1, daily_bytes, point: None })
}

#[test]
fn most_frames_are_identical_in_both_directions() {
    let counts = Counts::from([(b"a".to_vec(), 300)]);
    let operation = Operation::Send { is_final: true };
    let failed = Message::Failed { text: "f".into(), kind: FailureKind::OutOfSpace };
    let history = format!("15{}", hex::encode(postcard::to_vec(&State::default()).unwrap()));
    let cases = [
        (Message::Request(Request { id: 300, volume: "db".into(), operation }), REQUEST, "01"),
        (failed, FAILED, "6f75742d6f662d7370616365"),
        (offer(true), OFFER, "01"),
        (Message::Accept, ACCEPT, "01"),
        (send_round(true), SEND_ROUND, "010101"),
        (member(300), MEMBER, "2c01000000000000"),
        (begin(None), BEGIN, "00"),
        (begin(Some(counts.clone())), BEGIN, "01010161ac02"),
        (describe(0, 300), "130100", "ac02"),
        (commit(None), COMMIT, "0200"),
        (commit(Some(Origin { counts, is_last: true })), COMMIT, "0201010161ac0201"),
        (stored(None), STORED, "00"),
        (stored(Some(300)), STORED, "01ac02"),
        (Message::History { state: Box::default(), publication_clock: 300 }, &history, "ac02"),
    ];
    for (message, start, appended) in cases {
        assert_eq!(written(&message), frame(start, appended), "{message:?}");
        assert_eq!(read(&frame(start, appended)).unwrap(), message);
    }
}

#[test]
fn the_point_of_a_round_follows_the_fields_that_0_10_reads() {
    let point = Some((2, Wall(3)));
    let message =
        Message::Round(RoundMessage::Stored { source_clock: 1, daily_bytes: None, point });
    assert_eq!(written(&message), frame(STORED, "00010203"));
    assert_eq!(read(&frame(STORED, "00010203")).unwrap(), message);
}

/// Each case has what 0.10.0 appends, and then what this release appends. Its comment says why
/// 0.10.0 takes both for the same.
#[test]
fn the_other_frames_differ_only_in_bytes_without_an_effect() {
    let cases = [
        // Only `01` selects rounds.
        (offer(false), OFFER, "", "00"),
        // Only a source that has offered rounds reads the marker.
        (Message::Accept, ACCEPT, "", "01"),
        // Only the requests for a round read the flags.
        (standby(NodeAction::CheckDisk), CHECK_DISK, "01", "010100"),
        // The prefix `0101` selects compression, and only `010101` selects slices.
        (send_round(false), SEND_ROUND, "0101", "010100"),
        // A member of no size always fits on the disk.
        (member(0), MEMBER, "", "0000000000000000"),
        // A slice does not read the counters.
        (begin(None), BEGIN, "", "00"),
        // A missing clock is 0.
        (describe(1, 0), "130101", "", "00"),
        // Nothing reads the method and the origin of a suspended round.
        (Message::Round(RoundMessage::Suspend), SUSPEND, "0200", ""),
    ];
    for (message, start, theirs, ours) in cases {
        assert_eq!(written(&message), frame(start, ours), "{message:?}");
        assert_eq!(read(&frame(start, theirs)).unwrap(), message);
        assert_eq!(read(&frame(start, ours)).unwrap(), message);
    }
}

#[test]
fn a_missing_or_malformed_field_is_an_error() {
    let cases = [
        (FAILED, ""),
        (FAILED, "6f7574"),
        (FAILED, "756e6b6e6f776e"),
        (OFFER, "02"),
        (SEND_ROUND, ""),
        (SEND_ROUND, "010102"),
        (MEMBER, "2c01"),
        (BEGIN, "01010161"),
        ("130100", "ac"),
        (COMMIT, ""),
        (COMMIT, "02"),
        (COMMIT, "7f00"),
        (STORED, ""),
        (STORED, "01"),
    ];
    for (start, appended) in cases {
        let error = read(&frame(start, appended)).unwrap_err().to_string();
        assert!(error.contains("an invalid message"), "{start} {appended}: {error}");
    }
}

#[test]
fn only_a_problem_or_nothing_may_follow_a_failure() {
    let problem_after = |next: &[u8]| {
        let frames = [&frame(FAILED, "6f74686572"), next].concat();
        let mut input = frames.as_slice();
        let mut reader = FrameReader::new(&mut input);
        reader.read().unwrap();
        reader.read_problem("f").map_err(|error| error.to_string())
    };
    assert_eq!(problem_after(&[]), Ok(Problem::new("f")));
    assert_eq!(problem_after(&frame("180166000001026462", "")), Ok(Problem::new("f").about("db")));
    let error = problem_after(&written(&Message::Done)).unwrap_err();
    assert_eq!(error, "the other node sent a failure without its problem");
}
