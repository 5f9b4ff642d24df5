//! Stops and starts single replicas of a service.

use skep_model::container::ReplicaCommand;

use super::Manager;
use super::command::{CommandOutcome, Request};
use crate::command::CommandError;
use crate::command::Reply;
use crate::orchestrator::{Transaction, execute_replica_command};

impl Manager {
    pub(super) fn change_replica(
        &mut self,
        request: Request,
        command: ReplicaCommand,
    ) -> CommandOutcome {
        let (store, nodes) = (&self.leader.planned, &self.leader.nodes);
        let service = store.task(command.task).and_then(|it| store.service(it.service));
        let service = service
            .ok_or_else(|| CommandError::Conflict("the container has just been removed".into()))?;
        let mut tx = Transaction::new(store, nodes, &mut self.rng, request.now);
        execute_replica_command(&mut tx, service, command);
        let (id, changes) = (service.id, tx.into_changes());
        if changes.is_empty() {
            return Ok(Some(Reply::Done));
        }
        self.write_request(request, Vec::new(), changes)?;
        self.leader.dirty.insert(id);
        Ok(None)
    }
}
