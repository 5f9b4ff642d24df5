//! Connects a manager's API to another node's, so that users reach the containers of every node.
//!
//! Each call carries the bytes of one HTTP exchange. The serving node passes them to a socket at
//! which its API allows only the routes that are meant for other nodes.

use std::os::unix::net::UnixStream;
use std::sync::Arc;

use async_io::Async;
use skep_base::id::NodeId;
use skep_host::peers::{AuthorizedCall, Connection, ConnectionError};
use skep_model::error_code::CodedError;
use skep_model::protocol::peer::{Call, EXEC_BYTES_MAX, ExecMessage, Refusal};
use smol::future::{or, zip};
use smol::io::{AsyncReadExt, AsyncWriteExt};

use super::dial;
use super::relay::{Incoming, Outgoing, relay};
use crate::rpc::{RpcClient, Shared};

impl RpcClient {
    /// Returns a socket that leads to a node's API, or the reason why there is none.
    pub async fn connect_api(&self, node: NodeId) -> Result<Async<UnixStream>, CodedError> {
        let (result, connected) = async_channel::bounded(1);
        self.spawn(async move |shared: Arc<Shared>| {
            let connected = dial(&shared, node, Call::Api).await.and_then(|connection| {
                let (ours, theirs) = Async::<UnixStream>::pair().map_err(|err| err.to_string())?;
                Ok((connection, ours, theirs))
            });
            let (socket, stream) = match connected {
                Ok((connection, ours, theirs)) => (Ok(theirs), Some((connection, ours))),
                Err(reason) => (Err(reason), None),
            };
            if let (Ok(()), Some((connection, ours))) = (result.try_send(socket), stream)
                && let Err(err) = copy(connection, ours).await
            {
                log_chain!(debug, err, "API request to node {node}");
            }
        });
        connected.recv().await.unwrap_or_else(|_| Err("this daemon is busy or stopping".into()))
    }
}

/// Passes a manager's request to this node's API, whose limits bound the number of these calls.
pub(super) async fn serve(
    shared: &Shared,
    accepted: AuthorizedCall,
) -> Result<(), ConnectionError> {
    match Async::<UnixStream>::connect(&shared.api_socket).await {
        Ok(socket) => copy(accepted.welcome().await?.connection, socket).await,
        Err(err) => {
            accepted.refuse(Refusal::Busy(format!("its API is not available: {err}"))).await;
            Ok(())
        }
    }
}

/// Copies in both directions until either node's socket is closed.
async fn copy(connection: Connection, socket: Async<UnixStream>) -> Result<(), ConnectionError> {
    let (received_tx, received) = async_channel::bounded(1);
    let (send_tx, messages) = async_channel::bounded(1);
    let writing = async {
        while let Ok(ExecMessage::Data(bytes)) = received.recv().await {
            if (&socket).write_all(&bytes).await.is_err() {
                break;
            }
        }
        // The relay discards the rest. A response may still follow a refused upload.
        received.close();
    };
    let reading = async {
        let mut buffer = vec![0; EXEC_BYTES_MAX];
        loop {
            let length = (&socket).read(&mut buffer).await.unwrap_or(0);
            let message = match length {
                0 => ExecMessage::Exited(0),
                _ => ExecMessage::Data(buffer[..length].to_vec()),
            };
            if send_tx.send(message).await.is_err() || length == 0 {
                break;
            }
        }
        send_tx.close();
        std::future::pending().await
    };
    let outgoing = Outgoing { messages, control_messages: None };
    let incoming = Incoming { data: received_tx, control_messages: None, on_detach: &|| {} };
    zip(or(Box::pin(relay(connection, outgoing, incoming)), reading), writing).await.0
}
