//! What a client writes into a spec reads back the same, and settings without effect get a warning.

use std::io::{Read, Write};
use std::os::unix::net::UnixStream;

use serde_json::{Value, json};
use skep_base::rng::Rng;

use crate::client::Docker;
use crate::node::Node;

const SERVICE_SPEC: &str = include_str!("../../data/api/service-spec.json");

/// Returns the body of a successful response, or `null` if it has none.
fn request(node: &Node, call: &str, body: &Value) -> Value {
    let body = if body.is_null() { String::new() } else { body.to_string() };
    let mut stream = UnixStream::connect(node.socket()).unwrap();
    let head = format!("Content-Type: application/json\r\nContent-Length: {}", body.len());
    write!(stream, "{call} HTTP/1.0\r\n{head}\r\nConnection: close\r\n\r\n{body}").unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    assert_eq!(&response[9..11], "20", "{call} {body}: {response}");
    serde_json::from_str(response.split_once("\r\n\r\n").unwrap().1).unwrap_or_default()
}

fn get(node: &Node, path: &str) -> Value {
    request(node, &format!("GET {path}"), &Value::Null)
}

/// Sends the spec of the object at `path` back after `change`.
pub(crate) fn update(node: &Node, path: &str, change: impl FnOnce(&mut Value)) -> Value {
    let mut object = get(node, path);
    change(&mut object["Spec"]);
    let call = format!("POST {path}/update?version={}", object["Version"]["Index"]);
    request(node, &call, &object["Spec"])
}

/// Checks that `actual` has every field of `expected`.
pub(crate) fn assert_contains(actual: &Value, expected: &Value, path: &str) {
    match (actual, expected) {
        (Value::Object(_), Value::Object(fields)) => {
            for (key, value) in fields {
                assert_contains(&actual[key], value, &format!("{path}.{key}"));
            }
        }
        (Value::Array(actual), Value::Array(items)) if actual.len() == items.len() => {
            actual.iter().zip(items).for_each(|(actual, item)| assert_contains(actual, item, path));
        }
        _ => assert_eq!(actual, expected, "{path}"),
    }
}

fn assert_warnings(warnings: &Value, parts: &[&str]) {
    assert_eq!(warnings.as_array().map_or(0, Vec::len), parts.len(), "{warnings}");
    for part in parts {
        assert!(warnings.to_string().contains(part), "{part}: {warnings}");
    }
}

/// Creates a network, a secret and a config, checks them, and returns a spec that uses them.
fn full_spec(node: &Node) -> Value {
    let network = json!({
        "Name": "back", "Driver": "overlay", "Scope": "swarm", "Internal": true, "Attachable": true,
        "EnableIPv4": true, "EnableIPv6": false, "Labels": {"a": ""}, "Options": {"encrypted": ""},
        "IPAM": {"Driver": "default", "Options": {"k": "v"}, "Config": [
            {"Subnet": "10.99.0.0/24", "IPRange": "10.99.0.128/25", "Gateway": "10.99.0.9"},
        ]},
    });
    let created = request(node, "POST /networks/create", &network);
    assert_eq!(created["Warning"], "IPAM options have no effect");
    assert_contains(&get(node, "/v1.24/networks/back"), &network, "network");
    let mut text = SERVICE_SPEC.replace("NETWORK_ID", created["Id"].as_str().unwrap());
    for (kind, placeholder) in [("secrets", "SECRET_ID"), ("configs", "CONFIG_ID")] {
        let templating = json!({"Name": "golang", "Options": {"k": "v"}});
        let spec = json!({"Name": "key", "Labels": {"a": "b"}, "Templating": templating});
        let mut body = spec.clone();
        body["Data"] = json!("YQ==");
        let created = request(node, &format!("POST /{kind}/create"), &body);
        assert_warnings(&created["Warnings"], &["driver options"]);
        let path = format!("/{kind}/key");
        assert_contains(&get(node, &path)["Spec"], &spec, kind);
        update(node, &path, |spec| spec["Labels"]["c"] = json!("d"));
        assert_contains(&get(node, &path)["Spec"], &spec, kind);
        text = text.replace(placeholder, created["ID"].as_str().unwrap());
    }
    serde_json::from_str(&text).unwrap()
}

/// `spec` without a random third of its optional fields.
fn random_subset(mut spec: Value, rng: &mut Rng) -> Value {
    let required = ["Name", "Mode", "TaskTemplate", "ContainerSpec", "Image"];
    for pointer in ["", "/TaskTemplate", "/TaskTemplate/ContainerSpec"] {
        let fields = spec.pointer_mut(pointer).unwrap().as_object_mut().unwrap();
        fields.retain(|key, _| required.contains(&key.as_str()) || !rng.one_in(3));
    }
    spec
}

#[test]
fn service_specs_read_back_at_every_api_version() {
    let node = Node::swarm();
    let full = full_spec(&node);
    for minor in 24..=51 {
        let path = format!("/v1.{minor}/services/all");
        let first = random_subset(full.clone(), &mut Rng::new(minor));
        request(&node, &format!("POST /v1.{minor}/services/create"), &first);
        let created = get(&node, &path)["Spec"].clone();
        assert_contains(&created, &first, &path);

        let response = update(&node, &path, |spec| spec.clone_from(&full));
        let parts = ["syslog", "network", "gpu", "Consistency", "VolumeOptions"];
        assert_warnings(&response["Warnings"], &parts);
        let updated = get(&node, &path)["Spec"].clone();
        assert_contains(&updated, &full, &path);

        // Writing the spec back is no change, so the rollback target stays.
        update(&node, &path, |_| {});
        let service = get(&node, &format!("/v1.{minor}/services"))[0].clone();
        assert_eq!((&service["Spec"], &service["PreviousSpec"]), (&updated, &created), "{path}");
        let version = &service["Version"]["Index"];
        let rollback = format!("POST {path}/update?version={version}&rollback=previous");
        request(&node, &rollback, &updated);
        assert_eq!(get(&node, &path)["Spec"], created, "{path}");
        request(&node, &format!("DELETE {path}"), &Value::Null);
    }
}

#[test]
fn another_way_to_write_a_spec_is_no_change() {
    let node = Node::swarm();
    let spec = |label: &str, propagation: &str| {
        let options = json!({"Propagation": propagation});
        let mount = json!({"Type": "bind", "Source": "/a", "Target": "/a", "BindOptions": options});
        json!({
            "Name": "a", "Labels": {"v": label}, "Mode": {"Replicated": {"Replicas": 0}},
            "TaskTemplate": {"ContainerSpec": {"Image": "skep/hello", "Mounts": [mount]}},
        })
    };
    request(&node, "POST /services/create", &spec("1", ""));
    let mut checked = Vec::new();
    for written in [spec("2", ""), spec("2", "rprivate")] {
        update(&node, "/services/a", |it| it.clone_from(&written));
        assert_eq!(get(&node, "/services/a")["PreviousSpec"]["Labels"]["v"], "1");
        checked.push(request(&node, "POST /skep/services/check", &written));
    }
    assert_ne!(checked[0]["Spec"], checked[1]["Spec"]);
    assert_eq!(checked[0]["NormalisedContainer"]["Image"], "skep/hello");
    assert_eq!(checked[0]["NormalisedContainer"], checked[1]["NormalisedContainer"]);
}

#[test]
fn networks_at_the_top_of_a_spec_are_shown_there_below_api_1_44() {
    let node = Node::swarm();
    let id = node.ok(&["network", "create", "back"]);
    let spec = json!({
        "Name": "a", "Mode": {"Replicated": {"Replicas": 0}}, "Networks": [{"Target": "back"}],
        "TaskTemplate": {"ContainerSpec": {"Image": "skep/hello"}},
    });
    request(&node, "POST /v1.43/services/create", &spec);
    let networks = |minor| {
        let spec = &get(&node, &format!("/v1.{minor}/services/a"))["Spec"];
        json!([spec["Networks"], spec["TaskTemplate"]["Networks"]])
    };
    assert_eq!(update(&node, "/v1.43/services/a", |_| {}), json!({"Warnings": null}));
    assert_eq!(networks(43), json!([[{"Target": id}], null]));
    assert_eq!(networks(44), json!([null, [{"Target": id}]]));
    update(&node, "/v1.43/services/a", |spec| spec["Networks"] = json!([]));
    assert_eq!(networks(44), json!([null, null]));
}

#[test]
fn swarm_and_node_specs_read_back_at_every_api_version() {
    let node = Node::start();
    let spec = |n: u64| {
        json!({
            "Name": format!("swarm{n}"), "Labels": {"n": n.to_string()},
            "Orchestration": {"TaskHistoryRetentionLimit": n},
            "Raft": {"SnapshotInterval": n, "KeepOldSnapshots": n, "LogEntriesForSlowFollowers": n,
                     "ElectionTick": n, "HeartbeatTick": 2},
            "Dispatcher": {"HeartbeatPeriod": 5_000_000_000 + n},
            "CAConfig": {"NodeCertExpiry": 7_200_000_000_000 + n, "ForceRotate": 7},
            "TaskDefaults": {"LogDriver": {"Name": "journald", "Options": {"tag": "a"}}},
            "EncryptionConfig": {"AutoLockManagers": false},
        })
    };
    let init = json!({"AdvertiseAddr": "127.0.0.1", "Spec": spec(1)});
    let id = request(&node, "POST /swarm/init", &init);
    let first = get(&node, "/swarm");
    assert_eq!(first["Spec"], spec(1));
    for minor in 24..=51 {
        let path = format!("/v1.{minor}/swarm");
        let response = update(&node, &path, |it| *it = spec(minor));
        assert_warnings(&response["Warnings"], &["Raft", "default log driver"]);
        assert_eq!(get(&node, &path)["Spec"], spec(minor));

        let path = format!("/v1.{minor}/nodes/{}", id.as_str().unwrap());
        let name = format!("n{minor}");
        let spec = json!({"Name": name, "Labels": {}, "Role": "manager", "Availability": "pause"});
        assert_warnings(&update(&node, &path, |it| it.clone_from(&spec))["Warnings"], &["name"]);
        assert_eq!(get(&node, &path)["Spec"], spec);
    }
    let last = get(&node, "/swarm");
    let is_rotated = last["RootRotationInProgress"] == true || last["TLSInfo"] != first["TLSInfo"];
    assert!(!is_rotated, "an unchanged ForceRotate must not rotate the CA");
    update(&node, "/swarm", |it| it["CAConfig"]["ForceRotate"] = json!(8));
    let rotated = get(&node, "/swarm");
    assert_eq!(rotated["Spec"]["CAConfig"]["ForceRotate"], 8);
    assert_ne!(rotated["TLSInfo"], first["TLSInfo"]);

    let output = node.skep(&["update", "--snapshot-interval", "9", "--max-snapshots", "0"]);
    assert!(output.err.contains("Raft settings have no effect"), "{output:?}");
    let raft = json!({"SnapshotInterval": 9, "KeepOldSnapshots": 0, "ElectionTick": 51});
    assert_contains(&get(&node, "/swarm")["Spec"]["Raft"], &raft, "Raft");
    update(&node, "/swarm", |it| *it = json!({}));
    let defaults = get(&node, "/info")["Swarm"]["Cluster"]["Spec"].clone();
    assert_eq!(defaults["TaskDefaults"], json!({}));
    assert_eq!(defaults["Raft"]["SnapshotInterval"], 10_000);
}

#[test]
fn every_client_shows_the_warnings_and_the_task_logs_as_usual() {
    let node = Node::swarm();
    node.load_busybox("busybox:test");
    let file = node.dir.join("stack.yml");
    let text = "version: '3.8'\nservices:\n  web:\n    image: busybox:test\n    \
        command: sh -c 'echo started | tee /scratch/index.html; exec httpd -f -h /scratch'\n    stop_signal: KILL\n    \
        ports: ['8093:80']\n    volumes: ['scratch:/scratch']\n    \
        logging: {driver: journald, options: {tag: web}}\n\
        volumes: {scratch: {driver_opts: {type: tmpfs, device: tmpfs}}}\n";
    std::fs::write(&file, text).unwrap();
    let deploy = ["stack", "deploy", "--resolve-image", "never", "-c", file.to_str().unwrap()];
    let create = "service create -d --name c --replicas 0 --log-driver journald skep/hello";
    let docker = Docker::on(&node);
    let assert_warns = |output: crate::node::CommandOutput| {
        let warning = "the log driver \"journald\" has no effect";
        assert!(output.code == 0 && output.err.contains(warning), "{output:?}");
    };
    assert_warns(node.skep(&create.split(' ').collect::<Vec<_>>()));
    // Docker's `stack deploy` prints the warnings of an update, and discards those of a creation.
    docker.ok(&[&deploy[..], &["app"]].concat());
    let task = node.wait_running("app_web", 1).remove(0);
    let driver = json!({"Name": "journald", "Options": {"tag": "web"}});
    assert_eq!(task["Spec"]["LogDriver"], driver);
    node.wait("the log", || node.ok(&["service", "logs", "app_web"]).find("started"));

    // Prometheus scrapes a published port at the service's address on the ingress network.
    let vip = get(&node, "/services/app_web")["Endpoint"]["VirtualIPs"][0].clone();
    assert_eq!(vip["NetworkID"], get(&node, "/networks/ingress")["Id"]);
    let (address, _) = vip["Addr"].as_str().unwrap().split_once('/').unwrap();
    node.wait("the published port", || node.get(&format!("{address}:8093")));

    assert_warns(docker.run(&[&deploy[..], &["app"]].concat()));
    update(&node, "/services/app_web", |_| {});
    docker.ok(&["service", "scale", "-d", "app_web=1"]);
    let service = get(&node, "/services/app_web");
    assert_eq!(service["Spec"]["TaskTemplate"]["LogDriver"], driver);
    assert_eq!(service["UpdateStatus"], Value::Null);
    let tasks = get(&node, "/tasks");
    assert_contains(&tasks, &json!([{"ID": task["ID"], "DesiredState": "running"}]), "tasks");

    let text = text.replace("ports: ['8093:80']", "networks: {default: {driver_opts: {k: v}}}");
    std::fs::write(&file, text).unwrap();
    for expected in ["Creating service own_web", "up to date"] {
        let output = node.skep(&[&deploy[..], &["--detach", "own"]].concat());
        assert!(output.out.contains(expected), "{output:?}");
        assert_eq!(output.err.matches("driver options of a service's").count(), 1, "{output:?}");
        assert_warns(output);
    }
    assert_eq!(get(&node, "/services/own_web")["Spec"]["TaskTemplate"]["LogDriver"], driver);
}
