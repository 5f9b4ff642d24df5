//! The leader's task that has a second node fetch each image in use, one image at a time.
//!
//! It runs after changes of the store or of a node's state, and has a timer only while a copy is
//! missing. Volume moves use the same request to send an image ahead of its task.

use std::sync::Arc;
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::time::{Duration, Instant};

use async_channel::{Receiver, Sender};
use async_io::Timer;
use skep_base::id::NodeId;
use skep_base::sync::Mutex;
use skep_base::time::{Span, Time};
use skep_host::peers::with_timeout;
use skep_logic::images::standby::{self, Need, Plan};
use skep_logic::view::View;
use skep_model::protocol::peer::ImageCommand;
use smol::future::or;

use super::read_view;
use crate::rpc::calls::inventory;
use crate::rpc::{RpcClient, Shared};

/// The delay after a change. It collects a burst of changes, and outlasts a short loss of a link.
const SETTLE_DELAY: Duration = Duration::from_secs(3);

/// The first and the longest delay before a failed copy is tried again.
const RETRY_MIN: Duration = Duration::from_secs(30);
const RETRY_MAX: Duration = Duration::from_secs(3_600);

/// For this long, a change that leaves the needs as they were does not survey the nodes again.
const RESULT_LIFETIME: Span = Span::from_secs(600);

/// The most nodes that are tried for one image in one pass.
const CANDIDATES_MAX: usize = 3;

/// A copy that takes longer is cancelled, so that one node cannot hold up the other images.
const COPY_TIMEOUT: Duration = Duration::from_secs(3_600);

/// How long a standby's next round may have to wait for a fetch.
const SLOW_FETCH: Duration = Duration::from_secs(10);

/// How often a caller that waits for a fetch checks whether it still wants the image.
const CANCEL_CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// What the task shares with the rest of the daemon.
#[derive(Debug)]
pub(in crate::rpc) struct Standby {
    changes: (Sender<()>, Receiver<()>),
    /// The nodes that are fetching a copy now, with the images. A pair may occur more than once.
    ordered: Mutex<Vec<(NodeId, String)>>,
}

/// The fetches whose callers have stopped waiting. Each is dropped after [`COPY_TIMEOUT`].
#[derive(Clone, Debug, Default)]
pub(crate) struct SlowFetches(Arc<Mutex<Vec<Fetch>>>);

/// A running fetch. Dropping it cancels the fetch.
#[derive(Debug)]
struct Fetch {
    node: NodeId,
    image: String,
    start: Instant,
    result: std::sync::mpsc::Receiver<Result<(), String>>,
    _cancel_on_drop: Sender<()>,
}

/// Entitles a node to an image until it is dropped.
struct Order<'a> {
    standby: &'a Standby,
    entry: (NodeId, String),
}

impl Drop for Order<'_> {
    fn drop(&mut self) {
        let mut ordered = self.standby.ordered.lock();
        if let Some(index) = ordered.iter().position(|it| *it == self.entry) {
            ordered.swap_remove(index);
        }
    }
}

impl Standby {
    pub(super) fn new() -> Self {
        Self { changes: async_channel::bounded(1), ordered: Mutex::default() }
    }

    /// Schedules a check.
    pub(in crate::rpc) fn notify(&self) {
        let sent = self.changes.0.try_send(());
        log_unsent!(trace, sent, "a check of the standby images is already scheduled");
    }

    /// Whether the leader has requested a prefetch of this image, which lets the node read it.
    pub(super) fn is_ordered(&self, node: NodeId, name: &str) -> bool {
        self.ordered.lock().iter().any(|it| it.0 == node && it.1 == name)
    }

    fn order(&self, node: NodeId, image: &str) -> Order<'_> {
        let entry = (node, image.to_owned());
        self.ordered.lock().push(entry.clone());
        Order { standby: self, entry }
    }
}

impl RpcClient {
    /// On the leader: has a node fetch an image. Blocks, and cancels the fetch as soon as
    /// `is_wanted` returns false.
    pub(crate) fn prefetch_image(
        &self,
        node: NodeId,
        image: &str,
        is_wanted: &dyn Fn() -> bool,
    ) -> Result<(), String> {
        self.start_fetch(node, image).wait(Duration::MAX, is_wanted).map(drop)
    }

    fn start_fetch(&self, node: NodeId, image: &str) -> Fetch {
        let (reply, result) = sync_channel(1);
        let (cancel, cancelled) = async_channel::bounded::<()>(1);
        let name = image.to_owned();
        self.spawn(async move |shared: Arc<Shared>| {
            let fetched = async { reply.try_send(prefetch(&shared, node, &name).await).is_ok() };
            if !or(Box::pin(fetched), async { cancelled.recv().await.is_ok() }).await {
                log::debug!("node {node} no longer needs {name}");
            }
        });
        Fetch {
            node,
            image: image.to_owned(),
            start: Instant::now(),
            result,
            _cancel_on_drop: cancel,
        }
    }
}

impl SlowFetches {
    /// Like [`RpcClient::prefetch_image`], but returns false after [`SLOW_FETCH`]. The fetch then
    /// continues, and the next call for it waits again.
    pub(crate) fn prefetch_image(
        &self,
        rpc: &RpcClient,
        node: NodeId,
        image: &str,
        is_wanted: &dyn Fn() -> bool,
    ) -> Result<bool, String> {
        let fetch = self.take(node, image).unwrap_or_else(|| rpc.start_fetch(node, image));
        let is_done = fetch.wait(SLOW_FETCH, is_wanted)?;
        if !is_done {
            self.0.lock().push(fetch);
        }
        Ok(is_done)
    }

    fn take(&self, node: NodeId, image: &str) -> Option<Fetch> {
        let mut fetches = self.0.lock();
        fetches.retain(|fetch| fetch.start.elapsed() < COPY_TIMEOUT);
        let index = fetches.iter().position(|fetch| fetch.node == node && fetch.image == image)?;
        Some(fetches.swap_remove(index))
    }
}

impl Fetch {
    /// Returns false if the fetch is still running after `limit`.
    fn wait(&self, limit: Duration, is_wanted: &dyn Fn() -> bool) -> Result<bool, String> {
        let start = Instant::now();
        while is_wanted() {
            match self.result.recv_timeout(CANCEL_CHECK_INTERVAL) {
                Ok(fetched) => return fetched.map(|()| true),
                Err(RecvTimeoutError::Timeout) if start.elapsed() >= limit => return Ok(false),
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => break,
            }
        }
        Err("the fetch was interrupted".to_owned())
    }
}

async fn prefetch(shared: &Shared, node: NodeId, image: &str) -> Result<(), String> {
    let _order = shared.images.standby.order(node, image);
    let copy = inventory::send(shared, node, ImageCommand::Prefetch(image.to_owned()));
    let copied = with_timeout(COPY_TIMEOUT, copy).await;
    copied.unwrap_or_else(|| Err("it took too long".to_owned())).map(drop)
}

/// Runs until the thread exits.
pub(in crate::rpc) async fn maintain(shared: Arc<Shared>) {
    let changes = &shared.images.standby.changes.1;
    let mut checked: Option<(Vec<Need>, Time)> = None;
    let mut retry: Option<Duration> = None;
    loop {
        let changed = match retry {
            Some(delay) => with_timeout(delay, changes.recv()).await,
            None => Some(changes.recv().await),
        };
        Timer::after(SETTLE_DELAY).await;
        while changes.try_recv().is_ok() {}
        if !shared.directory.lock().is_leader {
            (checked, retry) = (None, None);
            continue;
        }
        let Ok(view) = read_view(&shared).await else {
            retry = Some(RETRY_MIN);
            continue;
        };
        let (needs, now) = (standby::needs(&view), shared.clock.mono());
        let is_checked =
            |(old, at): &(Vec<Need>, Time)| *old == needs && now < *at + RESULT_LIFETIME;
        if changed.is_some() && checked.as_ref().is_some_and(is_checked) {
            continue;
        }
        let is_complete = Box::pin(copy_images(&shared, &view, &needs)).await;
        retry = (!is_complete).then(|| retry.map_or(RETRY_MIN, |it| (it * 2).min(RETRY_MAX)));
        checked = Some((needs, now));
    }
}

/// Returns false if a copy is still missing.
async fn copy_images(shared: &Shared, view: &View, needs: &[Need]) -> bool {
    let (mut is_complete, mut survey) = (true, None);
    for need in needs {
        let current = match survey.take() {
            Some(survey) => survey,
            None => inventory::survey(shared, view).await,
        };
        match standby::plan(view, &current, need) {
            Plan::Fetch(candidates) => {
                is_complete &= copy_image(shared, view, &need.image, &candidates).await;
                continue;
            }
            Plan::NoSpace => {
                is_complete = false;
                log::warn!(
                    "no other node has space for a second copy of {}; failover will need its registry",
                    need.image
                );
            }
            Plan::NoResponse => is_complete = false,
            Plan::Nothing => {}
        }
        survey = Some(current);
    }
    is_complete
}

async fn copy_image(shared: &Shared, view: &View, image: &str, candidates: &[NodeId]) -> bool {
    let node = |id: &NodeId| view.nodes.iter().map(|(node, _)| node).find(|node| node.id == *id);
    for node in candidates.iter().filter_map(node).take(CANDIDATES_MAX) {
        let name = node.display_name();
        match prefetch(shared, node.id, image).await {
            Ok(()) => {
                log::info!("{name} has fetched a second copy of {image}");
                return true;
            }
            Err(reason) => log::warn!("{name} cannot fetch a second copy of {image}: {reason}"),
        }
    }
    false
}
