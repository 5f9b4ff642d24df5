//! The connection thread's main loop: spawns its background tasks and executes the event loop's
//! commands.

use std::rc::{Rc, Weak};
use std::sync::Arc;

use async_channel::Receiver;
use smol::LocalExecutor;

use super::{Order, Shared, ask, changes, exec, images, logs, own_session, peer, serve, volumes};
use crate::daemon::executor::execs;
use crate::host::peers::Listener;

/// Spawns tasks on the thread's executor while it exists.
#[derive(Clone, Debug)]
pub(super) struct Tasks(Weak<LocalExecutor<'static>>);

impl Tasks {
    pub(super) fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        if let Some(executor) = self.0.upgrade() {
            executor.spawn(task).detach();
        }
    }
}

/// Runs the thread until the event loop closes the command queue.
pub(super) fn run(
    shared: &Arc<Shared>,
    listener: Listener,
    orders: &Receiver<Order>,
    changes: Receiver<()>,
) {
    let executor = Rc::new(LocalExecutor::new());
    let tasks = Tasks(Rc::downgrade(&executor));
    tasks.spawn(serve::accept(Arc::clone(shared), listener, tasks.clone()));
    tasks.spawn(own_session::keep(Arc::clone(shared), changes));
    tasks.spawn(ask::renew_in_time(Arc::clone(shared)));
    tasks.spawn(changes::watch(Arc::clone(shared)));
    tasks.spawn(changes::watch_volumes(Arc::clone(shared)));
    smol::future::block_on(executor.run(obey(shared, orders, &tasks)));
}

async fn obey(shared: &Arc<Shared>, orders: &Receiver<Order>, tasks: &Tasks) {
    while let Ok(order) = orders.recv().await {
        let shared = Arc::clone(shared);
        match order {
            Order::Raft { node, drain } => tasks.spawn(peer::keep(shared, node, drain)),
            Order::GivenUp { node, bytes } => {
                tasks.spawn(peer::tell_given_up(shared, node, bytes));
            }
            Order::Forward { request, leader, bytes } => {
                tasks.spawn(ask::forward(shared, request, leader, bytes));
            }
            Order::Probe { node, address } => tasks.spawn(ask::probe(shared, node, address)),
            Order::Logs { node, address, asked, said } => {
                tasks.spawn(logs::ask(shared, node, address, asked, said));
            }
            Order::Exec { node, work, .. } if node == shared.node => {
                tasks.spawn(execs::run(Arc::clone(&shared.runtime), *work));
            }
            Order::Exec { node, address, work } => {
                tasks.spawn(exec::ask(shared, node, address, *work));
            }
            Order::CheckImages { node, address, tasks: ids, reply } => {
                tasks.spawn(images::request(shared, node, address, ids, reply));
            }
            Order::Knock { addresses } => tasks.spawn(ask::knock(addresses)),
            Order::Find { names } => tasks.spawn(ask::find(shared, names)),
            Order::Renew => tasks.spawn(ask::renew(shared)),
            Order::Volumes(query) => tasks.spawn(volumes::query(shared, query)),
            Order::Keep => tasks.spawn(ask::keep(shared)),
        }
    }
}
