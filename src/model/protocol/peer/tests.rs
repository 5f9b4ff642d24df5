//! Tests of call authorization, and golden bytes for every frame.

use skep_base::encoding::wire;
use skep_base::encoding::wire::Kind;
use skep_base::encoding::wire::{Frame, WireError};
use skep_base::hex;
use skep_base::id::TaskId;

use super::message::kinds;
use super::*;

const NODE: NodeId = NodeId::new(7);

fn caller(role: Role) -> Caller {
    let identity = PeerIdentity { node: NODE, role, cluster: ClusterId::new(1), expires: Wall(5) };
    let certified = CertificateId { root: RootDigest([0; 32]), issued: Wall(1) };
    let (standing, removed, demoted) = (ExpiryStatus::Valid, false, false);
    Caller { identity, validity: standing, removed, demoted, certificate: certified }
}

/// Sample exec messages.
fn exec_messages() -> Vec<Message> {
    vec![
        Message::ExecRequest(ExecRequest {
            task: TaskId::new(7),
            argv: vec!["sh".into()],
            env: vec!["A=1".into()],
            user: "web".into(),
            workdir: "/srv".into(),
            privileged: false,
            tty: true,
            window: Some(WindowSize { rows: 24, cols: 300 }),
            stdin: true,
            detached: false,
        }),
        Message::Exec(ExecMessage::Started),
        Message::Exec(ExecMessage::Data(vec![1, 2])),
        Message::Exec(ExecMessage::Stderr(vec![3])),
        Message::Exec(ExecMessage::Ack),
        Message::Exec(ExecMessage::StdinClosed),
        Message::Exec(ExecMessage::Resize(WindowSize { rows: 1, cols: 2 })),
        Message::Exec(ExecMessage::Detach),
        Message::Exec(ExecMessage::Exited(137)),
        Message::Exec(ExecMessage::Failed(ExecFailure::NotRunning(TaskId::new(7)))),
        Message::Exec(ExecMessage::Failed(ExecFailure::Invalid("a".into()))),
        Message::Exec(ExecMessage::Failed(ExecFailure::Runtime("b".into()))),
        Message::Exec(ExecMessage::Failed(ExecFailure::Node("c".into()))),
        Message::Exec(ExecMessage::Keepalive),
    ]
}

/// One message of each kind, small.
fn messages() -> Vec<Message> {
    let manager = || ManagerAddress { node: NODE, address: "10.0.0.1:2377".into() };
    vec![
        Message::Hello(Hello { oldest: 1, newest: 300, call: 4 }),
        Message::Welcome(Welcome { version: 1 }),
        Message::Refused(Refusal::Version { oldest: 1, newest: 2 }),
        Message::Refused(Refusal::NoSuchCall),
        Message::Refused(Refusal::CertificateNeeded),
        Message::Refused(Refusal::ManagerNeeded),
        Message::Refused(Refusal::Removed),
        Message::Refused(Refusal::Expired),
        Message::Refused(Refusal::WrongSecret),
        Message::Refused(Refusal::NotLeader { leader: Some(manager()) }),
        Message::Refused(Refusal::Busy("no leader".into())),
        Message::Refused(Refusal::Other("text".into())),
        Message::Join(Join {
            secret: 300,
            csr: vec![1, 2],
            advertise: ":2377".into(),
            availability: Availability::Drain,
            description: vec![3],
        }),
        Message::Joined(Joined {
            certificate: vec![1],
            roots: vec![vec![2, 3]],
            managers: vec![manager()],
            gossip_keys: vec![[4; 32]],
        }),
        Message::Renew(vec![1, 2, 3]),
        Message::Renewed(Renewed { certificate: vec![1], roots: vec![vec![2]] }),
        Message::Raft(vec![1, 2, 3]),
        Message::Assign(vec![4]),
        Message::Report(vec![5]),
        Message::SessionUpdate(SessionUpdate::Managers(vec![manager()])),
        Message::SessionUpdate(SessionUpdate::Roots(vec![vec![6]])),
        Message::SessionUpdate(SessionUpdate::GossipKeys(vec![[7; 32], [8; 32]])),
        Message::SessionUpdate(SessionUpdate::Renew),
        Message::Ping(300),
        Message::Pong(301),
        Message::Forward(vec![9]),
        Message::Forwarded(vec![]),
        Message::Register(Registration {
            description: vec![3],
            advertise: ":2377".into(),
            restarted: false,
            fence: Default::default(),
            instance: 0,
        }),
        Message::Part(vec![10]),
        Message::Restarting,
        Message::SessionUpdate(SessionUpdate::States(vec![(NODE, NodeState::Down)])),
        Message::ShuttingDown,
        Message::LogsRequest(LogsRequest {
            tasks: vec![TaskId::new(7)],
            follow: true,
            tail: Some(300),
            since_ns: Some(-1),
            until_ns: None,
        }),
        Message::Logs(vec![TaskLine {
            task: TaskId::new(7),
            is_stderr: true,
            time_ns: 300,
            text: "a\n".into(),
        }]),
        Message::LogsEnd,
        Message::Mesh(vec![11]),
    ]
}

#[test]
fn frames_are_frozen_and_round_trip() {
    let mut text = String::new();
    for message in messages().into_iter().chain(exec_messages()) {
        let mut bytes = Vec::new();
        message.encode_into(1, &mut bytes).unwrap();
        let hex = hex::encode(&bytes);
        text += &format!("{hex}\n");
        let (frame, rest) = wire::split(&bytes, limit(message.kind())).unwrap();
        assert_eq!((Message::decode(&frame).unwrap(), rest.len()), (message, 0));
    }
    expect_test::expect_file!["../../../../tests/data/wire/peer-v1.hex"].assert_eq(&text);
}

#[test]
fn volume_names_have_golden_bytes() {
    let message = Message::VolumeNames(["data".into()].into());
    let mut bytes = Vec::new();
    message.encode_into(2, &mut bytes).unwrap();
    let hex = hex::encode(&bytes);
    expect_test::expect_file!["../../../../tests/data/wire/peer-volume-names-1.hex"]
        .assert_eq(&format!("{hex}\n"));
    let (frame, _rest) = wire::split(&bytes, limit(message.kind())).unwrap();
    assert_eq!(Message::decode(&frame), Ok(message));
}

#[test]
fn reachability_probes_have_golden_bytes() {
    let mut text = String::new();
    for message in [Message::DialBack(":2377".to_owned()), Message::DialBackResult(true)] {
        let mut bytes = Vec::new();
        message.encode_into(6, &mut bytes).unwrap();
        text += &(hex::encode(&bytes) + "\n");
        let (frame, _rest) = wire::split(&bytes, limit(message.kind())).unwrap();
        assert_eq!(Message::decode(&frame), Ok(message));
    }
    expect_test::expect_file!["../../../../tests/data/wire/reachability-level-6.txt"]
        .assert_eq(&text);
}

#[test]
fn the_messages_of_metered_workers_have_golden_bytes() {
    let interval = Message::PingInterval(skep_base::time::Span(300));
    for (message, expected) in [
        (interval, [144, 1, 1, 0, 2, 0, 0, 0, 172, 2]),
        (Message::Load("7".to_owned()), [145, 1, 1, 0, 2, 0, 0, 0, 1, b'7']),
    ] {
        let mut bytes = Vec::new();
        message.encode_into(13, &mut bytes).unwrap();
        assert_eq!(bytes, expected);
    }
}

#[test]
fn image_use_queries_have_golden_bytes() {
    use crate::image::collection::{ImageNames, ImageUses};
    let [id, root] = [1, 2].map(|byte| crate::image::digest::Digest([byte; 32]));
    let names = ImageNames { id, roots: [root].into(), tags: ["a:b".into()].into(), loaded: true };
    let uses = ImageUses { referenced: [id].into(), copied: [root].into() };
    let mut text = String::new();
    for message in [Message::ImageNames(vec![names]), Message::ImageUses(uses)] {
        let mut bytes = Vec::new();
        message.encode_into(4, &mut bytes).unwrap();
        text += &(hex::encode(&bytes) + "\n");
        let (frame, _) = wire::split(&bytes, limit(message.kind())).unwrap();
        assert_eq!(Message::decode(&frame).unwrap(), message);
    }
    expect_test::expect_file!["../../../../tests/data/wire/peer-image-uses-1.hex"].assert_eq(&text);
}

#[test]
fn image_checks_have_golden_bytes() {
    let mut text = String::new();
    for message in [Message::CheckImages(vec![TaskId::new(7)]), Message::ImagesStale(true)] {
        let mut bytes = Vec::new();
        message.encode_into(2, &mut bytes).unwrap();
        text += &(hex::encode(&bytes) + "\n");
        let (frame, _) = wire::split(&bytes, limit(message.kind())).unwrap();
        assert_eq!(Message::decode(&frame).unwrap(), message);
    }
    expect_test::expect_file!["../../../../tests/data/wire/peer-image-check-1.hex"]
        .assert_eq(&text);
}

#[test]
fn image_transfers_have_golden_bytes() {
    use crate::image::digest::Digest;
    use crate::image::inventory::{HeldImage, Inventory};
    let (digest, node, name) = (Digest([3; 32]), NodeId::new(7), || "app:1".to_owned());
    let platforms = vec![crate::fixture::node().description.platform];
    let held = HeldImage {
        digest,
        tags: vec![name()],
        platforms,
        bytes: 9,
        loaded: true,
        original: false,
        created: Some(5),
    };
    let source = Source { node, name: "pi2".to_owned(), address: "pi2:2377".to_owned() };
    let mut text = String::new();
    for message in [
        Message::ImageCommand(ImageCommand::List(Some(digest))),
        Message::ImageCommand(ImageCommand::Offer { reader: node, digest }),
        Message::ImageCommand(ImageCommand::Prefetch(name())),
        Message::Inventory(Inventory { images: vec![held], free_bytes: 300 }),
        Message::ImageRequest(ImageRequest::Resolve { name: name(), registry_failed: true }),
        Message::ImageRequest(ImageRequest::Fetch { name: name(), digest }),
        Message::ImageRequest(ImageRequest::Progress(4)),
        Message::ImageResponse(ImageResponse::Resolved(Some(digest))),
        Message::ImageResponse(ImageResponse::Waiting("pi2".to_owned())),
        Message::ImageResponse(ImageResponse::Admitted(Sources {
            nodes: vec![source],
            loaded: true,
        })),
        Message::ImageResponse(ImageResponse::Unavailable("no".to_owned())),
        Message::BlobRequest(BlobRequest { image: digest, blob: Digest([4; 32]), offset: 300 }),
    ] {
        let mut bytes = Vec::new();
        message.encode_into(4, &mut bytes).unwrap();
        text += &(hex::encode(&bytes) + "\n");
        let (frame, _) = wire::split(&bytes, limit(message.kind())).unwrap();
        assert_eq!(Message::decode(&frame).unwrap(), message);
    }
    expect_test::expect_file!["../../../../tests/data/wire/peer-image-transfer-1.hex"]
        .assert_eq(&text);
}

#[test]
fn the_messages_for_layer_patches_are_frozen_and_fit_their_frames() {
    use crate::image::digest::Digest;

    let request = |bases| {
        let (image, diff_id) = (Digest([1; 32]), Digest([2; 32]));
        let bases = vec![Digest([3; 32]); bases];
        Message::LayerRequest(LayerRequest { image, diff_id, bases, offset: u64::MAX })
    };
    let encode = |message: Message| {
        let mut bytes = Vec::new();
        message.encode_into(LAYER_PATCH_LEVEL, &mut bytes).unwrap();
        let (frame, _) = wire::split(&bytes, limit(message.kind())).unwrap();
        assert_eq!(Message::decode(&frame).unwrap(), message);
        hex::encode(&bytes) + "\n"
    };
    encode(request(BASES_MAX));
    let text = [request(1), Message::SessionUpdate(SessionUpdate::FeatureLevel(14))].map(encode);
    expect_test::expect_file!["../../../../tests/data/wire/peer-layer-patches-level-14.hex"]
        .assert_eq(&text.concat());
}

#[test]
fn the_restart_flag_reaches_only_peers_at_level_2() {
    let register = |restarted| {
        Message::Register(Registration {
            description: vec![3],
            advertise: ":2377".into(),
            restarted,
            fence: Default::default(),
            instance: 0,
        })
    };
    let mut text = String::new();
    for level in [1, 2] {
        let mut bytes = Vec::new();
        register(true).encode_into(level, &mut bytes).unwrap();
        let (frame, _) = wire::split(&bytes, limit(kinds::PEER_REGISTER)).unwrap();
        assert_eq!(Message::decode(&frame).unwrap(), register(level == 2));
        text += &(hex::encode(&bytes) + "\n");
    }
    expect_test::expect![[r#"
        0f010100080000000103053a32333737
        0f010101090000000103053a3233373701
    "#]]
    .assert_eq(&text);
}

#[test]
fn the_instance_reaches_only_peers_at_level_13() {
    let register = |instance| {
        let (description, advertise, fence) = (vec![3], String::new(), Default::default());
        Message::Register(Registration {
            description,
            advertise,
            restarted: false,
            fence,
            instance,
        })
    };
    let mut text = String::new();
    for (level, received) in [(12, 0), (13, 9)] {
        let mut bytes = Vec::new();
        register(9).encode_into(level, &mut bytes).unwrap();
        let (frame, _) = wire::split(&bytes, limit(kinds::PEER_REGISTER)).unwrap();
        assert_eq!(Message::decode(&frame).unwrap(), register(received));
        text += &(hex::encode(&bytes) + "\n");
    }
    expect_test::expect![[r#"
        0f01010003000000010300
        0f01010c080000000103000000000009
    "#]]
    .assert_eq(&text);
}

#[test]
fn kinds_are_unique_and_above_those_of_stored_data() {
    for (index, kind) in kinds::ALL.iter().enumerate() {
        assert!(kind.0 >= 256, "{kind:?} is in the range of stored data");
        assert!(!kinds::ALL[..index].contains(kind), "{kind:?} is declared twice");
    }
}

#[test]
fn oversized_or_unknown_frames_are_rejected() {
    let mut out = vec![7];
    let long = Message::Raft(vec![0; MEMBER_BYTES_MAX + 1]).encode_into(1, &mut out);
    assert!(matches!(long, Err(WireError::TooLong { .. })));
    let long = Message::Refused(Refusal::Other("x".repeat(5_000))).encode_into(1, &mut out);
    assert!(matches!(long, Err(WireError::TooLong { .. })));
    assert_eq!(out, [7]);
    assert!(Message::Raft(vec![0; MEMBER_BYTES_MAX]).encode_into(1, &mut out).is_ok());
    for (kind, version) in [(Kind::ENTRY, 1), (Kind(999), 1), (kinds::PEER_RAFT, 2)] {
        let frame = Frame { kind, version, payload: &[] };
        assert_eq!(Message::decode(&frame), Err(WireError::Unknown { kind, version }));
    }
    assert_eq!(limit(Kind::ENTRY), 0);
}

#[test]
fn every_call_checks_the_callers_authorization() {
    use Refusal::{CertificateNeeded, Expired, ManagerNeeded, Removed};
    let (worker, manager) = (caller(Role::Worker), caller(Role::Manager));
    let expired = Caller { validity: ExpiryStatus::Expired, ..worker };
    let expired_manager = Caller { validity: ExpiryStatus::Expired, ..manager };
    let demoted = Caller { demoted: true, ..manager };
    let expiry_unknown = Caller { validity: ExpiryStatus::Unknown, ..manager };
    let removed = Caller { removed: true, ..manager };
    // The caller, the calls that it may make, and the refusal of all others.
    let member = [
        Call::Join,
        Call::Renew,
        Call::Session,
        Call::Volumes,
        Call::Locate,
        Call::Blob,
        Call::ImageUses,
        Call::OfferLocalState,
        Call::Reachability,
        Call::LastRounds,
    ];
    let table: [(_, &[Call], _); 8] = [
        (None, &[Call::Join], Some(CertificateNeeded)),
        (Some(worker), &member, Some(ManagerNeeded)),
        (Some(manager), &Call::ALL, None),
        (Some(expiry_unknown), &Call::ALL, None),
        (Some(expired), &[Call::Join, Call::Renew], Some(Expired)),
        (Some(expired_manager), &Call::ALL, None),
        (Some(demoted), &member, Some(ManagerNeeded)),
        (Some(removed), &[Call::Join], Some(Removed)),
    ];
    for (caller, allowed, refusal) in table {
        for call in Call::ALL {
            let expected = refusal.clone().filter(|_| !allowed.contains(&call));
            assert_eq!(call.authorize(caller.as_ref()).err(), expected, "{call:?} by {caller:?}");
        }
    }
}

#[test]
fn a_call_carries_only_its_own_kinds() {
    let allowed_kinds = |call: Call, from| -> Vec<u16> {
        let kinds = (0..1_000).map(Kind).filter(|kind| call.allows_frame(*kind, from));
        kinds.map(|kind| kind.0).collect()
    };
    assert_eq!(allowed_kinds(Call::Join, Side::Caller), [kinds::PEER_JOIN.0]);
    assert_eq!(allowed_kinds(Call::Raft, Side::Responder), [kinds::PEER_REFUSED.0]);
    for call in Call::ALL {
        assert_eq!(Call::from_number(call.number()), Some(call));
        assert!(call.allows_frame(kinds::PEER_REFUSED, Side::Responder));
        for from in [Side::Caller, Side::Responder] {
            assert!(allowed_kinds(call, from).iter().all(|kind| limit(Kind(*kind)) > 0));
        }
    }
    assert_eq!(Call::from_number(0), None);
}

#[test]
fn newest_common_version_is_negotiated() {
    let hello = |oldest, newest| Hello { oldest, newest, call: 1 }.negotiate();
    let oldest = Welcome { version: PROTOCOL_OLDEST };
    assert_eq!(hello(1, PROTOCOL_OLDEST), Ok(oldest));
    let levels = [15, 16, u16::MAX].map(|newest| hello(3, newest).unwrap().level());
    assert_eq!(levels, [13, 14, FEATURE_LEVEL]);
    assert_eq!(hello(0, u16::MAX), Ok(Welcome { version: PROTOCOL_NEWEST }));
    let none = Err(Refusal::Version { oldest: PROTOCOL_OLDEST, newest: PROTOCOL_NEWEST });
    assert_eq!(hello(PROTOCOL_NEWEST + 1, u16::MAX), none);
    assert_eq!(hello(PROTOCOL_NEWEST, PROTOCOL_OLDEST), none);
}

/// Release 0.9.0 supports the protocol versions 3 to 14.
#[test]
fn both_sides_learn_that_a_release_before_0_10_is_refused() {
    let Err(Refusal::Other(for_old_caller)) = Hello { oldest: 3, newest: 14, call: 1 }.negotiate()
    else {
        panic!("the old caller must get a text that it prints unchanged");
    };
    assert!(for_old_caller.contains("upgrade this node to 0.10.0 first"), "{for_old_caller}");

    assert_eq!(Hello::new(Call::Session).oldest, 15, "an old responder must refuse");
    let for_new_caller = Refusal::Version { oldest: 3, newest: 14 }.to_string();
    assert!(for_new_caller.contains("upgrade the other node to 0.10.0 first"), "{for_new_caller}");
}

#[test]
fn debug_output_omits_secrets_and_keys() {
    let debug: String = messages().iter().map(|it| format!("{it:?}\n")).collect();
    assert!(!debug.contains("secret: 300") && !debug.contains("4, 4") && !debug.contains("7, 7"));
}
