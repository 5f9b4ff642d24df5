//! Watches the `--device` paths of this node's tasks.
//!
//! A task whose device is replaced or gone stops, and is prepared again once the path names a device.
//! One thread sleeps until `/dev` changes, and exists only while a task has a device. The checks run
//! on the event loop, because they read only `/dev` and the exec root, which are in memory.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use async_io::Timer;
use skep_base::id::TaskId;
use skep_host::runtime::{DeviceSource, Runtime, is_device_missing};
use skep_logic::worker::io::{Input, Outcome};
use skep_os::device_events::DeviceEvents;
use smol::channel::{Sender, bounded};
use smol::future::{block_on, or};

use super::ExecutorEvent;
use crate::sink::Sink;

/// How long `/dev` must be quiet after a change. The nodes of one device appear one after another,
/// and udev then sets their owners and links.
const SETTLE_TIME: Duration = Duration::from_millis(500);

/// After this many changes in a row, the tasks are checked although `/dev` is not quiet.
const SETTLE_CHANGES_MAX: u32 = 64;

#[derive(Debug)]
enum Watch {
    /// The task runs with these devices.
    Running(Vec<DeviceSource>),
    /// The task waits for a device at this path.
    Waiting(String),
}

impl Watch {
    /// Returns the input for the worker if the watch has ended.
    fn check(&mut self, task: TaskId) -> Option<Input> {
        match self {
            Self::Running(sources) => {
                let path = sources.iter_mut().find_map(|it| it.is_lost().then_some(&it.path))?;
                log::warn!("device {path:?} was unplugged or replaced: stopping task {task}");
                Some(Input::DeviceLost { task })
            }
            Self::Waiting(path) => {
                (!is_device_missing(path)).then_some(Input::DeviceReturned { task })
            }
        }
    }
}

/// The tasks that run with a device or wait for one.
#[derive(Debug)]
pub(crate) struct DeviceWatches {
    tasks: BTreeMap<TaskId, Watch>,
    /// The thread exits when this is dropped.
    thread: Option<Sender<()>>,
    events: Sink<ExecutorEvent>,
}

impl DeviceWatches {
    pub(crate) const fn new(events: Sink<ExecutorEvent>) -> Self {
        Self { tasks: BTreeMap::new(), thread: None, events }
    }

    /// Starts or ends the task's watch according to the outcome of its latest action. Returns the
    /// outcome for the worker. Call [`Self::check`] next, for a change before the watch began.
    pub(crate) fn update(&mut self, task: TaskId, outcome: Outcome, runtime: &Runtime) -> Outcome {
        match &outcome {
            Outcome::Started { .. } => self.watch_running(task, runtime),
            Outcome::AwaitsDevice { path, err } => {
                if let Err(cause) = self.add(task, Watch::Waiting(path.clone())) {
                    let err = err.clone().suffixed(&format!("; cannot watch /dev: {cause}"));
                    return Outcome::Failed { err, temporary: true, starting: false };
                }
            }
            Outcome::Cleaned | Outcome::Removed => self.remove(task),
            _ => {}
        }
        outcome
    }

    /// Watches the devices of a running task, if it has any.
    pub(crate) fn watch_running(&mut self, task: TaskId, runtime: &Runtime) {
        match runtime.devices_of(task) {
            Ok(sources) if sources.is_empty() => {}
            Ok(sources) => {
                let added = self.add(task, Watch::Running(sources));
                log_err!(warn, added, "cannot watch the devices of task {task}");
            }
            Err(err) => log_chain!(warn, err, "cannot watch the devices of task {task}"),
        }
    }

    /// Returns the input that stops or wakes the task, if its devices have changed.
    pub(crate) fn check(&mut self, task: TaskId) -> Option<Input> {
        let input = self.tasks.get_mut(&task)?.check(task)?;
        self.remove(task);
        Some(input)
    }

    pub(crate) fn check_all(&mut self) -> Vec<Input> {
        let tasks = Vec::from_iter(self.tasks.keys().copied());
        tasks.into_iter().filter_map(|task| self.check(task)).collect()
    }

    fn add(&mut self, task: TaskId, watch: Watch) -> io::Result<()> {
        if self.thread.is_none() {
            self.thread = Some(spawn_thread(self.events.clone())?);
        }
        self.tasks.insert(task, watch);
        Ok(())
    }

    fn remove(&mut self, task: TaskId) {
        self.tasks.remove(&task);
        if self.tasks.is_empty() {
            self.thread = None;
        }
    }
}

fn spawn_thread(events: Sink<ExecutorEvent>) -> io::Result<Sender<()>> {
    let devices = DeviceEvents::open()?;
    let (stop, stopped) = bounded(1);
    let run = move || {
        let until_stopped = async { stopped.recv().await.or(Ok(())) };
        let result = block_on(or(until_stopped, report_changes(&devices, &events)));
        log_err!(warn, result, "tasks no longer follow their devices");
    };
    std::thread::Builder::new().name("device-watch".to_owned()).spawn(run)?;
    Ok(stop)
}

async fn report_changes(devices: &DeviceEvents, events: &Sink<ExecutorEvent>) -> io::Result<()> {
    loop {
        devices.changed().await?;
        for _ in 0..SETTLE_CHANGES_MAX {
            let quiet = async {
                Timer::after(SETTLE_TIME).await;
                Ok(true)
            };
            if or(async { devices.changed().await.map(|()| false) }, quiet).await? {
                break;
            }
        }
        if !events.send(ExecutorEvent::DevicesChanged).await {
            return Ok(());
        }
    }
}
