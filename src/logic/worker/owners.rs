//! Orders the tasks that share namespaces or addresses. The node does this itself, because it also
//! starts tasks without a manager.
//!
//! Without a kill switch, members start after the first result of the owner's health check, and the
//! owner's firewall rules stay through its restarts. With one, only the rules of iptables-legacy
//! stay.

use std::collections::BTreeMap;
use std::sync::Arc;

use skep_base::id::TaskId;
use skep_base::time::Now;
use skep_model::name::Name;
use skep_model::problem::Problem;
use skep_model::task::{Task, TaskState};

use super::task_machine::{ActionKind, Desired, HostState, TaskMachine};

/// This node's started tasks that offer a namespace or borrow an address, until they are cleaned up.
pub(super) struct Owners(Vec<Owner>);

struct Owner {
    task: Arc<Task>,
    /// Set while it runs and is not being stopped.
    pid: Option<u32>,
    /// It may not have set up its own firewall yet.
    is_starting_tunnel: bool,
}

impl Owners {
    pub(super) fn of(tasks: &BTreeMap<TaskId, TaskMachine>) -> Self {
        let owners = tasks.values().filter(|state| {
            let spec = &state.task.spec;
            let has_started = matches!(state.host, HostState::Running | HostState::Exited)
                || state.current_action == Some(ActionKind::Start)
                || (state.is_terminal() && !state.is_cleaned_up());
            has_started && (spec.sharing().has_owner_role() || state.task.takes_service_addresses())
        });
        let owner = |state: &TaskMachine| Owner {
            task: Arc::clone(&state.task),
            pid: (state.host == HostState::Running && state.desired() > Desired::Stopped)
                .then_some(state.pid),
            is_starting_tunnel: state.task.spec.container.can_change_routes()
                && !state.task.spec.sharing().kill_switch
                && !state.is_healthy()
                && !state.status.is_unhealthy(),
        };
        Self(owners.map(owner).collect())
    }

    /// Whether an earlier task still has the address or the namespace that `task` takes at its start.
    pub(super) fn block_start(&self, task: &Task) -> bool {
        self.0.iter().map(|it| &it.task).filter(|it| it.id != task.id).any(|other| {
            (other.service_name == task.service_name && task.spec.sharing().has_owner_role())
                || task.addresses.iter().any(|it| other.addresses.contains(it))
        })
    }

    /// Whether a member has to wait for an owner. Records the reason in its status.
    pub(super) fn hold_member(&self, state: &mut TaskMachine, now: Now) -> bool {
        let task = Arc::clone(&state.task);
        let mut owners = task.spec.sharing().joined().map(|name| (name, self.running(name, &task)));
        let Some((name, owner)) =
            owners.find(|entry| entry.1.is_none_or(|owner| owner.is_starting_tunnel))
        else {
            return false;
        };
        let err = match owner {
            Some(_) => Problem::default(),
            None => {
                Problem::new(format!("service {name}, whose namespaces it joins, is not running"))
                    .about(name)
            }
        };
        // After a reboot the state is already `running`, and states never go back.
        let current = state.status.state.max(TaskState::Preparing);
        state.set_err(current, now.wall, &format!("waiting for service {name}"), err);
        true
    }

    /// The process whose PID namespace the task joins.
    pub(super) fn pid_owner(&self, task: &Task) -> Option<u32> {
        self.running(task.spec.sharing().pid.joined()?, task)?.pid
    }

    fn running(&self, name: &Name, member: &Task) -> Option<&Owner> {
        self.0.iter().find(|it| {
            it.pid.is_some()
                && it.task.service_name == *name
                && member.spec.sharing().is_offered_by(name, it.task.spec.sharing())
        })
    }
}
