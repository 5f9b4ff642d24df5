//! Connects a task to its networks, and to the namespaces that it shares.

use skep_base::error_chain;
use skep_base::id::TaskId;
use skep_host::net::{Step, TaskNet};
use skep_host::runtime::ContainerInputs;
use skep_logic::mesh;
use skep_logic::worker::io::Prepare;
use skep_model::service::sharing::Share;
use skep_model::task::Task;

use super::{ActionRunner, StepError};
use crate::executor::task_net::task_net;
use crate::storage::records::TaskRecord;

impl ActionRunner {
    /// Returns the network to set up now. A task that shares its network or has a fixed address
    /// gets only a namespace here, because its predecessor may still be running.
    pub(super) fn prepare_network(
        &self,
        Prepare { task, networks, .. }: &Prepare,
    ) -> Result<Option<TaskNet>, StepError> {
        let prepared =
            match (task.spec.sharing().network.owner(&task.service_name), task_net(task, networks))
            {
                (Some(owner), _) => self.net.join_network(task.id, owner),
                (None, Some(net)) if task.spec.takes_service_addresses() => {
                    self.net.setup_task(&net).map(drop)
                }
                (None, net) => return Ok(net),
            };
        prepared.map(|()| None).map_err(|err| failed(task.id, &err))
    }

    /// Completes the network that [`Self::prepare_network`] has left for the start.
    pub(super) fn connect_at_start(
        &self,
        TaskRecord { task, networks, .. }: &TaskRecord,
    ) -> Result<(), StepError> {
        let net = task_net(task, networks).filter(|_| task.takes_service_addresses());
        let is_set_up_here = net.is_some() || task.spec.sharing().network != Share::None;
        if let Some(net) = net {
            if !task.spec.takes_service_addresses() {
                return self.net.allow_task(&net).map_err(|err| failed(task.id, &err));
            }
            if task.spec.sharing().network == Share::Owner {
                self.take_over_network(task, &net)?;
            }
            self.net.ensure_until(&net, Step::Allowed).map_err(|err| failed(task.id, &err))?;
            self.redirect(&net, task);
            if task.spec.sharing().kill_switch {
                self.net.watch_tunnel(self.net.shared_dir(&task.service_name));
            }
        }
        for (name, value) in task.spec.container.sysctls.iter().filter(|_| is_set_up_here) {
            if let Some(name) = name.strip_prefix("net.") {
                self.net.set_sysctl(task.id, name, value).map_err(|err| failed(task.id, &err))?;
            }
        }
        Ok(())
    }

    fn take_over_network(&self, task: &Task, net: &TaskNet) -> Result<(), StepError> {
        const NEEDS: &str = "the kill switch needs cgroup v2, Linux 5.13 and nftables 0.9.9: upgrade the \
                             node, or set kill_switch: false under x-skep";
        // This may create the container again, and with it the cgroup that the kill switch names.
        self.runtime.refresh_binds(task.id)?;
        let find_cgroup = || self.runtime.cgroups().unified_path(&task.id.to_string());
        let cgroup = task.spec.sharing().kill_switch.then(|| find_cgroup().ok_or(NEEDS));
        let cgroup = cgroup.transpose().map_err(|it| StepError::host(it.to_owned()))?;
        let reset = self.net.reset_shared(
            net,
            cgroup.as_ref().map(|(path, depth)| (&**path, *depth)),
            &task.spec.container.allowed_subnets(),
        );
        reset.map_err(|err| match cgroup {
            Some(_) => StepError::host(format!("{}; {NEEDS}", error_chain::format(&err))),
            None => failed(task.id, &err),
        })?;
        let dir = self.net.shared_dir(&task.service_name);
        self.runtime.share_etc_files(task.id, &dir).map_err(|err| failed(task.id, &err))
    }

    /// Container inputs in which only the shared namespaces and files are set.
    pub(super) fn shared_inputs(
        &self,
        Prepare { task, pid_owner, .. }: &Prepare,
    ) -> Result<ContainerInputs, StepError> {
        let (sharing, name) = (task.spec.sharing(), &task.service_name);
        let shm_bytes =
            (sharing.ipc == Share::Owner).then(|| task.spec.container.options.shm_size());
        let ipc = sharing.ipc.owner(name).map(|owner| self.net.join_ipc(task.id, owner, shm_bytes));
        Ok(ContainerInputs {
            pid_namespace: pid_owner.map(|pid| format!("/proc/{pid}/ns/pid").into()),
            ipc: ipc.transpose().map_err(|err| StepError::host(error_chain::format(&err)))?,
            shared_etc: sharing.network.owner(name).map(|owner| self.net.shared_dir(owner)),
            ..ContainerInputs::default()
        })
    }

    /// Redirects published ports, DNS queries and gateways. A failure does not reject the task: most
    /// work without these rules, and kernels forbid them in unprivileged containers.
    pub(super) fn redirect(&self, net: &TaskNet, task: &Task) {
        if let Err(err) = self.net.redirect_ports(net, &task.ports) {
            log::warn!(
                "the published ports of task {} work only on its first address (listen on 0.0.0.0, \
                 and do not publish UDP ports with source=gateway): {}",
                net.task,
                error_chain::format(&err)
            );
        }
        let servers = mesh::name_servers(task.spec.container.dns.as_ref());
        let result = self.net.connect_to_node(net, &servers);
        log_err_chain!(warn, result, "task {} cannot reach its gateway or 127.0.0.11", net.task);
    }
}

pub(super) fn failed(task: TaskId, err: &(dyn std::error::Error + 'static)) -> StepError {
    let context = format!("cannot set up the network of task {task}");
    StepError::host(error_chain::with_context(&context, err))
}
