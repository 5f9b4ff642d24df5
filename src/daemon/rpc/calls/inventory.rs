//! Both ends of [`Call::Inventory`]: a manager lists a node's images, has it offer one to another
//! node, or has it fetch a standby copy.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::sync_channel;
use std::time::Duration;

use async_io::Timer;
use skep_base::error_chain;
use skep_base::id::NodeId;
use skep_host::peers::{AuthorizedCall, ConnectionError, with_timeout};
use skep_logic::images::Survey;
use skep_logic::view::View;
use skep_model::image::inventory::Inventory;
use skep_model::image::reference::Reference;
use skep_model::node::NodeState;
use skep_model::protocol::peer::{Call, ImageCommand, Message, Refusal};
use smol::LocalExecutor;
use smol::future::or;

use super::dial;
use crate::rpc::{RpcClient, Shared};

/// A node that takes longer is left out of a survey.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(4);

/// How often a node pings while it works on a command.
const PING_INTERVAL: Duration = Duration::from_secs(2);

/// The most characters of an error that are sent, so that it fits into a refusal.
const REASON_CHARS_MAX: usize = 900;

pub(super) async fn serve(
    shared: &Shared,
    accepted: AuthorizedCall,
) -> Result<(), ConnectionError> {
    let mut call = accepted.welcome().await?;
    let Message::ImageCommand(command) = call.receive_request().await? else { return Ok(()) };
    let pinging = async {
        loop {
            Timer::after(PING_INTERVAL).await;
            call.connection.sender.send(&Message::Ping(0)).await?;
        }
    };
    let performed: Result<_, ConnectionError> =
        or(async { Ok(perform(shared, command).await) }, pinging).await;
    let response = match performed? {
        Ok(inventory) => Message::Inventory(inventory),
        Err(reason) => {
            Message::Refused(Refusal::Other(reason.chars().take(REASON_CHARS_MAX).collect()))
        }
    };
    call.respond(&response).await
}

/// Cancels a fetch when its future is dropped.
struct CancelOnDrop(Arc<AtomicBool>);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

async fn perform(shared: &Shared, command: ImageCommand) -> Result<Inventory, String> {
    let fetcher = Arc::clone(&shared.images.fetcher);
    match command {
        ImageCommand::List(only) => Ok(smol::unblock(move || fetcher.inventory(only)).await),
        ImageCommand::Offer { reader, digest } => {
            shared.images.offers.add(shared.clock.mono(), reader, digest);
            Ok(Inventory::default())
        }
        ImageCommand::Prefetch(name) => {
            let reference = Reference::parse(&name).map_err(|err| err.to_string())?;
            let guard = CancelOnDrop(Arc::default());
            let cancelled = Arc::clone(&guard.0);
            let fetched = smol::unblock(move || {
                if fetcher.store.can_serve(&name) {
                    return Ok(());
                }
                fetcher
                    .fetch((&name, &reference), None, &cancelled, &mut |_| {})
                    .map(|_| fetcher.store.collect_superseded())
            });
            fetched.await.map_err(|failed| error_chain::format(&failed.error))?;
            Ok(Inventory::default())
        }
    }
}

/// Runs a command on a node, which may be this one.
pub(in crate::rpc) async fn send(
    shared: &Shared,
    node: NodeId,
    command: ImageCommand,
) -> Result<Inventory, String> {
    if node == shared.node {
        return perform(shared, command).await;
    }
    let text = |err: ConnectionError| error_chain::format(&err);
    let mut connection = dial(shared, node, Call::Inventory).await?;
    connection.sender.send(&Message::ImageCommand(command)).await.map_err(text)?;
    loop {
        if let Message::Inventory(inventory) = connection.receiver.receive().await.map_err(text)? {
            return Ok(inventory);
        }
    }
}

/// Runs a quick command on several nodes at once. The result omits those that fail.
pub(in crate::rpc) async fn send_to_all(
    shared: &Shared,
    nodes: impl Iterator<Item = NodeId>,
    command: &ImageCommand,
) -> Survey {
    let executor = LocalExecutor::new();
    let start = |node| {
        let call = with_timeout(SURVEY_TIMEOUT, Box::pin(send(shared, node, command.clone())));
        (node, executor.spawn(call))
    };
    let calls: Vec<_> = nodes.map(start).collect();
    let collect = async {
        let mut survey = Survey::new();
        for (node, call) in calls {
            match call.await.unwrap_or_else(|| Err("it did not respond in time".to_owned())) {
                Ok(inventory) => survey.extend([(node, inventory)]),
                Err(reason) => log::debug!("cannot ask node {node} about its images: {reason}"),
            }
        }
        survey
    };
    executor.run(collect).await
}

/// The nodes that may respond.
pub(in crate::rpc) fn live_nodes(view: &View) -> impl Iterator<Item = NodeId> {
    view.nodes.iter().filter(|(_, state)| *state != NodeState::Down).map(|(node, _)| node.id)
}

/// The images of all nodes that respond, this one included.
pub(in crate::rpc) async fn survey(shared: &Shared, view: &View) -> Survey {
    send_to_all(shared, live_nodes(view), &ImageCommand::List(None)).await
}

impl RpcClient {
    /// Asks the nodes of `view` for their images. Blocks. Omits the nodes that do not respond.
    pub fn survey_images(&self, view: &View) -> Survey {
        self.list_images(live_nodes(view).collect())
    }

    pub(crate) fn list_images(&self, nodes: Vec<NodeId>) -> Survey {
        let (reply, survey) = sync_channel(1);
        self.spawn(async move |shared: Arc<Shared>| {
            let survey = send_to_all(&shared, nodes.into_iter(), &ImageCommand::List(None)).await;
            log_unsent!(debug, reply.try_send(survey), "a survey of images is no longer needed");
        });
        survey.recv().unwrap_or_default()
    }
}
