//! Serves the connections on which the leader requests the steps of moves and standbys.

use std::os::unix::net::UnixStream;

use skep_base::id::ClusterId;
use skep_model::problem::Fields;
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

/// Sends the result of a request. `Busy` makes the leader retry, and `Failed` does not.
fn respond(channel: &mut Channel<'_>, error: Option<&PassError>) -> Result<(), PassError> {
    let Some(error) = error else {
        channel.send(&Message::Done)?;
        return channel.flush();
    };
    let text = error.to_string();
    let message = match error {
        PassError::Failed(_) => Message::Failed { text, kind: FailureKind::Other },
        PassError::FailedWith(kind, _) => Message::Failed { text, kind: *kind },
        PassError::Busy(_) | PassError::Connection(_) => Message::Busy(text),
    };
    channel.send(&message)?;
    channel.send(&Message::Problem(Fields::clone(&error.problem())))?;
    channel.flush()
}
