//! Opens a transfer connection to a node, which may be the manager itself.

use std::io::{self, Read, Write};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::time::Duration;

use super::{Transfer, TransferError, serve};
use crate::api::engine::Engine;
use crate::base::id::NodeId;
use crate::daemon::exports::transfer::{Message, Operation, PassError, Request, write_frame};
use crate::daemon::handle::SwarmState;

const UPGRADE_REQUEST: &str = "POST /skep/volume-transfer HTTP/1.1\r\nHost: skep\r\n\
                               Connection: Upgrade\r\nUpgrade: tcp\r\nContent-Length: 0\r\n\r\n";

/// How long a node may take to accept the upgrade.
const UPGRADE_TIMEOUT: Duration = Duration::from_secs(15);

/// A longer response head counts as invalid.
const HEAD_BYTES_MAX: usize = 4 << 10;

/// A node's error message is cut to this many characters.
const REASON_CHARS_MAX: usize = 600;

/// Why a step failed, before the node's name is looked up.
pub(super) enum Failure {
    Node(NodeId, PassError),
    Cancelled,
}

impl Failure {
    /// The failure that a node's last message, or the lack of one, stands for.
    pub(super) fn from_response(node: NodeId, response: Result<Message, PassError>) -> Self {
        let error = match response {
            Ok(Message::Busy(reason)) => PassError::Busy(reason),
            Ok(Message::Failed(reason)) => PassError::Failed(reason),
            Ok(_) => PassError::Failed("it sent an unexpected response".to_owned()),
            Err(error) => error,
        };
        Self::Node(node, error)
    }

    pub(super) fn describe(self, engine: &dyn Engine) -> TransferError {
        let Self::Node(id, error) = self else { return TransferError::Cancelled };
        let view = engine.view_if_quorum().ok().flatten();
        let node = view.as_ref().and_then(|view| view.nodes.iter().find(|(it, _)| it.id == id));
        let name = node.map_or_else(|| id.to_string(), |(node, _)| node.display_name());
        let printable = |reason: &str| -> String {
            reason.chars().filter(|it| !it.is_control()).take(REASON_CHARS_MAX).collect()
        };
        match error {
            PassError::Connection(_) => {
                TransferError::Unreachable(format!("the connection to node {name} was lost"))
            }
            PassError::Busy(reason) => TransferError::Unreachable(format!(
                "node {name} is not available: {}",
                printable(&reason)
            )),
            PassError::Failed(reason) => {
                TransferError::Refused(format!("node {name}: {}", printable(&reason)))
            }
        }
    }
}

/// Sends a request to a node, and calls `work` with the connection.
pub(super) fn with_link(
    engine: &dyn Engine,
    transfer: &Transfer,
    node: NodeId,
    operation: Operation,
    work: &mut dyn FnMut(&UnixStream) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let lost = |error| Failure::Node(node, PassError::Connection(error));
    let request = Request { id: transfer.id, volume: transfer.volume.clone(), operation };
    let run = |socket: UnixStream| {
        write_frame(&mut &socket, &Message::Request(request), &[]).map_err(lost)?;
        work(&socket)
    };
    if !matches!(engine.swarm(), SwarmState::Active { node: local, .. } if local == node) {
        return connect(engine, node).map_err(|error| Failure::Node(node, error)).and_then(run);
    }
    let (ours, theirs) = UnixStream::pair().map_err(lost)?;
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().name("transfer".to_owned());
        thread.spawn_scoped(scope, move || serve(engine, &theirs)).map_err(lost)?;
        run(ours)
    })
}

fn connect(engine: &dyn Engine, node: NodeId) -> Result<UnixStream, PassError> {
    let connected = engine.connect(node).recv_blocking();
    let connected = connected.unwrap_or_else(|_| Err("this daemon is busy or stopping".to_owned()));
    let socket = connected.map_err(PassError::Busy)?;
    let head = upgrade(&socket).map_err(PassError::Connection)?;
    match head.split(' ').nth(1) {
        Some("101") => Ok(socket),
        Some("404") => Err(PassError::Failed("it runs an older release; upgrade it".to_owned())),
        _ => Err(PassError::Busy(format!("it responded {}", head.lines().next().unwrap_or("")))),
    }
}

/// Requests the upgrade, and reads the response head and nothing after it.
fn upgrade(mut socket: &UnixStream) -> io::Result<String> {
    socket.set_read_timeout(Some(UPGRADE_TIMEOUT))?;
    socket.write_all(UPGRADE_REQUEST.as_bytes())?;
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        if head.len() >= HEAD_BYTES_MAX {
            return Err(io::ErrorKind::InvalidData.into());
        }
        let mut byte = [0];
        socket.read_exact(&mut byte)?;
        head.extend(byte);
    }
    socket.set_read_timeout(None)?;
    Ok(String::from_utf8_lossy(&head).into_owned())
}

/// Ends a connection, which wakes the threads that are blocked on it.
pub(super) fn close(socket: &UnixStream) {
    if let Err(error) = socket.shutdown(Shutdown::Both) {
        log::debug!("cannot close a volume transfer connection: {error}");
    }
}
