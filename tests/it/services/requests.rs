//! How the API reads service specs from clients other than skep's own.

use std::process::Command;

use serde_json::{Value, json};

use crate::client::{Docker, docker_clients};
use crate::node::{Node, run_checked};

const EXTENSIONS: &str = "--device /dev/zero:/dev/cam --on-disconnect stop \
    -p target=80,published=8091,host_ip=127.0.0.1,source=client \
    -p target=80,published=8091,host_ip=127.0.0.2,source=client \
    -p target=81,published=8092,interface=lo,proxy-protocol=v2";

fn split_args(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}

fn post(node: &Node, path: &str, body: &str) {
    let mut curl = Command::new("curl");
    curl.args(["-s", "-w", "%{http_code}", "-H", "Content-Type: application/json", "-d", body]);
    curl.arg("--unix-socket").arg(node.socket()).arg(format!("http://localhost{path}"));
    let response = String::from_utf8(run_checked(&mut curl).stdout).unwrap();
    assert!(response.ends_with("200") || response.ends_with("201"), "{body}: {response}");
}

/// Sends the service's spec back after `change`.
fn update(node: &Node, service: &str, query: &str, change: impl FnOnce(&mut Value)) {
    let mut current = node.api(&format!("/services/{service}"));
    change(&mut current["Spec"]);
    let path = format!("/services/{service}/update?version={}{query}", current["Version"]["Index"]);
    post(node, &path, &current["Spec"].to_string());
}

/// The values of the fields of `object` that are set.
fn values(object: &Value, pointers: &[&str]) -> String {
    let set = pointers.iter().filter_map(|pointer| object.pointer(pointer));
    set.map(|it| it.to_string().replace('"', "")).collect::<Vec<_>>().join(" ")
}

fn ports(node: &Node, service: &str) -> String {
    let service = node.api(&format!("/services/{service}"));
    let fields = ["/PublishedPort", "/HostIP", "/Interface", "/Source", "/ProxyProtocol"];
    let ports = service["Spec"]["EndpointSpec"]["Ports"].as_array().into_iter().flatten();
    ports.map(|port| values(port, &fields)).collect::<Vec<_>>().join(", ")
}

fn task_extensions(node: &Node, service: &str) -> String {
    let task = &node.api(&format!("/services/{service}"))["Spec"]["TaskTemplate"];
    values(task, &["/ContainerSpec/Devices/0/PathInContainer", "/OnDisconnect"])
}

#[test]
fn docker_clients_keep_the_fields_they_do_not_know() {
    let node = Node::swarm();
    let stack = node.dir.join("stack.yml");
    let text = "version: '3.8'\nservices:\n  web:\n    image: skep/hello\n    \
                ports: ['8091:80', '8092:81']\n";
    std::fs::write(&stack, text).unwrap();
    let deploy = format!("stack deploy --resolve-image never -c {} app", stack.display());
    for client in docker_clients() {
        let docker = Docker::new(client, &node.socket(), &node.dir);
        let run = |line: &str| {
            docker.ok(&split_args(line));
            let expected = "8091 127.0.0.1 client, 8091 127.0.0.2 client, 8092 lo v2";
            assert_eq!(ports(&node, "app_web"), expected, "{line}");
            assert_eq!(task_extensions(&node, "app_web"), "/dev/cam stop", "{line}");
        };
        node.ok(&split_args(&format!(
            "service create -d --name app_web -l com.docker.stack.namespace=app {EXTENSIONS} \
             skep/hello"
        )));
        let first = node.wait_running("app_web", 1).remove(0);
        run("service scale -d app_web=2");
        run("service update -d --label-add a=b --publish-rm 99 app_web");
        let running = node.wait_running("app_web", 2);
        let is_kept = |it: &Value| it["ID"] == first["ID"] && it["DesiredState"] == "running";
        assert!(running.iter().any(is_kept), "the task was replaced");
        run(&deploy);
        node.ok(&["service", "rm", "app_web"]);
    }
}

#[test]
fn extensions_follow_their_port_and_can_be_removed_explicitly() {
    let node = Node::swarm();
    let create = format!("service create -d --name a --replicas 0 {EXTENSIONS} skep/hello");
    let port = |published: u16, target: u16, mut more: Value| {
        (more["PublishedPort"], more["TargetPort"]) = (published.into(), target.into());
        more
    };
    let plain = |published, target| port(published, target, json!({}));
    for (requested, expected) in [
        (vec![], ""),
        (vec![plain(8092, 82)], "8092 lo v2"),
        (vec![plain(8093, 80)], "8093 127.0.0.1 client, 8093 127.0.0.2 client"),
        (vec![plain(8093, 81), plain(8092, 81)], "8093, 8092 lo v2"),
        (vec![port(8092, 81, json!({"Protocol": "udp"}))], "8092"),
        (vec![port(8092, 81, json!({"Interface": null}))], "8092 lo v2"),
        (vec![port(8092, 81, json!({"interface": ""}))], "8092 v2"),
        (vec![port(8092, 81, json!({"ProxyProtocol": ""}))], "8092 lo"),
        (vec![port(8092, 81, json!({"HostIP": "::1", "Source": "client"}))], "8092 ::1 client"),
        (vec![port(8091, 80, json!({"HostIP": "127.0.0.2"}))], "8091 127.0.0.2 client"),
        (vec![port(8091, 80, json!({"HostIP": "", "Source": ""}))], "8091"),
    ] {
        node.ok(&split_args(&create));
        update(&node, "a", "", |spec| spec["EndpointSpec"]["Ports"] = json!(requested));
        assert_eq!(ports(&node, "a"), expected, "{requested:?}");
        node.ok(&["service", "rm", "a"]);
    }

    node.ok(&split_args(&create));
    update(&node, "a", "", |spec| {
        spec["TaskTemplate"]["ContainerSpec"]["Devices"] = json!([]);
        spec["TaskTemplate"]["OnDisconnect"] = json!("");
    });
    assert_eq!(task_extensions(&node, "a"), "");
    node.ok(&["service", "rm", "a"]);

    node.ok(&split_args(&create));
    node.ok(&split_args(
        "service update -d --device-rm /dev/cam --on-disconnect keep --publish-rm 80 \
         --publish-rm 81 --publish-add 8092:81 a",
    ));
    assert_eq!([task_extensions(&node, "a"), ports(&node, "a")], ["keep", "8092"]);
}

/// Docker CLI 29 sends this parameter with every update.
#[test]
fn rollback_none_is_an_ordinary_update() {
    let node = Node::swarm();
    node.ok(&split_args("service create -d --name a --replicas 0 skep/hello"));
    update(&node, "a", "&rollback=none", |spec| spec["Labels"] = json!({"a": "b"}));
    assert_eq!(node.api("/services/a")["Spec"]["Labels"], json!({"a": "b"}));
}

#[test]
fn field_names_match_in_any_case_and_map_keys_are_unchanged() {
    let node = Node::swarm();
    let labels = json!({"name": "1", "NAME": "2", "Name": "3"});
    let container = r#"{"image": "skep/hello", "User": "root", "user": "nobody", "USER": null,
        "readOnly": true, "tty": true, "open_stdin": true,
        "mounts": [{"type": "tmpfs", "TARGET": "/x"}]}"#;
    let body = format!(
        r#"{{"name": "a", "labels": {labels}, "MODE": {{"replicated": {{"replicas": 0}}}},
            "tasktemplate": {{"containerSpec": {container}}}}}"#
    );
    post(&node, "/services/create", &body);
    let spec = &node.api("/services/a")["Spec"];
    assert_eq!(spec["Labels"], labels);
    let fields = ["/User", "/ReadOnly", "/TTY", "/Mounts/0/Type", "/Mounts/0/Target", "/OpenStdin"];
    assert_eq!(
        values(&spec["TaskTemplate"]["ContainerSpec"], &fields),
        "nobody true true tmpfs /x"
    );

    for (kind, driver) in [("networks", "overlay"), ("volumes", "local")] {
        let body = json!({"name": "data", "driver": driver, "LABELS": labels});
        post(&node, &format!("/{kind}/create"), &body.to_string());
        assert_eq!(node.api(&format!("/{kind}/data"))["Labels"], labels);
    }
}
