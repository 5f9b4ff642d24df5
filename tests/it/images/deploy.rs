//! Tests the requests that a deploy sends to a registry.

use std::collections::BTreeMap;
use std::fs;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use serde_json::{Value, json};
use skep_model::host_error::ErrorKind;
use skep_model::image::reference::Reference;

use super::archive::{Tar, configuration, gzip, manifest, sha256};
use super::mock_registry::{MockRegistry, MockResponse, Request};
use super::pull::image_paths;
use super::redirect::{authorization, credentials};
use super::{TempDir, enter_network_of, open};
use crate::busybox::busybox_archive;
use crate::cluster::Cluster;
use crate::node::Node;

const REGISTRY: &str = "10.9.0.1:5000";

fn digest(bytes: &[u8]) -> String {
    format!("sha256:{}", sha256(bytes))
}

fn respond(body: Option<&Vec<u8>>) -> MockResponse {
    let Some(body) = body else { return MockResponse::new(404, b"") };
    MockResponse::new(200, body).header("Docker-Content-Digest", &digest(body))
}

fn is_manifest_get(request: &Request) -> bool {
    request.line.starts_with("GET") && request.path.contains("/manifests/")
}

/// The documents and layer of an image with an index, by tag or digest.
fn image(config: &Value, layer: &[u8]) -> BTreeMap<String, Vec<u8>> {
    let platform = json!({"os": "linux", "architecture": config["architecture"]});
    let config = config.to_string().into_bytes();
    let manifest = manifest(&config, &[layer.to_vec()]);
    let entry = json!({
        "mediaType": "application/vnd.oci.image.manifest.v1+json",
        "digest": digest(&manifest), "size": manifest.len(), "platform": platform,
    });
    let index = json!({"schemaVersion": 2, "manifests": [entry]}).to_string().into_bytes();
    let blobs = [index.clone(), manifest, config, layer.to_vec()].map(|it| (digest(&it), it));
    blobs.into_iter().chain([("1".to_owned(), index)]).collect()
}

#[test]
fn each_deploy_retries_and_downloads_each_manifest_once() {
    let node = |_| Node::start_with(&["--insecure-registry", REGISTRY]);
    let cluster = Cluster::from_nodes((0..2).map(node).collect());
    let manager = &cluster.nodes[0];
    manager.ok(&["init", "--advertise-addr", "10.9.0.1"]);
    let token = manager.ok(&["join-token", "-q", "worker"]);
    cluster.nodes[1].ok(&["join", "--token", &token, "10.9.0.1"]);
    cluster.wait_state(0, 1, "ready");
    busybox_archive(&manager.dir.join("unused.tar"), "unused", &manager.dir);
    let read = |name| fs::read(manager.dir.join("busybox-root.image").join(name)).unwrap();
    let layer = gzip(&read("layer.tar"));
    let mut config: Value = serde_json::from_slice(&read("config.json")).unwrap();

    let (blobs, gets) = (Arc::new(Mutex::new(BTreeMap::new())), Arc::new(AtomicUsize::new(0)));
    let (served, counted) = (blobs.clone(), gets.clone());
    enter_network_of(manager);
    let registry = MockRegistry::start_at(REGISTRY, move |request, _| {
        match is_manifest_get(request).then(|| counted.fetch_add(1, Ordering::SeqCst)) {
            Some(0) => MockResponse::new(429, b"").header("Retry-After", "0"),
            Some(2) => MockResponse::new(503, b"").header("Retry-After", "0"),
            _ => respond(served.lock().unwrap().get(request.path.rsplit('/').next().unwrap())),
        }
    });
    let file = manager.dir.join("compose.yaml");
    for role in ["manager", "worker"] {
        // The update finds that the tag has moved.
        for (service, command) in [
            ("up-ROLE_app", "compose -f FILE -p up-ROLE up -d"),
            ("ROLE_app", "stack deploy -c FILE ROLE"),
            ("ROLE", "service create -d --name ROLE --constraint node.role==ROLE IMAGE"),
            ("ROLE", "service update -d --image IMAGE ROLE"),
        ] {
            let service = service.replace("ROLE", role);
            let name = format!("{REGISTRY}/{service}:1");
            let command = command.replace("ROLE", role).replace("IMAGE", &name);
            config["config"] = json!({"Cmd": ["/bin/sleep", "1000"], "StopSignal": "SIGKILL", "Labels": {"for": command}});
            *blobs.lock().unwrap() = image(&config, &layer);
            let pinned = format!("{name}@{}", digest(&blobs.lock().unwrap()["1"]));
            let deploy = json!({"placement": {"constraints": [format!("node.role=={role}")]}});
            let project = json!({"services": {"app": {"image": name, "deploy": deploy}}});
            fs::write(&file, project.to_string()).unwrap();
            let args =
                command.split(' ').map(|it| if it == "FILE" { file.to_str().unwrap() } else { it });
            manager.ok(&args.collect::<Vec<_>>());
            manager.wait(&command, || {
                let task = manager.tasks(&service, "running").pop()?;
                (task["Spec"]["ContainerSpec"]["Image"] == pinned).then_some(())
            });
            let lines: Vec<_> =
                registry.requests().into_iter().filter(is_manifest_get).map(|it| it.line).collect();
            let count = gets.swap(0, Ordering::SeqCst);
            assert_eq!(count, 4, "{command}: one failure and one download of each: {lines:#?}");
        }
    }
}

#[test]
fn a_lasting_error_is_retried_and_not_blamed_on_the_name() {
    let node = Node::swarm();
    enter_network_of(&node);
    let file = node.dir.join("compose.yaml");
    for (status, expected_gets, advice) in [
        (429, &[5, 6][..], "its registry failed"),
        (503, &[5], "its registry failed"),
        (404, &[1], "Correct its name"),
    ] {
        // After one slow lookup, the next makes a single attempt.
        let registry = MockRegistry::start(move |_, before| {
            let delay = if status == 429 && before == 0 { "1" } else { "0" };
            MockResponse::new(status, b"").header("Retry-After", delay)
        });
        fs::write(&file, format!("services: {{app: {{image: '{}/a:1'}}}}", registry.address))
            .unwrap();
        for expected in expected_gets {
            let error =
                node.fails(&["compose", "-f", file.to_str().unwrap(), "-p", "p", "up", "-d"]).err;
            assert!(error.contains(advice), "{error}");
            assert!(status == 404 || error.contains(&format!("answered {status}")), "{error}");
            assert_eq!(registry.requests().into_iter().filter(is_manifest_get).count(), *expected);
        }
    }
}

#[test]
fn cached_documents_of_a_private_image_need_credentials() {
    let layers = [Tar::default().file("f", b"x").finish()];
    let paths = image_paths("a", &layers);
    let registry = MockRegistry::start(move |request, _| match authorization(request) {
        "" => MockResponse::new(401, b"").header("WWW-Authenticate", "Basic"),
        _ => respond(paths.get(&request.path)),
    });
    let dir = TempDir::new();
    let store = open(&dir.path("store"));
    let tag = Reference::parse(&format!("{}/a:1", registry.address)).unwrap();
    let root = store.distribution(&tag, Some(&credentials()), &|| false).unwrap().digest;
    for reference in [tag.clone().with_digest(root), tag] {
        assert_eq!(
            store.distribution(&reference, None, &|| false).unwrap_err().kind(),
            ErrorKind::Denied
        );
    }
    let other = MockRegistry::start(|_, _| MockResponse::new(200, b""));
    let elsewhere = Reference::parse(&format!("{}/a@{root}", other.address)).unwrap();
    store
        .distribution(&elsewhere, None, &|| false)
        .expect_err("another registry cannot grant access");

    let config = digest(&configuration(&layers)).parse().unwrap();
    let is_served = |(root, blob)| store.cached_manifest(&root, &blob).is_some();
    assert_eq!(
        [(root, root), (root, config), (config, config)].map(is_served),
        [true, false, false]
    );
}
