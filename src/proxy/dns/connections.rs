//! The TCP connections of tasks to the resolver. Each message is preceded by its length.

use std::net::Ipv4Addr;
use std::os::fd::{AsRawFd, OwnedFd};

use nix::errno::Errno;
use nix::sys::socket::{MsgFlags, recv, send};

use super::{Client, Dns};
use crate::context::Context;
use crate::poller::{READ_WRITE, Tag};
use crate::slab::{Key, QueueNode, Queued};

/// Maximum connections in total and per task. Further ones are closed at once.
pub(super) const CONNECTIONS_MAX: usize = 64;
pub(super) const CONNECTIONS_PER_TASK_MAX: usize = 16;

const IDLE_TIMEOUT_US: u64 = 10_000_000;

/// Unsent response bytes above which a connection is closed.
const OUTPUT_BYTES_MAX: usize = 256 * 1024;

/// Reads from one connection before yielding to other events.
pub(super) const READS_MAX: usize = 16;

/// Size of the length prefix.
pub(super) const LENGTH_BYTES: usize = 2;

#[derive(Debug)]
pub(super) struct Connection {
    pub(super) socket: OwnedFd,
    task: Ipv4Addr,
    /// An incomplete query.
    input: Vec<u8>,
    /// Unsent responses.
    output: Vec<u8>,
    queue_node: QueueNode,
}

impl Queued for Connection {
    fn queue_node(&mut self) -> &mut QueueNode {
        &mut self.queue_node
    }
}

impl Dns {
    /// Adds a connection from the address `task`.
    pub(crate) fn accept(&mut self, cx: &Context, socket: OwnedFd, task: Ipv4Addr) {
        let local_tasks = cx.routes.local_tasks();
        let of_task =
            self.connections.iter().filter(|(_, other)| local_tasks.is_same_task(other.task, task));
        if self.connections.len() >= CONNECTIONS_MAX || of_task.count() >= CONNECTIONS_PER_TASK_MAX
        {
            return;
        }
        let (input, output, queue_node) = (Vec::new(), Vec::new(), QueueNode::new());
        let key = self.connections.insert(Connection { socket, task, input, output, queue_node });
        self.idle_timers.push(&mut self.connections, key, cx.now + IDLE_TIMEOUT_US);
        if let Some(connection) = self.connections.get(key)
            && cx.poller.add(&connection.socket, READ_WRITE, Tag::DnsConnection(key)).is_err()
        {
            self.close_connection(key);
        }
    }

    /// Handles a readable or writable connection.
    pub(crate) fn on_connection_event(&mut self, cx: &mut Context, key: Key) {
        self.flush(key);
        let mut buffer = [0; 4_096];
        for _ in 0..READS_MAX {
            let Some(connection) = self.connections.get_mut(key) else { return };
            match recv(connection.socket.as_raw_fd(), &mut buffer, MsgFlags::empty()) {
                Ok(count @ 1..) => connection.input.extend(&buffer[..count]),
                Err(Errno::EINTR) => continue,
                Err(Errno::EAGAIN) => return,
                Ok(_) | Err(_) => return self.close_connection(key),
            }
            let (task, queries) = (connection.task, take_messages(&mut connection.input));
            self.idle_timers.remove(&mut self.connections, key);
            self.idle_timers.push(&mut self.connections, key, cx.now + IDLE_TIMEOUT_US);
            for packet in queries {
                self.on_query(cx, Client::Tcp(key), task, &packet);
            }
        }
        // Yield to other events. Rearm, because an edge-triggered event fires only once.
        if let Some(connection) = self.connections.get(key)
            && cx.poller.modify(&connection.socket, READ_WRITE, Tag::DnsConnection(key)).is_err()
        {
            self.close_connection(key);
        }
    }

    pub(super) fn send_on_connection(&mut self, key: Key, response: &[u8]) {
        let Some(connection) = self.connections.get_mut(key) else { return };
        let Ok(length) = u16::try_from(response.len()) else { return };
        connection.output.extend(length.to_be_bytes());
        connection.output.extend(response);
        self.flush(key);
    }

    fn flush(&mut self, key: Key) {
        let Some(connection) = self.connections.get_mut(key) else { return };
        while !connection.output.is_empty() {
            match send(connection.socket.as_raw_fd(), &connection.output, MsgFlags::MSG_NOSIGNAL) {
                Ok(sent) => drop(connection.output.drain(..sent)),
                Err(Errno::EINTR) => {}
                Err(Errno::EAGAIN) if connection.output.len() <= OUTPUT_BYTES_MAX => return,
                Err(_) => return self.close_connection(key),
            }
        }
    }

    fn close_connection(&mut self, key: Key) {
        self.idle_timers.remove(&mut self.connections, key);
        self.connections.remove(key);
    }
}

/// Removes and returns the complete messages in `input`.
fn take_messages(input: &mut Vec<u8>) -> Vec<Vec<u8>> {
    let (mut messages, mut used) = (Vec::new(), 0);
    while let Some(message) = first_message(&input[used..]) {
        used += LENGTH_BYTES + message.len();
        messages.push(message.to_vec());
    }
    input.drain(..used);
    messages
}

/// The first message in a TCP byte stream, if it is complete.
pub(super) fn first_message(input: &[u8]) -> Option<&[u8]> {
    let (length, rest) = input.split_first_chunk::<LENGTH_BYTES>()?;
    rest.get(..usize::from(u16::from_be_bytes(*length)))
}
