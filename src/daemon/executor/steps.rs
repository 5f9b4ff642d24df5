//! Executes the worker's actions on this host.
//!
//! Runs on the thread pool. The process may die between any two steps, so each step resumes from
//! what an earlier attempt left. The task directory is created first and removed last, so every
//! other resource has an owner.

mod finding;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{Scope, ScopedJoinHandle};

pub(in crate::daemon) use self::finding::Findings;
use crate::base::chain;
use crate::base::id::TaskId;
use crate::base::time::Time;
use crate::daemon::executor::health;
use crate::daemon::executor::lanes::Absent;
use crate::daemon::executor::task_net::{hosts, resolv_conf, task_net};
use crate::daemon::lifecycle::node::Host;
use crate::daemon::storage::records::{self, TaskRecord};
use crate::host::disk::layout::DataRoot;
use crate::host::images::{ErrorKind, ImageError, ImageRecord, ImageStore, Lease};
use crate::host::net::{Net, NetError, TaskNet};
use crate::host::os::clock::Clock;
use crate::host::runtime::{ContainerInputs, ExitRecord, ImageView, Netns, Runtime, RuntimeError};
use crate::host::sealed_copies::SealedCopies;
use crate::logic::manager::io::Fence;
use crate::logic::worker::io::{Action, Exit, Outcome, Prepare, Record};
use crate::logic::worker::shim_grace;
use crate::model::delivery::Content;
use crate::model::image_ref::Reference;
use crate::model::node::NodeDescription;
use crate::model::registry_auth::RegistryAuth;
use crate::model::service::RestartCondition;

/// The host parts that actions need.
#[derive(Debug)]
pub(in crate::daemon) struct Steps {
    data: DataRoot,
    images: Arc<ImageStore>,
    pub(in crate::daemon) runtime: Arc<Runtime>,
    net: Arc<Net>,
    pub(in crate::daemon) sealed: Arc<SealedCopies>,
    description: NodeDescription,
    clock: Clock,
    boot: String,
    /// Set when the node leaves; nothing is created afterwards.
    closed: AtomicBool,
    /// The persisted fence. The lock keeps writes from different threads in order.
    kept: Mutex<Fence>,
}

/// An action on a task, with its inputs.
#[derive(Debug)]
pub(in crate::daemon) struct Work {
    pub(in crate::daemon) action: Action,
    /// Written concurrently with the action, regardless of its outcome.
    pub(in crate::daemon) record: Option<Box<Record>>,
    /// Protects the image pulled for this task from removal.
    pub(in crate::daemon) lease: Option<Arc<Lease>>,
}

impl Work {
    /// The credentials for pulling the task's image.
    pub(in crate::daemon) fn credentials(&self) -> Option<Content> {
        if let Action::Prepare(prepare) = &self.action { prepare.credentials.clone() } else { None }
    }
}

/// The result of an action.
#[derive(Debug)]
pub(in crate::daemon) enum Performed {
    Ended(Outcome),
    /// Nothing was done, because the image must be pulled first.
    Absent(Absent, Work),
}

/// A failed step. Only the message and the flags leave this module.
struct Failed {
    err: String,
    temporary: bool,
    /// The container itself failed to start.
    starting: bool,
}

impl Steps {
    pub(in crate::daemon) fn new(host: &Host, boot: String) -> Self {
        Self {
            data: host.data.clone(),
            images: Arc::clone(&host.images),
            runtime: Arc::clone(&host.runtime),
            net: Arc::clone(&host.net),
            sealed: Arc::clone(&host.sealed),
            description: host.facts.description.clone(),
            clock: host.clock,
            boot,
            closed: AtomicBool::new(false),
            kept: Mutex::default(),
        }
    }

    /// Stops all later steps from creating anything.
    pub(in crate::daemon) fn close(&self) {
        self.closed.store(true, Ordering::SeqCst);
    }

    fn still_open(&self) -> Result<(), Failed> {
        if self.closed.load(Ordering::SeqCst) {
            return Err(Failed::host("the node is leaving the swarm or shutting down".to_owned()));
        }
        Ok(())
    }

    pub(in crate::daemon) const fn description(&self) -> &NodeDescription {
        &self.description
    }

    /// Executes one action and writes the task record concurrently. `Clean` and `Remember` fail if
    /// the write fails, because the task's address is reported free afterwards.
    pub(in crate::daemon) fn perform(&self, task: TaskId, work: Work) -> Performed {
        if let Action::Prepare(prepare) = &work.action {
            match self.absent(&prepare.container.image) {
                Ok(None) => {}
                Ok(Some(image)) => return Performed::Absent(image, work),
                Err(failed) => return Performed::Ended(failed.into()),
            }
        }
        let Work { action, mut record, lease } = work;
        // For a task that must never run twice, persist the start before starting it.
        if matches!(action, Action::Start { .. })
            && let Some(record) =
                record.take_if(|it| it.task.spec.restart.condition == RestartCondition::None)
            && let Err(failed) = self.remember(task, *record)
        {
            return Performed::Ended(failed.into());
        }
        let done = std::thread::scope(|scope| {
            let needs_record = matches!(action, Action::Clean | Action::Remember);
            let beside = record.map(|record| side(scope, || self.remember(task, *record)));
            let done = self.act(task, action);
            let written = beside.map_or(Ok(()), |thread| thread.and_then(joined).flatten());
            match written {
                Ok(()) => done,
                Err(failed) => {
                    log::warn!("cannot write the record of task {task}: {}", failed.err);
                    if needs_record { done.and(Err(failed)) } else { done }
                }
            }
        });
        drop(lease);
        Performed::Ended(done.unwrap_or_else(Outcome::from))
    }

    fn act(&self, task: TaskId, action: Action) -> Result<Outcome, Failed> {
        match action {
            Action::Prepare(prepare) => self.prepare(task, &prepare),
            Action::Start { by } => self.start(task, by),
            Action::Stop => {
                self.runtime.stop(task).map(|_| Outcome::Signalled).map_err(Failed::from)
            }
            Action::Kill => {
                self.runtime.kill(task).map(|_| Outcome::Signalled).map_err(Failed::from)
            }
            Action::Clean => self.clean(task),
            Action::Remove => self.remove(task),
            Action::Remember => Ok(Outcome::Remembered),
        }
    }

    /// Rewrites a task record, keeping its image and boot id.
    fn remember(&self, task: TaskId, record: Record) -> Result<(), Failed> {
        let written = TaskRecord::read(&self.data, task).and_then(|old| {
            let Some(TaskRecord { image, boot, .. }) = old else { return Ok(()) };
            let Record { task, networks, own, fence } = record;
            TaskRecord { task, networks, own, fence, image, boot }.write(&self.data)
        });
        written.map_err(|err| Failed::host(chain::text(&err)))
    }

    /// Persists a newer leader's fence. If this fails, the node may accept an older leader after a
    /// daemon restart.
    pub(in crate::daemon) fn keep_fence(&self, fence: Fence) {
        let mut kept = match self.kept.lock() {
            Ok(kept) => kept,
            Err(poisoned) => poisoned.into_inner(),
        };
        if fence <= *kept || self.closed.load(Ordering::SeqCst) {
            return;
        }
        match records::write_fence(&self.data, fence) {
            Ok(()) => *kept = fence,
            Err(err) => log::warn!("cannot persist the fencing token: {}", chain::text(&err)),
        }
    }

    /// Extends the lease that shims enforce on containers that must not run twice.
    pub(in crate::daemon) fn renew_lease(&self, until: Option<Time>) {
        let until = until.map(|until| self.clock.since_boot(until));
        if let Err(err) = self.runtime.renew_lease(until) {
            log::error!("tasks with on-disconnect=stop will stop: {}", chain::text(&err));
        }
    }

    fn prepare(&self, task: TaskId, prepare: &Prepare) -> Result<Outcome, Failed> {
        let image = self.images.resolve_for_task(&prepare.container.image)?;
        self.still_open()?;
        // Held until the task record references the image and so protects it.
        let lease = self.images.lease(image.id)?;
        std::fs::create_dir_all(self.data.task(task))
            .map_err(|err| Failed::host(format!("cannot create the directory of task {task}: {err}")))?;
        let record = TaskRecord {
            task: prepare.task.clone(),
            networks: prepare.networks.clone(),
            own: prepare.own,
            fence: prepare.fence,
            image: image.id,
            boot: self.boot.clone(),
        };
        // The directory is enough to find a task's resources, so only the outcome has to wait for
        // the record write on a slow SD card. The same applies to nft, since nothing runs yet.
        let missing_mount = std::thread::scope(|scope| {
            let recorded = side(scope, || record.write(&self.data))?;
            let net = Arc::new(task_net(task, prepare));
            let on_net = |step: fn(&Net, &TaskNet) -> Result<(), NetError>| {
                let (host, net) = (Arc::clone(&self.net), Arc::clone(&net));
                side(scope, move || net.as_ref().as_ref().map_or(Ok(()), |net| step(&host, net)))
            };
            let cannot = |err: NetError| {
                Failed::host(format!(
                    "cannot set up the network of task {task}: {}",
                    chain::text(&err)
                ))
            };
            let linked = on_net(|net, task| net.link_task(task).map(drop))?;
            let inputs = self.inputs(task, prepare, &image)?;
            let made = self.runtime.prepare(task, &inputs);
            joined(linked)?.map_err(cannot)?;
            if let Err(err @ RuntimeError::NotMounted { point, .. }) = &made {
                let point = point.to_string_lossy().into_owned();
                return Ok(Some(Outcome::AwaitsMount { point, err: err.to_string() }));
            }
            made?;
            self.still_open()?;
            let opened = on_net(Net::open_task)?;
            let redirected = side(scope, move || {
                if let Some(net) = net.as_ref() {
                    self.redirect_ports(net, prepare);
                }
            })?;
            let created = self.runtime.create(task);
            joined(redirected)?;
            joined(opened)?.map_err(cannot)?;
            joined(recorded)?.map_err(|err| Failed::host(chain::text(&err)))?;
            created.map(|()| None).map_err(Failed::starting)
        })?;
        drop(lease);
        if !prepare.files.is_empty() {
            // A task that has run must find its files after a power failure.
            self.sealed.flush();
        }
        let prepared = || Outcome::Prepared { check: health::check(&prepare.task, Some(&image)) };
        Ok(missing_mount.unwrap_or_else(prepared))
    }

    /// A failure does not reject the task: most servers work without the redirection, and kernels
    /// forbid its rules in unprivileged containers.
    fn redirect_ports(&self, net: &TaskNet, prepare: &Prepare) {
        if let Err(err) = self.net.redirect_ports(net, &prepare.task.ports) {
            log::warn!(
                "the published ports of task {} work only on its first address (listen on 0.0.0.0, \
                 and publish UDP ports with source=client): {}",
                net.task,
                chain::text(&err)
            );
        }
    }

    /// Collects the inputs for creating the container.
    fn inputs(
        &self,
        task: TaskId,
        prepare: &Prepare,
        image: &ImageRecord,
    ) -> Result<ContainerInputs, Failed> {
        let mut container = prepare.container.clone();
        let on_host = prepare.task.spec.is_on_host();
        if container.hostname.is_empty() {
            container.hostname =
                if on_host { self.description.hostname.clone() } else { task.short() };
        }
        let etc_hosts = hosts(prepare, &container.hostname, self.net.names().gateway);
        Ok(ContainerInputs {
            container,
            files: prepare.files.clone(),
            resources: prepare.task.spec.resources.clone(),
            log: prepare.task.spec.log.clone(),
            image: self.view(image)?,
            netns: if on_host {
                Netns::Host
            } else if prepare.task.spec.has_no_network() {
                Netns::Own
            } else {
                Netns::Pinned(self.net.netns_path(task))
            },
            etc_hosts,
            etc_resolv_conf: resolv_conf(prepare, self.net.names().gateway),
            lease: shim_grace(&prepare.task),
            ..ContainerInputs::default()
        })
    }

    fn start(&self, task: TaskId, by: Option<Time>) -> Result<Outcome, Failed> {
        self.still_open()?;
        let by = by.map(|by| self.clock.instant(by));
        let started = self.runtime.start_by(task, by).map_err(Failed::starting)?;
        Ok(started.map_or(Outcome::Late, |pid| Outcome::Started { pid }))
    }

    fn clean(&self, task: TaskId) -> Result<Outcome, Failed> {
        self.runtime.clean(task)?;
        self.remove_net(task)?;
        Ok(Outcome::Cleaned)
    }

    fn remove(&self, task: TaskId) -> Result<Outcome, Failed> {
        self.runtime.clean(task)?;
        self.remove_net(task)?;
        // Remove the directory last: recovery uses it to find the other resources.
        self.runtime.remove(task)?;
        Ok(Outcome::Removed)
    }

    fn remove_net(&self, task: TaskId) -> Result<(), Failed> {
        self.net.remove_task(task).map_err(|err| {
            Failed::host(format!("cannot remove the network of task {task}: {}", chain::text(&err)))
        })
    }

    /// Returns the task's image if it must be pulled. Unlike Docker, a local or built-in image
    /// takes precedence: a node can start tasks without a registry, and a service that should
    /// follow a tag was pinned to the tag's digest at creation.
    fn absent(&self, name: &str) -> Result<Option<Absent>, Failed> {
        match self.images.resolve_for_task(name) {
            Ok(_) => return Ok(None),
            Err(err) if err.kind() != ErrorKind::NotFound => return Err(err.into()),
            Err(_) => {}
        }
        let reference = reference(name)?;
        Ok(Some(Absent { registry: reference.domain().to_owned(), name: name.to_owned() }))
    }

    /// Pulls an image; cancelled when `unwanted` is set.
    pub(in crate::daemon) fn pull(
        &self,
        name: &str,
        credentials: Option<&Content>,
        unwanted: &AtomicBool,
    ) -> Result<Arc<Lease>, Outcome> {
        let pulled = self.still_open().and_then(|()| reference(name)).and_then(|reference| {
            let auth = credentials.map(|it| RegistryAuth::decode(&it.data)).transpose();
            let auth =
                auth.map_err(|err| Failed::host(format!("unreadable credentials: {err}")))?;
            let has_credentials = auth.is_some();
            let image = self.images.pull_for_task(&reference, auth, unwanted);
            let image =
                image.map_err(|error| Failed::pulling(error, &reference, has_credentials))?;
            Ok(Arc::new(self.images.lease(image.id)?))
        });
        pulled.map_err(|failed| {
            // Docker's message first, because users search for it, then the cause.
            let err = format!("No such image: {name}: {}", failed.err);
            Outcome::from(Failed { err, ..failed })
        })
    }

    fn view(&self, image: &ImageRecord) -> Result<ImageView, Failed> {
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

fn reference(name: &str) -> Result<Reference, Failed> {
    Reference::parse(name).map_err(|err| Failed {
        err: format!("invalid reference format: {err}"),
        temporary: false,
        starting: false,
    })
}

/// Runs `work` on a scoped thread.
fn side<'scope, T: Send + 'scope>(
    scope: &'scope Scope<'scope, '_>,
    work: impl FnOnce() -> T + Send + 'scope,
) -> Result<ScopedJoinHandle<'scope, T>, Failed> {
    let thread = std::thread::Builder::new().name("task".to_owned()).spawn_scoped(scope, work);
    thread.map_err(|err| Failed::host(format!("cannot start a thread: {err}")))
}

fn joined<T>(thread: ScopedJoinHandle<'_, T>) -> Result<T, Failed> {
    thread.join().map_err(|_panic| Failed::host("a thread of the daemon has panicked".to_owned()))
}

impl Failed {
    /// Adds the remedy to a pull error that the registry's access control caused.
    fn pulling(error: ImageError, image: &Reference, has_credentials: bool) -> Self {
        let is_denied = error.kind() == ErrorKind::Denied;
        let (mut failed, registry) = (Self::from(error), image.domain());
        if is_denied && has_credentials {
            failed.err += &format!(
                "; replace the stored credentials with 'skep login --cluster {registry}' on a manager"
            );
        } else if is_denied {
            failed.err += &format!(
                "; if the image is private, run 'skep login {registry}' and 'skep service update \
                 --with-registry-auth' on a manager"
            );
        }
        failed
    }

    /// A host error, which is worth retrying.
    fn host(err: String) -> Self {
        Self { err, temporary: true, starting: false }
    }

    /// A container start failure, with Docker's message.
    fn starting(err: RuntimeError) -> Self {
        let failed = Self::from(err);
        Self { err: format!("starting container failed: {}", failed.err), starting: true, ..failed }
    }
}

impl From<Failed> for Outcome {
    fn from(failed: Failed) -> Self {
        let Failed { err, temporary, starting } = failed;
        Self::Failed { err, temporary, starting }
    }
}

impl From<RuntimeError> for Failed {
    fn from(err: RuntimeError) -> Self {
        Self { temporary: err.is_temporary(), err: err.full_text(), starting: false }
    }
}

impl From<ImageError> for Failed {
    fn from(err: ImageError) -> Self {
        // As in Docker, an unavailable image fails the task, and its replacement retries with
        // backoff.
        let temporary = matches!(err.kind(), ErrorKind::NoSpace);
        Self { err: chain::text(&err), temporary, starting: false }
    }
}

/// Converts a container's exit record for the worker.
pub(in crate::daemon) const fn exit(record: &ExitRecord) -> Exit {
    Exit {
        code: record.code,
        oom: record.oom,
        shim_lost: record.shim_lost,
        cut_off: record.cut_off,
        at: record.finished,
    }
}
