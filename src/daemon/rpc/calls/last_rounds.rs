//! The RPC with which a node that shuts down has its last writes copied to the standbys.

use std::sync::Arc;
use std::sync::mpsc::sync_channel;
use std::time::{Duration, Instant};

use skep_base::error_chain;
use skep_base::id::NodeId;
use skep_host::peers::{AuthorizedCall, ConnectionError};
use skep_model::protocol::peer::{Call, Message, Refusal};
use skep_os::clock;

use super::dial_manager;
use crate::rpc::{RpcClient, RpcEvent, Shared};

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The timeout of one request, with its connection.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(4);

/// How long a node asks for a leader. It outlasts an election after a drop-out.
const ELECTION_TIME_MAX: Duration = Duration::from_secs(15);

/// How long it repeats rounds that fail. The standby's node may be reconnecting to a new leader.
const RETRY_TIME_MAX: Duration = Duration::from_secs(4);

#[derive(Debug)]
enum Failure {
    NoLeader(String),
    Round(String),
}

impl RpcClient {
    /// Blocks until every standby of the data on `node`, which is this one, has had a new round. The
    /// node has already been without a leader for `leaderless`.
    pub(crate) fn run_last_rounds(
        &self,
        node: NodeId,
        leaderless: Duration,
        deadline: Instant,
    ) -> Result<(), String> {
        let (mut token, mut lost_at, mut failed_at) = (clock::wall().0, None, None);
        let election = ELECTION_TIME_MAX.saturating_sub(leaderless);
        while Instant::now() < deadline {
            let (result_tx, result) = sync_channel(1);
            self.spawn(async move |shared: Arc<Shared>| {
                let sent = result_tx.try_send(request(&shared, node, token).await);
                log_unsent!(debug, sent, "the request for the last rounds has timed out");
            });
            let (asked_at, result) = (Instant::now(), result.recv_timeout(REQUEST_TIMEOUT));
            let silence = |_| Err(Failure::NoLeader("the leader does not respond".to_owned()));
            match result.unwrap_or_else(silence) {
                Ok(true) => return Ok(()),
                Ok(false) => lost_at = None,
                Err(Failure::NoLeader(_))
                    if lost_at.get_or_insert(asked_at).elapsed() < election =>
                {
                    failed_at = None
                }
                Err(Failure::Round(_))
                    if failed_at.get_or_insert(asked_at).elapsed() < RETRY_TIME_MAX =>
                {
                    token += 1
                }
                Err(Failure::NoLeader(error) | Failure::Round(error)) => return Err(error),
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        Err("the last round did not end in time".to_owned())
    }
}

async fn request(shared: &Shared, node: NodeId, token: u64) -> Result<bool, Failure> {
    match ask_coordinator(shared, node, token).await {
        Err(Refusal::NotLeader { .. }) => {}
        result => return result.map_err(|it| Failure::Round(it.to_string())),
    }
    let mut connection = dial_manager(shared, Call::LastRounds).await.map_err(Failure::NoLeader)?;
    match connection.request(&Message::LastRounds(token), REQUEST_TIMEOUT).await {
        Ok(response) => Ok(response == Message::LastRoundsEnded(true)),
        Err(ConnectionError::Refused(Refusal::Other(error))) => Err(Failure::Round(error)),
        Err(error) => Err(Failure::NoLeader(error_chain::format(&error))),
    }
}

/// A node can ask only for rounds of its own data.
pub(super) async fn serve(
    shared: &Shared,
    accepted: AuthorizedCall,
    node: NodeId,
) -> Result<(), ConnectionError> {
    let mut call = accepted.welcome().await?;
    let Message::LastRounds(token) = call.receive_request().await? else { return Ok(()) };
    let result = ask_coordinator(shared, node, token).await;
    call.respond(&result.map_or_else(Message::Refused, Message::LastRoundsEnded)).await
}

async fn ask_coordinator(shared: &Shared, node: NodeId, token: u64) -> Result<bool, Refusal> {
    let request = |responder| RpcEvent::LastRounds { node, token, responder };
    shared.ask(request).await.unwrap_or_else(|_| Err(shared.not_leader()))
}
