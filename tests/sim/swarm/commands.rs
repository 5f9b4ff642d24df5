//! Carries commands from clients to managers and from there to the leader, and their results back.

use skep_base::id::{NodeId, RequestId};
use skep_base::time::Span;
use skep_logic::command::Command;
use skep_logic::node::io::{CommandResult, Input};

use super::joins::Caller;
use super::{Event, MachineEvent, World};
use crate::random::Stream;

/// A forwarded command without a response fails after this time.
const FORWARD_TIMEOUT: Span = Span::from_secs(2);

/// The recipient of a command's result.
#[derive(Clone, Copy)]
pub(crate) enum Waiter {
    Client(usize),
    /// The result is the leader's, and was checked when the leader sent it.
    Relay(usize),
    Manager(NodeId, Caller),
}

impl World {
    pub(super) fn receive_command(
        &mut self,
        machine: usize,
        request: RequestId,
        command: Command,
        waiter: Waiter,
    ) {
        if self.machines[machine].manager().is_none() {
            return;
        }
        self.machines[machine].process.waiting.insert(request, waiter);
        let input = match waiter {
            Waiter::Manager(from, _) => Input::Forwarded { from, request, command },
            Waiter::Client(_) | Waiter::Relay(_) => Input::Command(request, command),
        };
        self.feed(machine, input);
    }

    pub(super) fn forward(
        &mut self,
        machine: usize,
        leader: NodeId,
        request: RequestId,
        command: Command,
    ) {
        self.count("commands forwarded");
        let it = &mut self.machines[machine];
        it.process.forwarded.insert(request);
        let waiter = Waiter::Manager(it.id, (machine, it.incarnation));
        self.schedule_on(machine, FORWARD_TIMEOUT, MachineEvent::ForwardEnded(request, None));
        let leader = self.machine_index(leader).filter(|it| self.machines[*it].is_up());
        if let Some(leader) = leader.filter(|leader| self.handshake(machine, *leader))
            && let Some(delay) = self.transit_time(machine, leader)
        {
            self.schedule_on(
                leader,
                delay,
                MachineEvent::Command(request, Box::new(command), waiter),
            );
        }
    }

    pub(super) fn end_forward(
        &mut self,
        machine: usize,
        request: RequestId,
        result: Option<CommandResult>,
    ) {
        let process = &mut self.machines[machine].process;
        let is_pending = process.forwarded.remove(&request);
        let waiter = process.waiting.get(&request).copied().filter(|_| is_pending);
        let Some(waiter @ Waiter::Client(client)) = waiter else { return };
        if result.is_some() {
            process.waiting.insert(request, Waiter::Relay(client));
        } else {
            // The command may still be on its way when the node repeats it.
            self.record_submission(request);
        }
        self.step_node(machine, Input::ForwardEnded(request, result));
        if let Some(retried) = self.machines[machine].process.waiting.get_mut(&request) {
            *retried = waiter;
        }
    }

    /// Passes a command's result to its recipient.
    pub(super) fn route_reply(&mut self, machine: usize, request: RequestId, reply: CommandResult) {
        let waiter = self.machines[machine].process.waiting.remove(&request);
        let waiter = waiter.expect("invariant_a_command_has_one_result");
        if !matches!(waiter, Waiter::Relay(_)) {
            self.check_reply(machine, request, &reply);
        }
        if self.scenario.jitter && !matches!(waiter, Waiter::Manager(..)) {
            return self.finish_user_command(request, &reply);
        }
        // Drop only successful responses. A rejected request is not in the log, so a retry could be
        // accepted.
        if self.faults_enabled
            && reply.is_ok()
            && self.random.one_in(Stream::Responses(machine), 20)
        {
            return self.count("lost responses");
        }
        let reply = Box::new(reply);
        match waiter {
            Waiter::Client(client) | Waiter::Relay(client) => {
                self.schedule(Span(200), Event::Response(client, request, reply));
            }
            Waiter::Manager(_, caller) => {
                self.respond(machine, caller, MachineEvent::ForwardEnded(request, Some(reply)))
            }
        }
    }
}
