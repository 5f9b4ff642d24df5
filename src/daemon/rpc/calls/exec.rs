//! Remote exec, both client and server: carries the messages of an exec session over a connection
//! between nodes.
//!
//! Dropping the client's channels closes the connection, which closes the channels at the other end.

use std::cell::Cell;
use std::sync::Arc;

use skep_base::error_chain;
use skep_base::id::NodeId;
use skep_host::peers::{AuthorizedCall, ConnectionError};
use skep_model::protocol::peer::{Call, ExecFailure, ExecMessage, Message, Refusal};

use super::dial;
use super::relay::{Incoming, Outgoing, relay};
use crate::executor::execs::{self, ExecServer};
use crate::rpc::thread::Tasks;
use crate::rpc::{RpcClient, Shared};

/// Maximum concurrent attached processes that this node runs for other managers.
pub(crate) const SERVED_MAX: usize = 16;

/// Maximum concurrent detached processes. Any beyond that count against [`SERVED_MAX`].
pub(crate) const DETACHED_MAX: usize = 256;

/// Runs a process for a user of another manager.
pub(super) async fn serve(
    shared: Arc<Shared>,
    accepted: AuthorizedCall,
    tasks: &Tasks,
) -> Result<(), ConnectionError> {
    let Some(permit) = shared.execs_served.try_acquire() else {
        let text =
            format!("this node runs {SERVED_MAX} processes for users of other nodes already");
        accepted.refuse(Refusal::Busy(text)).await;
        return Ok(());
    };
    let mut call = accepted.welcome().await?;
    let Message::ExecRequest(request) = call.receive_request().await? else { return Ok(()) };
    let permit = Cell::new(permit);
    // Exchanges the permit for that of a detached process, if one is available.
    let on_detach = || {
        if let Some(detached) = shared.execs_detached.try_acquire() {
            permit.set(detached);
        }
    };
    if request.detached {
        on_detach();
    }
    let (client, work) = execs::channel(request);
    let runtime = Arc::clone(&shared.runtime);
    // Spawned separately, because the process may outlive the connection.
    tasks.spawn(execs::run(runtime, work));

    let destinations = Incoming {
        data: client.input,
        control_messages: Some(client.control),
        on_detach: &on_detach,
    };
    relay(
        call.connection,
        Outgoing { messages: client.output, control_messages: None },
        destinations,
    )
    .await
}

impl RpcClient {
    /// Runs a process for a user of this node: here, or on another node.
    pub(crate) fn exec(&self, node: NodeId, work: ExecServer) {
        self.spawn(async move |shared: Arc<Shared>| {
            if node == shared.node {
                execs::run(Arc::clone(&shared.runtime), work).await;
            } else {
                run_remote(shared, node, work).await;
            }
        });
    }
}

async fn run_remote(shared: Arc<Shared>, node: NodeId, work: ExecServer) {
    let ExecServer { request, input, control, output } = work;
    let failed = async {
        let mut connection = dial(&shared, node, Call::Exec).await?;
        let sent = connection.sender.send(&Message::ExecRequest(request)).await;
        sent.map_err(|err| error_chain::format(&err))?;
        let destinations =
            Incoming { data: output.clone(), control_messages: None, on_detach: &|| {} };
        let result = relay(
            connection,
            Outgoing { messages: input, control_messages: Some(control) },
            destinations,
        )
        .await;
        result.map_err(|err| error_chain::format(&err))
    };
    if let Err(reason) = failed.await {
        let reason = ExecFailure::Node(format!("node {node} is not available: {reason}"));
        // Ignored if the final message was already delivered.
        if output.send(ExecMessage::Failed(reason)).await.is_err() {
            log::trace!("the user of a process on node {node} has disconnected");
        }
    }
}
