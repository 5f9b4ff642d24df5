//! The RPC thread's executor, and the client with which other threads start tasks on it.

use std::rc::{Rc, Weak};
use std::sync::Arc;

use async_channel::{Receiver, Sender};
use skep_host::peers::Listener;
use skep_os::reactor;
use smol::LocalExecutor;

use super::{Shared, host_changes, images, join_names, renewal, server, session};

/// Capacity of the job queue, which exceeds the event loop's limit on pending commands. Overflow is
/// dropped; forwards and probes are retried.
const JOBS_MAX: usize = 2_048;

/// Spawns one task on the RPC thread.
pub(super) type Job = Box<dyn FnOnce(Arc<Shared>, &Tasks) + Send>;

/// Calls other nodes from any thread. Each module in `calls` adds the methods for its call. The
/// default client is that of a node without a swarm, and all its calls fail.
#[derive(Clone, Debug, Default)]
pub struct RpcClient(Option<Sender<Job>>);

impl RpcClient {
    pub(super) fn new() -> (Self, Receiver<Job>) {
        let (sender, jobs) = async_channel::bounded(JOBS_MAX);
        (Self(Some(sender)), jobs)
    }

    /// Runs a task on the RPC thread. If the queue is full or closed, drops it and returns false.
    pub(super) fn spawn<F: Future<Output = ()> + 'static>(
        &self,
        task: impl FnOnce(Arc<Shared>) -> F + Send + 'static,
    ) -> bool {
        let Some(jobs) = &self.0 else { return false };
        let sent = jobs.try_send(Box::new(|shared, tasks| tasks.spawn(task(shared))));
        sent.inspect_err(|err| log::warn!("cannot send to the RPC thread: {err}")).is_ok()
    }

    /// Makes the thread exit, even if the queue is full.
    pub(super) fn close(&self) {
        if let Some(jobs) = &self.0 {
            jobs.close();
        }
    }
}

/// Spawns tasks on the thread's executor while it exists.
#[derive(Clone, Debug)]
pub(super) struct Tasks(Weak<LocalExecutor<'static>>);

impl Tasks {
    pub(super) fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        if let Some(executor) = self.0.upgrade() {
            // Boxed, so that the executor's code is compiled once for all tasks.
            executor.spawn(smol::future::FutureExt::boxed_local(task)).detach();
        }
    }
}

/// Runs the thread until the job queue is closed.
pub(super) fn run(
    shared: &Arc<Shared>,
    listener: Listener,
    jobs: &Receiver<Job>,
    changes: Receiver<()>,
) {
    skep_os::log::never_block();
    let executor = Rc::new(LocalExecutor::new());
    let tasks = Tasks(Rc::downgrade(&executor));
    tasks.spawn(server::accept(Arc::clone(shared), listener, tasks.clone()));
    tasks.spawn(session::maintain(Arc::clone(shared), changes));
    tasks.spawn(renewal::renew_periodically(Arc::clone(shared)));
    tasks.spawn(host_changes::watch(Arc::clone(shared)));
    tasks.spawn(host_changes::watch_volumes(Arc::clone(shared)));
    tasks.spawn(host_changes::watch_hostname(Arc::clone(shared)));
    tasks.spawn(join_names::resolve_in_outages(Arc::clone(shared)));
    tasks.spawn(images::standby::maintain(Arc::clone(shared)));
    let start_jobs = async {
        while let Ok(job) = jobs.recv().await {
            job(Arc::clone(shared), &tasks);
        }
    };
    // `executor.run` would yield only after 200 tasks, so a transfer could delay heartbeats.
    let run_tasks = async {
        loop {
            executor.tick().await;
            smol::future::yield_now().await;
        }
    };
    reactor::block_on(smol::future::or(start_jobs, run_tasks));
}
