//! Executes the worker's actions on this host.
//!
//! Runs on the thread pool. The process may die between any two steps, so each step resumes from
//! what an earlier attempt left. The task directory is created first and removed last, so every
//! other resource has an owner.

mod image_volumes;
mod network;
mod recovery;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{Scope, ScopedJoinHandle};

use skep_base::error_chain;
use skep_base::exec_protocol::{FLAG_EXIT, INIT_PATH};
use skep_base::id::TaskId;
use skep_base::sync::Mutex;
use skep_base::time::Time;
use skep_host::data::DataStore;
use skep_host::data::error::DataError;
use skep_host::images::{ImageError, ImageStore, Lease};
use skep_host::net::listeners::has_clients;
use skep_host::net::{Net, NetError, TaskNet};
use skep_host::runtime::{ContainerInputs, ExitRecord, ImageView, Netns, Runtime, RuntimeError};
use skep_host::secrets::sealed_copies::SealedCopies;
use skep_logic::worker::io::{Action, Exit, Outcome, PersistedTask, Prepare};
use skep_model::cluster::Fence;
use skep_model::data_name::DataName;
use skep_model::host_error::ErrorKind;
use skep_model::image::record::ImageRecord;
use skep_model::image::reference::Reference;
use skep_model::problem::Problem;
use skep_model::protocol::delivery::{Content, clean_path};
use skep_model::rollout::Gate;
use skep_model::security::registry_auth::RegistryAuth;
use skep_model::service::Mount;
use skep_os::clock::Clock;
use skep_os::disk::layout::DataRoot;

pub(crate) use self::recovery::RecoveredTasks;
use crate::defects;
use crate::executor::health;
use crate::executor::host_settings::HostSettings;
use crate::executor::lanes::MissingImage;
use crate::executor::task_net::{default_hostname, hosts, resolv_conf};
use crate::host::Host;
use crate::images::{FetchError, Fetcher};
use crate::storage::records::{self, TaskRecord};

/// The host parts that actions need.
#[derive(Debug)]
pub(crate) struct ActionRunner {
    data: DataRoot,
    images: Arc<ImageStore>,
    fetcher: Arc<Fetcher>,
    pub(crate) runtime: Arc<Runtime>,
    pub(crate) data_store: Arc<DataStore>,
    net: Arc<Net>,
    pub(crate) sealed: Arc<SealedCopies>,
    pub(super) host_settings: Arc<HostSettings>,
    clock: Clock,
    boot_id: String,
    /// Set when the node leaves; nothing is created afterwards.
    closed: AtomicBool,
    /// The persisted fence. The lock keeps writes from different threads in order.
    persisted_fence: Mutex<Fence>,
}

/// An action on a task, with its inputs.
#[derive(Debug)]
pub struct Work {
    pub(crate) action: Action,
    /// Written concurrently with the action, regardless of its outcome.
    pub(crate) record: Option<Box<PersistedTask>>,
    /// Protects the image pulled for this task from removal.
    pub(crate) lease: Option<Arc<Lease>>,
}

impl Work {
    /// The credentials for pulling the task's image.
    pub(crate) fn credentials(&self) -> Option<Content> {
        if let Action::Prepare(prepare) = &self.action { prepare.credentials.clone() } else { None }
    }
}

/// The result of an action.
#[derive(Debug)]
pub(crate) enum ActionResult {
    Finished(Outcome),
    /// Nothing was done, because the image must be pulled first.
    NeedsImage(MissingImage, Work),
}

/// A failed step. Only the message and the flags leave this module.
struct StepError {
    err: Problem,
    temporary: bool,
    /// The container itself failed to start.
    starting: bool,
}

impl ActionRunner {
    pub(crate) fn new(host: &Host, boot_id: String) -> Self {
        Self {
            data: host.data.clone(),
            images: Arc::clone(&host.images),
            fetcher: Arc::clone(&host.fetcher),
            runtime: Arc::clone(&host.runtime),
            data_store: Arc::clone(&host.data_store),
            net: Arc::clone(&host.net),
            sealed: Arc::clone(&host.sealed),
            host_settings: Arc::new(HostSettings::new(host)),
            clock: host.clock,
            boot_id,
            closed: AtomicBool::new(false),
            persisted_fence: Mutex::default(),
        }
    }

    /// Stops all later steps from creating anything.
    pub(crate) fn close(&self) {
        self.closed.store(true, Ordering::SeqCst);
    }

    fn ensure_open(&self) -> Result<(), StepError> {
        if self.closed.load(Ordering::SeqCst) {
            return Err(StepError::host(
                "the node is leaving the swarm or shutting down".to_owned(),
            ));
        }
        Ok(())
    }

    /// Executes one action and writes the task record concurrently. `Clean` and `Persist` fail if
    /// the write fails, because the task's address is reported free afterwards. On a read-only data
    /// root they succeed, so that the data can leave it. The old records then stay on the disk, so a
    /// reboot without a manager may restart their tasks.
    pub(crate) fn perform(&self, task: TaskId, work: Work) -> ActionResult {
        if let Action::Prepare(prepare) = &work.action {
            if let Some(defect) = defects::blocking(self.data.path()) {
                let cause = defect.describe_data_root(self.data.path());
                return ActionResult::Finished(StepError::host(cause).into());
            }
            match self.missing_image(&prepare.container.image) {
                Ok(None) => {}
                Ok(Some(image)) => return ActionResult::NeedsImage(image, work),
                Err(error) => return ActionResult::Finished(error.into()),
            }
        }
        let Work { action, mut record, lease } = work;
        // For a task that must never run twice, persist the start before starting it.
        if matches!(action, Action::Start { .. })
            && let Some(record) = record.take_if(|it| !it.task.spec.restart.restarts_interrupted())
            && let Err(error) = self.update_record(task, *record)
        {
            return ActionResult::Finished(error.into());
        }
        let result = std::thread::scope(|scope| {
            let needs_record = matches!(action, Action::Clean | Action::Persist);
            let record_thread =
                record.map(|record| spawn_scoped(scope, || self.update_record(task, *record)));
            let result = self.run_action(task, action);
            let written =
                record_thread.map_or(Ok(()), |thread| thread.and_then(join_thread).flatten());
            match written {
                Ok(()) => result,
                Err(error) => {
                    log::warn!("cannot write the record of task {task}: {}", error.err);
                    let fails = needs_record && !self.runtime.is_read_only();
                    if fails { result.and(Err(error)) } else { result }
                }
            }
        });
        drop(lease);
        ActionResult::Finished(result.unwrap_or_else(Outcome::from))
    }

    fn run_action(&self, task: TaskId, action: Action) -> Result<Outcome, StepError> {
        match action {
            Action::Prepare(prepare) => self.prepare(task, &prepare),
            Action::Start { deadline, gate } => self.start(task, deadline, gate.as_ref()),
            Action::SetGate(gate) => self.set_gate(task, &gate).map(|()| Outcome::GateSet),
            Action::CheckConnections { pid } => {
                Ok(Outcome::ConnectionsChecked { has_clients: has_clients(pid) })
            }
            Action::Stop => {
                self.runtime.stop(task).map(|_| Outcome::Signalled).map_err(StepError::from)
            }
            Action::Kill => {
                self.runtime.kill(task).map(|_| Outcome::Signalled).map_err(StepError::from)
            }
            Action::Clean => self.clean(task),
            Action::Remove => self.remove(task),
            Action::Persist => Ok(Outcome::Persisted),
        }
    }

    /// Rewrites a task record, keeping its image and boot id.
    fn update_record(&self, task: TaskId, record: PersistedTask) -> Result<(), StepError> {
        let written = TaskRecord::read(&self.data, task).and_then(|old| {
            let Some(TaskRecord { task: old, image, boot_id, .. }) = old else { return Ok(()) };
            let PersistedTask { task, networks, chain_index: local_sequence, fence } = record;
            let new = TaskRecord { task, networks, local_sequence, fence, image, boot_id };
            new.replace(&self.data)?;
            // After a crash at this point, the recovery adopts them.
            if !old.keeps_image_volumes && new.task.should_run() {
                self.adopt_image_volumes(&new.task, &image.to_string());
            }
            Ok(())
        });
        written.map_err(|err| StepError::host(error_chain::format(&err)))
    }

    /// Persists a newer leader's fence. If this fails, the node may accept an older leader after a
    /// daemon restart.
    pub(crate) fn persist_fence(&self, fence: Fence) {
        let mut persisted_fence = self.persisted_fence.lock();
        if fence <= *persisted_fence || self.closed.load(Ordering::SeqCst) {
            return;
        }
        match records::write_fence(&self.data, fence) {
            Ok(()) => *persisted_fence = fence,
            Err(err) => {
                log_chain!(warn, err, "cannot persist the fencing token")
            }
        }
    }

    /// Extends the lease that shims enforce on containers that must not run twice.
    pub(crate) fn renew_lease(&self, until: Option<Time>) {
        let until = until.map(|until| self.clock.since_boot(until));
        let result = self.runtime.renew_lease(until);
        log_err_chain!(error, result, "tasks with a lease will stop");
    }

    fn prepare(&self, task: TaskId, prepare: &Prepare) -> Result<Outcome, StepError> {
        let image = self.images.resolve_for_task(&prepare.container.image)?;
        self.ensure_open()?;
        // Held until the task record references the image and so protects it.
        let lease = self.images.lease(image.id)?;
        // The node may have had the image without this tag, which the next `up` would then pull.
        if prepare.task.kind().is_compose() {
            self.tag_image(&prepare.container.image, &image);
        }
        std::fs::create_dir_all(self.data.task(task)).map_err(|err| {
            StepError::host(format!("cannot create the directory of task {task}: {err}"))
        })?;
        let record = TaskRecord {
            task: prepare.task.clone(),
            networks: prepare.networks.clone(),
            local_sequence: prepare.chain_index,
            fence: prepare.fence,
            image: image.id,
            boot_id: self.boot_id.clone(),
        };
        // The directory is enough to find a task's resources, so only the outcome has to wait for
        // the record write on a slow SD card. The same applies to nft, since nothing runs yet.
        let waiting = std::thread::scope(|scope| {
            let recorded = spawn_scoped(scope, || record.write_if_changed(&self.data))?;
            let net = Arc::new(self.prepare_network(prepare)?);
            let spawn_net_step = |step: fn(&Net, &TaskNet) -> Result<(), NetError>| {
                let (host, net) = (Arc::clone(&self.net), Arc::clone(&net));
                spawn_scoped(scope, move || {
                    net.as_ref().as_ref().map_or(Ok(()), |net| step(&host, net))
                })
            };
            let network_error = |err: NetError| network::failed(task, &err);
            let linked = spawn_net_step(|net, task| net.setup_task(task).map(drop))?;
            let inputs = self.inputs(task, prepare, &image)?;
            let prepared_bundle = self.runtime.prepare(task, &inputs);
            join_thread(linked)?.map_err(network_error)?;
            if let Some(waiting) = prepared_bundle.as_ref().err().and_then(waiting_outcome) {
                return Ok(Some(waiting));
            }
            prepared_bundle?;
            self.ensure_open()?;
            // The predecessor of a sole replica may still have its addresses.
            let opened = (!prepare.task.is_sole_replica)
                .then(|| spawn_net_step(Net::allow_task))
                .transpose()?;
            let redirected = spawn_scoped(scope, move || {
                if let Some(net) = net.as_ref() {
                    self.redirect(net, &prepare.task);
                }
            })?;
            let created = self.runtime.create(task);
            join_thread(redirected)?;
            opened.map_or(Ok(Ok(())), join_thread)?.map_err(network_error)?;
            join_thread(recorded)?.map_err(|err| StepError::host(error_chain::format(&err)))?;
            created.map(|()| None).map_err(|error| {
                // runc's message may name a bind source.
                let binds = prepare.container.mounts.iter().filter_map(Mount::host_path);
                let error = StepError::starting(error);
                StepError { err: error.err.about_all(binds), ..error }
            })
        })?;
        drop(lease);
        // The host's files may have changed before the task had a record.
        self.host_settings.update_files(&prepare.task, &prepare.networks);
        if !prepare.files.is_empty() {
            // A task that has run must find its files after a power failure.
            self.sealed.flush();
        }
        let prepared =
            || Outcome::Prepared { check: health::resolve_check(&prepare.task, Some(&image)) };
        Ok(waiting.unwrap_or_else(prepared))
    }

    fn tag_image(&self, name: &str, image: &ImageRecord) {
        if let Ok(reference) = Reference::parse(name)
            && let Err(err) = self.images.tag_pulled(&reference, image.id)
        {
            log_chain!(warn, err, "cannot tag image {name}");
        }
    }

    /// Collects the inputs for creating the container.
    fn inputs(
        &self,
        task: TaskId,
        prepare: &Prepare,
        image: &ImageRecord,
    ) -> Result<ContainerInputs, StepError> {
        let mut container = prepare.container.clone();
        let kept = image.config.volumes.iter().filter(|_| prepare.task.keeps_image_volumes);
        for mount in kept.filter_map(|path| prepare.task.image_mount(path)) {
            // The image may name a path twice, and a mount's target may be a template.
            if container.mounts.iter().all(|it| clean_path(&it.target) != mount.target) {
                container.mounts.push(mount);
            }
        }
        if prepare.task.only_creates() {
            (container.init, container.command) =
                (Some(true), vec![INIT_PATH.into(), FLAG_EXIT.into()]);
        }
        let on_host = prepare.task.spec.uses_host_network();
        if container.hostname.is_empty() {
            container.hostname = default_hostname(&prepare.task, &self.net);
        }
        let etc_hosts = hosts(prepare, &container.hostname, self.net.names().gateway);
        Ok(ContainerInputs {
            container,
            lasting_id: prepare.task.container,
            awaits_client: prepare.task.awaits_client(),
            claimed_binds: prepare.task.deployment.data.binds.clone(),
            files: prepare.files.clone(),
            resources: prepare.task.spec.resources.clone(),
            log: prepare.task.spec.log.clone(),
            image: self.image_view(image)?,
            netns: if on_host {
                Netns::Host
            } else if prepare.task.spec.has_no_network() {
                Netns::Private
            } else {
                Netns::Pinned(self.net.netns_path(task))
            },
            etc_hosts,
            etc_resolv_conf: resolv_conf(
                &prepare.task,
                &prepare.networks,
                self.net.names().gateway,
            ),
            lease: prepare.task.lease().map(|lease| lease.for_shim()),
            ..self.shared_inputs(prepare)?
        })
    }

    fn start(
        &self,
        task: TaskId,
        deadline: Option<Time>,
        gate: Option<&Gate>,
    ) -> Result<Outcome, StepError> {
        self.ensure_open()?;
        if self.runtime.discard_if_devices_changed(task)? {
            return Ok(Outcome::Discarded);
        }
        if let Ok(Some(record)) = TaskRecord::read(&self.data, task) {
            // A bind source may have been lost, or fenced by a move, since the preparation.
            let claimed = record.task.deployment.data.binds.clone();
            let mounts = &record.task.spec.container.mounts;
            self.data_store
                .volumes()
                .check_binds(task, mounts, &claimed)
                .map_err(|error| StepError::starting(error.into()))?;
            self.connect_at_start(&record)?;
            for problem in defects::of_task(&self.data_store, &record.task, DataName::is_bind) {
                log::warn!("{problem}");
            }
        }
        gate.map(|gate| self.set_gate(task, gate)).transpose()?;
        let deadline = deadline.map(|deadline| self.clock.instant(deadline));
        let started = self.runtime.start_before(task, deadline).map_err(StepError::starting)?;
        Ok(started.map_or(Outcome::LeaseExpired, |pid| Outcome::Started { pid }))
    }

    fn set_gate(&self, task: TaskId, gate: &Gate) -> Result<(), StepError> {
        self.runtime.set_closed(task, *gate != Gate::Open)?;
        self.net.set_gate(task, gate).map_err(|err| {
            let error = network::failed(task, &err);
            log::warn!("{}", error.err);
            error
        })
    }

    fn clean(&self, task: TaskId) -> Result<Outcome, StepError> {
        self.runtime.clean(task)?;
        self.remove_net(task)?;
        Ok(Outcome::Cleaned)
    }

    fn remove(&self, task: TaskId) -> Result<Outcome, StepError> {
        self.runtime.clean(task)?;
        self.remove_net(task)?;
        // Remove the directory last: recovery uses it to find the other resources.
        self.runtime.remove(task)?;
        Ok(Outcome::Removed)
    }

    fn remove_net(&self, task: TaskId) -> Result<(), StepError> {
        self.net.remove_task(task).map_err(|err| {
            let context = format!("cannot remove the network of task {task}");
            StepError::host(error_chain::with_context(&context, &err))
        })
    }

    /// Returns the task's image if it must be pulled. Unlike Docker, a local or built-in image
    /// takes precedence: a node can start tasks without a registry, and a service that should
    /// follow a tag was pinned to the tag's digest at creation.
    fn missing_image(&self, name: &str) -> Result<Option<MissingImage>, StepError> {
        match self.images.resolve_for_task(name) {
            Ok(image) if !self.images.has_lost_layer(&image) => return Ok(None),
            Err(err) if err.kind() != ErrorKind::NotFound => return Err(err.into()),
            Ok(_) | Err(_) => {}
        }
        let image_ref = parse_reference(name)?;
        Ok(Some(MissingImage { registry: image_ref.domain().to_owned(), name: name.to_owned() }))
    }

    /// Pulls an image; cancelled when `cancelled` is set.
    pub(crate) fn pull(
        &self,
        name: &str,
        credentials: Option<&Content>,
        cancelled: &AtomicBool,
    ) -> Result<Arc<Lease>, Outcome> {
        let pulled =
            self.ensure_open().and_then(|()| parse_reference(name)).and_then(|image_ref| {
                let auth = credentials.map(|it| RegistryAuth::decode(&it.data)).transpose();
                let auth =
                    auth.map_err(|err| StepError::host(format!("unreadable credentials: {err}")))?;
                let has_credentials = auth.is_some();
                self.images.collect_if_needed();
                let tracker = self.images.track_pull(name);
                let progress = &mut |event| tracker.record(event);
                let image = self.fetcher.fetch((name, &image_ref), auth, cancelled, progress);
                let image = image
                    .map_err(|error| StepError::pulling(*error, &image_ref, has_credentials))?;
                let lease = Arc::new(self.images.lease(image.id)?);
                self.tag_image(name, &image);
                // In the background, because a collection may wait for a manager.
                let images = Arc::clone(&self.images);
                smol::unblock(move || images.collect_if_needed()).detach();
                self.images.collect_superseded();
                Ok(lease)
            });
        pulled.map_err(|error| {
            // Docker's message first, because users search for it, then the cause.
            let err = error.err.prefixed(format!("No such image: {name}: "));
            Outcome::from(StepError { err, ..error })
        })
    }

    fn image_view(&self, image: &ImageRecord) -> Result<ImageView, StepError> {
        let config = &image.config;
        Ok(ImageView {
            lowerdirs: self.images.layers(image)?,
            entrypoint: config.entrypoint.clone(),
            cmd: config.cmd.clone(),
            env: config.env.clone(),
            user: config.user.clone(),
            workdir: config.working_dir.clone(),
            volumes: config.volumes.clone(),
            stop_signal: config.stop_signal.clone(),
        })
    }
}

/// The outcome of a preparation that waits for something, instead of failing with `error`.
fn waiting_outcome(error: &RuntimeError) -> Option<Outcome> {
    match error {
        RuntimeError::Data(err @ DataError::NotMounted { point, .. }) => {
            let point = point.to_string_lossy().into_owned();
            Some(Outcome::AwaitsMount { point, err: err.problem() })
        }
        RuntimeError::Data(DataError::WrongData { name, mismatch }) => {
            Some(Outcome::AwaitsData { name: name.clone(), mismatch: *mismatch })
        }
        RuntimeError::NoDevice { path } => {
            let err = Problem::new(format!("waiting for device {path:?} to be plugged in"));
            Some(Outcome::AwaitsDevice { path: path.clone(), err })
        }
        _ => None,
    }
}

fn parse_reference(name: &str) -> Result<Reference, StepError> {
    Reference::parse(name).map_err(|err| StepError {
        err: format!("invalid reference format: {err}").into(),
        temporary: false,
        starting: false,
    })
}

/// Runs `work` on a scoped thread.
fn spawn_scoped<'scope, T: Send + 'scope>(
    scope: &'scope Scope<'scope, '_>,
    work: impl FnOnce() -> T + Send + 'scope,
) -> Result<ScopedJoinHandle<'scope, T>, StepError> {
    let thread = std::thread::Builder::new().name("task".to_owned()).spawn_scoped(scope, work);
    thread.map_err(|err| StepError::host(format!("cannot start a thread: {err}")))
}

fn join_thread<T>(thread: ScopedJoinHandle<'_, T>) -> Result<T, StepError> {
    thread
        .join()
        .map_err(|_panic| StepError::host("a thread of the daemon has panicked".to_owned()))
}

impl StepError {
    /// Adds the remedy to a pull error that the registry's access control caused.
    fn pulling(failed: FetchError, image: &Reference, has_credentials: bool) -> Self {
        let FetchError { error, note, is_temporary } = failed;
        let is_denied = error.kind() == ErrorKind::Denied;
        let mut step_error = Self::from(error);
        let (mut problem, registry) = (step_error.err, image.domain());
        if is_denied && has_credentials {
            let command = format!("skep login --cluster {registry}");
            problem = problem
                .next_remedy("; ")
                .mention("replace the stored credentials with", command)
                .advise(" on a manager");
        } else if is_denied {
            problem = problem
                .next_remedy("; ")
                .mention("if the image is private, run", format!("skep login {registry}"))
                .mention(" and", "skep service update --with-registry-auth")
                .advise(" on a manager");
        }
        if !note.is_empty() {
            problem = problem.suffixed(&format!("; {note}"));
        }
        step_error.err = problem;
        step_error.temporary |= is_temporary;
        step_error
    }

    /// A host error, which is worth retrying.
    fn host(err: impl Into<Problem>) -> Self {
        Self { err: err.into(), temporary: true, starting: false }
    }

    /// A container start failure, with Docker's message.
    fn starting(err: RuntimeError) -> Self {
        let error = Self::from(err);
        Self { err: error.err.prefixed("starting container failed: "), starting: true, ..error }
    }
}

impl From<StepError> for Outcome {
    fn from(error: StepError) -> Self {
        let StepError { err, temporary, starting } = error;
        Self::Failed { err, temporary, starting }
    }
}

impl From<RuntimeError> for StepError {
    fn from(err: RuntimeError) -> Self {
        Self { temporary: err.is_temporary(), err: err.problem(), starting: false }
    }
}

impl From<ImageError> for StepError {
    fn from(err: ImageError) -> Self {
        // As in Docker, an unavailable image fails the task, and its replacement retries with
        // backoff.
        let temporary = matches!(err.kind(), ErrorKind::NoSpace);
        Self { err: Problem::from_error(&err), temporary, starting: false }
    }
}

/// Converts a container's exit record for the worker.
pub(crate) const fn to_exit(record: &ExitRecord) -> Exit {
    Exit {
        code: record.code,
        oom: record.oom,
        shim_lost: record.shim_lost,
        lease_expired: record.lease_expired,
        was_stopped: record.was_stopped,
        at: record.finished,
    }
}
