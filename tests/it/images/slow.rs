//! Registries that send bytes slowly.

use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex};
use std::time::{Duration, Instant};

use skep_host::images::PullRequest;
use skep_host::images::{ImageStore, RegistryConfig, ThroughputLimits, host_platform};
use skep_model::image::reference::Reference;

use super::archive::Tar;
use super::mock_registry::{MockRegistry, MockResponse, Throttle};
use super::pull::{blob_path, image_paths, noise_layer, pull};
use super::{TempDir, config};
use crate::api::Server;

/// Opens a store with short timeouts: a minimum rate of 10 bytes/ms, slow below 200, and one
/// download permit.
fn store_with_short_timeouts(dir: &TempDir, attempts_max: u32) -> ImageStore {
    let pace = ThroughputLimits {
        window: Duration::from_millis(100),
        window_bytes_min: 1_000,
        window_bytes_slow: 20_000,
        document_timeout: Duration::from_millis(500),
    };
    let registry = RegistryConfig { throughput: pace, attempts_max, parallel_max: 1, ..config() };
    super::open_with(&dir.path("store"), host_platform(), registry)
}

/// Starts a registry with one image and throttles the paths that `is_slow` selects.
fn throttled_registry(
    throttle: Throttle,
    is_slow: fn(&str, &str) -> bool,
) -> (MockRegistry, String) {
    let paths = image_paths("a", &[noise_layer(3 << 20)]);
    let blob = blob_path(&paths);
    let layer = blob.clone();
    let mock = MockRegistry::start(move |request, _| match paths.get(&request.path) {
        Some(bytes) if is_slow(&request.path, &layer) => {
            MockResponse::new(200, bytes).throttle(&throttle)
        }
        Some(bytes) => MockResponse::new(200, bytes),
        None => MockResponse::new(404, b""),
    });
    (mock, blob)
}

#[test]
fn pull_from_too_slow_registry_is_aborted() {
    let throttle = |bytes| Throttle {
        bytes,
        pause: Duration::from_millis(10),
        until: Arc::new(AtomicBool::new(false)),
    };
    let dir = TempDir::new();
    let store = store_with_short_timeouts(&dir, 2);
    let (layer, blob) = throttled_registry(throttle(10), |path, layer| path == layer);
    let error = pull(&store, &format!("{}/a:1", layer.address)).0.unwrap_err();
    let host = layer.address;
    assert!(error.contains(&format!("check the network between here and {host}")), "{error}");
    assert!(error.contains("below the minimum of 1000"), "{error}");
    let attempts = layer.requests().iter().filter(|request| request.path == blob).count();
    assert_eq!(attempts, 2, "retries must be bounded");
    let (manifest, _) = throttled_registry(throttle(1), |path, _| path.contains("/manifests/"));
    let error = pull(&store, &format!("{}/a:1", manifest.address)).0.unwrap_err();
    assert!(error.starts_with("cannot get manifest http://"), "{error}");
    assert!(error.contains("timed out"), "{error}");
}

#[test]
fn slow_download_releases_its_permit() {
    let until = Arc::new(AtomicBool::new(false));
    let throttle =
        Throttle { bytes: 1_000, pause: Duration::from_millis(10), until: Arc::clone(&until) };
    let (slow, blob) = throttled_registry(throttle, |path, layer| path == layer);
    let paths = image_paths("b", &[Tar::default().file("f", b"x").finish()]);
    let fast = MockRegistry::start(move |request, _| {
        paths
            .get(&request.path)
            .map_or(MockResponse::new(404, b""), |bytes| MockResponse::new(200, bytes))
    });
    let dir = TempDir::new();
    let store = store_with_short_timeouts(&dir, 20);
    let name = format!("{}/a:1", slow.address);
    std::thread::scope(|scope| {
        // Pull the same image twice. The second pull waits for the first without holding a permit.
        let both = [0, 1].map(|_| scope.spawn(|| pull(&store, &name).0));
        let deadline = Instant::now() + Duration::from_secs(30);
        while !slow.requests().iter().any(|request| request.path == blob) {
            assert!(Instant::now() < deadline, "the slow layer was not requested");
            std::thread::yield_now();
        }
        let result = pull(&store, &format!("{}/b:1", fast.address)).0;
        let still_running = !both.iter().any(|thread| thread.is_finished());
        until.store(true, Ordering::SeqCst);
        result.unwrap();
        assert!(still_running, "the fast pull waited for the slow one");
        for thread in both {
            thread.join().unwrap().unwrap();
        }
    });
}

/// Waits until `done` returns true. Returns false on timeout.
fn wait_until(done: impl Fn() -> bool) -> bool {
    let deadline = Instant::now() + Duration::from_secs(30);
    while !done() && Instant::now() < deadline {
        std::thread::yield_now();
    }
    done()
}

#[test]
fn blocked_progress_reader_does_not_block_other_pulls() {
    // These layers produce more progress events than are buffered.
    let layers: Vec<_> = (1..=40).map(|n| noise_layer(n << 3)).collect();
    let paths = image_paths("a", &layers);
    let mock = MockRegistry::start(move |request, _| {
        paths
            .get(&request.path)
            .map_or(MockResponse::new(404, b""), |bytes| MockResponse::new(200, bytes))
    });
    let dir = TempDir::new();
    let store = super::open_with(&dir.path("store"), host_platform(), config());
    let name = format!("{}/a:1", mock.address);
    let (is_blocked, resume) = (AtomicBool::new(false), AtomicBool::new(false));
    let reference = Reference::parse(&name).unwrap();
    std::thread::scope(|scope| {
        let first = scope.spawn(|| {
            store.pull(&reference, None, &mut |event| {
                if event.status == "Verifying Checksum" {
                    is_blocked.store(true, Ordering::SeqCst);
                    while !resume.load(Ordering::SeqCst) {
                        std::thread::yield_now();
                    }
                }
            })
        });
        let blocked = wait_until(|| is_blocked.load(Ordering::SeqCst));
        let other = scope.spawn(|| pull(&store, &name).0);
        let finished = wait_until(|| other.is_finished());
        resume.store(true, Ordering::SeqCst);
        assert!(blocked && finished, "{blocked} {finished}");
        other.join().unwrap().unwrap();
        first.join().unwrap().unwrap();
    });
}

#[test]
fn cancelled_pull_stops() {
    let until = Arc::new(AtomicBool::new(false));
    let throttle =
        Throttle { bytes: 1_000, pause: Duration::from_millis(10), until: Arc::clone(&until) };
    let (slow, blob) = throttled_registry(throttle, |path, layer| path == layer);
    let dir = TempDir::new();
    let store = store_with_short_timeouts(&dir, 20);
    let reference = Reference::parse(&format!("{}/a:1", slow.address)).unwrap();
    let cancelled = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let pulling = scope
            .spawn(|| store.pull_for_user(&PullRequest::new(&reference, &cancelled), &mut |_| {}));
        let started = wait_until(|| slow.requests().iter().any(|request| request.path == blob));
        cancelled.store(true, Ordering::SeqCst);
        let result = pulling.join().unwrap();
        until.store(true, Ordering::SeqCst);
        let error = result.unwrap_err().to_string();
        assert!(started && error.ends_with("the pull was cancelled"), "{error}");
    });
}

#[test]
fn pull_stops_when_its_client_disconnects() {
    let until = Arc::new(AtomicBool::new(false));
    let throttle =
        Throttle { bytes: 1_000, pause: Duration::from_millis(10), until: Arc::clone(&until) };
    let (slow, blob) = throttled_registry(throttle, |path, layer| path == layer);
    let wait_requests = |times| {
        wait_until(|| {
            slow.requests().iter().filter(|request| request.path == blob).count() == times
        })
    };
    let server = Server::new();
    let client = || {
        let mut client = UnixStream::connect(&server.socket).unwrap();
        let path = format!("/images/create?fromImage={}/a&tag=1", slow.address);
        write!(client, "POST {path} HTTP/1.1\r\nHost: skep\r\nConnection: close\r\n\r\n").unwrap();
        client
    };
    let first = client();
    assert!(wait_requests(1));
    let mut second = client();
    drop(first);
    // The second pull waits for the first pull's layer, and would not request it if that download
    // had completed.
    let requested_again = wait_requests(2);
    until.store(true, Ordering::SeqCst);
    let mut response = String::new();
    second.read_to_string(&mut response).unwrap();
    assert!(
        requested_again && response.contains("Status: Downloaded newer image"),
        "{requested_again} {response}"
    );
}

#[test]
fn at_most_three_layers_download_concurrently() {
    let layers: Vec<_> = (1..=6).map(|n| noise_layer(n << 10)).collect();
    let paths = image_paths("a", &layers);
    // The current and peak number of concurrent blob requests.
    let counts = Arc::new((Mutex::new((0, 0)), Condvar::new()));
    let shared = Arc::clone(&counts);
    let mock = MockRegistry::start(move |request, _| {
        let Some(bytes) = paths.get(&request.path) else { return MockResponse::new(404, b"") };
        if request.path.contains("/blobs/") {
            let (lock, arrived) = &*shared;
            let mut counts = lock.lock().unwrap();
            *counts = (counts.0 + 1, counts.1.max(counts.0 + 1));
            arrived.notify_all();
            // Each request waits briefly for a fourth, which must not arrive.
            let wait = Duration::from_millis(300);
            let (mut counts, _) = arrived.wait_timeout_while(counts, wait, |it| it.0 < 4).unwrap();
            counts.0 -= 1;
        }
        MockResponse::new(200, bytes)
    });
    let dir = TempDir::new();
    let store = super::open_with(&dir.path("store"), host_platform(), config());
    pull(&store, &format!("{}/a:1", mock.address)).0.unwrap();
    assert_eq!(counts.0.lock().unwrap().1, 3);
}
