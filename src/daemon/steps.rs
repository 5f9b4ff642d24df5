//! What each action of the worker does on this machine.
//!
//! Runs on the pool's threads. Every step finds what an earlier try left and goes on from there:
//! the process may have died between any two of them. The task's folder is made first and goes last,
//! so that whatever else is there has an owner.

mod finding;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{Scope, ScopedJoinHandle};

pub(super) use self::finding::Findings;
use super::checks;
use super::lanes::Absent;
use super::node::Host;
use super::records::{self, TaskRecord};
use super::task_net::{hosts, resolv_conf, task_net};
use crate::base::chain;
use crate::base::id::TaskId;
use crate::base::time::Time;
use crate::host::clock::Clock;
use crate::host::disk::layout::DataRoot;
use crate::host::images::{ErrorKind, ImageError, ImageRecord, ImageStore, Lease};
use crate::host::net::{Net, NetError, TaskNet};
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
pub(super) struct Steps {
    data: DataRoot,
    images: Arc<ImageStore>,
    pub(super) runtime: Arc<Runtime>,
    net: Arc<Net>,
    pub(super) sealed: Arc<SealedCopies>,
    description: NodeDescription,
    clock: Clock,
    boot: String,
    /// The node leaves: nothing is made any more.
    closed: AtomicBool,
    /// The fence that is kept: writes are in order, whichever thread comes first.
    kept: Mutex<Fence>,
}

/// What is to be done to a task.
#[derive(Debug)]
pub(super) struct Work {
    pub(super) action: Action,
    /// Written beside, whatever the action does.
    pub(super) record: Option<Box<Record>>,
    /// Keeps the image that was pulled for it.
    pub(super) lease: Option<Arc<Lease>>,
}

impl Work {
    /// The credentials for pulling the task's image.
    pub(super) fn credentials(&self) -> Option<Content> {
        if let Action::Prepare(prepare) = &self.action { prepare.credentials.clone() } else { None }
    }
}

/// How an action went.
#[derive(Debug)]
pub(super) enum Performed {
    Ended(Outcome),
    /// Nothing was done yet: its image is not here.
    Absent(Absent, Work),
}

/// Why a step did not work; only the text and whether to try again leave this module.
struct Failed {
    err: String,
    temporary: bool,
    /// It was the container that did not start.
    starting: bool,
}

impl Steps {
    pub(super) fn new(host: &Host, boot: String) -> Self {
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

    /// From here on no step makes anything.
    pub(super) fn close(&self) {
        self.closed.store(true, Ordering::SeqCst);
    }

    fn still_open(&self) -> Result<(), Failed> {
        if self.closed.load(Ordering::SeqCst) {
            return Err(Failed::host("the node leaves its swarm, or goes down".to_owned()));
        }
        Ok(())
    }

    pub(super) const fn description(&self) -> &NodeDescription {
        &self.description
    }

    /// Carries out one action and writes the task's record beside it. What is done for the record's
    /// sake has failed where that could not be written: an address is told to be free behind it.
    pub(super) fn perform(&self, task: TaskId, work: Work) -> Performed {
        if let Action::Prepare(prepare) = &work.action {
            match self.absent(&prepare.container.image) {
                Ok(None) => {}
                Ok(Some(image)) => return Performed::Absent(image, work),
                Err(failed) => return Performed::Ended(failed.into()),
            }
        }
        let Work { action, mut record, lease } = work;
        // What is never started twice is known to have begun before it does.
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

    /// Writes a task's record anew; its image and boot stay.
    fn remember(&self, task: TaskId, record: Record) -> Result<(), Failed> {
        let written = TaskRecord::read(&self.data, task).and_then(|old| {
            let Some(TaskRecord { image, boot, .. }) = old else { return Ok(()) };
            let Record { task, networks, own, fence } = record;
            TaskRecord { task, networks, own, fence, image, boot }.write(&self.data)
        });
        written.map_err(|err| Failed::host(chain::text(&err)))
    }

    /// Keeps the fence of a newer leader. Where that fails, an older leader may be heard again after
    /// a restart of the daemon.
    pub(super) fn keep_fence(&self, fence: Fence) {
        let mut kept = match self.kept.lock() {
            Ok(kept) => kept,
            Err(poisoned) => poisoned.into_inner(),
        };
        if fence <= *kept || self.closed.load(Ordering::SeqCst) {
            return;
        }
        match records::write_fence(&self.data, fence) {
            Ok(()) => *kept = fence,
            Err(err) => log::warn!("cannot keep the fence: {}", chain::text(&err)),
        }
    }

    /// Tells the shims until when containers that must not run twice may run.
    pub(super) fn renew_lease(&self, until: Option<Time>) {
        let until = until.map(|until| self.clock.since_boot(until));
        if let Err(err) = self.runtime.renew_lease(until) {
            log::error!("tasks with on-disconnect=stop will stop: {}", chain::text(&err));
        }
    }

    fn prepare(&self, task: TaskId, prepare: &Prepare) -> Result<Outcome, Failed> {
        let image = self.images.resolve_for_task(&prepare.container.image)?;
        self.still_open()?;
        // Held until the record names the image: from then on the record keeps it.
        let lease = self.images.lease(image.id)?;
        std::fs::create_dir_all(self.data.task(task))
            .map_err(|err| Failed::host(format!("cannot make the folder of task {task}: {err}")))?;
        let record = TaskRecord {
            task: prepare.task.clone(),
            networks: prepare.networks.clone(),
            own: prepare.own,
            fence: prepare.fence,
            image: image.id,
            boot: self.boot.clone(),
        };
        // By its folder everything of a task is found, so what else there is to do need not wait for
        // a slow card, only the outcome does. The same goes for nft: nothing runs yet.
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
            // A task that has run must find its files after a power cut.
            self.sealed.flush();
        }
        let prepared = || Outcome::Prepared { check: checks::check(&prepare.task, Some(&image)) };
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

    /// What the container is made from.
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
        // The folder goes last: while it is there, somebody finds the rest by it.
        self.runtime.remove(task)?;
        Ok(Outcome::Removed)
    }

    fn remove_net(&self, task: TaskId) -> Result<(), Failed> {
        self.net.remove_task(task).map_err(|err| {
            Failed::host(format!("cannot remove the network of task {task}: {}", chain::text(&err)))
        })
    }

    /// The image of a task where it has to be pulled. What is there (or packed of the binary itself)
    /// goes first, unlike with Docker: a node starts its tasks without a registry, and a service that
    /// shall follow a tag was given the tag's digest when it was made.
    fn absent(&self, name: &str) -> Result<Option<Absent>, Failed> {
        match self.images.resolve_for_task(name) {
            Ok(_) => return Ok(None),
            Err(err) if err.kind() != ErrorKind::NotFound => return Err(err.into()),
            Err(_) => {}
        }
        let reference = reference(name)?;
        Ok(Some(Absent { registry: reference.domain().to_owned(), name: name.to_owned() }))
    }

    /// Pulls an image for tasks, as long as one wants it.
    pub(super) fn pull(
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
            // Docker's words first, which people look for; then why.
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

/// Runs `work` beside, on a thread that ends with it.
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

    /// Something of the machine: worth another try.
    fn host(err: String) -> Self {
        Self { err, temporary: true, starting: false }
    }

    /// The container did not start, in Docker's words.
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
        // Docker's word for an image that cannot be had; the task fails and its successor tries
        // again, later and later.
        let temporary = matches!(err.kind(), ErrorKind::NoSpace);
        Self { err: chain::text(&err), temporary, starting: false }
    }
}

/// What the worker is told of a container's end.
pub(super) const fn exit(record: &ExitRecord) -> Exit {
    Exit {
        code: record.code,
        oom: record.oom,
        shim_lost: record.shim_lost,
        cut_off: record.cut_off,
        at: record.finished,
    }
}
