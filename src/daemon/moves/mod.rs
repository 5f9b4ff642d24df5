//! Performs the operations of volume moves and standbys, each on its own thread.
//!
//! During a copy the leader relays between the two nodes, so workers need no connection to each
//! other. The connections between nodes have keepalives, so an operation has no timeout of its own
//! and still notices a dead link within seconds.

mod link;
mod relay;
mod standby;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use skep_logic::node::io::Input as NodeInput;
use skep_logic::standby::io as standby_io;
use skep_logic::volume_moves::io::{Action, Failure, Input, Operation};
use skep_model::data_name::DataName;
use skep_model::standby::FailureKind;
use skep_transfer::{Message, Request};

use self::link::Links;
pub(super) use self::link::serve;
use crate::host::Host;
use crate::rpc::RpcClient;
use crate::sink::Sink;
use crate::storage::identity::Identity;

/// Performs an operation for as long as it is wanted, and returns its result.
type Work = Box<dyn FnOnce(&Links, &dyn Fn() -> bool) -> NodeInput + Send>;

/// The running operations. Dropping it cancels them and discards their results.
#[derive(Debug)]
pub(crate) struct MoveExecutor {
    links: Links,
    events: Sink<NodeInput>,
    /// Whether the operation of each move or standby is cancelled. Both ids are log positions, so
    /// they differ. The thread holds a weak reference.
    running: Vec<(u64, Arc<AtomicBool>)>,
}

impl MoveExecutor {
    pub(crate) fn new(
        host: Arc<Host>,
        identity: &Identity,
        rpc: RpcClient,
        events: Sink<NodeInput>,
    ) -> Self {
        let links = Links {
            host,
            rpc,
            slow_fetches: <_>::default(),
            node: identity.node,
            cluster: identity.cluster,
        };
        Self { links, events, running: Vec::new() }
    }

    /// Starts an operation. If that fails, returns the input that reports its end.
    pub(crate) fn start_move(&mut self, operation: Operation) -> Option<NodeInput> {
        let (id, events) = (operation.id, self.events.clone());
        let finished = move |result| NodeInput::Move(Input::Finished { id, result });
        let work: Work = Box::new(move |links, is_wanted| {
            finished(perform(links, operation, is_wanted, &events))
        });
        (!self.start(id, work)).then(|| finished(Err(Failure::Interrupted)))
    }

    /// Like [`Self::start_move`].
    pub(crate) fn start_standby(&mut self, operation: standby_io::Operation) -> Option<NodeInput> {
        let id = operation.id;
        let finished = move |result| NodeInput::Standby(standby_io::Input::Finished { id, result });
        let work: Work = Box::new(move |links, is_wanted| {
            finished(standby::perform(links, &operation, is_wanted))
        });
        (!self.start(id, work)).then(|| finished(Err(Failure::Interrupted)))
    }

    fn start(&mut self, id: u64, work: Work) -> bool {
        let (links, events) = (self.links.clone(), self.events.clone());
        let flag = Arc::<AtomicBool>::default();
        let cancelled = Arc::downgrade(&flag);
        self.running.retain(|(_, it)| Arc::weak_count(it) > 0);
        self.running.push((id, flag));
        let run = move || {
            let is_wanted = || cancelled.upgrade().is_some_and(|it| !it.load(Ordering::Relaxed));
            let result = work(&links, &is_wanted);
            if cancelled.strong_count() > 0 {
                events.send_blocking(result);
            }
        };
        let thread = std::thread::Builder::new().name("volume-move".to_owned()).spawn(run);
        thread
            .inspect_err(|error| log::error!("cannot start a thread to copy a volume: {error}"))
            .is_ok()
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
    events: &Sink<NodeInput>,
) -> Result<(), Failure> {
    use skep_transfer::Operation::{Abort, Publish, Receive, RemoveSource, Send};
    let request = |volume: &DataName, operation| {
        Message::Request(Request { id, volume: volume.clone(), operation })
    };
    match action {
        Action::Prefetch { image } => links
            .rpc
            .prefetch_image(to, &image, is_wanted)
            .map_err(|it| Failure::Refused(to, FailureKind::Other, it.into())),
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
                        is_wanted()
                            && events.send_blocking(NodeInput::Move(Input::Progress {
                                id,
                                done,
                                total,
                            }))
                    })
                    .map(drop)
                })
            })
        }
        Action::Publish { volume } => links.call(to, request(&volume, Publish)),
        Action::RemoveSource { volume } => links.call(from, request(&volume, RemoveSource)),
        Action::Abort { volume, node } => links.call(node, request(&volume, Abort)),
    }
}
