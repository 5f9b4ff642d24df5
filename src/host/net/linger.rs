//! Keeps the network of a task that has exited until its closed sockets have delivered their data.
//!
//! A program may exit as soon as the kernel has accepted its last write. Without the proxy's buffers
//! in between, removing the interface would truncate that data for a slow reader.

use std::fs::File;
use std::io::{BufRead as _, BufReader};
use std::net::IpAddr;
use std::thread;
use std::time::{Duration, Instant};

use skep_base::id::TaskId;
use skep_model::network::Subnet;

use super::listeners::parse_address;
use super::{Net, NetError, Result, netns, on_helper_thread};
use crate::netlink::Socket;

/// The network is removed anyway after this long without progress, and after this long in total.
const STALL_MAX: Duration = Duration::from_secs(10);
const LINGER_MAX: Duration = Duration::from_secs(60);

const POLL_INTERVAL: Duration = Duration::from_millis(100);

impl Net {
    /// Waits for the data that the task has sent to the cluster's networks.
    pub(super) fn linger(&self, task: TaskId, socket: &mut Socket) -> Result<()> {
        on_helper_thread(task, || {
            let entered = netns::enter(&self.netns_path(task));
            if entered.map_err(|source| NetError::Netns { task, source })?.is_none()
                || unsent_bytes(&|_| true) == 0
            {
                return Ok(());
            }
            let routes = socket.routes().map_err(NetError::Host)?;
            let subnets: Vec<Subnet> =
                routes.iter().filter_map(|it| Some(self.guarded_network(it)?.0)).collect();
            let is_task = |peer| matches!(peer, IpAddr::V4(peer) if subnets.iter().any(|it| it.contains(peer)));
            let started = Instant::now();
            let (mut unsent, mut progressed) = (unsent_bytes(&is_task), started);
            while unsent > 0 && progressed.elapsed() < STALL_MAX && started.elapsed() < LINGER_MAX {
                thread::sleep(POLL_INTERVAL);
                let previous = std::mem::replace(&mut unsent, unsent_bytes(&is_task));
                progressed = if unsent < previous { Instant::now() } else { progressed };
            }
            if unsent > 0 {
                log::warn!("task {task} has exited, and its peers did not read {unsent} bytes");
            }
            Ok(())
        })
    }
}

/// The unacknowledged bytes of the closed TCP sockets in this thread's namespace.
fn unsent_bytes(is_counted: &dyn Fn(IpAddr) -> bool) -> u64 {
    let of_line = |line: String| {
        let fields: Vec<_> = line.split_whitespace().collect();
        let first = |index: usize| fields.get(index)?.split(':').next();
        // A closed socket has no inode. Its FIN counts as a byte, and a delayed ACK may follow it.
        let is_closed = first(9)? == "0" && is_counted(parse_address(first(2)?)?);
        u64::from_str_radix(first(4)?, 16).ok().filter(|bytes| is_closed && *bytes > 1)
    };
    let files = ["tcp", "tcp6"].map(|name| File::open(format!("/proc/thread-self/net/{name}")));
    let lines = |file| BufReader::new(file).lines().map_while(std::result::Result::ok);
    files.into_iter().flatten().flat_map(lines).filter_map(of_line).sum()
}
