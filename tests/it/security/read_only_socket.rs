//! Tests that no route of the read-only socket shows an environment value.

use std::io::{self, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;

use serde_json::{Value, json};

use crate::node::WAIT_TIMEOUT;
use crate::services::container_names::{UP, run, start};

const PASSWORD: &str = "hunter2";

/// Has the password in each place into which a Compose file can interpolate it.
const SERVICES: &str = "
  db:
    <<: *base
    ON_1
    command: [sh, -c, 'sleep 999; echo hunter2']
    environment: {PASSWORD: hunter2, VIRTUAL_HOST: db.test, RELEASE: NUMBER}
    labels: {skep.api.visible-env: 'VIRTUAL_*', traefik.enable: 'true'}
    healthcheck: {test: 'true hunter2', interval: 100ms}
    post_start: [{command: 'true', environment: {KEY: hunter2}}]
    logging: {driver: splunk, options: {splunk-token: hunter2}}
  share:
    <<: *base
    deploy: {replicas: 0}
    volumes: ['share:/share']
volumes:
  share: {driver_opts: {type: cifs, device: //127.0.0.1/share, o: 'password=hunter2'}}";

/// The body of a response with the status 200.
fn get(socket: &Path, path: &str) -> String {
    let mut stream = UnixStream::connect(socket).unwrap();
    stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    write!(stream, "GET {path} HTTP/1.0\r\nHost: skep\r\n\r\n").unwrap();
    let response = io::read_to_string(stream).unwrap();
    assert_eq!(response.split(' ').nth(1), Some("200"), "{path}: {response}");
    response.split_once("\r\n\r\n").unwrap().1.to_owned()
}

#[test]
fn the_read_only_socket_hides_environment_values_on_every_route() {
    let cluster = start(&["worker"]);
    let (manager, worker) = (&cluster.nodes[0], cluster.id(1));
    // The second deploy leaves a previous spec.
    for number in ["1", "2"] {
        run(&cluster, UP, &SERVICES.replace("NUMBER", number));
    }
    let options = ["-o", "type=cifs", "-o", "device=//127.0.0.1/a", "-o", "o=password=hunter2"];
    manager.ok(&[&["volume", "create"], &options[..], &["logs"]].concat());
    let task = manager.wait_running("app_db", 1)[0]["ID"].as_str().unwrap().to_owned();
    // The first socket shows its own node, and the second one the cluster as one host.
    let [node_view, cluster_view] =
        ["ro.sock", "allro.sock"].map(|it| manager.exec_root().join(it));

    for path in [
        "/services".to_owned(),
        "/v1.24/services/app_db".to_owned(),
        "/services/app_share".to_owned(),
        "/tasks".to_owned(),
        format!("/tasks/{task}"),
        "/containers/app-db-1/json".to_owned(),
        format!("/containers/{task}/json"),
        "/volumes".to_owned(),
        // This path resembles that of a log stream.
        "/volumes/logs?follow=1".to_owned(),
        "/system/df".to_owned(),
        format!("/skep/nodes/{worker}/skep/tasks"),
        format!("/skep/nodes/{worker}/containers/json"),
        format!("/skep/nodes/{worker}/containers/app-db-1/json"),
    ] {
        assert!(get(&manager.socket(), &path).contains(PASSWORD), "{path} has nothing to hide");
        for socket in [&node_view, &cluster_view] {
            let body = get(socket, &path);
            assert!(!body.contains(PASSWORD), "{path} on {socket:?}: {body}");
        }
    }
    let events = format!("/events?since=1&until={}", jiff::Timestamp::now().as_second() + 1);
    for path in ["/containers/json", &events, "/info", "/metrics", "/skep/volumes", "/skep/usage"] {
        let body = get(&cluster_view, path);
        assert!(!body.is_empty() && !body.contains(PASSWORD), "{path}: {body}");
    }

    let parse = |path: &str| serde_json::from_str::<Value>(&get(&cluster_view, path)).unwrap();
    assert_eq!(parse("/images/busybox:test/json")["Config"]["Env"], json!(["PATH=***"]));
    let config = &parse("/containers/app-db-1/json")["Config"];
    assert_eq!(config["Labels"]["traefik.enable"], "true");
    for variable in ["VIRTUAL_HOST=db.test", "PASSWORD=***"] {
        assert!(config["Env"].as_array().unwrap().contains(&json!(variable)), "{config}");
    }

    // With HTTP/1.1, the daemon sends a response of this size in chunks.
    let padding = format!("padding={}", "x".repeat(40_000));
    manager.ok(&["service", "update", "-d", "--label-add", &padding, "app_db"]);
    let host = format!("unix://{}", node_view.display());
    let inspection = manager.ok(&["-H", &host, "service", "inspect", "app_db", "app_share"]);
    assert!(inspection.contains("PASSWORD=***") && !inspection.contains(PASSWORD));
}
