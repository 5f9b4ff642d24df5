//! Remote exec, both client and server: carries the messages of an exec session over a connection
//! between nodes.
//!
//! Dropping the client's channels closes the connection, which closes the channels at the other end.

use std::cell::RefCell;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use super::dial;
use super::relay::{Incoming, Outgoing, relay};
use crate::base::error_chain;
use crate::base::id::NodeId;
use crate::daemon::executor::execs::{self, ExecServer};
use crate::daemon::rpc::thread::Tasks;
use crate::daemon::rpc::{RpcClient, Shared};
use crate::host::peers::{AuthorizedCall, ConnectionError};
use crate::model::protocol::peer::{Call, ExecFailure, ExecMessage, Message, Refusal};

/// Maximum concurrent attached processes that this node runs for other managers.
const SERVED_MAX: usize = 16;

/// Maximum concurrent detached processes. Any beyond that count against [`SERVED_MAX`].
const DETACHED_MAX: usize = 256;

/// A permit to run one process, held by its connection and released on drop.
struct Permit {
    shared: Arc<Shared>,
    /// Whether the process is detached.
    detached: bool,
}

impl Permit {
    fn take(shared: &Arc<Shared>, detached: bool) -> Option<Self> {
        let permit = Self { shared: Arc::clone(shared), detached };
        let before = permit.in_use().fetch_add(1, Ordering::AcqRel);
        (before < if detached { DETACHED_MAX } else { SERVED_MAX }).then_some(permit)
    }

    fn in_use(&self) -> &AtomicUsize {
        if self.detached { &self.shared.execs_detached } else { &self.shared.execs_served }
    }

    /// Exchanges this permit for a detached one, if one is available.
    fn detach(&mut self) {
        if let Some(permit) = Self::take(&self.shared, true).filter(|_| !self.detached) {
            *self = permit;
        }
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.in_use().fetch_sub(1, Ordering::AcqRel);
    }
}

/// Runs a process for a user of another manager.
pub(super) async fn serve(
    shared: Arc<Shared>,
    accepted: AuthorizedCall,
    tasks: &Tasks,
) -> Result<(), ConnectionError> {
    let Some(mut permit) = Permit::take(&shared, false) else {
        let text =
            format!("this node runs {SERVED_MAX} processes for users of other nodes already");
        accepted.refuse(Refusal::Busy(text)).await;
        return Ok(());
    };
    let mut call = accepted.welcome().await?;
    let Message::ExecRequest(request) = call.receive_request().await? else { return Ok(()) };
    if request.detached {
        permit.detach();
    }
    let (client, work) = execs::channel(request);
    let runtime = Arc::clone(&shared.runtime);
    // Spawned separately, because the process may outlive the connection.
    tasks.spawn(execs::run(runtime, work));
    let permit = RefCell::new(permit);
    let on_detach = || permit.borrow_mut().detach();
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
