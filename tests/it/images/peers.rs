//! Pulling from other nodes, with in-process peers that fail in scripted ways.

use std::collections::BTreeMap;
use std::io::{self, Cursor, Read};
use std::net::TcpListener;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{LazyLock, Mutex};
use std::time::Duration;

use serde_json::json;
use skep_host::images::{
    ImageError, ImageStore, Peer, PeerCopies, RegistryConfig, ThroughputLimits, host_platform,
};
use skep_model::host_error::ErrorKind;
use skep_model::image::digest::Digest;
use skep_model::image::platform::Platform;
use skep_model::image::record::ImageRecord;
use skep_model::image::reference::Reference;

use super::archive::{Tar, configuration, docker_archive, gzip, manifest, sha256};
use super::mock_registry::{MockRegistry, MockResponse};
use super::pull::noise_layer;
use super::{TempDir, config, open};

/// Bytes after which the tests cut a transfer. Enough to count as progress.
pub(super) const CUT: usize = 300_000;

/// An image with an index, a small layer and a large one.
pub(super) struct Image {
    pub(super) root: Digest,
    pub(super) small: Digest,
    pub(super) large: Digest,
    pub(super) blobs: BTreeMap<Digest, Vec<u8>>,
}

pub(super) static IMAGE: LazyLock<Image> = LazyLock::new(|| {
    let layers = [small_layer(), noise_layer(1 << 20)];
    let (config, packed) = (configuration(&layers), layers.map(|layer| gzip(&layer)));
    let manifest = manifest(&config, &packed);
    let entry = |digest: Digest, variant: &str| {
        json!({
            "digest": digest.to_string(), "size": manifest.len(),
            "platform": { "os": "linux", "architecture": "arm", "variant": variant },
        })
    };
    let mut host = entry(digest(&manifest), "");
    host["platform"] = json!(host_platform());
    // Nobody has the manifest for ARMv7.
    let entries = [host, entry(digest(b"absent"), "v7"), entry(digest(&manifest), "v6")];
    let index = json!({ "schemaVersion": 2, "manifests": entries }).to_string().into_bytes();
    let (root, small, large) = (digest(&index), digest(&packed[0]), digest(&packed[1]));
    let all = packed.into_iter().chain([config, manifest, index]);
    Image { root, small, large, blobs: all.map(|bytes| (digest(&bytes), bytes)).collect() }
});

fn small_layer() -> Vec<u8> {
    Tar::default().file("small", b"one").finish()
}

fn digest(bytes: &[u8]) -> Digest {
    format!("sha256:{}", sha256(bytes)).parse().unwrap()
}

type Response = io::Result<Box<dyn Read + Send>>;

/// Receives the correct bytes from the requested offset, and the number of earlier requests.
type Script = fn(Vec<u8>, usize) -> Response;

/// Serves the blobs of [`IMAGE`] as a node that keeps them does, with a script for the large layer or for every blob.
pub(super) struct FakePeer {
    name: &'static str,
    script: Script,
    scripts_every_blob: bool,
    requests: Mutex<Vec<(Digest, usize)>>,
}

impl FakePeer {
    pub(super) fn new(name: &'static str, script: Script) -> Self {
        Self { name, script, scripts_every_blob: false, requests: Mutex::default() }
    }

    fn for_every_blob(self) -> Self {
        Self { scripts_every_blob: true, ..self }
    }

    pub(super) fn offsets(&self, blob: Digest) -> Vec<usize> {
        let requests = self.requests.lock().unwrap();
        requests.iter().filter(|(it, _)| *it == blob).map(|(_, offset)| *offset).collect()
    }
}

impl Peer for FakePeer {
    fn name(&self) -> &str {
        self.name
    }

    fn open(&self, blob: &Digest, offset: u64) -> Response {
        let (earlier, offset) = (self.offsets(*blob).len(), usize::try_from(offset).unwrap());
        self.requests.lock().unwrap().push((*blob, offset));
        let rest = IMAGE.blobs.get(blob).ok_or(io::ErrorKind::NotFound)?[offset..].to_vec();
        let is_scripted = self.scripts_every_blob || *blob == IMAGE.large;
        if is_scripted { (self.script)(rest, earlier) } else { correct(rest, earlier) }
    }

    fn open_layer(&self, _: &Digest, _: &[Digest], _: u64) -> Response {
        Err(io::ErrorKind::NotFound.into())
    }
}

pub(super) fn correct(bytes: Vec<u8>, _: usize) -> Response {
    Ok(Box::new(Cursor::new(bytes)))
}

fn down(_: Vec<u8>, _: usize) -> Response {
    Err(io::Error::other("no route\nto host"))
}

fn cut(mut bytes: Vec<u8>, earlier: usize) -> Response {
    bytes.truncate(CUT);
    correct(bytes, earlier)
}

pub(super) fn cut_then_down(bytes: Vec<u8>, earlier: usize) -> Response {
    if earlier == 0 { cut(bytes, earlier) } else { down(bytes, earlier) }
}

fn flipped(mut bytes: Vec<u8>) -> Vec<u8> {
    bytes[50] ^= 1;
    bytes
}

fn endless(_: Vec<u8>, _: usize) -> Response {
    Ok(Box::new(io::repeat(b' ')))
}

/// Returns one byte every 10 ms.
struct Trickle(Cursor<Vec<u8>>);

impl Read for Trickle {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        std::thread::sleep(Duration::from_millis(10));
        self.0.read(&mut buffer[..1])
    }
}

/// Pulls [`IMAGE`] as a loaded image, which the registry does not have.
pub(super) fn pull(store: &ImageStore, peers: &[&dyn Peer]) -> Result<ImageRecord, ImageError> {
    static EMPTY: LazyLock<MockRegistry> =
        LazyLock::new(|| MockRegistry::start(|_, _| MockResponse::new(404, b"")));
    let copies = PeerCopies { digest: IMAGE.root, loaded: true, peers };
    let reference = Reference::parse(&format!("{}/a:1", EMPTY.address)).unwrap();
    store.pull_for_task(&reference, None, &AtomicBool::new(false), Some(&copies), &mut |_| {})
}

/// Checks the unpacked files, and that the store can serve the image.
pub(super) fn assert_complete(store: &ImageStore, record: &ImageRecord) {
    let layers = store.layers(record).unwrap();
    let noise = std::fs::read(layers[0].join("noise")).unwrap();
    assert!(noise == noise_layer(1 << 20)[512..512 + (1 << 20)], "the file is damaged");
    assert_eq!(std::fs::read(layers[1].join("small")).unwrap(), b"one");
    for layer in &record.layers {
        store.send_layer((IMAGE.root, layer.diff_id), &[], 0, &mut io::sink()).unwrap();
    }
    let is_document = |(blob, _): &(&Digest, _)| ![IMAGE.small, IMAGE.large].contains(blob);
    for (blob, bytes) in IMAGE.blobs.iter().filter(is_document) {
        let mut served = Vec::new();
        store.open_blob(&IMAGE.root, blob, 0).unwrap().read_to_end(&mut served).unwrap();
        assert!(served == *bytes, "{blob}");
    }
}

/// Serves [`IMAGE`] by digest.
pub(super) fn registry() -> MockRegistry {
    MockRegistry::start(|request, _| {
        let digest = request.path.rsplit('/').next().and_then(|name| name.parse::<Digest>().ok());
        match digest.and_then(|digest| IMAGE.blobs.get(&digest)) {
            Some(bytes) => MockResponse::range(bytes, request.range_start()),
            None => MockResponse::new(404, b""),
        }
    })
}

#[test]
fn peer_delivers_an_image_without_the_registry() {
    let dir = TempDir::new();
    let store = open(&dir.path("store"));
    // The node has the small layer from a blob that was not compressed.
    store.load(&docker_archive(&[small_layer()], &["base:1"])[..], &mut |_| {}).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    listener.set_nonblocking(true).unwrap();
    let repository = format!("{}/a", listener.local_addr().unwrap());
    let peer = FakePeer::new("pi-2", correct);
    let copies = PeerCopies { digest: IMAGE.root, loaded: true, peers: &[&peer] };
    let mut statuses = Vec::new();
    for tag in ["1", "2"] {
        let reference = Reference::parse(&format!("{repository}:{tag}")).unwrap();
        let progress =
            &mut |event: skep_model::image::report::PullEvent| statuses.push(event.status);
        let cancelled = AtomicBool::new(false);
        store.pull_for_task(&reference, None, &cancelled, Some(&copies), progress).unwrap();
    }
    assert!(listener.accept().is_err(), "the registry was contacted");
    for blob in IMAGE.blobs.keys() {
        assert_eq!(peer.offsets(*blob).len(), usize::from(*blob != IMAGE.small), "{blob}");
    }
    assert!(statuses.iter().any(|status| status == "Downloading from pi-2"), "{statuses:?}");
    drop(store);
    let store = open(&dir.path("store"));
    let record = store.resolve(&format!("{repository}:1")).unwrap();
    assert_eq!(record.repo_digests, [format!("{repository}@{}", IMAGE.root)]);
    assert_complete(&store, &record);
    let holding = store.inventory().into_iter().find(|it| it.digest == IMAGE.root).unwrap();
    assert!(holding.loaded && !holding.platforms.is_empty(), "{holding:?}");

    // An ARMv7 node takes the ARMv6 image if no peer has the better one.
    let store = super::open_with(&dir.path("v7"), Platform::linux("arm", "v7"), config());
    pull(&store, &[&peer]).unwrap();
    assert_eq!(peer.offsets(digest(b"absent")), [0]);
}

#[test]
fn faulty_peer_does_not_fail_the_pull() {
    let cut_and_return: Script =
        |bytes, n| if n < 4 { cut_then_down(bytes, n) } else { correct(bytes, n) };
    let too_long: Script = |bytes, _| Ok(Box::new(Cursor::new(bytes).chain(io::repeat(7))));
    let lacks: Script = |_, _| Err(io::ErrorKind::NotFound.into());
    let wrong: Script = |bytes, n| correct(flipped(bytes), n);
    let wrong_start: Script = |bytes, n| cut_then_down(flipped(bytes), n);
    let wrong_and_cut: Script = |bytes, n| cut(flipped(bytes), n);
    let steps = [0, CUT, 2 * CUT, 3 * CUT];
    // The scripts of the peers, and the offsets that each must be asked for.
    type Case<'a> = (&'a str, &'a [(Script, &'a [usize])]);
    let cases: [Case<'_>; 8] = [
        ("outage", &[(cut_and_return, &[0, CUT, CUT, CUT, CUT])]),
        ("lost peer", &[(cut_then_down, &[0, CUT]), (correct, &[CUT])]),
        ("missing blob", &[(lacks, &[0]), (correct, &[0])]),
        ("too long", &[(too_long, &[0])]),
        ("endless", &[(endless, &[0]), (correct, &[0])]),
        ("wrong", &[(wrong, &[0]), (correct, &[0])]),
        ("wrong start", &[(wrong_start, &[0, CUT]), (correct, &[CUT, 0])]),
        ("wrong and cut", &[(wrong_and_cut, &steps), (cut, &steps)]),
    ];
    for (case, scripts) in cases {
        let dir = TempDir::new();
        let registry = RegistryConfig { parallel_max: 1, ..config() };
        let store = super::open_with(&dir.path("store"), host_platform(), registry);
        let fakes: Vec<_> = scripts.iter().map(|(script, _)| FakePeer::new("n", *script)).collect();
        let peers: Vec<&dyn Peer> = fakes.iter().map(|peer| -> &dyn Peer { peer }).collect();
        let record = pull(&store, &peers).unwrap_or_else(|e| panic!("{case}: {e}"));
        assert_complete(&store, &record);
        for (peer, (_, offsets)) in fakes.iter().zip(scripts) {
            assert_eq!(peer.offsets(IMAGE.large), *offsets, "{case}");
        }
    }
}

#[test]
fn error_lists_each_source_and_nothing_is_published() {
    let window = Duration::from_millis(200);
    let throughput = ThroughputLimits {
        window,
        window_bytes_min: 100,
        document_timeout: window,
        ..Default::default()
    };
    let dir = TempDir::new();
    let quick = RegistryConfig { throughput, ..config() };
    let store = super::open_with(&dir.path("store"), host_platform(), quick);
    let trickle: Script = |bytes, _| Ok(Box::new(Trickle(Cursor::new(bytes))));
    let peers = [
        FakePeer::new("a", down).for_every_blob(),
        FakePeer::new("b", endless).for_every_blob(),
        FakePeer::new("c", down).for_every_blob(),
        FakePeer::new("d", trickle).for_every_blob(),
    ];
    let peers: Vec<&dyn Peer> = peers.iter().map(|peer| -> &dyn Peer { peer }).collect();
    let failing = MockRegistry::start(|_, _| MockResponse::new(503, b""));
    let reference = Reference::parse(&format!("{}/a:1", failing.address)).unwrap();
    let copies = PeerCopies { digest: IMAGE.root, loaded: true, peers: &peers };
    let cancelled = AtomicBool::new(false);
    let error =
        store.pull_for_task(&reference, None, &cancelled, Some(&copies), &mut |_| {}).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable);
    let text = error.to_string();
    assert!(text.starts_with("nodes a, c: no route to host; node b: "), "{text}");
    assert!(text.contains("; node d: too slow: ") && text.contains("; registry: "), "{text}");
    let is_get = |line: &str| line.starts_with("GET") && line.contains("/manifests/");
    let gets = failing.requests().iter().filter(|request| is_get(&request.line)).count();
    assert!(gets <= 1, "a loaded image is requested from the registry at most once");

    // The gzip header's time is wrong: the layer unpacks correctly, but the blob's digest differs.
    let other_header = FakePeer::new("e", |mut bytes, n| {
        bytes[4] ^= 1;
        correct(bytes, n)
    });
    let slow = FakePeer::new("f", trickle);
    let store_error = pull(&store, &[&other_header, &slow]).unwrap_err().to_string();
    let expected = "node e: sent data that does not match the digest; node f: too slow: ";
    assert!(store_error.starts_with(expected), "{store_error}");
    assert!(store.list().is_empty());
    let large_layer = format!("store/layers/{}", sha256(&noise_layer(1 << 20)));
    for path in [large_layer, format!("store/blobs/sha256/{}", IMAGE.large.hex())] {
        assert!(!dir.path(&path).exists(), "{path} was published");
    }
    assert_eq!(std::fs::read_dir(dir.path("store/tmp")).unwrap().count(), 0);
}

#[test]
fn registry_sends_only_what_the_peers_did_not() {
    let (dir, registry) = (TempDir::new(), registry());
    let store = open(&dir.path("store"));
    let peer = FakePeer::new("pi-2", cut_then_down);
    let copies = PeerCopies { digest: IMAGE.root, loaded: false, peers: &[&peer] };
    let reference = Reference::parse(&format!("{}/a:1", registry.address)).unwrap();
    let cancelled = AtomicBool::new(false);
    let record = store.pull_for_task(&reference, None, &cancelled, Some(&copies), &mut |_| {});
    assert_complete(&store, &record.unwrap());
    let requests = registry.requests().into_iter().filter(|it| it.path.starts_with("/v2/a/"));
    let requests: Vec<_> = requests.map(|it| (it.range_start(), it.path)).collect();
    assert_eq!(requests, [(CUT, format!("/v2/a/blobs/{}", IMAGE.large))]);
    assert!(store.inventory().iter().all(|holding| !holding.loaded));
}

/// Withholds the end of a large blob until a part of it is unpacked in the given directory.
struct WaitForUnpack(Cursor<Vec<u8>>, std::path::PathBuf);

impl Read for WaitForUnpack {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let deadline = std::time::Instant::now() + crate::node::WAIT_TIMEOUT;
        let is_unpacking = || {
            let mut layers = std::fs::read_dir(&self.1).unwrap().flatten();
            layers.any(|layer| {
                layer.path().join("fs/noise").metadata().is_ok_and(|file| file.len() > 0)
            })
        };
        while self.0.position() > 800_000 && !is_unpacking() {
            if std::time::Instant::now() > deadline {
                return Err(io::Error::new(io::ErrorKind::NotFound, "nothing was unpacked"));
            }
            std::thread::sleep(Duration::from_millis(5));
        }
        self.0.read(buffer)
    }
}

#[test]
fn layer_is_unpacked_during_its_download() {
    struct Waiting(std::path::PathBuf);
    impl Peer for Waiting {
        fn name(&self) -> &str {
            "waiting"
        }
        fn open(&self, blob: &Digest, _: u64) -> Response {
            Ok(Box::new(WaitForUnpack(Cursor::new(IMAGE.blobs[blob].clone()), self.0.clone())))
        }

        fn open_layer(&self, _: &Digest, _: &[Digest], _: u64) -> Response {
            Err(io::ErrorKind::NotFound.into())
        }
    }
    let dir = TempDir::new();
    let store = open(&dir.path("store"));
    assert_complete(&store, &pull(&store, &[&Waiting(dir.path("store/tmp"))]).unwrap());
}

/// A later task with the same image waits for the cancelled pull, although it may have peers.
#[test]
fn a_cancelled_pull_does_not_retry_the_registry() {
    static CANCELLED: AtomicBool = AtomicBool::new(false);
    let registry = MockRegistry::start(|_, _| {
        CANCELLED.store(true, Ordering::Relaxed);
        MockResponse::new(503, b"")
    });
    let dir = TempDir::new();
    let store = super::open_with(&dir.path("store"), host_platform(), config());
    let reference = Reference::parse(&format!("{}/a:1", registry.address)).unwrap();
    store.pull_for_task(&reference, None, &CANCELLED, None, &mut |_| {}).unwrap_err();
    let is_get = |line: &str| line.starts_with("GET") && line.contains("/manifests/");
    assert_eq!(registry.requests().iter().filter(|request| is_get(&request.line)).count(), 1);
}
