//! Performs the operations of `logic::volume_moves::Coordinator`, each on its own thread.
//!
//! During a copy the leader relays between the two nodes, so workers need no connection to each
//! other. The connections between nodes have keepalives, so an operation has no timeout of its own
//! and still notices a dead link within seconds.

mod link;
mod relay;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use self::link::Links;
pub(super) use self::link::serve;
use crate::daemon::host::Host;
use crate::daemon::rpc::RpcClient;
use crate::daemon::sink::Sink;
use crate::daemon::storage::identity::Identity;
use crate::host::transfer::{self, Request};
use crate::logic::volume_moves::io::{Action, Failure, Input, Operation};

/// The running operations. Dropping it cancels them and discards their results.
#[derive(Debug)]
pub(crate) struct MoveExecutor {
    links: Links,
    events: Sink<Input>,
    /// Whether the operation of each move is cancelled. Its thread holds a weak reference.
    running: Vec<(u64, Arc<AtomicBool>)>,
}

impl MoveExecutor {
    pub(crate) fn new(
        host: Arc<Host>,
        identity: &Identity,
        rpc: RpcClient,
        events: Sink<Input>,
    ) -> Self {
        let links = Links { host, rpc, node: identity.node, cluster: identity.cluster };
        Self { links, events, running: Vec::new() }
    }

    /// Starts an operation. If that fails, returns the input that reports its end.
    pub(crate) fn start(&mut self, operation: Operation) -> Option<Input> {
        let (id, links, events) = (operation.id, self.links.clone(), self.events.clone());
        let flag = Arc::<AtomicBool>::default();
        let cancelled = Arc::downgrade(&flag);
        self.running.retain(|(_, it)| Arc::weak_count(it) > 0);
        self.running.push((id, flag));
        let run = move || {
            let is_wanted = || cancelled.upgrade().is_some_and(|it| !it.load(Ordering::Relaxed));
            let result = perform(&links, operation, &is_wanted, &events);
            if cancelled.strong_count() > 0 {
                events.send_blocking(Input::Finished { id, result });
            }
        };
        let error = std::thread::Builder::new().name("volume-move".to_owned()).spawn(run).err()?;
        log::error!("cannot start a thread for a volume move: {error}");
        Some(Input::Finished { id, result: Err(Failure::Interrupted) })
    }

    pub(crate) fn cancel(&self, id: u64) {
        for (_, cancelled) in self.running.iter().filter(|it| it.0 == id) {
            cancelled.store(true, Ordering::Relaxed);
        }
    }
}

fn perform(
    links: &Links,
    Operation { id, from, to, action }: Operation,
    is_wanted: &dyn Fn() -> bool,
    events: &Sink<Input>,
) -> Result<(), Failure> {
    use transfer::Operation::{Abort, Publish, Receive, RemoveSource, Send};
    let request = |volume: &str, operation| Request { id, volume: volume.to_owned(), operation };
    match action {
        Action::Prefetch { image } => {
            links.rpc.prefetch_image(to, &image, is_wanted).map_err(|it| Failure::Refused(to, it))
        }
        Action::Probe => {
            let survey = links.rpc.list_images(vec![from, to]);
            let absent = [from, to].into_iter().find(|node| !survey.contains_key(node));
            absent.map_or(Ok(()), |node| Err(Failure::Disconnected(node)))
        }
        // The target comes first, so that an unreachable one does not leave the source fenced.
        Action::Copy { volume, is_final } => {
            links.open(to, request(&volume, Receive { is_final }), &|target| {
                links.open(from, request(&volume, Send { is_final }), &|source| {
                    relay::run((from, source), (to, target), &|done, total| {
                        is_wanted() && events.send_blocking(Input::Progress { id, done, total })
                    })
                })
            })
        }
        Action::Publish { volume } => links.call(to, request(&volume, Publish)),
        Action::RemoveSource { volume } => links.call(from, request(&volume, RemoveSource)),
        Action::Abort { volume, node } => links.call(node, request(&volume, Abort)),
    }
}
