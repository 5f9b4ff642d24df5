//! The RPC thread's part in moving images between nodes. The decisions are in `logic::images`, and
//! the calls in `calls`.

pub(super) mod standby;
pub(super) mod tracker;

use std::sync::Arc;
use std::sync::mpsc::sync_channel;
use std::time::Duration;

use skep_logic::command::Command;
use skep_logic::command::Reply;
use skep_logic::node::COMMAND_TIMEOUT_SECS;
use skep_logic::view::View;
use smol::lock::Semaphore;

use super::calls::{BLOBS_SERVED_MAX, IMAGE_REQUESTS_MAX, Offers};
use super::{RpcEvent, Shared};
use crate::images::Fetcher;

/// What the image calls share.
#[derive(Debug)]
pub(super) struct ImageState {
    pub(super) fetcher: Arc<Fetcher>,
    pub(super) offers: Offers,
    pub(super) blobs_served: Semaphore,
    pub(super) requests_served: Semaphore,
    tracker: tracker::Tracker,
    pub(super) standby: standby::Standby,
}

impl ImageState {
    pub(super) fn new(fetcher: Arc<Fetcher>) -> Self {
        Self {
            fetcher,
            offers: Offers::default(),
            blobs_served: Semaphore::new(BLOBS_SERVED_MAX),
            requests_served: Semaphore::new(IMAGE_REQUESTS_MAX),
            tracker: tracker::Tracker::default(),
            standby: standby::Standby::new(),
        }
    }
}

/// Submits a command to this node's manager.
async fn submit(shared: &Shared, command: Command) -> Result<Reply, String> {
    let (reply_tx, reply) = sync_channel(1);
    shared.send_event(RpcEvent::Submit { command: Box::new(command), reply_tx }).await;
    let timeout = Duration::from_secs(COMMAND_TIMEOUT_SECS);
    let reply = smol::unblock(move || reply.recv_timeout(timeout)).await;
    reply.map_err(|_timeout| "the leader has no quorum".to_owned())?.map_err(|err| err.to_string())
}

/// Reads the store, linearizably.
async fn read_view(shared: &Shared) -> Result<Arc<View>, String> {
    match submit(shared, Command::Read).await? {
        Reply::View(view) => Ok(view),
        Reply::Created { .. } | Reply::Done => Err("the store sent no view".to_owned()),
    }
}
