//! The items of the event loop's queue.

use skep_logic::node;
use skep_model::load::NodeLoad;

use super::executor::ExecutorEvent;
use super::requests::Request;
use super::rpc::RpcEvent;
use super::storage::log_thread::LogEvent;

/// An input to the event loop from the rest of the process.
#[derive(Debug)]
pub(crate) enum Event {
    /// A request from an API thread. Boxed, because the queue is preallocated.
    Request(Box<Request>),
    Executor(ExecutorEvent),
    Log(LogEvent),
    Rpc(RpcEvent),
    /// The progress or the result of an operation of a move or a standby.
    Move(Box<node::io::Input>),
    /// The gossip state changed.
    Gossip,
    /// A sample of this node's load.
    Load(NodeLoad),
    /// The last rounds of a host shutdown have ended or failed.
    LastRoundsEnded,
    /// The daemon received a stop signal.
    Stop,
}

impl From<ExecutorEvent> for Event {
    fn from(event: ExecutorEvent) -> Self {
        Self::Executor(event)
    }
}

impl From<LogEvent> for Event {
    fn from(event: LogEvent) -> Self {
        Self::Log(event)
    }
}

impl From<NodeLoad> for Event {
    fn from(load: NodeLoad) -> Self {
        Self::Load(load)
    }
}

impl From<RpcEvent> for Event {
    fn from(event: RpcEvent) -> Self {
        Self::Rpc(event)
    }
}

impl From<node::io::Input> for Event {
    fn from(input: node::io::Input) -> Self {
        Self::Move(Box::new(input))
    }
}
