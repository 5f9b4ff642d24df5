//! A fake daemon for API tests: the real manager, an in-memory log and a stub worker.

use std::collections::VecDeque;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime};

use skep_base::encoding::OLDEST_LEVEL;
use skep_base::id::{ClusterId, NodeId, RequestId, TaskId};
use skep_base::time::{Now, Span, Time, Wall};
use skep_daemon::engine::Engine;
use skep_daemon::engine::backup::Backups;
use skep_daemon::engine::cluster::Cluster;
use skep_daemon::engine::containers::{LocalContainer, LocalContainers};
use skep_daemon::engine::diagnosis::Diagnosis;
use skep_daemon::engine::images::Images;
use skep_daemon::engine::membership::{Membership, NodeAddresses};
use skep_daemon::engine::node::LocalNode;
use skep_daemon::engine::upgrade::Upgrader;
use skep_daemon::engine::volumes::{VolumeData, Volumes};
use skep_daemon::error::RequestError;
use skep_daemon::event_log::EventLog;
use skep_daemon::executor::execs::ExecClient;
use skep_daemon::executor::inspect::ContainerDetails;
use skep_daemon::executor::logs::{LinesNext, LogSource, LogsError};
use skep_daemon::handle::SwarmState;
use skep_daemon::node_info::HostInfo;
use skep_daemon::requests::{InitRequest, JoinRequest, LockChange, Tokens, TrustChange};
use skep_daemon::rpc::RpcClient;
use skep_host::images::{ImageStore, RegistryConfig};
use skep_logic::command::Command;
use skep_logic::command::Reply;
use skep_logic::manager::Manager;
use skep_logic::manager::io::{Config, Input, Output};
use skep_logic::view::View;
use skep_logic::volume_moves::io::Progress;
use skep_logic::worker::{Container, Containers, LocalCommand};
use skep_logic::worker_protocol::Assignments;
use skep_logic::worker_protocol::Report;
use skep_model::data_name::DataName;
use skep_model::engine::diagnosis::Warning;
use skep_model::host_error::{ErrorKind, HostError};
use skep_model::image::platform::Platform as ImagePlatform;
use skep_model::local_volume::Volume;
use skep_model::node::{NodeDescription, Platform, Role};
use skep_model::protocol::control::DataplaneStats;
use skep_model::protocol::peer::{ExecMessage, ExecRequest, LogsRequest, TaskLine};
use skep_model::security::unlock_key::UnlockKey;
use skep_model::task::{Task, TaskState, TaskStatus};
use skep_model::volume_move::Phase;
use skep_raft::io::{Recovered, Timing};

const NODE: NodeId = NodeId::new(0x1234_5678_9abc_def0_1234_5678_9abc_def0);
const CLUSTER: ClusterId = ClusterId::new(7);

pub(super) struct FakeEngine {
    state: Mutex<State>,
    host_info: HostInfo,
    images: ImageStore,
    events: Arc<EventLog>,
    volumes: Mutex<BTreeMap<String, Volume>>,
    /// The output of every task. `Some` is a line and `None` is a pause while following.
    log: Vec<Option<(bool, &'static str)>>,
}

struct State {
    manager: Option<Manager>,
    started: Instant,
    requests: u128,
}

impl FakeEngine {
    /// A daemon in a single-node swarm.
    pub(super) fn new(dir: &Path) -> Self {
        let engine = Self::inactive(dir);
        engine.init(InitRequest::default()).unwrap();
        engine
    }

    /// A daemon that is not in a swarm.
    pub(super) fn inactive(dir: &Path) -> Self {
        let description = NodeDescription {
            hostname: "node1".to_owned(),
            platform: Platform {
                os: "linux".to_owned(),
                arch: "amd64".to_owned(),
                variant: String::new(),
            },
            nano_cpus: 2_000_000_000,
            memory_bytes: 1 << 30,
            engine_version: env!("CARGO_PKG_VERSION").to_owned(),
            ..NodeDescription::default()
        };
        let host_info = HostInfo {
            description,
            kernel: "6.18.0".to_owned(),
            os: "Twin Linux".to_owned(),
            machine: "x86_64".to_owned(),
            runc: "1.1.5".to_owned(),
            cgroup_version: "2".to_owned(),
            unsupported_limits: Vec::new(),
            data_root: "/var/lib/skep".to_owned(),
        };
        let state = State { manager: None, started: Instant::now(), requests: 0 };
        let registry = RegistryConfig { attempts_max: 1, ..RegistryConfig::default() };
        let platform = ImagePlatform::linux("amd64", "");
        Self {
            state: Mutex::new(state),
            host_info,
            images: ImageStore::open(&dir.join("images"), platform, registry).unwrap(),
            events: Arc::default(),
            volumes: Mutex::default(),
            log: Vec::new(),
        }
    }

    /// Sets the log output of every task.
    pub(super) fn with_log(mut self, log: &[Option<(bool, &'static str)>]) -> Self {
        self.log = log.to_vec();
        self
    }
}

/// A scripted log. Its lines have the timestamps 1 s, 2 s, …
struct ScriptedLog {
    task: TaskId,
    follow: bool,
    lines: VecDeque<(u32, Option<(bool, &'static str)>)>,
}

impl LogSource for ScriptedLog {
    fn next(&mut self, wait: Duration) -> Result<LinesNext, LogsError> {
        Ok(match self.lines.pop_front() {
            Some((n, Some((is_stderr, text)))) => LinesNext::Line(TaskLine {
                task: self.task,
                is_stderr,
                time_ns: i128::from(n) * 1_000_000_000,
                text: text.to_owned(),
            }),
            Some((_, None)) | None if self.follow => {
                std::thread::sleep(wait);
                LinesNext::Idle
            }
            Some((_, None)) | None => LinesNext::End,
        })
    }
}

impl Engine for FakeEngine {}

impl Cluster for FakeEngine {
    fn command(&self, command: Command) -> Result<Reply, RequestError> {
        let mut state = self.state.lock().unwrap();
        if state.manager.is_none() {
            return Err(RequestError::NoSwarm);
        }
        state.requests += 1;
        let request = RequestId::new(state.requests);
        state.tick();
        state.run(Input::Command { request, command }, Some(request)).unwrap()
    }

    fn view(&self) -> Result<Arc<View>, RequestError> {
        match self.command(Command::Read)? {
            Reply::View(view) => Ok(view),
            other => panic!("{other:?}"),
        }
    }

    fn view_if_quorum(&self) -> Result<Option<Arc<View>>, RequestError> {
        self.view().map(Some)
    }

    fn tokens(&self) -> Result<Tokens, RequestError> {
        Ok(Tokens::default())
    }

    fn change_trust(&self, _change: TrustChange) -> Result<(), RequestError> {
        Ok(())
    }

    fn unlock_key(&self) -> Result<Option<UnlockKey>, RequestError> {
        Ok(None)
    }

    fn change_lock(&self, _change: LockChange) -> Result<(), RequestError> {
        Ok(())
    }

    fn backups(&self) -> Option<Backups<'_>> {
        None
    }

    fn move_progress(&self) -> Vec<(u64, Phase, Progress)> {
        Vec::new()
    }

    fn standby_status(&self) -> Vec<skep_logic::standby::io::Status> {
        Vec::new()
    }

    fn peers(&self) -> RpcClient {
        RpcClient::default()
    }
}

impl Membership for FakeEngine {
    fn swarm(&self) -> SwarmState {
        match self.state.lock().unwrap().manager {
            Some(_) => SwarmState::Active { node: NODE, cluster: CLUSTER, manager: true },
            None => SwarmState::Inactive,
        }
    }

    fn init(&self, _request: InitRequest) -> Result<NodeId, RequestError> {
        let mut state = self.state.lock().unwrap();
        if state.manager.is_some() {
            return Err(RequestError::AlreadySwarm);
        }
        let config = Config {
            node: NODE,
            cluster: CLUSTER,
            seed: [7; 32],
            report_batch: Span::ZERO,
            snapshot_after_bytes: u64::MAX,
            advertise: "10.77.0.1:2377".to_owned(),
            feature_level: OLDEST_LEVEL,
            timing: Timing::default(),
        };
        let now = state.now();
        let mut manager = Manager::new(config, Recovered::default(), now).unwrap();
        let mut out = Vec::new();
        manager.bootstrap(now, self.host_info.description.clone(), &mut out);
        state.manager = Some(manager);
        state.apply_outputs(out, None);
        let description = self.host_info.description.clone();
        state.run(
            Input::WorkerJoined { node: NODE, description, feature_level: OLDEST_LEVEL },
            None,
        );
        Ok(NODE)
    }

    fn join(&self, _request: JoinRequest) -> Result<Role, RequestError> {
        Err(RequestError::Join("the fake engine cannot join".into()))
    }

    fn unlock(&self, _key: UnlockKey) -> Result<(), RequestError> {
        Err(RequestError::NotLocked)
    }

    fn leave(&self, force: bool) -> Result<(), RequestError> {
        let mut state = self.state.lock().unwrap();
        match (&state.manager, force) {
            (None, _) => Err(RequestError::NotInSwarm),
            (Some(_), false) => Err(RequestError::LastManager),
            (Some(_), true) => {
                state.manager = None;
                Ok(())
            }
        }
    }

    fn prepare_for_shutdown(&self) -> Result<(), RequestError> {
        Ok(())
    }

    fn worker_addresses(&self) -> Result<NodeAddresses, RequestError> {
        Ok(NodeAddresses::default())
    }
}

impl LocalNode for FakeEngine {
    fn host_info(&self) -> &HostInfo {
        &self.host_info
    }

    fn applies_apparmor(&self) -> bool {
        false
    }

    fn warnings(&self) -> Vec<Warning> {
        Vec::new()
    }

    fn status(&self) -> Result<skep_daemon::status::NodeStatus, RequestError> {
        Err(RequestError::Timeout)
    }

    fn proxy_stats(&self) -> Result<Option<DataplaneStats>, RequestError> {
        Ok(None)
    }

    fn events(&self) -> &Arc<EventLog> {
        &self.events
    }

    fn images(&self) -> Images<'_> {
        Images::unused(&self.images)
    }

    fn upgrader(&self) -> Option<Upgrader<'_>> {
        None
    }

    fn diagnosis(&self) -> Option<Diagnosis<'_>> {
        None
    }
}

impl LocalContainers for FakeEngine {
    fn local_tasks(&self) -> Result<Vec<Arc<Task>>, RequestError> {
        Ok(self.view()?.tasks.clone())
    }

    fn containers(&self) -> Result<Containers, RequestError> {
        let view = self.view().unwrap_or_default();
        let containers = view.tasks.iter().cloned().map(Container::from_status).collect();
        Ok(Containers { containers, networks: view.networks.clone() })
    }

    fn command_locally(&self, _task: &Task, _command: LocalCommand) -> Result<(), RequestError> {
        Err(RequestError::Stopping)
    }

    fn container_details(&self, task: &Task) -> ContainerDetails {
        ContainerDetails::from_task(task)
    }

    fn logs(&self, _node: NodeId, query: LogsRequest) -> Result<Box<dyn LogSource>, LogsError> {
        let mut lines: VecDeque<_> = (1..).zip(self.log.iter().copied()).collect();
        let skipped =
            query.tail.map_or(0, |tail| lines.len().saturating_sub(usize::try_from(tail).unwrap()));
        lines.drain(..skipped);
        Ok(Box::new(ScriptedLog { task: query.tasks[0], follow: query.follow, lines }))
    }

    fn exec(&self, _node: NodeId, _request: ExecRequest) -> ExecClient {
        let ((input, _), (control, _)) = (async_channel::bounded(1), async_channel::bounded(1));
        let (sender, receiver) = async_channel::bounded(2);
        sender.try_send(ExecMessage::Data(b"said\n".to_vec())).unwrap();
        sender.try_send(ExecMessage::Exited(3)).unwrap();
        ExecClient { input, control, output: receiver }
    }

    fn container(&self, _task: TaskId) -> Result<LocalContainer<'_>, HostError> {
        Err(no_runtime())
    }
}

impl Volumes for FakeEngine {
    fn volumes(&self) -> Result<Vec<Volume>, HostError> {
        Ok(self.volumes.lock().unwrap().values().cloned().collect())
    }

    fn unused_volumes(&self) -> Result<BTreeSet<DataName>, HostError> {
        Ok(self.volumes.lock().unwrap().keys().map(DataName::new).collect())
    }

    fn query_volumes(
        &self,
        _names: BTreeSet<DataName>,
    ) -> Result<BTreeSet<DataName>, RequestError> {
        panic!("the fake engine is never a worker")
    }

    fn volume_create(
        &self,
        name: &DataName,
        labels: &BTreeMap<String, String>,
        options: &BTreeMap<String, String>,
    ) -> Result<Volume, HostError> {
        let name = name.as_str();
        let volume = Volume {
            name: name.to_owned(),
            labels: labels.clone(),
            options: options.clone(),
            created: Wall(0),
            mountpoint: PathBuf::from("/var/lib/skep/volumes").join(name),
        };
        let mut volumes = self.volumes.lock().unwrap();
        Ok(volumes.entry(name.to_owned()).or_insert(volume).clone())
    }

    fn volume_remove(&self, name: &DataName, _even_if_frozen: bool) -> Result<u64, HostError> {
        self.volumes.lock().unwrap().remove(name.as_str()).unwrap();
        Ok(0)
    }

    fn serve_volume_transfer(&self, _socket: &std::os::unix::net::UnixStream) {}

    fn volume_data(&self) -> Result<VolumeData<'_>, HostError> {
        Err(no_runtime())
    }
}

fn no_runtime() -> HostError {
    HostError { kind: ErrorKind::Internal, problem: "the fake engine runs no containers".into() }
}

impl State {
    fn now(&self) -> Now {
        let micros = |duration: Duration| u64::try_from(duration.as_micros()).unwrap();
        let wall = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap();
        Now { mono: Time(micros(self.started.elapsed()) + 1), wall: Wall(micros(wall)) }
    }

    fn tick(&mut self) {
        let now = self.now();
        if self.manager.as_ref().unwrap().deadline().is_some_and(|at| at <= now.mono) {
            self.run(Input::Tick, None);
        }
    }

    fn run(
        &mut self,
        input: Input,
        awaited: Option<RequestId>,
    ) -> Option<Result<Reply, RequestError>> {
        let mut out = Vec::new();
        let now = self.now();
        self.manager.as_mut().unwrap().step(now, input, &mut out);
        self.apply_outputs(out, awaited)
    }

    /// Executes the manager's outputs. Writes are durable and tasks run immediately.
    fn apply_outputs(
        &mut self,
        out: Vec<Output>,
        awaited: Option<RequestId>,
    ) -> Option<Result<Reply, RequestError>> {
        let mut response = None;
        for output in out {
            let next = match output {
                Output::Persist { ticket, .. } => self.run(Input::Persisted { ticket }, awaited),
                Output::Assign { node, assignments } => match self.report(assignments) {
                    Some(report) => self.run(Input::Report { node, report }, awaited),
                    None => None,
                },
                Output::Reply { request, reply } => {
                    (Some(request) == awaited).then(|| reply.map_err(RequestError::Refused))
                }
                Output::SaveSnapshot { .. } | Output::Leader { .. } | Output::Mesh { .. } => None,
                Output::Send { .. } | Output::Removed | Output::Fatal { .. } => {
                    unreachable!("there is only one manager")
                }
            };
            response = response.or(next);
        }
        response
    }

    fn report(&self, assignments: Assignments) -> Option<Report> {
        let statuses: Vec<_> =
            assignments.tasks.iter().filter_map(|task| self.status(task)).collect();
        let removed = assignments.removed;
        (!statuses.is_empty() || !removed.is_empty()).then_some(Report {
            statuses,
            removed,
            ..Report::default()
        })
    }

    fn status(&self, task: &Task) -> Option<(TaskId, TaskStatus)> {
        let (state, message) = match task.desired {
            TaskState::Running => (TaskState::Running, "started"),
            TaskState::Ready => (TaskState::Ready, "prepared"),
            _ => (TaskState::Shutdown, "shutdown"),
        };
        if task.status.state >= state {
            return None;
        }
        let status = TaskStatus {
            state,
            timestamp: self.now().wall,
            message: message.to_owned(),
            pid: if state == TaskState::Running { 4242 } else { 0 },
            ..task.status.clone()
        };
        Some((task.id, status))
    }
}
