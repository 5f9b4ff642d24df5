//! Forwards user commands from a follower to the leader.
//!
//! A command gets a response or fails within its deadline. A failed command may still have been
//! executed, so commands carry a request ID that retries reuse.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use skep_base::id::NodeId;
use skep_base::sync::Mutex;
use skep_model::protocol::peer::{Call, Message};

use super::connection::{Connection, ConnectionError};
use super::dial::{DialError, ExpectedPeer, to_dial_error};
use super::endpoint::Endpoint;
use super::{FORWARD_IDLE_TIMEOUT, with_timeout};

/// Maximum number of pooled idle connections to the leader.
const IDLE_MAX: usize = 4;

/// Idle timeout for pooled connections. It is shorter than the leader's.
const IDLE_TIMEOUT: Duration = Duration::from_secs(FORWARD_IDLE_TIMEOUT.as_secs() / 2);

/// Why a forwarded command got no response.
#[derive(Debug, thiserror::Error)]
pub enum ForwardError {
    /// The leader cannot be called.
    #[error("cannot reach the leader")]
    Dial(#[from] DialError),
    /// The deadline has passed.
    #[error("the leader did not answer in time")]
    Timeout,
}

/// Forwards commands. Each uses one connection exclusively.
#[derive(Debug)]
pub struct Forwarder {
    endpoint: Endpoint,
    idle: Mutex<VecDeque<IdleConnection>>,
}

#[derive(Debug)]
struct IdleConnection {
    leader: NodeId,
    since: Instant,
    connection: Connection,
}

impl Forwarder {
    /// Creates a forwarder with an empty pool.
    #[must_use]
    pub const fn new(endpoint: Endpoint) -> Self {
        Self { endpoint, idle: Mutex::new(VecDeque::new()) }
    }

    /// Sends a command, encoded with the store's codec, and returns the leader's response.
    ///
    /// # Errors
    /// No response arrived within `deadline`. The command may still have been executed.
    pub async fn call(
        &self,
        leader: NodeId,
        address: SocketAddr,
        command: Vec<u8>,
        deadline: Duration,
    ) -> Result<Vec<u8>, ForwardError> {
        let command = Message::Forward(command);
        let work = async {
            // The leader may have closed a pooled connection by now.
            if let Some(pooled) = self.take_idle(leader) {
                match self.send_command(leader, pooled, &command).await {
                    Ok(response) => return Ok(response),
                    Err(ConnectionError::Refused(refusal)) => {
                        return Err(DialError::Refused { address, refusal }.into());
                    }
                    Err(err) => log::debug!("a pooled connection to the leader failed: {err}"),
                }
            }
            let dial = self.endpoint.dial(address, ExpectedPeer::Node(leader), Call::Forward);
            let outgoing = Box::pin(dial).await?;
            let result = self.send_command(leader, outgoing.connection, &command).await;
            result.map_err(|err| to_dial_error(address, err).into())
        };
        with_timeout(deadline, Box::pin(work)).await.unwrap_or(Err(ForwardError::Timeout))
    }

    async fn send_command(
        &self,
        leader: NodeId,
        mut connection: Connection,
        command: &Message,
    ) -> Result<Vec<u8>, ConnectionError> {
        // The caller's deadline applies. A slow response must not cause a redial.
        match connection.request(command, Duration::MAX).await? {
            Message::Forwarded(response) => {
                self.return_to_pool(leader, connection);
                Ok(response)
            }
            other => Err(ConnectionError::Unexpected(other.kind())),
        }
    }

    /// Takes the most recently used connection. Closes expired ones and those to a previous leader.
    fn take_idle(&self, leader: NodeId) -> Option<Connection> {
        let mut idle = self.idle.lock();
        idle.retain(|it| it.leader == leader && it.since.elapsed() < IDLE_TIMEOUT);
        idle.pop_back().map(|it| it.connection)
    }

    fn return_to_pool(&self, leader: NodeId, connection: Connection) {
        let mut idle = self.idle.lock();
        if idle.len() >= IDLE_MAX {
            idle.pop_front();
        }
        idle.push_back(IdleConnection { leader, since: Instant::now(), connection });
    }
}
