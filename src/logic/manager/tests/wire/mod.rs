//! Golden bytes of commands, responses, assignments and reports.
//!
//! The file of a released feature level never changes. A new level adds a file.

use std::collections::BTreeSet;
use std::fmt::{Debug, Write as _};
use std::sync::Arc;

use expect_test::expect_file;
use serde::de::DeserializeOwned;
use skep_base::encoding::FEATURE_LEVEL;
use skep_base::encoding::wire::CodecError;
use skep_base::encoding::wire::WireError;
use skep_base::hex;
use skep_base::id::{
    ConfigId, NetworkId, NodeId, RequestId, ResourceId, SecretId, ServiceId, TaskId,
};
use skep_base::time::{Span, Wall};
use skep_model::as_written::AsWritten;
use skep_model::cluster::Fence;
use skep_model::cluster::{Cluster, ClusterSpec};
use skep_model::container::{ContainerStanding, ReplicaCommand};
use skep_model::data_name::DataName;
use skep_model::fixture as sample;
use skep_model::lease::StandbyLease;
use skep_model::network::{Network, NetworkSpec};
use skep_model::node::{Node, Role};
use skep_model::object::Object;
use skep_model::payload::Annotations;
use skep_model::protocol::delivery::{Content, Delivery, Key};
use skep_model::service::Confinement::{AppArmor, SeLinux, Seccomp, SystemPaths};
use skep_model::service::sharing::{Share, Sharing};
use skep_model::service::{ContainerOptions, DataGuards, LocalNetwork};
use skep_model::standby::{
    self, Copied, FailureKind, Freshness, Goal, Settings, Standby, StandbyCommand,
};
use skep_model::standby_history::{History, HistoryEvent, HistoryPolicy};
use skep_model::task::{Task, TaskState, TaskStatus};
use skep_model::volume::{ClaimCommand, NodeVolume};
use skep_model::volume_copy::{ClaimedCopy, Stamp};
use skep_model::volume_move::{MoveCommand, Phase, VolumeMove};

use crate::codec;
use crate::command::Command;
use crate::command::CommandError;
use crate::command::Payload;
use crate::fixture;
use crate::manager::wire;
use crate::manager::wire::{CommandResponse, ForwardedCommand};
use crate::restore::LocalState;
use crate::volume_record::VolumeRecord;
use crate::worker_protocol::Adopted;
use crate::worker_protocol::Assignments;
use crate::worker_protocol::Report;

mod rollouts;

/// The text of a golden file: one line of name and hex digits for each message.
struct Golden {
    level: u32,
    text: String,
}

impl Golden {
    const fn new(level: u32) -> Self {
        Self { level, text: String::new() }
    }

    /// Adds a message. Its bytes must decode to the same value, and be the same for newer readers.
    fn add<T: Debug>(
        &mut self,
        name: &str,
        value: &T,
        encode: fn(&T, u32) -> Result<Vec<u8>, CodecError>,
        decode: fn(&[u8]) -> Result<T, CodecError>,
    ) {
        let bytes = encode(value, self.level).unwrap();
        assert_eq!(encode(value, FEATURE_LEVEL).unwrap(), bytes, "{name}");
        assert_eq!(format!("{:?}", decode(&bytes).unwrap()), format!("{value:?}"));
        let hex = hex::encode(&bytes);
        writeln!(self.text, "{name} {hex}").unwrap();
    }

    fn add_command(&mut self, command: Command) {
        let name = format!("command.{}", variant(&command));
        let request = ForwardedCommand { request: RequestId::new(11), command };
        self.add(&name, &request, wire::encode_command, wire::decode_command);
    }
}

fn variant(value: &impl Debug) -> String {
    format!("{value:?}").chars().take_while(char::is_ascii_alphanumeric).collect()
}

/// Checks that `samples` has every variant of its enum. Serde lists them when it rejects a name.
fn assert_exhaustive<T: DeserializeOwned + Debug>(samples: &[T]) {
    let error = serde_json::from_str::<T>("\"?\"").unwrap_err().to_string();
    // Some variants have their names in the API.
    let plain = |name: &str| name.replace('_', "").to_lowercase();
    let declared: BTreeSet<String> = error.split('`').skip(3).step_by(2).map(plain).collect();
    assert_eq!(samples.iter().map(|it| plain(&variant(it))).collect::<BTreeSet<_>>(), declared);
}

fn commands() -> Vec<Command> {
    let spec = Box::new(fixture::spec("web", "nginx", 2).validate().unwrap());
    let Node { id, spec: node_spec, description, address, manager, .. } = sample::node();
    let Network { labels, subnet, range, gateway, options, .. } = sample::network();
    let (kind, name, data) = (|| "kind".to_owned(), || "name".to_owned(), || b"data".to_vec());
    let (labels, version) = (|| labels.clone(), 300);
    let payload = Payload {
        name: name(),
        annotations: labels().into(),
        data: data(),
        templating: true,
        as_written: Default::default(),
    };
    let cluster = ClusterSpec {
        labels: labels(),
        task_history_limit: -1,
        rebalance: true,
        floating_ip: None,
        managers: 0,
        as_written: Default::default(),
    };
    let network = NetworkSpec {
        name: name(),
        labels: labels(),
        subnet: Some(subnet),
        range,
        gateway: Some(gateway),
        ingress: false,
        internal: true,
        attachable: false,
        options,
        as_written: Default::default(),
    };
    let description = Box::new(description);
    vec![
        Command::CreateService { spec: spec.clone() },
        Command::UpdateService { id: ServiceId::new(4), version, spec: Some(spec) },
        Command::RemoveService { id: ServiceId::new(4) },
        Command::AddNode { id, description, role: Role::Manager, address, manager },
        Command::UpdateNode { id, version, spec: node_spec },
        Command::RemoveNode { id, force: true },
        Command::CreateSecret(Box::new(payload.clone())),
        Command::CreateConfig(Box::new(payload)),
        Command::LabelSecret { id: SecretId::new(6), version, annotations: labels().into() },
        Command::LabelConfig { id: ConfigId::new(7), version, annotations: labels().into() },
        Command::RemoveSecret { id: SecretId::new(6) },
        Command::RemoveConfig { id: ConfigId::new(7) },
        Command::SetResource { kind: kind(), name: name(), payload: data() },
        Command::RemoveResource { id: ResourceId::new(8) },
        Command::Transfer { to: Some(id) },
        Command::Read,
        Command::UpdateCluster { version, spec: Box::new(cluster) },
        Command::ReplaceResource { kind: kind(), name: name(), version, payload: data() },
        Command::CreateNetwork(Box::new(network)),
        Command::RemoveNetwork { id: NetworkId::new(3) },
    ]
}

fn level_2_commands() -> Vec<Command> {
    vec![Command::FinalizeUpgrade(2), Command::ReleaseVolume("data".into())]
}

fn level_2_task() -> Task {
    let mut task = sample::task();
    task.spec.container.mounts[0].create_source = true;
    task.spec.container.mounts[1].driver_options.insert("type".to_owned(), "nfs".to_owned());
    task
}

fn level_3_container_task() -> Task {
    let mut task = sample::task();
    task.spec.container.mounts[2].tmpfs_options = vec!["exec".to_owned(), "uid=1000".to_owned()];
    task.spec.container.options = ContainerOptions {
        privileged: true,
        unconfined: [Seccomp, AppArmor, SeLinux, SystemPaths].into(),
        device_rules: vec!["c 188:* rwm".to_owned()],
        shm_bytes: 1 << 20,
        host_pid: false,
        host_ipc: true,
        cpu_shares: 512,
        network: Some(LocalNetwork::None),
        ..ContainerOptions::default()
    };
    task
}

fn level_2_node() -> Node {
    let mut node = sample::node();
    node.description.feature_level = Some(2);
    node.description.volumes =
        Some(vec![NodeVolume { name: "data".into(), local: true, ..<_>::default() }]);
    node
}

fn errors() -> Vec<CommandError> {
    let reason = || "reason".to_owned();
    vec![
        CommandError::NotFound(reason().into()),
        CommandError::Conflict(reason().into()),
        CommandError::Invalid(reason().into()),
        CommandError::Unimplemented(reason().into()),
        CommandError::OutOfSequence,
        CommandError::Storage(reason().into()),
        CommandError::Busy(reason().into()),
        CommandError::NotLeader { leader: Some(NodeId::new(2)) },
        CommandError::Unavailable,
        CommandError::Precondition(reason().into()),
    ]
}

fn responses() -> Vec<CommandResponse> {
    let successes = [CommandResponse::Created(ServiceId::new(4).0), CommandResponse::Done];
    successes.into_iter().chain(errors().into_iter().map(CommandResponse::Refused)).collect()
}

const TASK_STATES: [TaskState; 14] = [
    TaskState::New,
    TaskState::Pending,
    TaskState::Assigned,
    TaskState::Accepted,
    TaskState::Preparing,
    TaskState::Ready,
    TaskState::Starting,
    TaskState::Running,
    TaskState::Complete,
    TaskState::Shutdown,
    TaskState::Failed,
    TaskState::Rejected,
    TaskState::Remove,
    TaskState::Orphaned,
];

fn assignments(task: Task) -> Assignments {
    Assignments {
        fence: Fence { epoch: 1, term: 2, index: 300 },
        complete: true,
        tasks: vec![Arc::new(task)],
        removed: vec![TaskId::new(9)],
        networks: vec![Arc::new(sample::network())],
        delivery: Delivery::default(),
        claims: None,
    }
}

fn report(task: Task) -> Report {
    let status = task.status.clone();
    Report {
        statuses: TASK_STATES.map(|state| (task.id, TaskStatus { state, ..status.clone() })).into(),
        cleaned: vec![TaskId::new(7)],
        removed: vec![TaskId::new(8)],
        requested: Vec::new(),
        adopted: vec![Adopted {
            base: TaskId::new(1),
            status: Some(status.clone()),
            ended: vec![(TaskId::new(2), status)],
            task,
        }],
    }
}

fn replica_command() -> Command {
    Command::Replica(ReplicaCommand { task: sample::task().id, should_run: true })
}

#[test]
fn every_variant_has_golden_bytes() {
    assert_exhaustive(
        &[
            commands(),
            level_2_commands(),
            level_5_commands(),
            level_7_commands(),
            level_9_commands(),
            vec![replica_command()],
            vec![Command::Rollout(rollouts::abort())],
        ]
        .concat(),
    );
    assert_exhaustive(
        &[
            standby_commands(),
            vec![PROMOTE_DAMAGED],
            history_commands(),
            rollouts::round_commands().into(),
        ]
        .concat(),
    );
    assert_exhaustive(&[&STANDBY_PHASES[..], &SWITCHOVER_PHASES].concat());
    assert_exhaustive(&GOALS);
    assert_exhaustive(&FRESHNESS);
    assert_exhaustive(&claim_commands());
    assert_exhaustive(&move_commands());
    assert_exhaustive(&MOVE_PHASES);
    assert_exhaustive(&errors());
    assert_exhaustive(&responses());
    assert_exhaustive(&TASK_STATES);
}

#[test]
fn level_1_messages() {
    let mut golden = Golden::new(1);
    commands().into_iter().for_each(|command| golden.add_command(command));
    for response in responses() {
        let name = match &response {
            CommandResponse::Refused(error) => format!("response.{}", variant(error)),
            success => format!("response.{}", variant(success)),
        };
        golden.add(&name, &response, wire::encode_response, wire::decode_response);
    }
    let assignments = assignments(sample::task());
    golden.add("assignments", &assignments, wire::encode_assignments, wire::decode_assignments);
    golden.add("report", &report(sample::task()), wire::encode_report, wire::decode_report);
    expect_file!["../../../../../tests/data/wire/messages-level-1.txt"].assert_eq(&golden.text);
}

#[test]
fn level_2_messages() {
    let mut golden = Golden::new(2);
    level_2_commands().into_iter().for_each(|command| golden.add_command(command));
    let assignments = assignments(level_2_task());
    golden.add("assignments", &assignments, wire::encode_assignments, wire::decode_assignments);
    let objects = vec![Object::Node(level_2_node().into()), Object::Task(level_2_task().into())];
    golden.add("entry", &sample::entry(objects), codec::encode_entry, codec::decode_entry);
    expect_file!["../../../../../tests/data/wire/messages-level-2.txt"].assert_eq(&golden.text);
}

#[test]
fn level_3_messages() {
    let mut golden = Golden::new(3);
    let options = assignments(level_3_container_task());
    assert!(wire::encode_assignments(&options, 2).is_err());
    golden.add("container-options", &options, wire::encode_assignments, wire::decode_assignments);
    expect_file!["../../../../../tests/data/wire/messages-level-3.txt"].assert_eq(&golden.text);
}

#[test]
fn level_6_apparmor_profile() {
    let (mut golden, mut task) = (Golden::new(6), sample::task());
    task.spec.container.options.apparmor_profile = "web".to_owned();
    let options = assignments(task);
    assert!(wire::encode_assignments(&options, 5).is_err());
    golden.add("apparmor-profile", &options, wire::encode_assignments, wire::decode_assignments);
    expect_file!["../../../../../tests/data/wire/apparmor-level-6.txt"].assert_eq(&golden.text);
}

#[test]
fn level_3_delivery() {
    let content = |templating| Content { data: b"data"[..].into(), templating };
    let keys = vec![Key::Secret(SecretId::new(6)), Key::Config(ConfigId::new(7))];
    let delivery = Delivery {
        autolock: true,
        credentials: Some([(Key::Registry("example.org/app".to_owned()), content(false))].into()),
        files: keys.iter().map(|key| (key.clone(), content(true))).collect(),
        denied: vec![Key::Secret(SecretId::new(8))],
    };
    let plain = Assignments { tasks: Vec::new(), ..assignments(sample::task()) };
    let response = Assignments { delivery, ..plain.clone() };
    let request = Report { requested: keys, ..Report::default() };
    let mut golden = Golden::new(3);
    golden.add("assignments", &response, wire::encode_assignments, wire::decode_assignments);
    golden.add("report", &request, wire::encode_report, wire::decode_report);
    expect_file!["../../../../../tests/data/wire/delivery-level-3.txt"].assert_eq(&golden.text);
    assert_eq!(wire::encode_assignments(&response, 2), wire::encode_assignments(&plain, 2));
}

/// Sets the level 4 field of a command. Returns `None` if the command has none.
fn with_written_values(mut command: Command) -> Option<Command> {
    match &mut command {
        Command::CreateService { spec } => {
            let mut changed = spec.as_spec().clone();
            changed.as_written = written_values();
            **spec = changed.validate().unwrap();
        }
        Command::UpdateNode { spec, .. } => spec.name = "name".to_owned(),
        Command::UpdateCluster { spec, .. } => spec.as_written = written_values(),
        Command::CreateNetwork(spec) => spec.as_written = written_values(),
        Command::CreateSecret(spec) => spec.as_written = written_values(),
        _ => return None,
    }
    Some(command)
}

fn written_values() -> AsWritten {
    AsWritten(r#"{"Name":"a"}"#.to_owned())
}

#[test]
fn level_4_messages() {
    let mut golden = Golden::new(4);
    let encode = |command, level| {
        wire::encode_command(&ForwardedCommand { request: RequestId::new(11), command }, level)
    };
    for plain in commands() {
        let Some(command) = with_written_values(plain.clone()) else { continue };
        assert_eq!(encode(command.clone(), 3), encode(plain, 3), "an older leader gets the rest");
        golden.add_command(command);
    }
    let mut objects = sample::objects();
    for object in &mut objects {
        match object {
            Object::Cluster(it) => it.as_written = written_values(),
            Object::Node(it) => it.spec.name = "name".to_owned(),
            Object::Network(it) => it.as_written = written_values(),
            Object::Service(it) => it.spec.as_written = written_values(),
            Object::Secret(it) => it.as_written = written_values(),
            Object::Config(it) => it.as_written = written_values(),
            _ => {}
        }
    }
    let (entry, plain) = (sample::entry(objects), sample::entry(sample::objects()));
    assert_eq!(codec::encode_entry(&entry, 3), codec::encode_entry(&plain, 3));
    golden.add("entry", &entry, codec::encode_entry, codec::decode_entry);
    expect_file!["../../../../../tests/data/wire/messages-level-4.txt"].assert_eq(&golden.text);
}

const MOVE_PHASES: [Phase; 7] = [
    Phase::Copying,
    Phase::Stopping,
    Phase::Committed,
    Phase::Published,
    Phase::Completed,
    Phase::Aborting,
    Phase::Failed,
];

fn move_commands() -> Vec<MoveCommand> {
    vec![
        MoveCommand::Start { volume: "data".into(), from: None, to: Some(NodeId::new(3)) },
        MoveCommand::Advance { id: 300, phase: Phase::Stopping },
        MoveCommand::Abort { id: 300, phase: Phase::Committed, error: "reason".into() },
        MoveCommand::Cancel { id: 300 },
    ]
}

fn level_5_commands() -> Vec<Command> {
    move_commands().into_iter().map(Command::MoveVolume).collect()
}

#[test]
fn level_5_messages() {
    let mut golden = Golden::new(5);
    for command in level_5_commands() {
        let forwarded = ForwardedCommand { request: RequestId::new(11), command: command.clone() };
        let refused = CodecError::Wire(WireError::Level { needed: 5, supported: 4 });
        assert_eq!(wire::encode_command(&forwarded, 4), Err(refused));
        golden.add_command(command);
    }
    for phase in MOVE_PHASES {
        let record = VolumeMove {
            id: 300,
            volumes: vec!["data".into(), "wal".into()],
            services: vec!["db".to_owned()],
            from: NodeId::new(2),
            from_name: "pi2".to_owned(),
            to: NodeId::new(3),
            to_name: "pi3".to_owned(),
            phase,
            error: "reason".into(),
        };
        let name = format!("volume-move.{}", phase.as_str());
        let encode = |it: &VolumeMove, _| it.encode().map_err(CodecError::Wire);
        golden.add(&name, &record, encode, |it| VolumeMove::decode(it).map_err(CodecError::Wire));
    }
    expect_file!["../../../../../tests/data/wire/messages-level-5.txt"].assert_eq(&golden.text);
}

fn claim_commands() -> Vec<ClaimCommand> {
    let (node, service) = (NodeId::new(3), "db".to_owned());
    vec![
        ClaimCommand::Choose { name: "data".into(), node },
        ClaimCommand::Bind { path: "/srv/db".into(), service, node: Some(node) },
    ]
}

fn level_7_commands() -> Vec<Command> {
    claim_commands().into_iter().map(Command::ClaimData).collect()
}

#[test]
fn level_7_messages() {
    let mut golden = Golden::new(7);
    level_7_commands().into_iter().for_each(|command| golden.add_command(command));
    let (stamp, image_path) = (Stamp { id: 300, generation: 2 }, "/db".to_owned());
    let claimed = ClaimedCopy { stamp, generation: 3, ..<_>::default() };

    let plain = assignments(sample::task());
    let sent = Assignments { claims: Some([("data".into(), claimed)].into()), ..plain.clone() };
    assert_eq!(wire::encode_assignments(&sent, 6), wire::encode_assignments(&plain, 6));
    golden.add("assignments", &sent, wire::encode_assignments, wire::decode_assignments);

    let mut node = level_2_node();
    let volume = NodeVolume {
        name: "data".into(),
        local: true,
        stamp,
        image_path: image_path.clone(),
        inode: 0,
    };
    (node.description.volumes, node.description.removed_copies) = (Some(vec![volume]), vec![299]);
    let [entry, plain] =
        [node, level_2_node()].map(|it| sample::entry(vec![Object::Node(Box::new(it)); 2]));
    assert_eq!(codec::encode_entry(&entry, 6), codec::encode_entry(&plain, 6));
    golden.add("entry", &entry, codec::encode_entry, codec::decode_entry);

    let copies = [(NodeId::new(2), claimed)].into();
    let record = VolumeRecord::from(crate::volume_record::RecordFields {
        copies,
        generation: 3,
        image_path,
        lost_generation: 2,
        ..<_>::default()
    });
    let encode = |it: &VolumeRecord, _| it.encode().map_err(CodecError::Wire);
    golden.add("volume", &record, encode, |it| VolumeRecord::decode(it).map_err(CodecError::Wire));
    expect_file!["../../../../../tests/data/wire/messages-level-7.txt"].assert_eq(&golden.text);
}

#[test]
fn level_8_messages() {
    let (mut golden, mut objects) = (Golden::new(8), sample::objects());
    for object in &mut objects {
        match object {
            Object::Service(it) => {
                (it.spec.stopped, it.spec.task.container.options.keep_unhealthy) = (true, true)
            }
            Object::Task(it) => it.spec.container.options.await_attach = true,
            _ => {}
        }
    }
    let entry = sample::entry(objects);
    let refused = CodecError::Wire(WireError::Level { needed: 8, supported: 7 });
    assert_eq!(codec::encode_entry(&entry, 7), Err(refused));
    golden.add("entry", &entry, codec::encode_entry, codec::decode_entry);
    expect_file!["../../../../../tests/data/wire/messages-level-8.txt"].assert_eq(&golden.text);
}

const STANDBY_PHASES: [standby::Phase; 5] = {
    use standby::Phase::{Copying, Publishing, Removing, Restoring, Stopping};
    [Copying, Stopping(Goal::Failover), Publishing, Restoring, Removing]
};

const SWITCHOVER_PHASES: [standby::Phase; 2] =
    [standby::Phase::Verifying, standby::Phase::Reversing];
const PROMOTE_DAMAGED: StandbyCommand = StandbyCommand::PromoteDamaged { id: 300 };
const GOALS: [Goal; 4] = [Goal::Switchover, Goal::Promotion, Goal::Failover, Goal::Restore(7)];

const FRESHNESS: [Freshness; 3] = [Freshness::Incomplete, Freshness::Current, Freshness::Behind];

fn standby_record(phase: standby::Phase) -> Standby {
    let settings = Settings {
        interval: Span::from_secs(60),
        failover_after: Some(Span::from_secs(120)),
        max_age: Some(Span::from_secs(300)),
        max_pause: Span::from_millis(250),
        history_bytes: 1 << 30,
        start_alone_after: None,
    };
    let copied = Copied {
        holder: NodeId::new(2),
        data: vec!["/srv/db".into(), "data".into()],
        images: [("db".to_owned(), "postgres".to_owned())].into(),
        freshness: Freshness::Current,
    };
    let (name, node, error) = ("data".into(), NodeId::new(3), "reason".into());
    Standby {
        wanted: Vec::new(),
        id: 300,
        step: 301,
        name,
        node,
        settings,
        copied,
        phase,
        error,
        error_kind: None,
        is_unconfirmed: true,
        promotion: <_>::default(),
        excluded: Vec::new(),
        history: <_>::default(),
        request: None,
    }
}

fn standby_commands() -> Vec<StandbyCommand> {
    use StandbyCommand::{Abort, Add, Advance, Begin, Remove, Update};
    let Standby { id, step, name, node, settings, copied, error, .. } =
        standby_record(standby::Phase::Copying);
    let mut commands = vec![
        Add { name, node: Some(node), settings, excluded: None, wanted: Vec::new() },
        Remove { id, observed: None },
    ];
    commands.extend(GOALS.map(|goal| Begin { id, goal }));
    commands.extend(
        FRESHNESS.map(|freshness| Update { step, copied: Copied { freshness, ..copied.clone() } }),
    );
    commands.extend([Advance { step }, Abort { step, error, kind: FailureKind::Other }]);
    commands
}

fn history_commands() -> Vec<StandbyCommand> {
    let policies = [HistoryPolicy::Discard, HistoryPolicy::Prefer, HistoryPolicy::Require];
    let events =
        [HistoryEvent::Delivered, HistoryEvent::Lost("reason".into()), HistoryEvent::Deleted];
    let promotions =
        policies.map(|history| StandbyCommand::Promote { id: 300, allows_damage: true, history });
    [promotions, events.map(|event| StandbyCommand::History { step: 301, event })].concat()
}

#[test]
fn kept_history_messages() {
    let mut golden = Golden::new(14);
    let refused = Err(CodecError::Wire(WireError::Level { needed: 14, supported: 13 }));
    for command in history_commands().into_iter().map(Command::Standby) {
        let forwarded = ForwardedCommand { request: RequestId::new(11), command: command.clone() };
        assert_eq!(wire::encode_command(&forwarded, 13), refused);
        golden.add_command(command);
    }
    let history = History {
        policy: HistoryPolicy::Require,
        loss: "reason".into(),
        ..History::kept_on(NodeId::new(2))
    };
    let error_kind = Some(FailureKind::History);
    let record = Standby { history, error_kind, ..standby_record(standby::Phase::Copying) };
    let encode = |it: &Standby, _| it.encode().map_err(CodecError::Wire);
    golden.add("standby", &record, encode, |it| Standby::decode(it).map_err(CodecError::Wire));
    let copy = standby::ReportedCopy {
        id: 300,
        name: "data".into(),
        holder: NodeId::new(2),
        data: <_>::default(),
        promotion: Some(301),
        has_kept_history: true,
    };
    let state = LocalState { standby_copies: vec![copy], ..LocalState::default() };
    golden.add("local_state", &state, LocalState::encode, LocalState::decode);
    expect_test::expect_file!["../../../../../tests/data/wire/kept-history-level-14.txt"]
        .assert_eq(&golden.text);
}

fn level_9_commands() -> Vec<Command> {
    standby_commands().into_iter().map(Command::Standby).collect()
}

#[test]
fn level_9_messages() {
    let mut golden = Golden::new(9);
    let refused = Err(CodecError::Wire(WireError::Level { needed: 9, supported: 8 }));
    for command in level_9_commands() {
        let forwarded = ForwardedCommand { request: RequestId::new(11), command: command.clone() };
        assert_eq!(wire::encode_command(&forwarded, 8), refused);
        golden.add_command(command);
    }
    for record in STANDBY_PHASES.map(standby_record) {
        let name = format!("standby.{}", variant(&record.phase));
        let encode = |it: &Standby, _| it.encode().map_err(CodecError::Wire);
        golden.add(&name, &record, encode, |it| Standby::decode(it).map_err(CodecError::Wire));
    }
    let Standby { id, name, copied: Copied { holder, data, .. }, step, .. } =
        standby_record(standby::Phase::Copying);
    let data = data.into_iter().map(|it| (it, Stamp { id: 300, generation: 2 })).collect();
    let copy = standby::ReportedCopy {
        id,
        name,
        holder,
        data,
        promotion: Some(step),
        has_kept_history: false,
    };
    let state = LocalState { standby_copies: vec![copy], ..LocalState::default() };
    assert_eq!(state.encode(8), LocalState::default().encode(8));
    golden.add("local_state", &state, LocalState::encode, LocalState::decode);
    let claimed = ClaimedCopy {
        stamp: Stamp { id: 300, generation: 2 },
        generation: 3,
        has_standby: true,
        ..<_>::default()
    };
    let claims = Some([("data".into(), claimed)].into());
    let sent = Assignments { claims, ..assignments(sample::task()) };
    assert_eq!(wire::encode_assignments(&sent, 8), refused);
    golden.add("assignments", &sent, wire::encode_assignments, wire::decode_assignments);
    expect_file!["../../../../../tests/data/wire/messages-level-9.txt"].assert_eq(&golden.text);
}

#[test]
fn level_10_messages() {
    let mut golden = Golden::new(10);
    let mut service = sample::service();
    service.spec.schedule = fixture::schedule("30 3 * * *");
    let runs = &mut service.job.get_or_insert_default().runs;
    (runs.handled_until, runs.has_failed, runs.last_success) = (Wall(300), true, Some(Wall(200)));
    service.spec.task.networks[0].address = Some([10, 0, 1, 53].into());
    let pid = Share::parse("service:vpn").unwrap();
    service.spec.task.container.options.sharing =
        Sharing { network: Share::Owner, pid, ipc: Share::None, kill_switch: true };
    let entry = sample::entry(vec![Object::Service(Box::new(service)); 2]);
    let refused = Err(CodecError::Wire(WireError::Level { needed: 10, supported: 9 }));
    assert_eq!(codec::encode_entry(&entry, 9), refused);
    golden.add("entry", &entry, codec::encode_entry, codec::decode_entry);
    expect_file!["../../../../../tests/data/wire/messages-level-10.txt"].assert_eq(&golden.text);
}

#[test]
fn level_14_files_of_the_containers_user() {
    let mut golden = Golden::new(14);
    let mut task = sample::task();
    task.spec.container.secrets[0].is_owned_by_user = true;
    let sent = assignments(task);
    let refused = Err(CodecError::Wire(WireError::Level { needed: 14, supported: 13 }));
    assert_eq!(wire::encode_assignments(&sent, 13), refused);
    golden.add("assignments", &sent, wire::encode_assignments, wire::decode_assignments);
    expect_file!["../../../../../tests/data/wire/file-owner-level-14.txt"].assert_eq(&golden.text);
}

#[test]
fn level_14_egress_restriction() {
    let mut golden = Golden::new(14);
    let mut task = sample::task();
    task.spec.container.options.restrict_egress = true;
    let sent = assignments(task);
    let refused = Err(CodecError::Wire(WireError::Level { needed: 14, supported: 13 }));
    assert_eq!(wire::encode_assignments(&sent, 13), refused);
    golden.add("assignments", &sent, wire::encode_assignments, wire::decode_assignments);
    expect_file!["../../../../../tests/data/wire/egress-level-14.txt"].assert_eq(&golden.text);
}

#[test]
fn an_older_peer_never_receives_a_newer_format() {
    let refused = Err(CodecError::Wire(WireError::Level { needed: 2, supported: 1 }));
    let request =
        ForwardedCommand { request: RequestId::new(11), command: Command::FinalizeUpgrade(2) };
    assert_eq!(wire::encode_command(&request, 1), refused);
    assert_eq!(wire::encode_assignments(&assignments(level_2_task()), 1), refused);
    assert_eq!(wire::encode_report(&report(level_2_task()), 1), refused);

    let mut objects = sample::objects();
    let Some(Object::Resource(resource)) = objects.last_mut() else { unreachable!() };
    resource.payload = wire::encode_command(&request, 2).unwrap();
    assert_eq!(codec::encode_entry(&sample::entry(objects), 1), refused, "nested in a resource");

    let describe = |node: Node| wire::encode_description(&node.description, 1).unwrap();
    assert_eq!(describe(level_2_node()), describe(sample::node()), "advisory fields are left out");
}

#[test]
fn level_11_messages() {
    let (mut golden, path) = (Golden::new(11), DataName::new("/srv/db"));
    let record =
        Standby { excluded: vec![path.clone()], ..standby_record(standby::Phase::Copying) };
    let encode = |it: &Standby, _| it.encode().map_err(CodecError::Wire);
    golden.add("standby", &record, encode, |it| Standby::decode(it).map_err(CodecError::Wire));
    for phase in SWITCHOVER_PHASES {
        let record =
            Standby { promotion: standby::PromotionKind::Planned, ..standby_record(phase) };
        let name = format!("standby.{}", variant(&phase));
        golden.add(&name, &record, encode, |it| Standby::decode(it).map_err(CodecError::Wire));
    }
    golden.add_command(Command::Standby(PROMOTE_DAMAGED));
    let Standby { name, settings, excluded, .. } = record;
    let excluded = Some(excluded);
    golden.add_command(Command::Standby(StandbyCommand::Add {
        wanted: Vec::new(),
        name,
        node: None,
        settings,
        excluded,
    }));

    let stamp = Stamp { id: 300, generation: 2 };
    let claims = [(
        path.clone(),
        ClaimedCopy { stamp, superseded_by: Some(12), is_unwritten: true, ..<_>::default() },
    )];
    let sent = Assignments { claims: Some(claims.into()), ..assignments(sample::task()) };
    golden.add("assignments", &sent, wire::encode_assignments, wire::decode_assignments);

    let mut node = level_2_node();
    node.description.binds = vec![NodeVolume { name: path, stamp, inode: 12, ..<_>::default() }];
    let [entry, plain] =
        [node, level_2_node()].map(|it| sample::entry(vec![Object::Node(Box::new(it)); 2]));
    assert_eq!(codec::encode_entry(&entry, 10), codec::encode_entry(&plain, 10));
    golden.add("entry", &entry, codec::encode_entry, codec::decode_entry);

    let mut record = VolumeRecord::default();
    record.set_written(true);
    record.set_chosen_at(301);
    record.release(NodeId::new(2));
    record.supersede(NodeId::new(2));
    let encode = |it: &VolumeRecord, _| it.encode().map_err(CodecError::Wire);
    golden.add("volume", &record, encode, |it| VolumeRecord::decode(it).map_err(CodecError::Wire));

    let id = sample::task().id;
    golden.add_command(replica_command());
    let task = Task {
        container: Some(id),
        standing: ContainerStanding::Superseded,
        is_sole_replica: true,
        ..sample::task()
    };
    golden.add("container", &assignments(task), wire::encode_assignments, wire::decode_assignments);
    expect_file!["../../../../../tests/data/wire/messages-level-11.txt"].assert_eq(&golden.text);
}

#[test]
fn level_12_messages() {
    use FailureKind::{Cancelled, ContentMismatch, OlderSource, Other, OutOfSpace};
    let mut golden = Golden::new(12);
    for kind in [Other, OutOfSpace, ContentMismatch, Cancelled, OlderSource] {
        let record = Standby { error_kind: Some(kind), ..standby_record(standby::Phase::Copying) };
        let encode = |it: &Standby, _| it.encode().map_err(CodecError::Wire);
        let name = format!("standby.{}", kind.as_str());
        golden.add(&name, &record, encode, |it| Standby::decode(it).map_err(CodecError::Wire));
    }
    let abort =
        |kind| Command::Standby(StandbyCommand::Abort { step: 301, error: "e".into(), kind });
    golden.add_command(abort(Cancelled));
    let (name, wanted) = (DataName::new("data"), vec![DataName::new("/shop/Caddyfile")]);
    let record = Standby { wanted: wanted.clone(), ..standby_record(standby::Phase::Copying) };
    let encode = |it: &Standby, _| it.encode().map_err(CodecError::Wire);
    golden
        .add("standby.wanted", &record, encode, |it| Standby::decode(it).map_err(CodecError::Wire));
    let settings = Settings { start_alone_after: Some(Span::from_secs(300)), ..record.settings };
    let add = StandbyCommand::Add { name, node: None, settings, excluded: None, wanted };
    golden.add_command(Command::Standby(add));
    let mut task = sample::task();
    task.spec.container.options.console_size = Some([24, 80]);
    assert!(task.required_level() < 12, "the field is advisory");
    let entry = sample::entry(vec![Object::Task(Box::new(task)); 2]);
    golden.add("console-size", &entry, codec::encode_entry, codec::decode_entry);
    let [cancel, plain] = [Cancelled, Other].map(|kind| {
        let request = ForwardedCommand { request: RequestId::new(11), command: abort(kind) };
        wire::encode_command(&request, 11).unwrap()
    });
    assert_eq!(cancel, plain, "an older leader gets no kind");
    expect_file!["../../../../../tests/data/wire/messages-level-12.txt"].assert_eq(&golden.text);
}

#[test]
fn data_guards_need_level_14() {
    let mut golden = Golden::new(14);
    let mut service = sample::service();
    service.spec.data_guards = DataGuards { stays_with_volumes: true, fences_shared_storage: true };
    let entry = sample::entry(vec![Object::Service(Box::new(service)); 2]);
    golden.add("data-guards", &entry, codec::encode_entry, codec::decode_entry);
    expect_file!["../../../../../tests/data/wire/data-guards-level-14.txt"].assert_eq(&golden.text);
}

#[test]
fn level_14_has_fields_instead_of_labels() {
    let mut golden = Golden::new(14);
    let (mut service, mut task) = (sample::service(), sample::task());
    (service.spec.deployment, task.deployment) = (sample::deployment(), sample::deployment());
    sample::mark_compose_service(&mut service.spec, "shop", "web", true);
    let options = &mut service.spec.task.container.options;
    (options.name, options.expose, options.recreations) = ("db".into(), vec!["80".into()], 2);
    task.keeps_image_volumes = true;
    task.standby_lease = Some(StandbyLease::Extended { stop_after: Span::from_secs(110) });
    task.run_stop_after = Some(Span::from_secs(15));
    let objects = vec![Object::Service(Box::new(service)), Object::Task(Box::new(task))];
    golden.add("entry", &sample::entry(objects), codec::encode_entry, codec::decode_entry);
    let annotations = Annotations { version_of: "key".to_owned(), ..Annotations::default() };
    golden.add_command(Command::LabelSecret { id: SecretId::new(5), version: 300, annotations });
    expect_file!["../../../../../tests/data/wire/typed-state-level-14.txt"].assert_eq(&golden.text);
}

#[test]
fn level_14_restart_policy() {
    let mut golden = Golden::new(14);
    let mut task = sample::task();
    task.spec.restart.condition = skep_model::service::RestartCondition::None;
    task.spec.restart.on_interruption = true;
    let mut exited = task.clone();
    exited.status.is_final_exit = true;
    let entry = sample::entry([task, exited].map(|it| Object::Task(Box::new(it))).into());
    golden.add("final_exit", &entry, codec::encode_entry, codec::decode_entry);
    expect_file!["../../../../../tests/data/wire/restart-level-14.txt"].assert_eq(&golden.text);
}

#[test]
fn level_13_messages() {
    let mut golden = Golden::new(13);
    let cluster = Cluster { managers: 3, is_forming: true, ..sample::cluster() };
    golden.add_command(Command::UpdateCluster { version: 300, spec: Box::new(cluster.spec()) });
    let mut node = Node { successor: Some(NodeId::new(9)), ..sample::node() };
    node.description.provisional = Some(3);
    let objects = vec![Object::Cluster(Box::new(cluster)), Object::Node(Box::new(node))];
    golden.add("site", &sample::entry(objects), codec::encode_entry, codec::decode_entry);
    expect_file!["../../../../../tests/data/wire/messages-level-13.txt"].assert_eq(&golden.text);
}
