//! Compares the fields with the labels and messages that releases up to 0.10.0 store.

use std::fmt::Debug;

use serde::de::DeserializeOwned;
use serde_json::json;
use skep_base::encoding::FEATURE_LEVEL;
use skep_base::time::{Span, Wall};

use super::level_13::Downgrade;
use super::*;
use crate::deployment::RestoredTag;
use crate::fixture;
use crate::kind::ServiceKind;
use crate::lease::StandbyLease;
use crate::problem::Problem;
use crate::service::{Labels, UpdateState};
use crate::status::{Condition, Hold};
use crate::task::TaskState;
use crate::volume_copy::Mismatch;

const COMPOSE: &str = "com.docker.compose.project=shop com.docker.compose.service=web";

/// The labels that release 0.10.0 writes for `fixture::deployment`.
const DEPLOYMENT: &str = r#"skep.auto-remove=true skep.await-client=0 skep.create-only=4
    skep.container_name=db skep.stack.dependencies=0000beef
    skep.post_start=[{"User":"app","Privileged":true,"Env":["A=1"],"WorkingDir":"/srv","Cmd":["init"]}]
    skep.pre_stop=[{"Cmd":["flush"]}] skep.reserved-addresses=10.0.0.2,10.0.0.3 skep.detached=true
    skep.network-joined=true skep.data.bind.0=/srv/db skep.data.group.0=/srv/db
    skep.data.group.1=shop_data skep.data.constraint.0=node.role==worker
    skep.data.node=0000000000000000000000002 skep.data.moves=3
    skep.stack.node=0000000000000000000000003 skep.standby.failover-after=2m0s
    skep.standby.exclude.0=shop_cache skep.update.disabled=true
    skep.update.failed-image=web:1@sha256:1111111111111111111111111111111111111111111111111111111111111111
    skep.update.failed-manifests=sha256:2222222222222222222222222222222222222222222222222222222222222222"#;

fn labels(text: &str) -> Labels {
    let pairs = text.split_whitespace().map(|pair| pair.split_once('=').unwrap());
    pairs.map(|(key, value)| (key.to_owned(), value.to_owned())).collect()
}

/// Checks the conversion in both directions, and that the encoder and the decoder use it.
fn assert_forms<T: Downgrade + Debug + Serialize + DeserializeOwned>(released: &T, typed: &T) {
    let (mut upgraded, mut downgraded) = (released.clone(), typed.clone());
    upgraded.upgrade();
    downgraded.downgrade();
    assert_eq!((&upgraded, &downgraded), (typed, released));
    for reader_level in [schema::BASE_LEVEL, 13, FEATURE_LEVEL] {
        let encoded = schema::encode(typed, reader_level).unwrap();
        let has_fields = reader_level == FEATURE_LEVEL && typed != released;
        assert_eq!(encoded.level == TYPED_STATE_LEVEL, has_fields, "{reader_level}");
        assert_eq!(schema::decode(&encoded.bytes, encoded.level).as_ref(), Some(typed));
    }
}

fn spec_with_labels(own: &str, of_container: &str) -> ServiceSpec {
    let mut spec = fixture::service().spec;
    (spec.labels, spec.task.container.labels) = (labels(own), labels(of_container));
    spec
}

#[test]
fn the_labels_of_a_deployment_become_fields() {
    let released = spec_with_labels(
        &format!("team=a {DEPLOYMENT}"),
        "tier=b skep.container_name=web skep.expose=80,53/udp skep.recreated=2",
    );
    let mut typed = spec_with_labels("team=a", "tier=b");
    typed.deployment = fixture::deployment();
    let options = &mut typed.task.container.options;
    options.name = "web".to_owned();
    (options.expose, options.recreations) = (vec!["80".into(), "53/udp".into()], 2);
    assert_forms(&released, &typed);
}

#[test]
fn the_labels_of_compose_become_a_kind() {
    for (one_off, standalone, kind) in [
        ("", "", ServiceKind::Swarm),
        ("com.docker.compose.oneoff=False", "", ServiceKind::Compose),
        ("com.docker.compose.oneoff=True", "", ServiceKind::ComposeRun),
        ("com.docker.compose.oneoff=False", "skep.standalone=true", ServiceKind::Standalone),
        ("com.docker.compose.oneoff=True", "skep.standalone=true", ServiceKind::StandaloneOnce),
    ] {
        let of_docker = format!("{COMPOSE} {one_off}");
        let released = spec_with_labels(&format!("{of_docker} {standalone}"), &of_docker);
        let mut typed = spec_with_labels(&of_docker, &of_docker);
        typed.task.container.options.kind = kind;
        assert_forms(&released, &typed);
    }
}

#[test]
fn a_long_list_keeps_its_order() {
    let items = (0..12).map(|number| format!("skep.data.group.{number}=v{number}"));
    let released = spec_with_labels(&Vec::from_iter(items).join(" "), "");
    let mut typed = spec_with_labels("", "");
    typed.deployment.data.group = (0..12).map(|number| format!("v{number}").into()).collect();
    assert_forms(&released, &typed);
}

#[test]
fn the_labels_of_a_task_become_its_leases() {
    let extended = StandbyLease::Extended { stop_after: Span::from_secs(110) };
    for (text, standby_lease, run_stop_after) in [
        ("skep.standby.fenced=true", Some(StandbyLease::Short), None),
        ("skep.standby.fenced=1m50s", Some(extended), None),
        ("skep.run.lease=15s", None, Some(Span::from_secs(15))),
    ] {
        let service_labels = labels(&format!("{text} skep.keep-image-volumes=true {DEPLOYMENT}"));
        let released = Task { service_labels, ..fixture::task() };
        let typed = Task {
            service_labels: Labels::new(),
            deployment: fixture::deployment(),
            keeps_image_volumes: true,
            standby_lease,
            run_stop_after,
            ..fixture::task()
        };
        assert_forms(&released, &typed);
    }
}

#[test]
fn the_first_replica_of_an_early_stack_keeps_its_image_volumes() {
    let stack = "com.docker.stack.namespace=shop";
    let refused = "com.docker.stack.namespace=shop skep.keep-image-volumes=false";
    for (text, slot, expected) in
        [(stack, 1, true), (stack, 2, false), ("", 1, false), (refused, 1, false)]
    {
        let mut task = Task { service_labels: labels(text), slot, ..fixture::task() };
        task.upgrade();
        assert_eq!(task.keeps_image_volumes, expected, "{text} {slot}");
        let encoded = schema::encode(&task, 13).unwrap();
        assert_eq!(schema::decode(&encoded.bytes, 13.min(encoded.level)), Some(task));
    }
}

#[test]
fn a_rebuilt_service_passes_no_lease_to_its_tasks() {
    let mut spec = spec_with_labels("skep.standby.fenced=true skep.keep-image-volumes=true", "");
    spec.upgrade();
    assert_eq!(spec, spec_with_labels("", ""));
}

#[test]
fn the_labels_of_removed_services_and_payloads_become_fields() {
    let of_docker = format!("{COMPOSE} com.docker.compose.oneoff=False");
    for (text, tag) in [("true", RestoredTag::Own), ("shared-tag", RestoredTag::Shared)] {
        let with_labels = |text: &str| RemovedService { labels: labels(text), ..<_>::default() };
        let released = with_labels(&format!("{of_docker} skep.restored={text}"));
        let (kind, restored) = (ServiceKind::Compose, Some(tag));
        assert_forms(&released, &RemovedService { kind, restored, ..with_labels(&of_docker) });
    }
    let typed = Annotations { labels: labels("a=b"), version_of: "shop_key".to_owned() };
    assert_forms(&labels("a=b skep.stack.version-of=shop_key").into(), &typed);
}

#[test]
fn a_label_of_the_user_never_becomes_state() {
    let one_off = format!("{COMPOSE} com.docker.compose.oneoff=True");
    let own = DEPLOYMENT.split_whitespace().chain(["skep.standalone=true", "skep.run.lease=1h"]);
    // The manifests of a failed image are state only together with that image.
    let own = own.filter(|text| !text.starts_with("skep.update.failed-manifests="));
    let of_container = [one_off.as_str(), "skep.container_name=db", "skep.recreated=1"];
    let specs = own
        .map(|text| spec_with_labels(text, ""))
        .chain(of_container.map(|text| spec_with_labels("", text)));
    for spec in specs {
        let encoded = schema::encode(&spec, schema::BASE_LEVEL).unwrap();
        assert_eq!(encoded.level, TYPED_STATE_LEVEL, "{:?}", spec.labels);
        assert_eq!(schema::decode(&encoded.bytes, encoded.level), Some(spec));
    }
}

#[test]
fn the_message_of_a_paused_update_becomes_a_hold_or_a_failed_task() {
    let paused = |message: &str| UpdateStatus {
        state: UpdateState::Paused,
        started: Some(Wall(0)),
        message: message.to_owned(),
        ..UpdateStatus::default()
    };
    for (text, hold) in [
        ("its tasks are newer than the definition that the managers have", Hold::Changed),
        ("the managers have lost its definition, and rebuilt it from its tasks", Hold::Rebuilt),
        ("it runs on a node that the managers have as drained", Hold::OnDrainedNode),
        (
            "its task with local data has ended, so the data may be newer than its definition",
            Hold::TaskEnded,
        ),
        ("its newer task with local data could not be kept", Hold::TaskNotKept),
        ("a copy of task data", Hold::TwoCopies("a copy of task data".to_owned())),
    ] {
        assert_forms(&paused(&format!("held after a restore: {text}")), &hold.into_status(Wall(0)));
    }
    let mut early =
        paused("held after a restore: its task with a volume was stopped after the backup");
    early.upgrade();
    assert_eq!(early, Hold::TaskEnded.into_status(Wall(0)));

    let task = fixture::task().id;
    let failed = paused(&format!("update paused due to failure of task {task}; no rollback"));
    assert_forms(&failed, &UpdateStatus { failed_task: Some(task), ..failed.clone() });
}

fn running(message: &str, err: Problem) -> TaskStatus {
    let message = message.to_owned();
    TaskStatus { state: TaskState::Running, message, err, ..fixture::task().status }
}

#[test]
fn the_message_of_a_task_becomes_its_condition() {
    let data = |name: &str, mismatch| Condition::AwaitsData { name: name.into(), mismatch };
    let waiting = "waiting for its data";
    for (message, err, condition) in [
        ("pulling the image", "", Condition::AwaitsImage),
        ("stopped on its node", "stopped on pi2", Condition::StoppedLocally),
        ("unhealthy", "exit 1", Condition::Unhealthy),
        (
            "task rejected by constraint enforcer",
            "assigned node no longer meets constraints",
            Condition::Unfit,
        ),
        (
            waiting,
            "bind source \"/a\" is no longer on pi2: bring it",
            data("/a", Mismatch::Missing),
        ),
        (
            waiting,
            "\"db\" has a standby that may have taken over",
            data("db", Mismatch::Unconfirmed),
        ),
        (waiting, "volume \"db\" on pi2 is not the copy", data("db", Mismatch::Outdated)),
        (waiting, "bind source \"/trunc", data("", Mismatch::Outdated)),
    ] {
        let released = running(message, err.into());
        let mut typed = released.clone();
        typed.set_condition(condition);
        assert_forms(&released, &typed);
    }
    let plain = running("preparing", "volume \"db\" is no longer on pi2".into());
    assert_forms(&plain, &plain);
}

#[test]
fn a_wait_for_data_reaches_level_13_with_any_name() {
    use Mismatch::{AfterDiskError, Covered, Missing, OtherDisk, Outdated, Unconfirmed};
    for name in ["db", "/a\" is no longer on \\", "/it's\t\r\n\u{7f}/a\u{308}ä"] {
        for mismatch in [Missing, Outdated, Unconfirmed, OtherDisk, Covered, AfterDiskError] {
            let released = running("waiting for its data", mismatch.explain(&name.into(), "pi2"));
            let condition = Some(Condition::AwaitsData { name: name.into(), mismatch });
            assert_forms(&released, &TaskStatus { condition, ..released.clone() });
        }
    }
}

#[test]
fn a_condition_that_its_error_does_not_show_needs_no_higher_level() {
    let mut status = running("", "a truncated error".into());
    status.set_condition(Condition::AwaitsData { name: "db".into(), mismatch: Mismatch::Missing });
    let stored = schema::downgraded(&status, 13).unwrap();
    assert!(stored.awaits_data() && stored != status);
    assert_eq!(schema::downgraded(&status, FEATURE_LEVEL), None);
}

#[test]
fn an_error_is_stored_once_from_level_14() {
    let err = Problem::new("the cause").about("db").run("run", "skep compose up");
    let status = TaskStatus { is_final_exit: true, ..running("started", err.clone()) };
    let count = |bytes: &[u8]| bytes.windows(9).filter(|it| *it == b"the cause").count();
    for (value, level, copies) in [(&status, 14, 1), (&running("started", err), 13, 2)] {
        let encoded = schema::encode(value, schema::BASE_LEVEL).unwrap();
        assert_eq!((encoded.level, count(&encoded.bytes)), (level, copies));
        assert_eq!(schema::decode(&encoded.bytes, level).as_ref(), Some(value));
    }
}

#[test]
fn the_refusal_of_an_older_leader_loses_its_rpc_status() {
    let sent = postcard::to_vec("rpc error: code = AlreadyExists desc = db exists").unwrap();
    assert_eq!(schema::decode(&sent, schema::BASE_LEVEL), Some(Problem::new("db exists")));
}

fn converted(convert: fn(&[u8]) -> Option<Vec<u8>>, json: &serde_json::Value) -> serde_json::Value {
    let text = convert(json.to_string().as_bytes());
    text.map_or_else(|| json.clone(), |text| serde_json::from_slice(&text).unwrap())
}

#[test]
fn json_converts_in_both_directions() {
    let compose = labels(&format!("{COMPOSE} com.docker.compose.oneoff=False"));
    let mut container_labels = compose.clone();
    container_labels.extend(labels("skep.container_name=db skep.expose=80 skep.recreated=2"));
    let old_container = json!({"Image": "a", "Labels": container_labels});
    let container = |kind| {
        json!({"Image": "a", "Labels": compose, "Kind": kind, "Name": "db", "Expose": ["80"],
            "Recreations": 2})
    };
    let old_spec = json!({"Labels": labels(&format!("team=a skep.standalone=true {DEPLOYMENT}")),
        "TaskTemplate": {"ContainerSpec": old_container}});
    let spec = json!({"Labels": {"team": "a"},
        "TaskTemplate": {"ContainerSpec": container("standalone")},
        "Deployment": crate::engine::deployment::Deployment::from(fixture::deployment())});
    let mut restored = compose.clone();
    restored.extend(labels("skep.restored=shared-tag"));
    for (released, typed) in [
        (
            json!([{"Spec": old_spec, "PreviousSpec": old_spec}]),
            json!([{"Spec": spec, "PreviousSpec": spec}]),
        ),
        (
            json!({"Spec": old_spec, "NormalisedContainer": old_container}),
            json!({"Spec": spec, "NormalisedContainer": container("standalone")}),
        ),
        (
            json!({"Spec": {"ContainerSpec": old_container}}),
            json!({"Spec": {"ContainerSpec": container("compose")}}),
        ),
        (
            json!({"Labels": restored, "TaskTemplate": {"ContainerSpec": {"Image": "a"}}}),
            json!({"Labels": compose, "Deployment": {"Restored": "shared"},
                "TaskTemplate": {"ContainerSpec": {"Image": "a", "Kind": "compose"}}}),
        ),
        (
            json!({"Name": "a_2", "Labels": {"skep.stack.version-of": "a"}, "Data": "YQ=="}),
            json!({"Name": "a_2", "Labels": {}, "VersionOf": "a", "Data": "YQ=="}),
        ),
        (
            json!({"Services": [{"WrittenData": [], "Labels": {"skep.data.bind.0": "/a"}}]}),
            json!({"Services": [{"WrittenData": [], "Data": {"Binds": ["/a"]}}]}),
        ),
        (json!({"TargetPort": 80}), json!({"TargetPort": 80, "Source": "gateway"})),
        (json!({"TargetPort": 80, "Source": "client"}), json!({"TargetPort": 80})),
        (
            json!({"TargetPort": 80, "PublishMode": "host"}),
            json!({"TargetPort": 80, "PublishMode": "host"}),
        ),
        (
            json!({"TargetPort": 80, "ProxyProtocol": "v1"}),
            json!({"TargetPort": 80, "ProxyProtocol": "v1"}),
        ),
    ] {
        assert_eq!(converted(upgrade_json, &released), typed);
        assert_eq!(converted(downgrade_json, &typed), released);
    }
}

#[test]
fn json_statuses_get_the_fields_of_their_messages() {
    let task = |state, message| json!({"DesiredState": "running", "Status": {"State": state, "Message": message}});
    let update = |message: &str| json!({"UpdateStatus": {"State": "paused", "Message": message}});
    let failed = fixture::task().id.to_string();
    for (released, pointer, expected) in [
        (task("preparing", "pulling the image: 3 MB"), "/Status/Condition", json!("awaits-image")),
        (task("preparing", "waiting for its data"), "/Status/Condition", json!("awaits-data")),
        (update("held after a restore: two copies"), "/UpdateStatus/Held", json!(true)),
        (update(&format!("failure of task {failed}")), "/UpdateStatus/FailedTaskID", json!(failed)),
        (
            json!({"Status": {"Message": "outbound-only, relayed"}}),
            "/Status/OutboundOnly",
            json!(true),
        ),
        (json!({"ServiceWarnings": ["service db: it waits"]}), "/WarnedServices", json!(["db"])),
        (json!({"Purpose": "tunnel", "Error": "connection refused"}), "/Refused", json!(true)),
    ] {
        assert_eq!(
            converted(upgrade_json, &released).pointer(pointer),
            Some(&expected),
            "{released}"
        );
    }
}

#[test]
fn json_without_state_keeps_its_bytes() {
    for text in [r#"{"Name": "a", "Labels": {"TaskTemplate": "b", "WrittenData": "c"}}"#, "OK", ""]
    {
        assert_eq!((upgrade_json(text.as_bytes()), downgrade_json(text.as_bytes())), (None, None));
    }
}
