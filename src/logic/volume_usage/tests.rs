//! Volume references, listings and warnings, computed from small views.

use std::sync::Arc;

use skep_base::id::TaskId;
use skep_model::label;
use skep_model::node::NodeState;
use skep_model::problem::Problem;
use skep_model::service::Mode;
use skep_model::service::{Labels, Mount, MountKind, UpdateConfig, UpdateOrder};
use skep_model::volume::{Claim, NodeVolume};

use super::*;
use crate::fixture;
use crate::volume_record::RecordFields;

const PI1: NodeId = NodeId::new(1);
const PI2: NodeId = NodeId::new(2);

fn service(id: u128, name: &str, volume: &str, flags: &[(label::Label<bool>, bool)]) -> Service {
    let mut labels = Labels::new();
    flags.iter().for_each(|(label, value)| label.set(&mut labels, *value));
    let kind =
        MountKind::Volume { name: volume.into(), labels, no_copy: false, subpath: String::new() };
    let mut service = fixture::service(id, name);
    service.spec.task.container.mounts.push(Mount::new("/data".into(), false, kind));
    service
}

/// Nodes pi1 and pi2, which both report the volume `data`, and one pending task for each service.
fn view(services: Vec<Service>) -> View {
    let node = |id| {
        let mut node = fixture::node(id);
        node.description.hostname = format!("pi{id}");
        node.description.volumes =
            Some(vec![NodeVolume { name: "data".into(), local: true, ..<_>::default() }]);
        (Arc::new(node), NodeState::Ready)
    };
    let task = |service: &Service| {
        let spec = service.spec.task.clone();
        Arc::new(Task { service: service.id, spec, node: None, ..fixture::task(1, 1) })
    };
    View {
        nodes: vec![node(1), node(2)],
        tasks: services.iter().map(task).collect(),
        services: services.into_iter().map(Arc::new).collect(),
        ..View::default()
    }
}

fn claim(view: &mut View, volume: &str, service: &str, node: NodeId) {
    let (service, node_name) = (service.into(), "old-name".into());
    let claim = Claim { service, node, node_name, provisional: None };
    let record = view.volumes.entry(volume.into()).or_default();
    let claims = [&record.claims[..], &[claim]].concat();
    *record = RecordFields { claims, ..RecordFields::clone(record) }.into();
}

fn is_referenced(service: Service, name: &str) -> bool {
    !referenced(&view(vec![service]), PI1, [name.into()].into()).is_empty()
}

#[test]
fn a_mount_refers_to_its_name_in_every_slot() {
    for (template, name, expected) in [
        ("data", "data", true),
        ("data", "data2", false),
        ("data-{{.Task.Slot}}", "data-1", true),
        ("data-{{ .Task.Slot }}", "data-250", true),
        ("data-{{.Task.Slot}}", "data-", false),
        ("data-{{.Task.Slot}}", "data-old", false),
        ("data-{{.Task.Slot}}", "d", false),
        ("v1{{.Task.Slot}}0", "v1100", true),
        ("a{{.Task.Slot}}b{{.Task.Slot}}", "a12b12", true),
        ("a{{.Task.Slot}}b{{.Task.Slot}}", "a12b13", false),
        ("{{.Service.Name}}-{{.Task.Slot}}", "db-3", true),
        ("{{.Service.Name}}-{{.Task.Slot}}", "web-3", false),
        ("{{.Node.Hostname}}", "pi1", true),
        ("{{.Node.Hostname}}", "pi2", false),
        ("tmp-{{.Task.ID}}", &format!("tmp-{}", TaskId::new(1)), false),
    ] {
        assert_eq!(
            is_referenced(service(1, "db", template, &[]), name),
            expected,
            "{template} {name}"
        );
    }
}

#[test]
fn stopped_and_global_services_and_previous_specs_refer_to_volumes() {
    let mut db = service(1, "db", "new", &[]);
    db.spec.mode = Mode::Replicated { replicas: 0 };
    db.previous_spec = Some(Box::new(service(1, "db", "old", &[]).spec));
    assert!(is_referenced(db.clone(), "new") && is_referenced(db, "old"));

    let mut agent = service(1, "agent", "state-{{.Task.Slot}}", &[]);
    agent.spec.mode = Mode::Global;
    assert!(is_referenced(agent, &format!("state-{PI1}")));
}

#[test]
fn copies_include_unclaimed_volumes_and_removed_nodes() {
    let cache = service(2, "cache", "data", &[(label::PINNED, false)]);
    let mut view = view(vec![service(1, "db", "data", &[]), cache]);
    claim(&mut view, "data", "db", PI2);
    claim(&mut view, "lost", "removed", NodeId::new(3));
    let line =
        |it: &VolumeCopy| format!("{} {} {} {:?}", it.name, it.node_name, it.claimed, it.services);
    let lines: Vec<_> = copies(&view).iter().map(line).collect();
    let expected = [
        r#"data pi1 false {"cache"}"#,
        r#"data pi2 true {"cache", "db"}"#,
        "lost old-name true {}",
    ];
    assert_eq!(lines, expected);
}

#[test]
fn only_services_that_cannot_move_are_pinned_to_a_node() {
    let mut web = service(4, "web", "data", &[]);
    web.spec.mode = Mode::Replicated { replicas: 2 };
    let mut view = view(vec![
        service(1, "db", "data", &[]),
        service(2, "backup", "data", &[]),
        service(3, "cache", "data", &[(label::PINNED, false)]),
        web,
    ]);
    claim(&mut view, "data", "db", PI2);
    let expected = ["backup", "db"].map(|service| (service.to_owned(), "data".into()));
    assert_eq!(pinned_to(&view, PI2), expected.into());
    assert_eq!(pinned_to(&view, PI1), BTreeSet::new());
}

#[test]
fn start_first_warns_only_if_it_has_no_effect() {
    let config = Some(UpdateConfig { order: UpdateOrder::StartFirst, ..UpdateConfig::default() });
    let warns = |spec: ServiceSpec| start_first_warning(&View::default(), &spec).is_some();
    let db = || service(1, "db", "data", &[]).spec;
    assert!(!warns(db()));
    assert!(warns(ServiceSpec { update: config, ..db() }));
    assert!(warns(ServiceSpec { rollback: config, ..db() }));
    assert!(!warns(ServiceSpec { update: config, mode: Mode::Replicated { replicas: 2 }, ..db() }));
    let shareable = service(1, "db", "data", &[(label::SHAREABLE, true)]).spec;
    let mut overlapping = ServiceSpec { update: config, ..shareable };
    assert!(!warns(overlapping.clone()));
    overlapping.task.on_disconnect = skep_model::service::OnDisconnect::Stop;
    assert!(warns(overlapping));
}

#[test]
fn start_first_warns_of_a_kept_image_volume() {
    let mut spec = service(1, "db", "data", &[(label::SHAREABLE, true)]).spec;
    spec.update = Some(UpdateConfig { order: UpdateOrder::StartFirst, ..UpdateConfig::default() });
    let mounted = spec.task.container.mounts[0].target.clone();
    for (owner, path, warns) in [
        ("db", "/kept", true),
        ("other", "/kept", false),
        ("db", &mounted, false),
        ("db", "", false),
    ] {
        let mut view = View::default();
        claim(&mut view, "volume", owner, PI2);
        let record = view.volumes.get_mut("volume").unwrap();
        *record =
            RecordFields { image_path: path.to_owned(), ..RecordFields::clone(record) }.into();
        let names_path =
            start_first_warning(&view, &spec).map(|it| it.cause.contains("VOLUME /kept"));
        assert_eq!(names_path, warns.then_some(true), "{owner} {path}");
    }
}

fn with_bind(mut service: Service, source: &str) -> Service {
    let kind = MountKind::Bind {
        source: source.into(),
        propagation: <_>::default(),
        non_recursive: false,
    };
    service.spec.task.container.mounts.push(Mount::new("/bind".into(), false, kind));
    service
}

#[test]
fn image_volumes_belong_to_their_service() {
    let mut view = view(vec![fixture::service(1, "db")]);
    let volume =
        |name: &str| NodeVolume { name: name.into(), image_path: "/data".into(), ..<_>::default() };
    Arc::make_mut(&mut view.nodes[0].0).description.volumes =
        Some(vec![volume("db_data_1"), volume("old_data_1")]);
    let names = ["db_data_1", "old_data_1"].map(DataName::new);
    assert_eq!(referenced(&view, PI1, names.into()), ["db_data_1".into()].into());
    let services =
        |name: &str| copies(&view).into_iter().find(|it| it.name == name).unwrap().services;
    assert_eq!(
        (services("db_data_1"), services("old_data_1").len()),
        (["db".to_owned()].into(), 0)
    );
}

#[test]
fn a_claim_marks_an_image_volume_until_a_node_has_reported_its_copy() {
    for (generation, path) in [(0, "/data"), (1, "")] {
        let mut view = view(vec![fixture::service(1, "db")]);
        claim(&mut view, "db_data_1", "db", PI1);
        view.volumes.get_mut("db_data_1").unwrap().observe_generation(generation);
        assert_eq!(image_path(&view, &"db_data_1".into()), path);
        let kept = referenced(&view, PI1, ["db_data_1", "db_old_1"].map(DataName::new).into());
        assert_eq!(kept.len(), usize::from(generation == 0));
    }
}

#[test]
fn a_bind_pins_its_service_with_a_claim_and_gets_a_warning_without() {
    let mut db = with_bind(fixture::service(1, "db"), "/srv/db");
    assert!(unclaimed_bind_warning(None, &db.spec).unwrap().cause.contains("writes to /srv/db"));
    assert_eq!(unclaimed_bind_warning(Some(&db.spec), &db.spec), None);
    db.spec.deployment.data.binds = vec!["/srv/db".into()];
    assert_eq!(unclaimed_bind_warning(None, &db.spec), None);
    let mut view = view(vec![db]);
    claim(&mut view, "/srv/db", "db", PI2);
    assert_eq!(pinned_to(&view, PI2), [("db".to_owned(), "/srv/db".into())].into());
}

#[test]
fn problems_name_held_services_and_unusable_copies() {
    let mut held = fixture::service(2, "held");
    held.update_status =
        Some(skep_model::status::Hold::TwoCopies("the cause".into()).into_status(<_>::default()));
    let mut view = view(vec![service(1, "db", "lost", &[]), held, service(3, "fine", "data", &[])]);
    for (volume, service) in [("lost", "db"), ("lost", "fine"), ("data", "fine")] {
        claim(&mut view, volume, service, PI1);
    }
    view.volumes.get_mut("lost").unwrap().mark_missing(PI1);
    let lines = problems::lines(&view);
    let [(_, db), (_, held)] = &lines[..] else { panic!("{lines:?}") };
    assert!(db.cause.starts_with("service db: volume \"lost\" is no longer on pi1"), "{db}");
    assert!(
        held.cause.contains("the cause") && held.to_string().contains("update --force held"),
        "{held}"
    );
}

#[test]
fn problems_name_a_tmpfs_group_that_its_claims_have_split() {
    let member = |id, name: &str| {
        let (mut service, mut tmpfs) = (service(id, name, name, &[]), fixture::volume("sock", &[]));
        tmpfs.driver_options.insert("type".into(), "tmpfs".into());
        service.spec.task.container.mounts.push(tmpfs);
        service
    };
    for (node, count) in [(PI1, 0), (PI2, 1)] {
        let mut view = view(vec![member(1, "php"), member(2, "web")]);
        claim(&mut view, "php", "php", PI1);
        claim(&mut view, "web", "web", node);
        let lines = problems::lines(&view);
        assert_eq!(lines.len(), count, "{lines:?}");
        assert!(
            lines.iter().all(|(_, it)| it.commands().eq(["skep volume move web pi1"])),
            "{lines:?}"
        );
    }
}

#[test]
fn a_removal_leaves_no_copy_that_a_service_would_use() {
    // pi1 is the manager, and pi2 has the volume.
    for (facts, expected) in [
        ("", Ok(Some(PI2))),
        ("claimed", Ok(Some(PI2))),
        ("released", Ok(Some(PI2))),
        ("mounted", Err("'skep service rm db'")),
        ("own claimed", Err("self data' or 'skep volume rm --node pi2 data' (the current data)")),
        ("down", Err("'skep volume release data'")),
        ("own down claimed", Err("'skep volume release data'")),
        ("own down released", Ok(None)),
    ] {
        let has = |fact| facts.split(' ').any(|it| it == fact);
        let mut view = view(vec![service(1, "db", if has("mounted") { "data" } else { "x" }, &[])]);
        if has("claimed") {
            claim(&mut view, "data", "db", PI2);
        }
        if has("released") {
            view.volumes.entry("data".into()).or_default().release(PI2);
        }
        let others = [(copies(&view).remove(1), !has("down"))];
        match (removal::target(&view, has("own"), &others), expected) {
            (Err(error), Err(remedy)) => {
                assert!(error.to_string().contains(remedy), "{facts}: {error}")
            }
            (found, _) => assert_eq!(found, expected.map_err(Problem::new), "{facts}"),
        }
    }
}
