//! Checks that a node which has just received its certificate and the leader can reach each other,
//! and withdraws the node if it cannot become a working member.

use std::net::SocketAddr;
use std::time::Duration;

use skep_base::error_chain;
use skep_host::peers::{
    self, Clocks, Connection, DialError, Endpoint, ExpectedPeer, JoinCredentials, Listener, resolve,
};
use skep_host::pki::{Credentials, Trust};
use skep_model::node::Role;
use skep_model::problem::Problem;
use skep_model::protocol::peer::{Call, ManagerAddress, Message, Refusal};

use crate::rpc::dial_back;

/// Timeout for notifying the cluster that the node failed to start.
const WITHDRAW_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the reason why the node must not join.
pub(super) async fn check_addresses(
    issued: &JoinCredentials,
    advertise: &str,
    listen: &str,
) -> Result<(), Problem> {
    check_advertised_address(issued).await?;
    if issued.credentials.verified().identity.role == Role::Worker {
        return Ok(());
    }
    match is_reachable(issued, advertise, listen).await {
        Ok(true) => Ok(()),
        Ok(false) => {
            let (host, port) = advertise.rsplit_once(':').unwrap_or_default();
            let host = if host.is_empty() { "the address that it connects from" } else { host };
            Err(format!(
                "the leader cannot connect to this node on port {port}/tcp of {host}, and a manager \
                 must accept connections. This node has not joined. Open or forward that port, correct \
                 --advertise-addr, or join with the worker token, which needs no open port"
            ).into())
        }
        Err(err) => {
            log::warn!("cannot test whether the leader can connect to this node: {err}");
            Ok(())
        }
    }
}

/// Whether the leader can connect to this node. Its server does not run yet, so a temporary listener
/// answers.
async fn is_reachable(
    issued: &JoinCredentials,
    advertise: &str,
    listen: &str,
) -> Result<bool, String> {
    let endpoint = endpoint(&issued.credentials)?;
    let leader = (issued.leader.node, first_address(&issued.leader).await?);
    let listen = listen.parse().map_err(|err| error_chain::format(&err))?;
    let listener = Listener::bind(listen, endpoint.clone()).map_err(|err| err.to_string())?;
    let answer = async {
        loop {
            if let Ok(call) = listener.accept().await.handshake().await {
                call.refuse(Refusal::Busy("this node is joining".to_owned())).await;
            }
        }
    };
    smol::future::or(dial_back(&endpoint, leader, advertise.to_owned()), Box::pin(answer)).await
}

/// Verifies that this node reaches the leader at its advertised address, which all later
/// connections use. A cloud VM has only its private address on its interface.
async fn check_advertised_address(issued: &JoinCredentials) -> Result<(), Problem> {
    let JoinCredentials { credentials, managers, leader, .. } = issued;
    let is_elsewhere = |it: &&ManagerAddress| it.node == leader.node && it != &leader;
    let Some(advertised) = managers.iter().find(is_elsewhere) else { return Ok(()) };
    let Err(reason) = open_session(credentials, advertised).await else { return Ok(()) };
    let (reached, advertised) = (&leader.address, &advertised.address);
    let cause = format!(
        "the leader responds at {reached}, but tells its nodes to use {advertised}, where this node \
         cannot reach it: {reason}. This node has not joined. Each manager must advertise an address \
         that all nodes can reach"
    );
    Err(Problem::new(cause)
        .separated_by(". ")
        .advise(format!("If the swarm has one manager and all its other nodes can reach {reached}"))
        .mention(", run", format!("skep init --force-new-cluster --advertise-addr {reached}"))
        .advise(" on it, which keeps all services, and join again")
        .advise(format!(". Otherwise give this node a route to {advertised}")))
}

/// Asks the leader to remove a node that joined but cannot start. If this fails, an operator must
/// remove the node.
pub(super) async fn withdraw(credentials: &Credentials, managers: &[ManagerAddress]) {
    let notify = async {
        for manager in managers {
            match send_going_down(credentials, manager).await {
                Ok(()) => return true,
                Err(err) => log::debug!("node {}: {err}", manager.node),
            }
        }
        false
    };
    if peers::with_timeout(WITHDRAW_TIMEOUT, Box::pin(notify)).await != Some(true) {
        log::warn!("cannot notify the swarm that this node abandoned its join: remove it there");
    }
}

async fn send_going_down(
    credentials: &Credentials,
    manager: &ManagerAddress,
) -> Result<(), String> {
    let mut connection = open_session(credentials, manager).await?.map_err(|it| it.to_string())?;
    let sent = connection.sender.send(&Message::ShuttingDown).await;
    sent.map_err(|err| error_chain::format(&err))?;
    connection.sender.close().await;
    Ok(())
}

/// Connects to a manager without registering. Fails unless that manager accepts or refuses.
async fn open_session(
    credentials: &Credentials,
    manager: &ManagerAddress,
) -> Result<Result<Connection, Refusal>, String> {
    let (endpoint, address) = (endpoint(credentials)?, first_address(manager).await?);
    let dialled = endpoint.dial(address, ExpectedPeer::Node(manager.node), Call::Session);
    match Box::pin(dialled).await {
        Ok(call) => Ok(Ok(call.connection)),
        Err(DialError::Refused { refusal, .. }) => Ok(Err(refusal)),
        Err(err) => Err(error_chain::format(&err)),
    }
}

fn endpoint(credentials: &Credentials) -> Result<Endpoint, String> {
    let trust =
        Trust::new(credentials.roots().to_vec()).map_err(|err| error_chain::format(&err))?;
    Endpoint::new(credentials, trust, Clocks::default()).map_err(|err| error_chain::format(&err))
}

async fn first_address(manager: &ManagerAddress) -> Result<SocketAddr, String> {
    let addresses = resolve(&manager.address).await.map_err(|err| error_chain::format(&err))?;
    Ok(*addresses.first().ok_or("no address")?)
}
