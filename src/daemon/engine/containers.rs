//! Lists, measures and signals this node's containers, and opens logs and execs on any node.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use skep_archive::Tree;
use skep_base::id::{NodeId, TaskId};
use skep_host::runtime::container_fs::{ContainerFs, ReadOnly};
use skep_host::runtime::{self, ContainerInputs, ImageView, Runtime};
use skep_host::usage::ContainerReader;
use skep_logic::worker::{Containers, LocalCommand};
use skep_model::engine::stats::Stats;
use skep_model::engine::usage::ContainerUsage;
use skep_model::host_error::HostError;
use skep_model::process::Process;
use skep_model::protocol::peer::{ExecRequest, LogsRequest};
use skep_model::service::TaskSpec;
use skep_model::task::Task;

use super::cluster::Cluster;
use super::membership::Membership;
use crate::error::RequestError;
use crate::executor::execs::{self, ExecClient};
use crate::executor::inspect::ContainerDetails;
use crate::executor::logs::{BATCHES_MAX, LocalLogs, LogSource, LogsError, RemoteLogs};
use crate::handle::{Handle, SwarmState};
use crate::host::Host;
use crate::requests::Request;

/// This node's tasks and their containers.
pub trait LocalContainers {
    /// This node's tasks with their current status. Needs no manager.
    ///
    /// # Errors
    /// When this node is in no swarm, or is locked.
    fn local_tasks(&self) -> Result<Vec<Arc<Task>>, RequestError>;

    /// This node's containers. Needs no manager.
    fn containers(&self) -> Result<Containers, RequestError>;

    /// Stops, starts or restarts a Compose container without a manager. The caller signals it.
    fn command_locally(&self, task: &Task, command: LocalCommand) -> Result<(), RequestError>;

    /// The details of a local task's container.
    fn container_details(&self, task: &Task) -> ContainerDetails;

    /// Opens the logs of tasks of one node.
    fn logs(&self, node: NodeId, request: LogsRequest) -> Result<Box<dyn LogSource>, LogsError>;

    /// Starts an exec in a container on `node`. Does not block.
    fn exec(&self, node: NodeId, request: ExecRequest) -> ExecClient;

    /// The container of a local task. Fails if the engine runs none.
    fn container(&self, task: TaskId) -> Result<LocalContainer<'_>, HostError>;
}

impl LocalContainers for Handle {
    fn local_tasks(&self) -> Result<Vec<Arc<Task>>, RequestError> {
        self.send_request(|reply_tx| Request::LocalTasks { reply_tx })
    }

    fn containers(&self) -> Result<Containers, RequestError> {
        if self.swarm() == SwarmState::Inactive {
            return Ok(Containers::default());
        }
        self.send_request(|reply_tx| Request::Containers { reply_tx })
    }

    fn command_locally(&self, task: &Task, command: LocalCommand) -> Result<(), RequestError> {
        if self.swarm() == SwarmState::Locked {
            return Err(RequestError::Locked);
        }
        let stop = (command == LocalCommand::Stop).then_some(task.spec.force_update);
        self.runtime().set_local_stop(task.container_id(), stop).map_err(RequestError::host)?;
        self.send_request(|reply_tx| Request::Local { task: task.id, command, reply_tx })
    }

    fn container_details(&self, task: &Task) -> ContainerDetails {
        ContainerDetails::read(&self.shared.host, task)
    }

    fn logs(&self, node: NodeId, request: LogsRequest) -> Result<Box<dyn LogSource>, LogsError> {
        if matches!(self.swarm(), SwarmState::Active { node: local, .. } if local == node) {
            return Ok(Box::new(LocalLogs::open(self.runtime(), &request)?));
        }
        let (messages, receiver) = async_channel::bounded(BATCHES_MAX);
        self.peers().logs(node, request, messages);
        Ok(Box::new(RemoteLogs::new(receiver)))
    }

    fn exec(&self, node: NodeId, request: ExecRequest) -> ExecClient {
        let (client, work) = execs::channel(request);
        self.peers().exec(node, work);
        client
    }

    fn container(&self, task: TaskId) -> Result<LocalContainer<'_>, HostError> {
        Ok(LocalContainer { host: &self.shared.host, runtime: self.runtime(), task })
    }
}

/// One container of this node. Each `pid` is that of its first process.
#[derive(Clone, Copy, Debug)]
pub struct LocalContainer<'a> {
    host: &'a Host,
    runtime: &'a Runtime,
    task: TaskId,
}

impl LocalContainer<'_> {
    /// Returns false if the container has already exited.
    pub fn signal(self, signal: i32) -> Result<bool, HostError> {
        Ok(self.runtime.signal(self.task, signal)?)
    }

    /// Resumes the container if it is paused, and sends `signal` or else its stop signal.
    pub fn stop(self, signal: Option<i32>) -> Result<bool, HostError> {
        let Some(signal) = signal else { return Ok(self.runtime.stop(self.task)?) };
        self.runtime.thaw(self.task);
        self.signal(signal)
    }

    /// Freezes or thaws the container. Returns false if it is in that state already.
    pub fn set_paused(self, paused: bool) -> Result<bool, HostError> {
        match (self.runtime.is_paused_by_user(self.task), paused) {
            (false, true) => self.runtime.pause_for_user(self.task)?,
            (true, false) => self.runtime.thaw(self.task),
            _ => return Ok(false),
        }
        Ok(true)
    }

    pub fn kill(self) -> Result<bool, HostError> {
        Ok(self.runtime.kill(self.task)?)
    }

    /// Whether a rollout keeps the container's clients out.
    pub fn is_closed(self) -> bool {
        self.runtime.is_closed(self.task)
    }

    pub fn processes(self, pid: u32) -> Vec<Process> {
        ContainerReader::new(self.runtime, self.task, pid).processes()
    }

    pub fn stats(self, pid: u32, node_memory: u64) -> Option<Stats> {
        ContainerReader::new(self.runtime, self.task, pid).stats(node_memory)
    }

    pub fn usage(self, pid: u32, node_memory: u64) -> Option<ContainerUsage> {
        ContainerReader::new(self.runtime, self.task, pid).usage(node_memory)
    }

    pub fn writable_layer_bytes(self) -> u64 {
        self.runtime.writable_layer_bytes(self.task)
    }

    /// Returns the number of bytes freed.
    pub fn remove_writable_layer(self) -> Result<u64, HostError> {
        Ok(self.runtime.remove_writable_layer(self.task)?)
    }

    /// `None` for the exited container of a swarm service, and for one whose creation has failed.
    pub fn files(self, task: &Task) -> Result<Option<ContainerFiles>, HostError> {
        let running = self.runtime.container_fs(self.task)?;
        if running.is_some() || !task.kind().is_compose() {
            return Ok(running.map(ContainerFiles));
        }
        let (details, images) = (ContainerDetails::read(self.host, task), &self.host.images);
        let Some(image) = details.image else { return Ok(None) };
        let lowerdirs = images.layers(&images.resolve(&image.to_string())?)?;
        let inputs = ContainerInputs {
            container: details.spec,
            lasting_id: task.container,
            claimed_binds: task.deployment.data.binds.clone(),
            image: ImageView { lowerdirs, ..ImageView::default() },
            ..ContainerInputs::default()
        };
        Ok(Some(ContainerFiles(self.runtime.stopped_fs(self.task, &inputs)?)))
    }
}

/// The files of a container as its processes see them. Keeps its mounts attached.
pub struct ContainerFiles(ContainerFs);

impl_debug!(ContainerFiles);

impl ContainerFiles {
    pub const fn tree(&self) -> &Tree {
        &self.0.tree
    }

    /// Resolves all symbolic links in `path`.
    pub fn resolve(&self, path: &Path) -> Result<PathBuf, HostError> {
        Ok(self.0.resolve(path)?)
    }

    /// Docker's error message, if the mount that holds `file` is read-only.
    pub fn write_refusal(&self, file: &File) -> io::Result<Option<&'static str>> {
        Ok(self.0.read_only(file)?.map(|mount| match mount {
            ReadOnly::Root => "container rootfs is marked read-only",
            ReadOnly::Mount => "mounted volume is marked read-only",
        }))
    }

    /// The user and group that the container was started with.
    pub fn user(&self) -> Result<(u32, u32), HostError> {
        Ok(self.0.user()?)
    }
}

/// Checks the settings that otherwise fail only when a node prepares a task.
pub fn check_task_spec(spec: &TaskSpec) -> Result<(), String> {
    runtime::check_task_spec(spec).map_err(|error| error.to_string())
}

/// This host's number for a signal given as `SIGTERM`, `TERM`, `15` or `SIGRTMIN+3`.
pub fn parse_signal(text: &str) -> Result<i32, String> {
    runtime::signals::parse(text).map_err(|error| error.to_string())
}
