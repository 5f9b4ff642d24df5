//! The leader's responses to nodes that lack an image: it checks that the image is assigned to the
//! node, gives the node a turn, and has other nodes offer their copies to it.
//!
//! The state of an image exists only while a node waits for it or fetches it.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use async_io::Timer;
use skep_base::id::NodeId;
use skep_base::sync::Mutex;
use skep_base::time::{Span, Time};
use skep_logic::command::Command;
use skep_logic::images::turns::{Turns, Waiter};
use skep_logic::images::{Survey, copies, tags};
use skep_logic::view::View;
use skep_model::image::digest::Digest;
use skep_model::image::reference::Reference;
use skep_model::image::tag_record;
use skep_model::protocol::peer::{ImageCommand, ImageRequest, ImageResponse, Source, Sources};

use super::{read_view, submit};
use crate::rpc::Shared;
use crate::rpc::calls::{address_of, inventory};

/// How often a waiting node's request is reconsidered.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// How often a waiting node gets a response.
const WAITING_INTERVAL: Span = Span::from_secs(1);

/// A new request surveys the nodes again if the last survey is older.
const SURVEY_LIFETIME: Span = Span::from_secs(2);

/// The images that are being fetched.
#[derive(Debug, Default)]
pub(super) struct Tracker {
    images: Mutex<BTreeMap<Digest, Weak<Tracked>>>,
    /// Held while a tag is resolved, so that each resolution sees the record of the previous one.
    resolving: smol::lock::Mutex<()>,
}

#[derive(Debug, Default)]
struct Tracked {
    state: Mutex<State>,
    /// Held during a survey, so that the nodes that arrive together share one.
    surveying: smol::lock::Mutex<()>,
}

#[derive(Debug, Default)]
struct State {
    turns: Turns,
    survey: Arc<Survey>,
    /// When the survey started; `None` if a turn has ended since then.
    surveyed: Option<Time>,
}

/// A node's turn to fetch. Dropping it admits the next node.
#[derive(Debug)]
pub(in crate::rpc) struct Turn {
    tracked: Arc<Tracked>,
    number: u64,
    progress: Option<u32>,
}

impl Turn {
    /// Records the node's progress counter.
    pub(in crate::rpc) fn report(&mut self, now: Time, progress: u32) {
        if self.progress.replace(progress).is_some_and(|before| before != progress) {
            self.tracked.state.lock().turns.progress(now, self.number);
        }
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        let mut state = self.tracked.state.lock();
        state.turns.end(self.number);
        state.surveyed = None;
    }
}

/// Handles a request of `node`. `respond` returns false if the node has disconnected.
pub(in crate::rpc) async fn handle(
    shared: &Shared,
    node: NodeId,
    request: ImageRequest,
    respond: &mut impl AsyncFnMut(ImageResponse) -> bool,
) -> Option<Turn> {
    let result = match request {
        ImageRequest::Resolve { name, registry_failed } => {
            let digest = resolve(shared, node, &name, registry_failed).await;
            digest.map(|digest| (ImageResponse::Resolved(digest), None))
        }
        ImageRequest::Fetch { name, digest } => {
            let admitted = admit(shared, (node, &name), digest, respond).await;
            admitted.map(|(sources, turn)| (ImageResponse::Admitted(sources), Some(turn)))
        }
        ImageRequest::Progress(_) => return None,
    };
    let (response, turn) = result.unwrap_or_else(|note| (ImageResponse::Unavailable(note), None));
    let is_connected = respond(response).await;
    turn.filter(|_| is_connected)
}

/// Reads the store and checks that the node is entitled to the image.
async fn authorize(shared: &Shared, node: NodeId, name: &str) -> Result<Arc<View>, String> {
    let view = read_view(shared).await?;
    if view.nodes.len() < 2 {
        return Err(String::new());
    }
    if !tags::is_assigned(&view, node, name) && !shared.images.standby.is_ordered(node, name) {
        return Err("the image is not assigned to this node".to_owned());
    }
    Ok(view)
}

async fn resolve(
    shared: &Shared,
    node: NodeId,
    name: &str,
    registry_failed: bool,
) -> Result<Option<Digest>, String> {
    let survey = inventory::survey(shared, &*authorize(shared, node, name).await?).await;
    let _resolving = shared.images.tracker.resolving.lock().await;
    let view = read_view(shared).await?;
    let resolution = tags::resolve(&view, &survey, (node, name), registry_failed)?;
    if let Some(record) = resolution.record {
        let command = Command::SetResource {
            kind: tag_record::RESOURCE_KIND.to_owned(),
            name: tag_record::RESOURCE_NAME.to_owned(),
            payload: record.encode().map_err(|err| err.to_string())?,
        };
        submit(shared, command).await?;
    }
    Ok(resolution.digest)
}

/// Waits for the node's turn.
async fn admit(
    shared: &Shared,
    (reader, name): (NodeId, &str),
    digest: Digest,
    respond: &mut impl AsyncFnMut(ImageResponse) -> bool,
) -> Result<(Sources, Turn), String> {
    let view = authorize(shared, reader, name).await?;
    let reference = Reference::parse(name).map_err(|err| err.to_string())?.with_digest(digest);
    let node = view.nodes.iter().find(|(node, _)| node.id == reader);
    let (node, _) = node.ok_or("this node is not in the cluster")?;
    let since = shared.clock.mono();
    let tracked = shared.images.tracker.track(digest);
    tracked.state.lock().surveyed.take_if(|at| *at + SURVEY_LIFETIME < since);
    let (mut waiter, mut next_response) = (Waiter { node, saw_progress: since, since }, since);
    loop {
        let survey = current_survey(shared, &view, &tracked, digest).await;
        let mut copies = copies(&view, &survey, &reference);
        tags::retain_readable(&view, &mut copies, name, digest);
        let now = shared.clock.mono();
        let admitted = {
            let mut state = tracked.state.lock();
            // A turn that ended during the survey may have added a copy that the survey lacks.
            state.surveyed.map(|_| state.turns.admit(now, &mut waiter, &copies))
        };
        match admitted {
            Some(Ok(admission)) => {
                let turn = Turn { tracked, number: admission.turn, progress: None };
                let nodes = offer(shared, &view, &admission.sources, (reader, digest)).await;
                let loaded = !nodes.is_empty() && copies.iter().all(|it| it.image.loaded);
                return Ok((Sources { nodes, loaded }, turn));
            }
            Some(Err(ahead)) if now >= next_response => {
                next_response = now + WAITING_INTERVAL;
                if !respond(ImageResponse::Waiting(ahead)).await {
                    return Err(String::new());
                }
            }
            Some(Err(_)) | None => {
                Timer::after(RETRY_INTERVAL).await;
            }
        }
    }
}

impl Tracker {
    fn track(&self, digest: Digest) -> Arc<Tracked> {
        let mut images = self.images.lock();
        images.retain(|_, tracked| tracked.strong_count() > 0);
        let tracked = images.get(&digest).and_then(Weak::upgrade).unwrap_or_default();
        images.insert(digest, Arc::downgrade(&tracked));
        tracked
    }
}

/// The copies of an image. Asks the nodes if the last survey is outdated.
async fn current_survey(
    shared: &Shared,
    view: &View,
    tracked: &Tracked,
    digest: Digest,
) -> Arc<Survey> {
    let _surveying = tracked.surveying.lock().await;
    if tracked.state.lock().surveyed.is_none() {
        tracked.state.lock().surveyed = Some(shared.clock.mono());
        let command = ImageCommand::List(Some(digest));
        let survey = inventory::send_to_all(shared, inventory::live_nodes(view), &command).await;
        tracked.state.lock().survey = Arc::new(survey);
    }
    Arc::clone(&tracked.state.lock().survey)
}

/// Has `holders` offer the image to the reader. Returns those that did.
async fn offer(
    shared: &Shared,
    view: &View,
    holders: &[NodeId],
    (reader, digest): (NodeId, Digest),
) -> Vec<Source> {
    let command = ImageCommand::Offer { reader, digest };
    let agreed = inventory::send_to_all(shared, holders.iter().copied(), &command).await;
    let mut sources = Vec::new();
    for holder in holders.iter().filter(|node| agreed.contains_key(node)) {
        let node = view.nodes.iter().find(|(node, _)| node.id == *holder);
        if let Some(((node, _), address)) = node.zip(address_of(shared, *holder).await) {
            sources.push(Source { node: node.id, name: node.display_name(), address });
        }
    }
    sources
}
