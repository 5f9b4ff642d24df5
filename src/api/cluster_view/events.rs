//! Merges the container events of the other nodes into one subscriber's stream.
//!
//! The subscriber follows `/events` on each node that is not down. The manager also derives `start`
//! and `die` from its store, which covers the past and any time without a connection. Whichever
//! source is first delivers these two events.
//!
//! The running containers of a node get `die` when it goes down. They get `start` when its stream
//! reconnects, so that the client inspects them again. All times are from the manager's clock.

use std::collections::BTreeMap;
use std::collections::VecDeque;
use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use async_channel::{Receiver, Sender};
use async_io::Timer;
use jiff::Timestamp;
use skep_base::id::NodeId;
use skep_daemon::engine::Engine;
use skep_daemon::event_log::{EVENTS_MAX, Record};
use skep_daemon::handle::SwarmState;
use skep_logic::view::View;
use skep_model::engine::event::EventMessage;
use skep_model::event::{Event, Kind, Scope};
use skep_model::task::Task;
use smol::LocalExecutor;

use super::live_nodes;
use crate::Api;

/// The sources wait while this many inputs are queued.
const QUEUE_MAX: usize = 32;

/// The delay before a reconnection doubles from the first of these to the second.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(250);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(10);

/// How often a subscriber looks for the nodes while its manager has never had a quorum. The first
/// election after a start produces no event.
const QUORUM_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Receives events.
pub(crate) type Sink<'a> = &'a mut dyn FnMut(&Arc<Record>) -> io::Result<()>;

/// Passes this node's events to the sink until they end, or until the predicate returns true.
type Source<'a> = &'a (dyn Fn(&dyn Fn() -> bool, Sink<'_>) -> io::Result<()> + Sync);

enum Input {
    Event(Arc<Record>),
    Reconnected(NodeId),
    NodesKnown,
}

/// Passes the events of `local` and of the other nodes to `sink`, until `local` returns.
pub(crate) fn merge(api: &Api, local: Source<'_>, sink: Sink<'_>) -> io::Result<()> {
    let (sender, inputs) = async_channel::bounded(QUEUE_MAX);
    let read_local = || {
        let result = local(&|| sender.is_closed(), &mut |record| {
            let sent = sender.send_blocking(Input::Event(Arc::clone(record)));
            sent.map_err(|_closed| io::ErrorKind::BrokenPipe.into())
        });
        sender.close();
        result
    };
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().name("api-events".to_owned());
        let reader = thread.spawn_scoped(scope, read_local)?;
        let result = run(api, &sender, &inputs, Output { sink, delivered: VecDeque::new() });
        sender.close();
        api.engine.events().wake();
        result.and(reader.join().unwrap_or_else(|_| Err(io::ErrorKind::Other.into())))
    })
}

fn run(
    api: &Api,
    sender: &Sender<Input>,
    inputs: &Receiver<Input>,
    mut output: Output<'_>,
) -> io::Result<()> {
    let (engine, executor) = (api.engine.as_ref(), LocalExecutor::new());
    let refresh = || api.cluster_view.refresh(engine).unwrap_or_default();
    let spawn = |node, has_gap| executor.spawn(follow(engine, node, has_gap, sender));
    let mut followers = BTreeMap::new();
    let initial = api.cluster_view.refresh(engine);
    let _waiting = initial.is_none().then(|| executor.spawn(wait_for_nodes(engine, sender)));
    for node in live_nodes(&initial.unwrap_or_default()) {
        followers.insert(node, spawn(node, false));
    }
    while let Ok(input) = smol::future::block_on(executor.run(inputs.recv())) {
        match input {
            Input::Event(record) => {
                output.send(&record)?;
                if record.event.kind != Kind::Node {
                    continue;
                }
            }
            Input::Reconnected(node) => {
                for task in running_tasks(&refresh(), node).filter(|task| task.should_run()) {
                    output.repeat_start(task)?;
                }
                continue;
            }
            Input::NodesKnown => {}
        }
        let view = refresh();
        let live = live_nodes(&view);
        for node in followers.keys().filter(|node| !live.contains(node)) {
            for task in running_tasks(&view, *node) {
                output.send(&record_now(Event::container(Scope::Remote, "die", task)))?;
            }
        }
        followers.retain(|node, _| live.contains(node));
        for node in live {
            followers.entry(node).or_insert_with(|| spawn(node, true));
        }
    }
    Ok(())
}

/// Reports when this node has a quorum. Returns at once on a worker.
async fn wait_for_nodes(engine: &dyn Engine, sender: &Sender<Input>) {
    while matches!(engine.swarm(), SwarmState::Locked | SwarmState::Active { manager: true, .. }) {
        Timer::after(QUORUM_POLL_INTERVAL).await;
        if matches!(engine.view_if_quorum(), Ok(Some(_))) {
            return drop(sender.send(Input::NodesKnown).await);
        }
    }
}

fn running_tasks(view: &View, node: NodeId) -> impl Iterator<Item = &Arc<Task>> {
    view.tasks.iter().filter(move |task| task.node == Some(node) && task.has_running_container())
}

fn record_now(event: Event) -> Arc<Record> {
    Arc::new(Record { time: Timestamp::now(), event })
}

/// Removes duplicates, and presents the containers of other nodes as local ones.
struct Output<'a> {
    sink: Sink<'a>,
    /// The task ID and action of the last [`EVENTS_MAX`] `start` and `die` events.
    delivered: VecDeque<(String, String)>,
}

impl Output<'_> {
    fn send(&mut self, record: &Arc<Record>) -> io::Result<()> {
        let Record { time, event } = record.as_ref();
        if event.scope != Scope::Remote {
            return (self.sink)(record);
        }
        if matches!(event.action.as_str(), "start" | "die") {
            let key =
                (event.attribute("com.docker.swarm.task.id").to_owned(), event.action.clone());
            if self.delivered.contains(&key) {
                return Ok(());
            }
            self.delivered.truncate(EVENTS_MAX - 1);
            self.delivered.push_front(key);
        }
        let event = Event { scope: Scope::Local, ..event.clone() };
        (self.sink)(&Arc::new(Record { time: *time, event }))
    }

    fn repeat_start(&mut self, task: &Task) -> io::Result<()> {
        let event = Event::container(Scope::Remote, "start", task);
        self.delivered.retain(|(id, _)| *id != task.id.to_string());
        self.send(&record_now(event))
    }
}

/// Follows a node's container events until the future is dropped. `has_gap` says that the
/// subscriber may already have missed some.
async fn follow(engine: &dyn Engine, node: NodeId, mut has_gap: bool, sender: &Sender<Input>) {
    let send = async |input| sender.send(input).await.map_err(|_closed| io::ErrorKind::BrokenPipe);
    let mut delay = RETRY_DELAY_MIN;
    while !sender.is_closed() {
        let stream = async {
            let mut events = engine.peers().events(node).await?;
            delay = RETRY_DELAY_MIN;
            if has_gap {
                send(Input::Reconnected(node)).await?;
            }
            loop {
                let EventMessage { kind, action, actor, .. } = events.next().await?;
                if kind == Kind::Container.as_str() {
                    let mut event = Event::new(Kind::Container, Scope::Remote, &action, &actor.id);
                    event.attributes = actor.attributes;
                    send(Input::Event(record_now(event))).await?;
                }
            }
        };
        let Err(error): io::Result<Infallible> = stream.await;
        log::debug!("the event stream of node {node} ended: {error}");
        Timer::after(delay).await;
        (has_gap, delay) = (true, (delay * 2).min(RETRY_DELAY_MAX));
    }
}
