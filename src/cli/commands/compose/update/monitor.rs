//! Decides whether the tasks of updated services work, and whether a failure is due to an image.

use std::io::{BufRead as _, BufReader};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use skep_base::escape;
use skep_model::dependency::Condition;
use skep_model::engine::service::{Service, ServiceSpec};
use skep_model::engine::system::Info;
use skep_model::engine::task::Task;
use skep_model::image::reference::strip_digest;
use skep_model::problem::Problem;
use skep_model::task::TaskState;

use super::change::{Change, Scope};
use super::outages::Outages;
use crate::args::compose::Update;
use crate::attach::signals::{INTERRUPTED, ignore_hangup, on_interrupt};
use crate::client::query::Filters;
use crate::client::{Client, encode};
use crate::context::{Context, Destination};
use crate::deploy::apply::hooks;
use crate::deploy::apply::hooks::Hook;
use crate::deploy::cluster;
use crate::deploy::options::Goal;
use crate::deploy::spec::image_of;
use crate::deploy::spec::key_of;
use crate::deploy::wait::is_idle;
use crate::deploy::wait::new_tasks::NewTasks;
use crate::deploy::wait::progress::Progress;
use crate::deploy::wait::snapshot::{Snapshot, is_periodic};
use crate::error::{CliError, error_line, plain, report};
use crate::images::{NODE_TIMEOUT_SECS, has_loaded_tag, inspect};
use crate::live_view::{self, Mark};
use crate::output::log_stream::copy_frames;
use crate::poll::Poller;
use crate::tasks::{self, ObservedTask, describe};

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// How long the previous images must work. Their dependents may be down meanwhile.
const ROLLBACK_PERIOD_SECS: u64 = 5;

/// How many lines of a failed task are printed.
const LOG_LINES: u32 = 10;

static IS_INTERRUPTED: AtomicBool = AtomicBool::new(false);

/// The first signal ends the update at its next wait, but not a rollback. The second one exits. A
/// hangup does not end it.
#[expect(clippy::exit, reason = "the main thread may be waiting for a rollback")]
pub(super) fn handle_signals() -> Result<(), CliError> {
    static IS_HANDLED: AtomicBool = AtomicBool::new(false);
    if IS_HANDLED.swap(true, Ordering::Relaxed) {
        return Ok(());
    }
    ignore_hangup()?;
    on_interrupt(Box::new(|_, _| {
        if IS_INTERRUPTED.swap(true, Ordering::Relaxed) {
            std::process::exit(INTERRUPTED.into());
        }
        report(error_line("Ending the update; press Ctrl-C again to leave it unfinished"));
    }))
}

pub(super) fn is_interrupted() -> bool {
    IS_INTERRUPTED.load(Ordering::Relaxed)
}

/// Sleeps for one poll interval before a batch of services. Fails after a signal.
pub(super) fn pause() -> Result<(), CliError> {
    std::thread::sleep(POLL_INTERVAL);
    check_interrupt()
}

fn check_interrupt() -> Result<(), CliError> {
    if is_interrupted() { Err(plain("the update was interrupted")) } else { Ok(()) }
}

struct Watched {
    spec: ServiceSpec,
    progress: Progress,
    new_tasks: NewTasks,
    /// The IDs of its running tasks, and since when they are ready.
    ready: Option<(Vec<String>, Instant)>,
    has_run_hooks: bool,
}

pub(super) struct Monitor<'a> {
    project: &'a str,
    timeout_secs: u64,
    /// How long tasks must work.
    period_secs: u64,
    /// A rollback tolerates restarts until the timeout, and ignores the first signal.
    is_rollback: bool,
    services: Vec<Watched>,
    /// The service that made [`Self::wait`] fail.
    pub failed: Option<String>,
    /// `None` unless a failure may mark an image as failed.
    pub outages: Option<Outages>,
}

impl<'a> Monitor<'a> {
    pub(super) const fn new(project: &'a str, args: &Update) -> Self {
        let (timeout_secs, period_secs) = (args.wait_timeout, args.monitor);
        Self {
            project,
            timeout_secs,
            period_secs,
            is_rollback: false,
            services: Vec::new(),
            failed: None,
            outages: None,
        }
    }

    pub(super) fn for_rollback(project: &'a str, args: &Update) -> Self {
        let period_secs = args.monitor.min(ROLLBACK_PERIOD_SECS);
        Self { period_secs, is_rollback: true, ..Self::new(project, args) }
    }

    /// Call this before the service gets `spec`.
    pub(super) fn add(&mut self, client: &Client, spec: &ServiceSpec) -> Result<(), CliError> {
        let filters = Filters::default().with("service", &spec.name);
        let earlier = match tasks::fetch(client, &filters) {
            Err(error) if error.is_not_found() => Vec::new(),
            result => result?,
        };
        self.services.push(Watched {
            spec: spec.clone(),
            progress: Progress::new(Goal::Healthy, true, None, &Snapshot::default()),
            new_tasks: NewTasks::after(earlier),
            ready: None,
            has_run_hooks: false,
        });
        Ok(())
    }

    /// Waits until all added services work.
    pub(super) fn wait(&mut self, ctx: &mut Context) -> Result<(), CliError> {
        let poller =
            Poller::every(POLL_INTERVAL).with_timeout(Duration::from_secs(self.timeout_secs));
        let mut is_first_poll = true;
        poller.until_some(|| {
            // The first poll runs even after a signal, because the services may already work.
            if !is_first_poll && !self.is_rollback {
                check_interrupt()?;
            }
            is_first_poll = false;
            let is_late = poller.is_expired();
            let sent = Instant::now();
            let fetched = Snapshot::fetch(&ctx.client, self.project);
            if let Some(outages) = &mut self.outages {
                outages.record_poll(fetched.as_ref().ok(), sent.elapsed());
            }
            match fetched {
                Ok(snapshot) => Ok(self.step(&snapshot, is_late, ctx)?.then_some(())),
                Err(error) if is_late => Err(error),
                // The daemon or the router may be restarting.
                Err(_) => Ok(None),
            }
        })
    }

    fn step(
        &mut self,
        snapshot: &Snapshot,
        is_late: bool,
        ctx: &mut Context,
    ) -> Result<bool, CliError> {
        let mut is_done = true;
        for watched in &mut self.services {
            let name = watched.spec.name.clone();
            let service = snapshot.service(&name).filter(|service| !service.spec.stopped);
            let service = service.ok_or_else(|| {
                plain(Problem::new(format!("service {name} was stopped or removed")).about(&name))
            })?;
            let ready_secs = watched.ready_secs(service, snapshot);
            let is_final = !self.is_rollback || is_idle(service, &snapshot.tasks);
            let mut failure = watched.failure(service, snapshot).filter(|_| is_final);
            if watched.progress.satisfies(Condition::Started)
                && !std::mem::replace(&mut watched.has_run_hooks, true)
            {
                let result =
                    hooks::run(ctx, &service.spec, Hook::PostStart, &watched.new_tasks.earlier);
                failure = failure.or(result.err().map(|error| error.problem()));
            }
            if is_late && ready_secs.is_none() {
                let (limit, state) = (self.timeout_secs, &watched.progress.summary);
                let cause = format!("not ready after {limit} s (--wait-timeout): {state}");
                let names = watched.progress.obstacle.iter().flat_map(|obstacle| &obstacle.names);
                failure.get_or_insert(Problem::new(cause).about_all(names));
            }
            watched.show(ready_secs, failure.is_some(), self.period_secs, self.is_rollback);
            if let Some(cause) = failure {
                let name = self.failed.insert(name);
                return Err(plain(cause.prefixed(format!("service {name}: ")).about(name)));
            }
            is_done &= ready_secs >= Some(self.period_secs);
        }
        Ok(is_done)
    }
}

impl Watched {
    fn show(&self, ready_secs: Option<u64>, has_failed: bool, period_secs: u64, is_rollback: bool) {
        let name = key_of(&self.spec);
        let is_new = self.new_tasks.earlier.last().is_none_or(|task| {
            task.spec.container_spec.iter().all(|it| it.image != image_of(&self.spec))
        });
        let done = match (is_rollback, is_new) {
            (true, _) => "Rolled back",
            (false, true) => "Updated",
            (false, false) => "Restarted",
        };
        match ready_secs {
            _ if has_failed => live_view::set(name, Mark::Failed, "Failed"),
            Some(secs) if secs >= period_secs => live_view::advance(name, Mark::Done, done),
            Some(secs) => {
                live_view::advance(
                    name,
                    Mark::Working,
                    &format!("Watching, {} s left", period_secs - secs),
                );
            }
            None if self.progress.satisfies(Condition::Started) => {
                live_view::advance(name, Mark::Working, self.progress.awaited());
            }
            None => {}
        }
    }

    /// How long the service has been ready with the same tasks.
    fn ready_secs(&mut self, service: &Service, snapshot: &Snapshot) -> Option<u64> {
        // The monitor has its own time limits, so it does not advance the progress's clock.
        self.progress.step(0, service, snapshot);
        let is_complete = self.progress.satisfies(Condition::Completed)
            && (service.job_status.is_some()
                || is_periodic(service)
                || snapshot.tasks_of(&service.id).all(|it| it.has_ended()));
        if service.runs().is_some() || is_complete {
            return Some(u64::MAX);
        }
        let is_ready = self.progress.satisfies(Condition::Healthy)
            && service.job_status.is_none()
            && !snapshot.has_outdated(service);
        let running = snapshot.tasks_of(&service.id).filter(|task| task.verdict.has_process());
        let ids: Vec<String> = running.map(|task| task.id.clone()).collect();
        self.ready = match self.ready.take() {
            None => Some((ids, Instant::now())),
            ready => ready.filter(|(previous, _)| *previous == ids),
        }
        .filter(|_| is_ready);
        self.ready.as_ref().map(|(_, since)| since.elapsed().as_secs())
    }

    fn failure(&mut self, service: &Service, snapshot: &Snapshot) -> Option<Problem> {
        if image_of(&service.spec) != image_of(&self.spec) {
            return Some("it was rolled back, or another client has changed its image".into());
        }
        self.new_tasks.first_failure(service, snapshot)
    }
}

/// Why no image would work now: the service or a dependency lacks its node.
pub(super) fn outage(client: &Client, change: &Change, snapshot: &Snapshot) -> Option<Problem> {
    for service in change.needs.iter().filter_map(|name| snapshot.service(name)) {
        for task in snapshot.tasks_of(&service.id).filter(|it| it.should_run() && !it.has_ended()) {
            // A revision's own constraints may leave a task without a node, and the next may mend that.
            if task.is_stalled() && (change.scope == Scope::Image || !task.node_id.is_empty()) {
                return Some(describe(task, service));
            }
            // The leader may not have noticed yet.
            let node = client.on_node(&task.node_id);
            if !task.node_id.is_empty()
                && node.get_within::<Info>("/info?skipNodeWarnings=1", NODE_TIMEOUT_SECS).is_err()
            {
                let name = &service.spec.name;
                return Some(
                    Problem::new(format!("the node of service {name} does not respond"))
                        .about(name),
                );
            }
        }
    }
    None
}

/// Whether a failed service has had its new image on a node, and no outage explains the failure.
pub(super) fn is_image_at_fault(
    client: &Client,
    project: &str,
    change: &Change,
) -> Result<bool, CliError> {
    let all = cluster::tasks(client, project)?;
    let image = image_of(&change.new);
    let has_tried = |task: &ObservedTask| {
        task.service_id == change.id
            && (task.verdict.has_process() || task.has_ended())
            && task.spec.container_spec.iter().any(|container| container.image == image)
            && inspect(&client.on_node(&task.node_id), image).is_some()
    };
    // The program may need the internet to start. A loaded image has no registry that shows this.
    let is_offline = || {
        let lookup =
            client.get_text(&format!("/distribution/{}/json", encode(strip_digest(image))));
        matches!(lookup, Err(CliError::Daemon { status: 500.., .. }))
    };
    Ok(outage(client, change, &Snapshot::fetch(client, project)?).is_none()
        && (has_loaded_tag([client].into_iter(), image) || !is_offline())
        && all.iter().any(has_tried))
}

/// Prints the last lines that the service's new image has logged. `compose logs` omits them after a
/// rollback.
pub(super) fn print_log(ctx: &Context, change: &Change) -> Result<(), CliError> {
    let filters = Filters::default().with("service", change.name());
    let all: Vec<Task> = ctx.client.get(&filters.append_to("/tasks")?)?;
    let containers = all.iter().filter_map(|task| Some((task, task.spec.container_spec.as_ref()?)));
    let updated = containers.filter(|(_, container)| container.image == image_of(&change.new));
    let last =
        updated.max_by_key(|(task, _)| (task.status.state == TaskState::Failed, &task.created_at));
    let Some((task, container)) = last else { return Ok(()) };
    let path = format!("/tasks/{}/logs?stdout=1&stderr=1&tail={LOG_LINES}", task.id);
    let log =
        ctx.client.follow(&path, NODE_TIMEOUT_SECS, Duration::from_secs(NODE_TIMEOUT_SECS))?;
    let (mut log, ctx) = (BufReader::new(log), &mut ctx.redirected(Destination::Stderr));
    let quote = |line: &[u8]| {
        format!("  | {}\n", escape::single_line(String::from_utf8_lossy(line).trim_end()))
    };
    if container.tty {
        return log
            .split(b'\n')
            .map_while(Result::ok)
            .try_for_each(|line| ctx.print(&quote(&line)));
    }
    copy_frames(&mut log, ctx, true, |line| quote(line).into_bytes())
}
