//! Gets the images of tasks: from other nodes if they have them, and else from the registry.
//!
//! The leader says where and when to fetch (`model::protocol::peer::image`). A node that gets no
//! response from a leader pulls by itself. If that fails too, the task is not rejected at once: the
//! worker retries, and asks the leader again.

mod peer;

use std::fmt::Debug;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::{Duration, Instant};

use async_channel::Receiver;
use skep_base::sync::RwLock;
use skep_host::images::{Credentials, Holding, ImageError, ImageStore, Peer, PeerCopies};
use skep_host::peers::with_timeout;
use skep_host::usage::node::disk_space;
use skep_logic::images::platforms::add_platform;
use skep_model::image::digest::Digest;
use skep_model::image::inventory::{HeldImage, IMAGES_MAX, Inventory};
use skep_model::image::record::ImageRecord;
use skep_model::image::reference::Reference;
use skep_model::image::report::PullEvent;
use skep_model::node::Platform;
use skep_model::protocol::peer::{
    BlobRequest, ExecMessage, ImageRequest, ImageResponse, LAYER_PATCH_LEVEL, LayerRequest, Source,
    Sources,
};
use smol::future::block_on;

use self::peer::NodePeer;

/// How long a node waits for each response of the leader before it pulls by itself.
const LEADER_TIMEOUT: Duration = Duration::from_secs(20);

/// How often a waiting pull checks whether it was cancelled.
const CANCEL_CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// The calls to other nodes. Each ends when its receiver is dropped, and closes it when it fails.
pub(crate) trait Cluster: Debug + Send + Sync {
    /// Sends a request to the leader, and reports `progress` to it during a turn.
    fn ask_leader(
        &self,
        request: ImageRequest,
        progress: Arc<AtomicU32>,
    ) -> Receiver<ImageResponse>;

    /// Reads a blob or a layer from a node.
    fn read_blob(&self, source: Source, request: Request) -> Receiver<ExecMessage>;
}

/// What one node reads from another.
pub(crate) enum Request {
    Blob(BlobRequest),
    Layer(LayerRequest),
}

/// A failed fetch.
#[derive(Debug)]
pub(crate) struct FetchError {
    pub(crate) error: ImageError,
    /// Why other nodes could not help. May be empty.
    pub(crate) note: String,
    /// The leader did not respond, so another node may still have the image.
    pub(crate) is_temporary: bool,
}

/// Why the leader has named no sources.
enum NotLocated {
    NoResponse,
    /// Has a note for [`FetchError`].
    Unavailable(String),
}

impl NotLocated {
    const fn without_note() -> Self {
        Self::Unavailable(String::new())
    }
}

/// Fetches images into this node's store, and reports what the store can serve.
#[derive(Debug)]
pub(crate) struct Fetcher {
    pub(crate) store: Arc<ImageStore>,
    directory: PathBuf,
    cluster: RwLock<Option<Arc<dyn Cluster>>>,
    /// Counts the progress events with data. All pulls share it, because one may wait for the
    /// download slots or the layers of another.
    progress: Arc<AtomicU32>,
}

/// One image that is being fetched.
struct Fetch<'a> {
    cluster: Arc<dyn Cluster>,
    /// The image as its task names it.
    name: &'a str,
    cancelled: &'a AtomicBool,
    progress: Arc<AtomicU32>,
}

impl Fetcher {
    /// `directory` is the root of `store`.
    pub(crate) fn new(store: Arc<ImageStore>, directory: PathBuf) -> Self {
        Self { store, directory, cluster: RwLock::new(None), progress: Arc::default() }
    }

    /// Connects the fetcher to the cluster that the node is in, or disconnects it.
    pub(crate) fn set_cluster(&self, cluster: Option<Arc<dyn Cluster>>) {
        *self.cluster.write() = cluster;
    }

    /// Fetches the image `name`, which parses as `reference`. Blocks.
    pub(crate) fn fetch(
        &self,
        (name, reference): (&str, &Reference),
        credentials: Option<Credentials>,
        cancelled: &AtomicBool,
        report: &mut dyn FnMut(PullEvent),
    ) -> Result<ImageRecord, Box<FetchError>> {
        // A platform of a loaded index is already stored. If it is damaged, other nodes may help.
        if reference.digest().is_some_and(|it| self.store.loaded_platform(it).is_some()) {
            match self.store.pull_for_task(reference, None, cancelled, None, report) {
                Ok(image) => return Ok(image),
                Err(err) => log_chain!(warn, err, "cannot unpack the stored image {name}"),
            }
        }
        let cluster = self.cluster.read().clone();
        let progress = Arc::clone(&self.progress);
        let fetch = cluster.map(|cluster| Fetch { cluster, name, cancelled, progress });
        let located = fetch.as_ref().ok_or_else(NotLocated::without_note).and_then(|fetch| {
            let registry = || self.store.digest_for_task(reference, credentials.as_ref()).ok();
            let digest = match reference.digest() {
                Some(digest) => digest,
                None => fetch.resolve(registry)?,
            };
            Ok((fetch, digest, fetch.wait_for_turn(digest, report)?))
        });
        let (fetch, digest, (sources, _turn)) = match located {
            Ok(located) => located,
            Err(NotLocated::NoResponse) => {
                let pulled =
                    self.store.pull_if_reachable(reference, credentials, cancelled, report);
                let note = NO_RESPONSE.to_owned();
                return pulled
                    .map_err(|error| Box::new(FetchError { error, note, is_temporary: true }));
            }
            Err(NotLocated::Unavailable(note)) => {
                let pulled =
                    self.store.pull_for_task(reference, credentials, cancelled, None, report);
                return pulled
                    .map_err(|error| Box::new(FetchError { error, note, is_temporary: false }));
            }
        };
        let peer = |source| NodePeer { cluster: fetch.cluster.as_ref(), source, image: digest };
        let nodes: Vec<_> = sources.nodes.iter().map(peer).collect();
        let peers: Vec<_> = nodes.iter().map(|it| -> &dyn Peer { it }).collect();
        let copies = PeerCopies { digest, loaded: sources.loaded, peers: &peers };
        let mut count = |event: PullEvent| {
            if event.progress.is_some_and(|(done, _)| done > 0) {
                self.progress.fetch_add(1, Ordering::Relaxed);
            }
            report(event);
        };
        let pulled =
            self.store.pull_for_task(reference, credentials, cancelled, Some(&copies), &mut count);
        let note = if peers.is_empty() { NO_HOLDER } else { "" }.to_owned();
        pulled.map_err(|error| Box::new(FetchError { error, note, is_temporary: false }))
    }

    /// The images that this node can send, or `only` the one with this digest. That one has no
    /// platforms if the node has only looked it up, and so can send only its manifests. Blocks.
    pub(crate) fn inventory(&self, only: Option<Digest>) -> Inventory {
        let mut holdings = self.store.inventory();
        let mut platforms = self.store.platform_holdings(&holdings);
        let is_requested = |holding: &Holding| only.is_none_or(|digest| holding.digest == digest);
        holdings.retain(is_requested);
        platforms.retain(|(_, holding)| is_requested(holding));
        let held = |Holding { digest, id, tags, platforms, bytes, loaded, original }| {
            let platform = |it: skep_model::image::platform::Platform| Platform {
                os: it.os,
                arch: it.architecture,
                variant: it.variant,
            };
            let record = self.store.resolve_for_task(&Digest::to_string(&id)).ok();
            let created = record.and_then(|it| it.created.parse::<jiff::Timestamp>().ok());
            let platforms = Vec::into_iter(platforms).map(platform).collect();
            let created = created.map(jiff::Timestamp::as_second);
            HeldImage { digest, tags, platforms, bytes, loaded, original, created }
        };
        let mut images: Vec<_> = holdings.into_iter().take(IMAGES_MAX).map(held).collect();
        for (index, platform) in platforms {
            add_platform(&mut images, index, held(platform));
        }
        images.truncate(IMAGES_MAX);
        let looked_up =
            only.filter(|it| images.is_empty() && self.store.cached_manifest(it, it).is_some());
        images.extend(looked_up.map(|digest| HeldImage {
            digest,
            tags: Vec::new(),
            platforms: Vec::new(),
            bytes: 0,
            loaded: false,
            original: false,
            created: None,
        }));
        Inventory { images, free_bytes: disk_space(&self.directory).1 }
    }
}

/// Lets the store drop the blobs of layers once the cluster can no longer roll back.
pub(crate) fn set_feature_level(store: &Arc<ImageStore>, level: u32) {
    store.set_keeps_blobs(level < LAYER_PATCH_LEVEL);
    let store = Arc::clone(store);
    smol::unblock(move || store.drop_blobs()).detach();
}

const NO_HOLDER: &str = "no other reachable node has the image";
const NO_RESPONSE: &str = "the leader did not respond, so other nodes were not asked";

impl Fetch<'_> {
    /// Finds the digest of a tag.
    fn resolve(&self, ask_registry: impl FnOnce() -> Option<Digest>) -> Result<Digest, NotLocated> {
        let ask_leader = |registry_failed| {
            let request = ImageRequest::Resolve { name: self.name.to_owned(), registry_failed };
            match self.receive(&self.cluster.ask_leader(request, Arc::default()))? {
                ImageResponse::Resolved(digest) => Ok(digest),
                _ => Err(NotLocated::without_note()),
            }
        };
        match ask_leader(false)?.or_else(ask_registry) {
            Some(digest) => Ok(digest),
            None => ask_leader(true)?.ok_or_else(|| NotLocated::Unavailable(NO_HOLDER.to_owned())),
        }
    }

    /// Waits until the leader admits this node. The turn lasts until the receiver is dropped.
    fn wait_for_turn(
        &self,
        digest: Digest,
        report: &mut dyn FnMut(PullEvent),
    ) -> Result<(Sources, Receiver<ImageResponse>), NotLocated> {
        let request = ImageRequest::Fetch { name: self.name.to_owned(), digest };
        let responses = self.cluster.ask_leader(request, Arc::clone(&self.progress));
        loop {
            match self.receive(&responses)? {
                ImageResponse::Admitted(sources) => return Ok((sources, responses)),
                ImageResponse::Waiting(node) => {
                    let status = format!("Waiting for {node} to pull the image");
                    report(PullEvent { id: None, status, progress: None });
                }
                _ => return Err(NotLocated::without_note()),
            }
        }
    }

    fn receive(&self, responses: &Receiver<ImageResponse>) -> Result<ImageResponse, NotLocated> {
        let deadline = Instant::now() + LEADER_TIMEOUT;
        while !self.cancelled.load(Ordering::Relaxed) && Instant::now() < deadline {
            match block_on(with_timeout(CANCEL_CHECK_INTERVAL, responses.recv())) {
                Some(Ok(ImageResponse::Unavailable(note))) => {
                    return Err(NotLocated::Unavailable(note));
                }
                Some(Ok(response)) => return Ok(response),
                Some(Err(async_channel::RecvError)) => break,
                None => {}
            }
        }
        Err(NotLocated::NoResponse)
    }
}
