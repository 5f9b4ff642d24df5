//! The RPC with which a leader reads the tasks of a node that may be ahead of its store.

use skep_logic::manager::io as mio;
use skep_logic::restore::ReturningNode;

use super::joins::Caller;
use super::{MachineEvent, World};
use crate::trace::trace;

pub(crate) struct LocalStateRequest {
    caller: Caller,
    /// The leader's epoch.
    epoch: u64,
    node: Box<ReturningNode>,
}

impl World {
    /// Sends the request. If it is lost, the node's next request for a session repeats it.
    pub(super) fn fetch_local_state(&mut self, leader: usize, node: Box<ReturningNode>) {
        let it = &self.machines[leader];
        let epoch = it.manager().expect("a leader has a manager").raft().epoch();
        let caller = (leader, it.incarnation);
        let target = self.machine_index(node.id).filter(|it| self.machines[*it].is_up());
        let Some(target) = target else { return };
        if let Some(delay) = self.transit_time(leader, target) {
            let request = LocalStateRequest { caller, epoch, node };
            self.schedule_on(target, delay, MachineEvent::LocalStateRequest(request));
        }
    }

    pub(super) fn report_local_state(&mut self, machine: usize, request: LocalStateRequest) {
        let LocalStateRequest { caller, epoch, mut node } = request;
        let Ok(mut state) = self.machines[machine].node().local_state(epoch) else { return };
        state.moved_copies = self.machines[machine].runtime.volumes.moved_copies();
        node.state = Some(state);
        self.respond(machine, caller, MachineEvent::NodeReturned(node));
    }

    pub(super) fn receive_local_state(&mut self, leader: usize, node: Box<ReturningNode>) {
        trace!(self.now, "{leader} has the local state of {} at {:?}", node.id, node.fence);
        self.count("local states fetched");
        self.step_manager(leader, mio::Input::NodeReturned(node));
    }
}
