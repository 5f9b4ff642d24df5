//! The part of a node that every role has: the worker, and its session with the leader.

use skep_base::time::Time;
use skep_model::node::Role;
use skep_model::protocol::peer::Refusal;

use super::io::{Output, SecurityOutput};
use crate::manager::Manager;
use crate::worker::io::Input;
use crate::worker::queue::WorkerQueue;
use crate::worker_session::{self, WorkerSession};

#[derive(Debug)]
pub(super) struct LocalWorker {
    pub(super) queue: WorkerQueue,
    pub(super) session: WorkerSession,
    refusal: Option<Refusal>,
}

impl LocalWorker {
    pub(super) const fn new(queue: WorkerQueue, session: WorkerSession) -> Self {
        Self { queue, session, refusal: None }
    }

    /// Returns whether the manager addresses have changed.
    pub(super) fn step_session(
        &mut self,
        now: Time,
        input: worker_session::Input,
        role: Role,
        out: &mut Vec<Output>,
    ) -> bool {
        use worker_session::Output::{GossipKeys, ManagersChanged};
        let mut outputs = Vec::new();
        self.session.step(now, input, self.queue.state(), &mut outputs);
        // A manager takes the keys from its store.
        outputs.retain(|it| role == Role::Worker || !matches!(it, GossipKeys(_)));
        let has_changed = outputs.iter().any(|it| matches!(it, ManagersChanged { .. }));
        self.route(outputs, out);
        has_changed
    }

    /// `leader` is this node's manager while it leads.
    pub(super) fn poll_shutdown(
        &mut self,
        now: Time,
        leader: Option<&Manager>,
        out: &mut Vec<Output>,
    ) {
        let mut outputs = Vec::new();
        let is_done = self.session.poll_shutdown(now, leader, &mut outputs);
        self.route(outputs, out);
        out.extend(is_done.then_some(Output::Stopped));
    }

    /// A removed node stops its tasks, because they now run elsewhere and must not run twice. Their
    /// data and logs remain until the user runs `leave`.
    pub(super) fn set_refusal(&mut self, refusal: Option<Refusal>, out: &mut Vec<Output>) {
        if self.refusal == refusal {
            return;
        }
        if let Some(refusal @ Refusal::Removed) = &refusal {
            log::error!("{refusal}; its tasks are stopped");
            self.queue.push(Input::Removed);
        }
        self.refusal.clone_from(&refusal);
        out.push(Output::SessionRefusal(refusal));
    }

    fn route(&mut self, outputs: Vec<worker_session::Output>, out: &mut Vec<Output>) {
        use worker_session::Output as Session;
        for output in outputs {
            match output {
                Session::Worker(input) => {
                    if matches!(input, Input::Assignments(_)) {
                        self.set_refusal(None, out);
                    }
                    self.queue.push(input);
                }
                Session::Accept => out.push(Output::SessionAccepted),
                Session::Close => out.push(Output::CloseSession),
                Session::CloseGracefully(reason) => out.push(Output::EndSession(reason)),
                Session::ManagersChanged { persist } => {
                    out.push(Output::ManagersChanged { persist })
                }
                Session::Roots(roots) => out.push(Output::Security(SecurityOutput::Roots(roots))),
                Session::GossipKeys(keys) => {
                    out.push(Output::Security(SecurityOutput::GossipKeys(keys)))
                }
                Session::RenewCertificate => {
                    out.push(Output::Security(SecurityOutput::RenewCertificate))
                }
                Session::Revoke(nodes) => out.push(Output::Security(SecurityOutput::Revoke(nodes))),
            }
        }
    }
}
