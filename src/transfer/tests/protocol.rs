//! Freezes the encoding, and gives the receiver streams that violate the protocol.

use std::fs::File;
use std::io;
use std::os::unix::ffi::OsStrExt;

use skep_base::hex;
use skep_base::id::NodeId;
use skep_base::time::{Span, Wall};
use skep_model::data_name::DataName;
use skep_model::restore_point::{Point, Reason};
use skep_model::standby::{FailureKind, Method, NodeAction, NodeRequest, Round, Size, Summary};

use super::Trees;
use crate::content::{block_hashes, chunk_hash};
use crate::metadata::Metadata;
use crate::protocol::FileKind;
use crate::replica::{Member, State};
use crate::rounds::exchange::{Begin, Commit, RoundMessage};
use crate::rounds::{Change, Tree};
use crate::{Channel, Message, Offer, Operation, Request, Usage, write_frame};

#[test]
fn every_kind_of_failure_survives_the_encoding() {
    use FailureKind::*;
    let kinds = [
        Other,
        OutOfSpace,
        ContentMismatch,
        Cancelled,
        OlderSource,
        Destination,
        LostCopy,
        History,
    ];
    for kind in kinds {
        let message = Message::Failed { text: "f".into(), kind };
        let encoded = postcard::to_vec(&message).unwrap();
        assert_eq!(postcard::from_bytes::<Message>(&encoded).unwrap(), message);
    }
}

#[test]
fn invalid_streams_are_refused_and_stay_inside_the_tree() {
    let trees = Trees::new("invalid");
    let metadata = Metadata::read(&File::open(&trees.source).unwrap()).unwrap();
    let entry = |name: &[u8], kind| Message::Entry {
        name: name.to_vec(),
        kind,
        metadata: metadata.clone(),
        link: None,
    };
    let file = |name: &[u8], size| entry(name, FileKind::Regular { size });
    let target = trees.outside.as_os_str().as_bytes().to_vec();
    let link = entry(b"link", FileKind::Symlink { target });
    let chunk = |length| Message::Chunk { length, hash: [0; 32] };
    let flood = [vec![file(b"f", 1_000)], vec![chunk(1); 200]].concat();
    let name = "an invalid or repeated file name";
    let cases = [
        (vec![file(b"../outside/a", 0)], name),
        (vec![entry(b"..", FileKind::Directory)], name),
        (vec![file(b"", 0)], name),
        (vec![file(&[b'x'; 256], 0)], name),
        (vec![link.clone(), file(b"link/a", 0)], name),
        (vec![link, entry(b"link", FileKind::Directory)], name),
        (vec![file(b"b", 0), file(b"a", 0)], name),
        (vec![Message::Leave, file(b"a", 0)], "a file outside the volume"),
        (vec![Message::Leave, Message::Leave], "outside the volume"),
        (vec![Message::HardLink { name: b"h".to_vec(), link: (1, 2) }], "cannot link \"/h\""),
        (vec![file(b"f", 10), chunk(11)], "content outside a file"),
        (vec![file(b"f", 10), Message::Hole { length: u64::MAX }], "content outside a file"),
        (vec![file(b"f", 10), chunk(u32::MAX)], "too much data"),
        (flood, "too much data"),
        (vec![file(b"f", u64::MAX)], "cannot write \"/f\""),
        (vec![file(b"f", 10), chunk(10), Message::Block { index: 1 }], "outside its chunk"),
        (vec![file(b"f", 10), Message::Leave], "an incomplete file"),
        (vec![file(b"f", 10), chunk(10), Message::ChunkEnd], "differs from the original"),
        (vec![file(b"f", 10), chunk(10), Message::Leave, Message::End], "unexpected message"),
        (vec![Message::End], "unexpected message"),
        (vec![Message::Busy("x".repeat(300_000))], "too long"),
    ];
    for (number, (messages, expected)) in cases.into_iter().enumerate() {
        let mut stream = Vec::new();
        for message in [entry(b"", FileKind::Directory)].iter().chain(&messages) {
            write_frame(&mut stream, message, &[]).unwrap();
        }
        // Only one case needs verification, which the links' metadata would not pass.
        let verify = expected.starts_with("differs");
        let result = trees.receive(verify, 0, &mut Channel::new(&mut &stream[..], &mut io::sink()));
        let error = result.unwrap_err().to_string();
        assert!(error.contains(expected), "case {number}: {error}");
        trees.assert_outside_is_untouched();
    }
}

/// The encoding of a sample message without the last fields, which the golden files predate. This
/// function checks those fields.
fn first_fields(message: &Message) -> Vec<u8> {
    let last_fields: &[u8] = match message {
        Message::Failed { .. } => b"other",
        Message::Offer(_) => &[1],
        Message::Standby(request) => match request.action {
            NodeAction::SendRound(_) | NodeAction::ReceiveRound(_) => &[1, 1, 1],
            _ => &[1, 1, 0],
        },
        Message::Member { .. } => &[9, 0, 0, 0, 0, 0, 0, 0],
        Message::Round(RoundMessage::Commit(_)) => &[2, 0],
        Message::Round(
            RoundMessage::Begin(_) | RoundMessage::Describe { .. } | RoundMessage::Stored { .. },
        ) => &[0],
        _ => &[],
    };
    let encoded = postcard::to_vec(message).unwrap();
    encoded.strip_suffix(last_fields).unwrap_or_else(|| panic!("{message:?}")).to_vec()
}

#[test]
fn the_messages_have_golden_bytes() {
    let request = |operation| Message::Request(Request { id: 300, volume: "db".into(), operation });
    let entry = |kind| Message::Entry {
        name: b"f".to_vec(),
        kind,
        metadata: Metadata::sample(),
        link: Some((1, 2)),
    };
    let usage = Usage { content_bytes: 1, disk_bytes: 2 };
    let labels = [("k".into(), "v".into())].into();
    let messages = [
        request(Operation::Send { is_final: true }),
        request(Operation::Receive { is_final: false }),
        request(Operation::Publish),
        request(Operation::RemoveSource),
        request(Operation::Abort),
        Message::Done,
        Message::Busy("b".into()),
        Message::Failed { text: "f".into(), kind: FailureKind::Other },
        Message::Offer(Offer {
            labels,
            created_us: 3,
            usage,
            freeze_token: Some(4),
            has_rounds: true,
        }),
        Message::Accept,
        Message::Progress(5),
        entry(FileKind::Directory),
        entry(FileKind::Regular { size: 6 }),
        entry(FileKind::Symlink { target: b"t".to_vec() }),
        entry(FileKind::Fifo),
        entry(FileKind::Socket),
        entry(FileKind::CharacterDevice { device: 7 }),
        entry(FileKind::BlockDevice { device: 8 }),
        Message::HardLink { name: b"h".to_vec(), link: (1, 2) },
        Message::Leave,
        Message::Hole { length: 9 },
        Message::Chunk { length: 20_000, hash: chunk_hash(&block_hashes(&vec![0; 20_000])) },
        Message::Same,
        Message::Differs(block_hashes(b"abc")),
        Message::Block { index: 1 },
        Message::ChunkEnd,
        Message::End,
    ];
    let lines = messages.map(|message| {
        let fields = first_fields(&message);
        let length = u32::try_from(fields.len()).unwrap();
        hex::encode(length.to_le_bytes()) + &hex::encode(&fields) + "\n"
    });
    expect_test::expect_file!["../../../tests/data/wire/volume-transfer-messages.hex"]
        .assert_eq(&lines.concat());
}

#[test]
fn rounds_and_standby_copies_have_golden_bytes() {
    let (holder, data, path) =
        (NodeId::new(1), vec!["db".into()], Tree::key(&"db".into()).into_bytes());
    let summary = Summary {
        source_clock: 1,
        captured_after: Span(2),
        pause: Span(3),
        sent_bytes: 4,
        size: Size { files: 5, bytes: 6 },
        has_links: true,
        was_quiet: false,
        ..Summary::default()
    };
    let stamp = skep_model::volume_copy::Stamp { id: 2, generation: 3 };
    let member = Member { labels: [("k".into(), "v".into())].into(), created_us: 1, stamp };
    let steps = [
        RoundMessage::Begin(Begin { token: 1, next_token: 2, seed: 3, counts: None }),
        RoundMessage::Describe { source_clock: 1, listed_clock: 0 },
        RoundMessage::Blocks(vec![(1, [2; 8])]),
        RoundMessage::Entry { name: b"f".to_vec(), header: 1 },
        RoundMessage::Commit(Commit { summary, method: Method::Hint, origin: None }),
        RoundMessage::Suspend,
        RoundMessage::Stored { source_clock: 1, daily_bytes: None, point: None },
    ];
    let changes = [
        Change::Put { path: path.clone(), kind: FileKind::Fifo, metadata: Metadata::sample() },
        Change::Block(1),
        Change::Zeros { start: 1, end: 2 },
        Change::Remove { path },
        Change::EndOfPass,
    ];
    let messages = [
        &standby_requests(holder, &data)[..],
        &[Message::Member { member: member.clone(), new_disk_bytes: 9 }],
        &steps.map(Message::Round),
        &changes.map(Message::Change),
    ]
    .concat();
    let point = |reason| Point {
        number: 1,
        time: Wall(2),
        ended: Wall(3),
        reason,
        data: data.clone(),
        segments: 4,
        bytes: 5,
    };
    let points = {
        use Reason::*;
        [Interval, Update, Restore, Replacement, Deletion, Repair].map(point).into()
    };
    let state = State {
        id: 1,
        name: "db".into(),
        node: Some(NodeId::new(2)),
        holder: Some(holder),
        members: [("db".into(), member)].into(),
        summary,
        points,
        promotion: Some(2),
        is_damaged: true,
    };
    let encoded = messages.iter().map(first_fields).chain([postcard::to_vec(&state).unwrap()]);
    let lines = encoded.map(|bytes| hex::encode(bytes) + "\n");
    expect_test::expect_file!["../../../tests/data/wire/standby-rounds.hex"]
        .assert_eq(&lines.collect::<String>());
}

#[test]
fn compact_undo_logs_and_methods_keep_their_encoding() {
    let messages = [
        Message::Change(Change::Part { block: 1, sector: 2 }),
        Message::Compressed,
        Message::Round(RoundMessage::CompressedBlock(3)),
    ];
    let encoded = postcard::to_vec(&(messages, Method::Hint, Method::SwitchedOff)).unwrap();
    assert_eq!(encoded, [20, 5, 1, 2, 23, 19, 7, 3, 2, 8]);
}

#[test]
fn the_messages_of_a_switchover_keep_their_encoding() {
    use NodeAction::*;
    let actions = [
        RequireComparison,
        AcceptDamage,
        PublishWithHistory,
        SendHistory,
        ReceiveHistory,
        ReuseFiles { written: 5 },
    ];
    assert_eq!(postcard::to_vec(&actions).unwrap(), [9, 10, 11, 12, 13, 14, 5]);
    let history = Message::History { state: Box::default(), publication_clock: 0 };
    assert_eq!(postcard::to_vec(&history).unwrap()[0], 21);
}

#[test]
fn the_messages_of_a_comparison_keep_their_encoding() {
    use crate::rounds::query::{Query, Response};
    let messages = [
        RoundMessage::Query(Query { path: b"a".to_vec(), blocks: 2..3 }),
        RoundMessage::Response(Response { header: 4, blocks: vec![(5, [6; 8])] }),
        RoundMessage::Comparing,
    ];
    let encoded = postcard::to_vec(&messages).unwrap();
    assert_eq!(encoded, [8, 1, b'a', 2, 3, 9, 4, 1, 5, 6, 6, 6, 6, 6, 6, 6, 6, 10]);
    let actions = [NodeAction::SendSlice(Span(7)), NodeAction::ReceiveSlice];
    assert_eq!(postcard::to_vec(&actions).unwrap(), [16, 7, 17]);
}

#[test]
fn the_requests_about_a_kept_history_keep_their_encoding() {
    use skep_model::standby_history::HistoryAction;
    let round = Round {
        holder: NodeId::new(1),
        started: Wall(2),
        reason: Reason::Restore,
        max_pause: Span(3),
        history_bytes: 4,
        has_slices: true,
    };
    let actions = [
        HistoryAction::Keep(Span(7)),
        HistoryAction::ReceiveRound(round),
        HistoryAction::Thin(round),
        HistoryAction::Send,
        HistoryAction::Receive,
        HistoryAction::Delete,
    ];
    let lines = actions.map(|action| {
        let bytes = postcard::to_vec(&NodeAction::History(action)).unwrap();
        hex::encode(&bytes) + "\n"
    });
    expect_test::expect_file!["../../../tests/data/wire/kept-history-requests-level-14.hex"]
        .assert_eq(&lines.concat());
}

fn standby_requests(holder: NodeId, data: &[DataName]) -> [Message; 9] {
    use NodeAction::*;
    let round = Round {
        holder,
        started: Wall(2),
        reason: Reason::Update,
        max_pause: Span(3),
        history_bytes: 4,
        has_slices: true,
    };
    let actions = [
        CheckDisk,
        SendRound(round),
        ReceiveRound(round),
        CheckCopy,
        Publish,
        SendRestore(1),
        ReceiveRestore,
        ApplyRestore,
        Discard,
    ];
    actions.map(|action| {
        Message::Standby(NodeRequest {
            id: 1,
            step: 2,
            name: "n".into(),
            data: data.to_vec(),
            last_change: 3,
            action,
        })
    })
}
