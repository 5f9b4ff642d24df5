//! Golden bytes of rollouts, and of what they add to tasks and standbys.

use skep_base::encoding::wire::CodecError::Wire;
use skep_model::folder_result::{FolderResult, FolderResults, Refusal};
use skep_model::image::digest::Digest;
use skep_model::name::Name;
use skep_model::object::ObjectId;
use skep_model::project_record::Folder;
use skep_model::revision::Revision;
use skep_model::rollout::{
    self, Cause, Change, Event, Failure, Gate, HookMoment, HookRun, HookState, Options, Pin, Plan,
    Point, Request, Rollout, RolloutCommand, Services, Side, Step, Target, TaskProgress, Trial,
};
use skep_model::standby::{RoundOutcome, RoundRequest};

use super::*;

const REFUSED: Result<Vec<u8>, CodecError> =
    Err(Wire(WireError::Level { needed: 14, supported: 13 }));

const OPTIONS: Options = Options {
    restore_data: true,
    wait_timeout: Span::from_secs(600),
    monitor: Span::from_secs(15),
};
const REVISION: Revision = Revision { number: 7, checksum: 0xbeef, archives: Some(3) };
const POINT: Point = Point { standby: 300, number: Some(4), time: Wall(9) };

fn name(text: &str) -> Name {
    Name::new(text).unwrap()
}

/// All variants of an enum without fields.
fn variants<T: DeserializeOwned>() -> Vec<T> {
    (0..).map_while(|index: u8| postcard::from_bytes(&[index]).ok()).collect()
}

fn plan() -> Plan {
    let (web, names) = (|| name("web"), || vec![name("web")]);
    let steps = vec![
        Step::RunHooks(names()),
        Step::Stop(web()),
        Step::Pause(names()),
        Step::AwaitStopped(names()),
        Step::Close,
        Step::AwaitClosed,
        Step::Open,
        Step::CreatePoints,
        Step::Write { service: web(), side: Side::Old },
        Step::Write { service: web(), side: Side::New },
        Step::Resume(web()),
        Step::AwaitReady(names()),
        Step::Monitor,
        Step::MonitorUnchecked,
        Step::Restore(1),
        Step::UpdateStandbys,
        Step::ForgetMigration,
        Step::Accept,
        Step::Remove(web()),
        Step::End,
    ];
    assert_exhaustive(&steps);
    let spec = fixture::spec("web", "nginx", 2);
    let change = Change {
        service: web(),
        old: Some(Target::Image(Pin { dependencies_checksum: Some(5), ..Pin::of(&spec) })),
        new: Some(Target::Definition(Box::new(spec))),
        stops_first: true,
        manifests: vec![Digest::from_hex(&"1".repeat(64)).unwrap()],
        is_server: false,
    };
    Plan {
        changes: vec![change],
        data: [(web(), vec!["data".into()])].into(),
        standbys: vec![300],
        created: vec![ObjectId::Secret(SecretId::new(1))],
        obsolete: vec![ObjectId::Config(ConfigId::new(2))],
        folder: Some(Folder { node: Some(NodeId::new(2)), path: "/shop".to_owned(), checksum: 6 }),
        needs_completion: true,
        steps,
    }
}

fn record(phase: rollout::Phase) -> Rollout {
    let event = |kind| Event { kind, subject: "web".to_owned(), detail: "detail".into() };
    let [written, tried, stopped, paused, started, stopping] =
        ["a", "b", "c", "d", "e", "f"].map(|it| [name(it)].into());
    Rollout {
        id: 300,
        project: "shop".to_owned(),
        revision: Some(REVISION),
        options: OPTIONS,
        phase,
        attempt: 301,
        step: 2,
        request: Some(302),
        services: Services { written, tried, stopped, paused, started, stopping },
        closure: Some(303),
        holds_clients: true,
        may_have_migrated: false,
        follows_migration: true,
        points: vec![POINT],
        are_points_exact: false,
        holders: [("data".into(), NodeId::new(2))].into(),
        failure: Some(Failure {
            cause: Cause::Outage,
            problem: "reason".into(),
            service: Some(name("web")),
            task: Some(TaskId::new(5)),
        }),
        rollback_failure: "other reason".into(),
        events: variants().into_iter().map(event).collect(),
    }
}

#[test]
fn stored_rollouts() {
    let mut golden = Golden::new(14);
    for phase in variants::<rollout::Phase>() {
        let encode = |it: &Rollout, _| it.encode().map_err(Wire);
        golden.add(&format!("rollout.{phase}"), &record(phase), encode, |it| {
            Rollout::decode(it).map_err(Wire)
        });
    }
    golden.add(
        "plan",
        &plan(),
        |it, _| it.encode().map_err(Wire),
        |it| Plan::decode(it).map_err(Wire),
    );
    let results = FolderResults(vec![FolderResult {
        node: Some(NodeId::new(2)),
        path: "/shop".to_owned(),
        project: Some("shop".to_owned()),
        refusal: Some(Refusal { revision: Some(("shpo".to_owned(), 8)) }),
    }]);
    golden.add(
        "folders",
        &results,
        |it, _| it.encode().map_err(Wire),
        |it| FolderResults::decode(it).map_err(Wire),
    );
    for outcome in [
        RoundOutcome::Copied(Some((4, Wall(9)))),
        RoundOutcome::Failed("reason".into()),
        RoundOutcome::HolderFailed,
    ] {
        let request =
            Some(RoundRequest { id: 302, is_before_update: true, outcome: Some(outcome) });
        let record = Standby { request, ..standby_record(standby::Phase::Copying) };
        golden.add(
            "standby",
            &record,
            |it, _| it.encode().map_err(Wire),
            |it| Standby::decode(it).map_err(Wire),
        );
    }
    expect_file!["../../../../../tests/data/wire/rollouts-level-14.txt"].assert_eq(&golden.text);
}

#[test]
fn messages_of_rollouts() {
    let mut golden = Golden::new(14);
    let (project, id) = (|| "shop".to_owned(), 300);
    let (revision, files) = (Some(REVISION), b"files".to_vec());
    let request = Request {
        project: project(),
        previous: 299,
        revision,
        options: OPTIONS,
        plan: plan(),
        files,
    };
    let commands = [
        RolloutCommand::Start(Box::new(request)),
        abort(),
        RolloutCommand::RollBack {
            project: project(),
            id,
            options: OPTIONS,
            points: Some(vec![POINT]),
        },
        RolloutCommand::Dismiss { project: project(), id },
    ];
    assert_exhaustive(&commands);
    for command in
        commands.map(Command::Rollout).into_iter().chain(round_commands().map(Command::Standby))
    {
        let forwarded = ForwardedCommand { request: RequestId::new(11), command: command.clone() };
        assert_eq!(wire::encode_command(&forwarded, 13), REFUSED);
        golden.add_command(command);
    }
    let closed = Gate::Closed { id: 303, peers: vec![[10, 0, 1, 2].into()], may_connect: true };
    for (gate, moment, state) in [
        (closed.clone(), HookMoment::PostStart, HookState::Running),
        (closed, HookMoment::PreStop, HookState::Succeeded),
        (Gate::Open, HookMoment::PostStart, HookState::Failed("reason".into())),
        (Gate::Open, HookMoment::PreStop, HookState::Interrupted),
    ] {
        let trial = Some(Trial { attempt: 301, awaits_health: true, hooks: Some(moment) });
        let mut task = Task { gate: Some(gate), trial, ..sample::task() };
        let hooks = Some(Box::new(HookRun { moment, state }));
        task.status.progress = TaskProgress { gate: 303, has_health_check: true, hooks };
        let sent = assignments(task);
        assert_eq!(wire::encode_assignments(&sent, 13), REFUSED);
        golden.add("assignments", &sent, wire::encode_assignments, wire::decode_assignments);
    }
    let path = expect_file!["../../../../../tests/data/wire/rollout-messages-level-14.txt"];
    path.assert_eq(&golden.text);
}

pub(super) fn abort() -> RolloutCommand {
    RolloutCommand::Abort { project: "shop".to_owned(), id: 300 }
}

pub(super) const fn round_commands() -> [StandbyCommand; 2] {
    [
        StandbyCommand::RequestRound { id: 300, is_before_update: true },
        StandbyCommand::EndRequest { step: 301, request: 302, outcome: RoundOutcome::HolderFailed },
    ]
}
