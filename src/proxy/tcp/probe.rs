//! A connection to a task that sends no data, and only shows whether the task accepts.
//!
//! Its owner polls the result, so a probe needs no events.

use std::os::fd::{AsFd, OwnedFd};

use skep_model::protocol::tunnel::Open;

use crate::context::Context;
use crate::net::socket;
use crate::routing::Picked;
use crate::slab::Key;
use crate::tunnel::Tunnels;

#[derive(Debug)]
pub(super) enum Probe {
    Local(OwnedFd),
    Remote(Key),
}

impl Probe {
    /// Connects to `task`. `request` builds the request for a task on another node.
    pub(super) fn start(
        cx: &Context,
        tunnels: &mut Tunnels,
        task: &Picked,
        request: impl FnOnce() -> Option<Open>,
    ) -> Option<Self> {
        match task.node {
            None => socket::dial(task.addr, None).ok().map(Self::Local),
            Some(node) => {
                tunnels.open_stream(cx, None, node, request()?, || None).map(Self::Remote)
            }
        }
    }

    /// Whether the task has accepted; `None` until it has responded.
    pub(super) fn result(&self, tunnels: &Tunnels) -> Option<bool> {
        match self {
            Self::Local(socket) => socket::dial_result(socket.as_fd()),
            Self::Remote(stream) => tunnels.open_result(*stream),
        }
    }

    pub(super) fn close(&self, cx: &Context, tunnels: &mut Tunnels) {
        if let Self::Remote(stream) = self {
            tunnels.close_stream(cx, *stream);
        }
    }
}
