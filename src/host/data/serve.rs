//! Serves the connections on which the leader requests the steps of moves and standbys.

use std::os::unix::net::UnixStream;

use skep_base::id::ClusterId;
use skep_model::standby::FailureKind;
use skep_transfer::{Channel, Message, PassError, Request};

use super::DataStore;
use super::tasks::Tasks;

impl DataStore {
    /// Reads one request from `socket`, performs it, and sends the result.
    ///
    /// Returns the request if it was a step of a move and has succeeded, so that the caller can
    /// publish an event.
    pub fn serve_transfer(
        &self,
        socket: &UnixStream,
        cluster: ClusterId,
        tasks: &dyn Tasks,
    ) -> Option<Request> {
        let mut input = socket;
        let mut output = socket;
        let mut channel = Channel::new(&mut input, &mut output);
        let result = channel.receive().and_then(|message| match message {
            Message::Request(request) => {
                self.moves.serve(&request, cluster, socket, &mut channel, tasks)?;
                Ok(Some(request))
            }
            Message::Standby(request) => {
                self.standbys.serve(&request, socket, &mut channel, tasks)?;
                Ok(None)
            }
            _ => Err(PassError::protocol("no request")),
        });
        if let Err(error) = respond(&mut channel, result.as_ref().err()) {
            log::debug!("cannot respond to a volume transfer request: {error}");
        }
        result.unwrap_or_else(|error| {
            log::debug!("a volume transfer request failed: {error}");
            None
        })
    }
}

/// Sends the result of a request. `Busy` makes the leader retry. `Failed` does not, and has
/// the kind of the failure as its data.
fn respond(channel: &mut Channel<'_>, error: Option<&PassError>) -> Result<(), PassError> {
    let (message, kind) = match error {
        None => (Message::Done, ""),
        Some(PassError::Failed(reason)) => {
            (Message::Failed(reason.to_string()), FailureKind::Other.as_str())
        }
        Some(PassError::FailedWith(kind, reason)) => {
            (Message::Failed(reason.to_string()), kind.as_str())
        }
        Some(error @ (PassError::Busy(_) | PassError::Connection(_))) => {
            (Message::Busy(error.to_string()), "")
        }
    };
    channel.send_data(&message, kind.as_bytes())?;
    if let Some(problem) = error.map(PassError::problem).filter(|problem| problem.has_fields()) {
        channel.send(&Message::Problem(problem))?;
    }
    channel.flush()
}
