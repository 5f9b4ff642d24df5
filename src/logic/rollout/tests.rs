//! The steps that a release gets. The simulation checks what they do under faults.

use expect_test::{Expect, expect};
use skep_base::time::{Time, Wall};
use skep_model::dependency::{Condition, Dependency};
use skep_model::label;
use skep_model::name::Name;
use skep_model::object::Object;
use skep_model::rollout::{
    Cause, Change, Failure, LEVEL, Options, Phase, Plan, Point, Request, Rollout, RolloutCommand,
    Step, Target,
};
use skep_model::service::{RestartCondition, Service, ServiceSpec};
use skep_model::volume_move::EPOCH_SHIFT;

use super::advance::Run;
use super::{Watch, execute};
use crate::command::CommandError;
use crate::data::Catalog;
use crate::fixture;

/// `db` has the data, and `cache` is unrelated to it. `seed` and `migrate` run once.
fn spec(key: &str, image: &str) -> ServiceSpec {
    let mut spec = fixture::spec(&format!("shop_{key}"), image, 1);
    let needs: &[_] = match key {
        "db" | "cache" => &[],
        "app" => &[("migrate", Condition::Completed), ("cache", Condition::Started)],
        _ => &[("db", Condition::Healthy)],
    };
    let dependency = |(service, condition): &(&str, Condition)| Dependency {
        service: (*service).to_owned(),
        condition: *condition,
        required: true,
        restart: false,
    };
    label::STACK.set(&mut spec.labels, "shop");
    label::DEPENDS_ON.set(&mut spec.labels, needs.iter().map(dependency).collect());
    if matches!(key, "seed" | "migrate") {
        spec.task.restart.condition = RestartCondition::None;
    }
    spec
}

fn start(changed: &[&str], restore_data: bool, previous: u64) -> Result<Vec<Step>, CommandError> {
    start_beside(Vec::new(), changed, restore_data, previous)
}

fn start_beside(
    mut objects: Vec<Object>,
    changed: &[&str],
    restore_data: bool,
    previous: u64,
) -> Result<Vec<Step>, CommandError> {
    let keys = ["db", "cache", "migrate", "app", "worker"];
    let service = |(key, id)| Service { spec: spec(key, "old"), ..fixture::service(id, "any") };
    let services = keys.into_iter().zip(1..).map(service);
    objects.extend(services.map(|it| Object::Service(Box::new(it))));
    let store = fixture::store(objects);
    let change = |key: &&str| {
        let new = spec(key.trim_start_matches('-'), "new");
        Change {
            service: new.name.clone(),
            old: None,
            new: (!key.starts_with('-')).then(|| Target::Definition(Box::new(new))),
            stops_first: false,
            manifests: Vec::new(),
            is_server: false,
        }
    };
    let data = [(Name::new("shop_db").unwrap(), vec!["shop_data".into()])].into();
    let request = Request {
        project: "shop".to_owned(),
        previous,
        revision: Some(<_>::default()),
        options: Options { restore_data, ..Options::default() },
        plan: Plan { changes: changed.iter().map(change).collect(), data, ..Plan::default() },
        files: Vec::new(),
    };
    let command = RolloutCommand::Start(Box::new(request));
    Ok(execute(&Catalog::new(&store, None), Time(0), command)?.plan.unwrap().steps)
}

/// Omits the steps that only wait for the one before them, or that run hooks.
fn check(changed: &[&str], restore_data: bool, expected: &Expect) {
    let list = |names: &[Name]| Vec::from_iter(names.iter().map(Name::as_str)).join("+");
    let describe = |step: &Step| match step {
        Step::RunHooks(_) | Step::AwaitStopped(_) | Step::AwaitClosed => None,
        Step::Pause(names) => Some(format!("pause {}", list(names))),
        Step::AwaitReady(names) => Some(format!("await {}", list(names))),
        Step::Write { service, .. } => Some(format!("write {service}")),
        Step::Resume(service) => Some(format!("resume {service}")),
        Step::Stop(service) => Some(format!("stop {service}")),
        Step::Remove(service) => Some(format!("remove {service}")),
        other => Some(format!("{other:?}")),
    };
    let steps = start(changed, restore_data, 0).unwrap();
    let text = Vec::from_iter(steps.iter().filter_map(describe)).join("\n");
    expected.assert_eq(&text.replace("shop_", ""));
}

#[test]
fn a_migration_runs_between_the_closure_and_the_start_of_the_other_writers() {
    check(
        &["migrate", "app", "cache"],
        true,
        &expect![[r#"
        write cache
        await cache
        Monitor
        pause app
        pause migrate+worker
        Close
        write app
        write migrate
        CreatePoints
        resume migrate
        await migrate
        resume app
        await app
        MonitorUnchecked
        Open
        resume worker
        await worker
        Monitor
        UpdateStandbys
        Accept
        End"#]],
    );
}

#[test]
fn a_dropped_service_stops_first_and_is_removed_after_the_success() {
    check(
        &["app", "-worker"],
        false,
        &expect![[r#"
        stop worker
        CreatePoints
        write app
        await app
        Monitor
        UpdateStandbys
        Accept
        remove worker
        End"#]],
    );
}

#[test]
fn only_a_possible_migration_with_restore_data_closes_the_project() {
    for (changed, restore_data, is_closed) in [
        (&["app"][..], true, true),
        (&["db"], true, true),
        (&["worker"], true, true),
        (&["seed"], true, true),
        (&["app", "db", "migrate"], false, false),
        (&["reports"], true, false),
        (&["cache"], true, false),
        (&["-worker"], true, false),
    ] {
        let steps = start(changed, restore_data, 0).unwrap();
        let has_pause = steps.iter().any(|step| matches!(step, Step::Pause(_)));
        assert_eq!([steps.contains(&Step::Close), has_pause], [is_closed; 2], "{changed:?}");
    }
}

#[test]
fn a_plan_that_follows_another_rollout_is_refused() {
    assert_eq!(start(&["app"], true, 7), Err(CommandError::OutOfSequence));
}

#[test]
fn a_node_without_gates_prevents_only_a_closure() {
    for (level, restore_data, is_accepted) in
        [(LEVEL, true, true), (LEVEL - 1, false, true), (LEVEL - 1, true, false)]
    {
        let mut node = fixture::node(1);
        node.description.feature_level = Some(level);
        let result = start_beside(vec![Object::Node(Box::new(node))], &["app"], restore_data, 0);
        assert_eq!(result.is_ok(), is_accepted, "level {level}: {result:?}");
    }
}

#[test]
fn a_failure_restores_the_data_only_if_no_client_can_have_written() {
    let cluster = fixture::cluster(5);
    let closure = |epoch: u64| Some((epoch << EPOCH_SHIFT) | 1);
    let closed = Rollout {
        options: Options { restore_data: true, ..Options::default() },
        closure: closure(cluster.epoch),
        points: vec![Point { standby: 1, number: Some(1), time: Wall(1) }],
        are_points_exact: true,
        may_have_migrated: true,
        ..Rollout::default()
    };
    let edited = |edit: &dyn Fn(&mut Rollout)| {
        let mut rollout = closed.clone();
        edit(&mut rollout);
        rollout
    };
    let cases = [
        ("closed", closed.clone(), (Phase::RollingBack, true)),
        ("opened", edited(&|it| it.are_points_exact = false), (Phase::RollingBack, false)),
        ("not migrated", edited(&|it| it.may_have_migrated = false), (Phase::RollingBack, false)),
        ("after a halt", edited(&|it| it.follows_migration = true), (Phase::Halting, false)),
        (
            "after a takeover",
            edited(&|it| it.closure = closure(cluster.epoch + 1)),
            (Phase::RollingBack, false),
        ),
    ];
    let store = fixture::store(vec![Object::Cluster(Box::new(cluster))]);
    let (catalog, plan) = (&Catalog::new(&store, None), &Plan::default());
    for (name, rollout, expected) in &cases {
        let run = Run { catalog, now: Time(0), rollout, plan, watch: &mut Watch::default() };
        let problem = "unhealthy".into();
        let next = run.fail(Failure { cause: Cause::Fault, problem, service: None, task: None });
        let restores_data = next.plan.unwrap().steps.contains(&Step::Restore(0));
        assert_eq!((next.rollout.phase, restores_data), *expected, "{name}");
    }
}
