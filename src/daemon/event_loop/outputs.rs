//! Passes each output of the node to the component that performs it.

use skep_logic::dispatcher;
use skep_logic::manager;
use skep_logic::node::io::{Input, Output, SecurityOutput};
use skep_logic::node::quorum;
use skep_logic::worker::{self, queue};
use skep_model::protocol::peer::Refusal;

use super::{EventLoop, Exit, known_nodes};
use crate::manager::callers;
use crate::sessions::leader::LeaderSessions;
use crate::storage::log_thread::Persist;
use crate::storage::node_files;

impl EventLoop {
    pub(super) fn perform_all(&mut self, outputs: Vec<Output>) {
        for output in outputs {
            let input = self.perform(output);
            self.feedback.extend(input);
        }
    }

    /// Returns the result of an output that has ended at once.
    fn perform(&mut self, output: Output) -> Option<Input> {
        let manager = self.node.manager();
        match output {
            Output::Manager(output) => return self.perform_for_manager(output),
            Output::Worker(output) => return self.perform_for_worker(output),
            Output::Dispatcher(output) => return self.perform_for_dispatcher(output),
            Output::StartMoveOperation(operation) => {
                return self.moves.start_move(operation);
            }
            Output::StartStandbyOperation(operation) => return self.moves.start_standby(operation),
            Output::CancelMoveOperation(id) | Output::CancelStandbyOperation(id) => {
                self.moves.cancel(id)
            }
            Output::UseUnconfirmed(data) => self.host.data_store.volumes().permit_unconfirmed(data),
            Output::ClusterEvents(events) => {
                self.rpc.check_standby_images(manager);
                self.host.event_log.publish(events);
            }
            Output::ResumeLog => self.storage.resume(),
            Output::Storage(job) => self.storage.start(job, &self.identity),
            Output::Forward { leader, request, command } => {
                let level = self
                    .connection
                    .feature_level()
                    .filter(|_| self.node.session().leader() == Some(leader));
                return callers::forward(request, command, (leader, level), manager?, &self.rpc);
            }
            Output::JoinEnded(id, role) => self.ca.finish_join(&self.node, id, role),
            Output::RoleChanged => {
                self.callers.fail_all();
                self.ca.cancel_joins();
                self.rpc.set_nodes(manager);
                self.publish_role();
            }
            Output::Leading(is_leader) => {
                self.sessions = LeaderSessions::default();
                self.discovery
                    .set_leader_term(manager.filter(|_| is_leader).map(|it| it.raft().term()));
                self.refresh_address();
                self.refresh_loads();
            }
            Output::LeaderChanged(leader) => self.rpc.set_leader(leader, self.node.is_leader()),
            Output::StoreChanged => {
                self.discovery.update_peers(known_nodes(&self.node));
                self.rpc.set_nodes(manager);
                self.rpc.check_standby_images(manager);
            }
            Output::Retired => self.rpc.follow_retiring_manager(),
            Output::RetireLog => self.retire_log(),
            Output::SessionAccepted => {
                self.connection.accept();
                self.discovery.on_new_session();
                self.refresh_address();
            }
            Output::CloseSession => self.connection.close(),
            Output::EndSession(reason) => {
                return self.connection.end(reason, &self.rpc).map(Input::Session);
            }
            Output::SessionRefusal(refusal) => self.publish_refusal(refusal),
            Output::Describe(description) => {
                self.rpc.describe(*description, self.connection.outbox())
            }
            Output::ManagersChanged { persist } => self.apply_managers(persist),
            Output::Security(output) => self.perform_for_security(output),
            Output::Stopped => self.exit = self.exit.take().or_else(|| self.stopping.take()),
        }
        None
    }

    fn perform_for_dispatcher(&mut self, output: dispatcher::io::Output) -> Option<Input> {
        if let dispatcher::io::Output::CloneRefused(node, problem) = output {
            self.shared.record_clone(node, problem);
            return None;
        }
        let epoch = self.node.manager()?.raft().epoch();
        self.sessions.perform(output, epoch, &self.rpc).map(Input::Dispatcher)
    }

    fn perform_for_worker(&mut self, output: queue::Output) -> Option<Input> {
        match &output {
            queue::Output::Worker(worker::io::Output::Report(report)) => {
                return self.connection.send_report(report).map(Input::Session);
            }
            queue::Output::Worker(worker::io::Output::RunAction { .. }) => {
                self.discovery.on_task_action(self.host.clock.mono());
            }
            _ => {}
        }
        self.executor.perform(output).map(Input::Worker)
    }

    fn publish_refusal(&self, refusal: Option<Refusal>) {
        self.shared.set_session_rejection(refusal.map(|it| it.to_string()));
    }

    fn retire_log(&self) {
        let result = node_files::retire_log(&self.host.data);
        log_err_chain!(error, result, "cannot record this manager's removal");
    }

    fn perform_for_manager(&mut self, output: manager::io::Output) -> Option<Input> {
        use manager::io::Output;
        match output {
            Output::Persist { ticket, write, urgent } => {
                self.storage.write(Persist { ticket, write, urgent })
            }
            Output::SaveSnapshot { snapshot } => {
                self.storage.save_snapshot(self.node.manager(), snapshot)
            }
            Output::Send { to, message } => self.rpc.send_raft(to, &message),
            Output::Reply { request, reply } => {
                self.callers.respond(request, reply, &self.node, |manager| {
                    let (now, node) = (self.host.clock.mono(), self.identity.node);
                    let managers = self.node.session().managers();
                    quorum::advice(now, node, manager, managers, &self.discovery.last_seen())
                });
            }
            Output::Assign { node, assignments } => {
                return self.sessions.send_assignments(node, &assignments).map(Input::Dispatcher);
            }
            Output::Mesh { node, update } => {
                return self.sessions.send_mesh_update(node, &update).map(Input::Dispatcher);
            }
            Output::Leader { term, leader } => log::debug!("term {term}: leader {leader:?}"),
            Output::Removed => log::debug!("the Raft log has a removal of this manager"),
            Output::Fatal { reason } => self.exit = Some(Exit::Fatal(reason)),
        }
        None
    }

    fn perform_for_security(&mut self, output: SecurityOutput) {
        let trust = self.rpc.endpoint().trust();
        match output {
            SecurityOutput::GossipKeys(keys) => {
                return self.discovery.install_keys(self.host.clock.mono(), keys);
            }
            SecurityOutput::RenewCertificate => return self.rpc.renew(),
            SecurityOutput::Roots(roots) => self.rpc.set_roots(roots),
            SecurityOutput::Revoke(nodes) => nodes.into_iter().for_each(|it| trust.add_removed(it)),
            SecurityOutput::Revoked(nodes) => {
                trust.set_removed(nodes.into_iter().collect());
                // The certificate may come from a root that was lost before it reached the store.
                if trust.verify(self.rpc.credentials().certificate()).is_err() {
                    self.rpc.renew();
                }
            }
        }
        self.update_proxy_identity();
    }

    fn apply_managers(&mut self, persist: bool) {
        let known = known_nodes(&self.node);
        if persist {
            self.host.state_writer.queue_managers(known.managers.to_vec());
        }
        self.discovery.update_peers(known);
        self.discovery.apply_changes(known, &self.rpc);
        self.rpc.set_managers(known.managers, known.store.is_some());
    }
}
