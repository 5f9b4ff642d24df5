//! Tests `network …` and the network and port options of services against a mock daemon.

use expect_test::expect;
use serde_json::json;

use super::mock::{Mock, Response};
use super::{error_response, ok};

const CREATE: &str = "POST /v1.51/networks/create";

#[test]
fn networks_are_created_and_listed() {
    let created = Response::Json(201, json!({"Id": "qo0h8c8iinz13n2qoinrkuohh"}).to_string());
    let networks = json!([
        {"Name": "ov10", "Id": "q27igc3d50o33bqo3oby611bx", "Driver": "overlay", "Scope": "swarm"},
        {"Name": "ov2", "Id": "qo0h8c8iinz13n2qoinrkuohh", "Driver": "overlay", "Scope": "swarm",
         "Internal": true, "Labels": {"a": "b"}},
        {"Name": "host", "Id": "host", "Driver": "host", "Scope": "local"}
    ]);
    let mock = Mock::start(vec![(CREATE, created), ("GET /v1.51/networks", ok(networks))]);
    let flags = ["--subnet=10.9.0.0/24", "--gateway", "10.9.0.1", "--label", "a=b"];
    let more = ["--opt", "encrypted", "--attachable", "--internal", "ov2"];
    let run = mock.run(&[&["network", "create"], &flags[..], &more].concat());
    assert_eq!(run, "qo0h8c8iinz13n2qoinrkuohh\n[rc=0]\n");
    let expected = json!({
        "Name": "ov2", "Driver": "overlay", "Internal": true, "Attachable": true,
        "IPAM": {"Driver": "default", "Options": {},
                 "Config": [{"Subnet": "10.9.0.0/24", "Gateway": "10.9.0.1"}]},
        "Options": {"encrypted": ""}, "Labels": {"a": "b"}
    });
    assert_eq!(mock.request_body(CREATE), expected);
    expect![[r#"
        NETWORK ID     NAME      DRIVER    SCOPE
        host           host      host      local
        qo0h8c8iinz1   ov2       overlay   swarm
        q27igc3d50o3   ov10      overlay   swarm
        [rc=0]
    "#]]
    .assert_eq(&mock.run(&["network", "ls"]));
    let quiet = mock.run(&["networks", "-q", "--no-trunc", "-f", "driver=overlay"]);
    assert!(quiet.contains("\nqo0h8c8iinz13n2qoinrkuohh\n"), "{quiet}");
    let format = mock.run(&["network", "ls", "--format", "{{.Name}} {{.Internal}} {{.Labels}}"]);
    assert_eq!(format, "host false \nov2 true a=b\nov10 false \n[rc=0]\n");
}

#[test]
fn create_sends_every_subnet() {
    let mock = Mock::start(vec![(CREATE, ok(json!({"Id": "qo0h8c8iinz13n2qoinrkuohh"})))]);
    mock.run(&["network", "create", "--subnet", "10.9.0.0/24", "--subnet", "10.8.0.0/24", "two"]);
    let expected = json!([{"Subnet": "10.9.0.0/24"}, {"Subnet": "10.8.0.0/24"}]);
    assert_eq!(mock.request_body(CREATE)["IPAM"]["Config"], expected);
}

#[test]
fn missing_or_used_network_is_reported() {
    let used = "network qo0 is in use by service qm6";
    let mock = Mock::start(vec![
        ("GET /v1.51/networks/ov1?verbose=true", ok(json!({"Name": "ov1", "Services": {}}))),
        ("GET /v1.51/networks/ov", ok(json!({"Name": "ov1"}))),
        ("GET /v1.51/networks/", error_response(404, "network nope not found")),
        ("DELETE /v1.51/networks/ov1", error_response(400, used)),
        ("DELETE /v1.51/networks/ov2", Response::Json(204, String::new())),
        ("DELETE /v1.51/networks/", error_response(404, "network nope not found")),
        ("POST /v1.51/networks/prune", ok(json!({"NetworksDeleted": ["ov2"]}))),
    ]);
    expect![[r#"
        ov2
        [stderr] Error response from daemon: network qo0 is in use by service qm6
        [stderr] Error: No such network: nope
        [rc=1]
    "#]]
    .assert_eq(&mock.run(&["network", "rm", "ov1", "ov2", "nope"]));
    assert_eq!(mock.run(&["network", "rm", "-f", "nope"]), "[rc=0]\n");
    let nope = mock.run(&["network", "inspect", "nope"]);
    assert_eq!(nope, "[]\n[stderr] Error: No such network: nope\n[rc=1]\n");
    let verbose = mock.run(&["network", "inspect", "-v", "-f", "{{json .Services}}", "ov1"]);
    assert_eq!(verbose, "{}\n[rc=0]\n");
    let pruned = mock.run(&["network", "prune", "-f"]);
    assert_eq!(pruned, "Deleted Networks:\nov2\n\n[rc=0]\n");
    let prompt = mock.run(&["network", "prune"]);
    assert!(
        prompt.starts_with("WARNING! This will remove all custom networks not used"),
        "{prompt}"
    );
    expect![[r#"
        [stderr] skep: 'skep network connect' is a Docker command that skep does not support
        [stderr] A container's networks are part of its definition: change `networks` in the Compose file, or use 'skep service update --network-add' or '--network-rm'.
        [rc=1]
    "#]]
    .assert_eq(&mock.run(&["network", "connect", "a", "b"]));
}

#[test]
fn a_service_changes_its_networks_by_name() {
    let spec = json!({"Name": "web", "TaskTemplate": {
        "ContainerSpec": {"Image": "a:1"},
        "Networks": [{"Target": "id-front"}, {"Target": "id-old", "Aliases": ["x"]}]
    }});
    let service = json!({"ID": "s1", "Version": {"Index": 5}, "Spec": spec});
    let network = |name: &str| ok(json!({"Name": name, "Id": format!("id-{name}")}));
    let mock = Mock::start(vec![
        ("GET /v1.51/services/web", ok(service)),
        ("GET /v1.51/networks/front", network("front")),
        ("GET /v1.51/networks/old", network("old")),
        ("GET /v1.51/networks/back", network("back")),
        ("GET /v1.51/networks/", error_response(404, "network nope not found")),
        ("POST /v1.51/services/s1/update", ok(json!({}))),
    ]);
    let update =
        |flags: &[&str]| mock.run(&[&["service", "update", "-d"], flags, &["web"]].concat());
    let add = update(&["--network-add", "front"]);
    assert_eq!(add, "[stderr] service is already attached to network front\n[rc=1]\n");
    let add = update(&["--network-add", "nope"]);
    assert_eq!(add, "[stderr] Error response from daemon: network nope not found\n[rc=1]\n");
    let changed = update(&["--network-rm", "old", "--network-add", "name=back,alias=db"]);
    assert_eq!(changed, "web\n[rc=0]\n");
    let sent = &mock.request_body("/update")["TaskTemplate"]["Networks"];
    assert_eq!(*sent, json!([{"Target": "id-back", "Aliases": ["db"]}, {"Target": "id-front"}]));
}
