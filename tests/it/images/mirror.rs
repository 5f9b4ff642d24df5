//! Tests registry mirrors, and that stored manifests are not downloaded again.

use std::cell::Cell;
use std::net::TcpListener;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use serde_json::json;
use skep_host::images::{ImageStore, Mirror, RegistryConfig, host_platform};
use skep_model::host_error::ErrorKind;
use skep_model::image::reference::Reference;

use super::archive::{Tar, sha256};
use super::mock_registry::{MockRegistry, MockResponse, Request};
use super::pull::{blob_path, image_paths, noise_layer, pull};
use super::redirect::{authorization, challenge, credentials};
use super::registry::{Registry, copy};
use super::{TempDir, busybox_layout, config, enter_private_network, open};

fn open_with_mirrors(dir: &TempDir, mirrors: &[String]) -> ImageStore {
    let mirrors = mirrors.iter().map(|text| Mirror::parse(text).unwrap()).collect();
    let config = RegistryConfig { mirrors, ..config() };
    super::open_with(&dir.path("store"), host_platform(), config)
}

#[test]
fn docker_hub_images_come_from_a_pull_through_mirror() {
    enter_private_network();
    let (dir, upstream) = (TempDir::new(), Registry::start(""));
    let image = format!("oci:{}", busybox_layout(&dir));
    copy(&image, &format!("docker://{}", upstream.name("library/box:1")), &[]);
    let proxy = format!("proxy: {{remoteurl: 'http://{}'}}", upstream.address);
    let mirror = Registry::start_at("10.99.0.1:0", &proxy, "  prefix: /hub/\n");
    let mirrors = ["http://10.99.0.1:1".to_owned(), format!("http://{}/hub", mirror.address)];
    let store = open_with_mirrors(&dir, &mirrors);
    pull(&store, "box:1").0.unwrap();
    assert_eq!(store.resolve("docker.io/library/box:1").unwrap().repo_tags, ["box:1"]);
    // Docker Hub is unreachable in this network. The error names all three sources.
    let error =
        store.distribution(&Reference::parse("box:2").unwrap(), None, &|| false).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable);
    let error = error.to_string();
    for part in ["https://registry-1.docker.io/v2/", "mirror 10.99.0.1:1 failed", "answered 404"] {
        assert!(error.contains(part), "{part} in {error}");
    }
    let error = pull(&store, "127.0.0.1:1/library/box:1").0.unwrap_err();
    assert!(!error.contains("mirror"), "another registry does not use these mirrors: {error}");
}

#[test]
fn a_faulty_mirror_is_skipped_and_never_receives_credentials() {
    let paths = image_paths("a", &[noise_layer(50_000)]);
    let (layer, served) = (blob_path(&paths), paths.clone());
    let registry = MockRegistry::start(move |request, _| match authorization(request) {
        "" => MockResponse::new(401, b"").header("WWW-Authenticate", "Basic"),
        _ => MockResponse::new(200, served.get(&request.path).map_or(&[], Vec::as_slice)),
    });
    for fault in ["none", "no image", "web page", "password", "no layer", "corrupt", "truncated"] {
        let (paths, layer) = (paths.clone(), layer.clone());
        let mirror = MockRegistry::start(move |request, _| {
            if request.path.starts_with("/token") {
                return MockResponse::new(200, br#"{"token":"anonymous"}"#);
            }
            let mut response = MockResponse::new(200, &paths[&request.path]);
            match fault {
                "password" => {
                    return MockResponse::new(401, b"").header("WWW-Authenticate", "Basic");
                }
                _ if authorization(request).is_empty() => return challenge(request),
                "no image" => response.status = 404,
                "web page" => response.body = b"<html>".to_vec(),
                _ if request.path != layer => {}
                "no layer" => response.status = 404,
                "corrupt" => response.body[5000] ^= 1,
                "truncated" => response.send_limit = 5000,
                _ => {}
            }
            response
        });
        let dir = TempDir::new();
        let store =
            open_with_mirrors(&dir, &[format!("{}=http://{}", registry.address, mirror.address)]);
        let reference = Reference::parse(&format!("{}/a:1", registry.address)).unwrap();
        let before = registry.requests().len();
        store.pull(&reference, Some(&credentials()), &mut |_| {}).expect(fault);
        assert_eq!(registry.requests().len() == before, fault == "none", "{fault}");
        let mirrored = mirror.requests().len();
        store.check_login(&registry.address.to_string(), &credentials()).unwrap();
        let requests = mirror.requests();
        assert!(mirrored > 0 && requests.len() == mirrored, "{fault}: {requests:?}");
        let is_anonymous = |request| matches!(authorization(request), "" | "Bearer anonymous");
        assert!(requests.iter().all(is_anonymous), "{fault}: {requests:?}");
    }
}

#[test]
fn stored_manifests_are_resolved_with_head_only() {
    let mut paths = image_paths("a", &[Tar::default().file("f", b"x").finish()]);
    let manifest = &paths["/v2/a/manifests/1"];
    let entry = json!({
        "mediaType": "application/vnd.oci.image.manifest.v1+json",
        "digest": format!("sha256:{}", sha256(manifest)), "size": manifest.len(),
    });
    let index = |version: u32| {
        json!({"schemaVersion": 2, "manifests": [entry], "annotations": {"v": version.to_string()}})
            .to_string()
            .into_bytes()
    };
    let (first, second) = (index(1), index(2));
    paths.insert(format!("/v2/a/manifests/sha256:{}", sha256(&first)), first.clone());
    // The index that the tag names, and the status for HEAD.
    let state = Arc::new(Mutex::new((first.clone(), 200)));
    let shared = state.clone();
    let mock = MockRegistry::start(move |request, _| {
        let (tagged, head_status) = shared.lock().unwrap().clone();
        let is_tag = request.path == "/v2/a/manifests/1";
        let Some(body) = paths.get(&request.path) else { return MockResponse::new(404, b"") };
        let body = if is_tag { &tagged } else { body };
        MockResponse::new(if request.line.starts_with("HEAD") { head_status } else { 200 }, body)
            .header("Docker-Content-Digest", &format!("sha256:{}", sha256(body)))
            .header("Content-Type", "test/type")
    });
    let mut seen = 0;
    let mut methods = || {
        let requests = mock.requests().split_off(seen);
        seen += requests.len();
        let method = |request: &Request| request.line.split(' ').next().unwrap().to_owned();
        let manifests = requests.iter().filter(|request| request.path.contains("/manifests/"));
        manifests.map(method).collect::<Vec<_>>().join(" ")
    };
    let dir = TempDir::new();
    let store = open(&dir.path("store"));
    let name = format!("{}/a:1", mock.address);
    pull(&store, &name).0.unwrap();
    assert_eq!(methods(), "HEAD GET GET");
    pull(&store, &name).0.unwrap();
    pull(&store, &format!("{name}@sha256:{}", sha256(&first))).0.unwrap();
    let found = store.distribution(&Reference::parse(&name).unwrap(), None, &|| false).unwrap();
    assert_eq!((found.digest.hex(), found.size), (sha256(&first), first.len() as u64));
    assert_eq!(found.media_type, "test/type");
    assert_eq!(methods(), "HEAD HEAD HEAD");
    let other = format!("{}/other@sha256:{}", mock.address, sha256(&first));
    assert!(pull(&store, &other).0.unwrap_err().contains("manifest unknown"));
    assert_eq!(methods(), "HEAD GET");

    state.lock().unwrap().0.clone_from(&second);
    let (_, events) = pull(&store, &name);
    let digest = format!("Digest: sha256:{}", sha256(&second));
    assert!(events.iter().any(|event| event.status == digest), "{events:?}");
    assert_eq!(methods(), "HEAD GET", "only the new index is downloaded");
    state.lock().unwrap().1 = 405;
    pull(&store, &name).0.unwrap();
    assert_eq!(methods(), "HEAD GET");
}

#[test]
fn a_lookup_may_wait_for_a_slow_mirror_but_not_for_a_refusing_registry() {
    enter_private_network();
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let mirror = format!("127.0.0.1:1=http://{}", silent.local_addr().unwrap());
    let (dir, mirrors) = (TempDir::new(), vec![Mirror::parse(&mirror).unwrap()]);
    let config = RegistryConfig { mirrors, read_timeout: Duration::from_millis(100), ..config() };
    let store = super::open_with(&dir.path("store"), host_platform(), config);
    for (image, has_slow_mirror) in [("127.0.0.1:1/a:1", true), ("127.0.0.1:2/a:1", false)] {
        let was_slow = Cell::new(false);
        let must_wait = || {
            was_slow.set(true);
            true
        };
        let result = store.distribution(&Reference::parse(image).unwrap(), None, &must_wait);
        assert_eq!(result.unwrap_err().kind(), ErrorKind::Unavailable);
        assert_eq!(was_slow.get(), has_slow_mirror, "{image}");
    }
}
