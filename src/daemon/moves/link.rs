//! Both ends of a connection that carries the protocol of `skep_transfer`.

use std::os::unix::net::UnixStream;
use std::sync::Arc;

use skep_base::id::{ClusterId, NodeId};
use skep_logic::volume_moves::io::Failure;
use skep_model::event::{Event, Kind, Scope};
use skep_model::standby::FailureKind;
use skep_transfer::{FrameReader, Message, Operation, PassError, write_frame};

use crate::host::Host;
use crate::rpc::{RpcClient, SlowFetches};

/// Connects to nodes, this one included.
#[derive(Clone, Debug)]
pub(super) struct Links {
    pub(super) host: Arc<Host>,
    pub(super) rpc: RpcClient,
    pub(super) slow_fetches: SlowFetches,
    pub(super) node: NodeId,
    pub(super) cluster: ClusterId,
}

impl Links {
    /// Sends a request to a node, and calls `work` with the connection.
    pub(super) fn open(
        &self,
        node: NodeId,
        request: Message,
        work: &dyn Fn(&UnixStream) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let lost = |_error| Failure::Disconnected(node);
        let run = |socket: UnixStream| {
            write_frame(&mut &socket, &request, &[]).map_err(lost)?;
            work(&socket)
        };
        if node != self.node {
            return run(self
                .rpc
                .open_volume_transfer(node)
                .map_err(|error| failure_from_error(node, error))?);
        }
        let (ours, theirs) = UnixStream::pair().map_err(lost)?;
        std::thread::scope(|scope| {
            let thread = std::thread::Builder::new().name("transfer".to_owned());
            let serve = move || serve(&self.host, self.cluster, &theirs);
            thread.spawn_scoped(scope, serve).map_err(lost)?;
            run(ours)
        })
    }

    /// Sends a request that has a single response.
    pub(super) fn call(&self, node: NodeId, request: Message) -> Result<(), Failure> {
        self.open(node, request, &|mut socket| {
            let mut reader = FrameReader::new(&mut socket);
            match reader.read() {
                Ok(Message::Done) => Ok(()),
                other => Err(failure(node, other, &mut reader)),
            }
        })
    }
}

/// The failure that a node's last message, or the lack of one, stands for. `reader` has just read it.
pub(super) fn failure(
    node: NodeId,
    response: Result<Message, PassError>,
    reader: &mut FrameReader<'_>,
) -> Failure {
    let reported = response.and_then(|message| match message {
        Message::Busy(text) => Ok(Failure::Unavailable(node, reader.read_problem(&text)?)),
        Message::Failed { text, kind } => {
            Ok(Failure::Refused(node, kind, reader.read_problem(&text)?))
        }
        _ => Err(PassError::Failed("it sent an unexpected response".into())),
    });
    reported.unwrap_or_else(|error| failure_from_error(node, error))
}

fn failure_from_error(node: NodeId, error: PassError) -> Failure {
    match error {
        PassError::Busy(problem) => Failure::Unavailable(node, problem),
        PassError::Failed(problem) => Failure::Refused(node, FailureKind::Other, problem),
        PassError::FailedWith(kind, problem) => Failure::Refused(node, kind, problem),
        PassError::Connection(_) => Failure::Disconnected(node),
    }
}

/// Serves one request on this node. The socket must be in blocking mode.
pub(crate) fn serve(host: &Host, cluster: ClusterId, socket: &UnixStream) {
    let Some(request) = host.data_store.serve_transfer(socket, cluster, &*host.runtime) else {
        return;
    };
    let action = match request.operation {
        _ if request.volume.is_bind() => return,
        Operation::Publish => "create",
        Operation::RemoveSource => "destroy",
        _ => return,
    };
    let event = Event::new(Kind::Volume, Scope::Local, action, request.volume.as_str());
    host.event_log.publish([event.with("driver", "local")]);
}

#[cfg(test)]
mod tests {
    use skep_model::problem::Problem;

    use super::*;

    #[test]
    fn a_refusal_has_its_fields_if_the_node_sends_them() {
        let node = NodeId::new(2);
        let problem = Problem::new("db is newer").about("db").run("run", "skep volume promote db");
        for has_fields in [true, false] {
            let mut frames = Vec::new();
            let kind = FailureKind::OlderSource;
            let failed = Message::Failed { text: problem.to_string(), kind };
            write_frame(&mut frames, &failed, &[]).unwrap();
            if has_fields {
                write_frame(&mut frames, &Message::Problem((*problem).clone()), &[]).unwrap();
            }
            // The node's end stays open, so waiting for another frame would hang.
            let (mut leader_end, mut node_end) = UnixStream::pair().unwrap();
            std::io::Write::write_all(&mut node_end, &frames).unwrap();

            let mut reader = FrameReader::new(&mut leader_end);
            let last = reader.read();
            let expected =
                if has_fields { problem.clone() } else { Problem::new(problem.to_string()) };
            assert_eq!(failure(node, last, &mut reader), Failure::Refused(node, kind, expected));
        }
    }
}
