//! Errors of task networking. Each variant names the failed operation, and the cause is its source.

use std::io;
use std::net::Ipv4Addr;
use std::path::PathBuf;

use skep_base::id::TaskId;

use super::netns::NetnsError;
use super::nft::NftError;
use super::program::ProgramError;
use super::sysctl::SysctlError;
use crate::netlink::NetlinkError;

/// A task networking error.
#[derive(Debug, thiserror::Error)]
pub enum NetError {
    /// A netlink request for a task failed.
    #[error("cannot set up the network of task {task}")]
    Task { task: TaskId, source: NetlinkError },
    /// A netlink request for the host's interfaces or routes failed.
    #[error("cannot examine or change the host's network")]
    Host(#[source] NetlinkError),
    #[error("cannot handle the namespace of task {task}")]
    Netns { task: TaskId, source: NetnsError },
    #[error("cannot change the packet rules")]
    Nft(#[source] NftError),
    #[error("cannot change the host's firewall")]
    Firewall(#[source] ProgramError),
    #[error("cannot apply the kernel's network settings")]
    Sysctl(#[source] SysctlError),
    /// A directory or file under the exec root.
    #[error("cannot {operation} {path}", path = .path.display())]
    File { operation: &'static str, path: PathBuf, source: io::Error },
    /// The kernel lacks veth support.
    #[error("the kernel has no veth support (run: modprobe veth, or build it with CONFIG_VETH)")]
    NoVeth,
    /// Another interface already has a route to the address.
    #[error(
        "the address {address} of task {task} is in use on another interface of this host (see: ip \
         route get {address})"
    )]
    AddressTaken { task: TaskId, address: Ipv4Addr },
    /// Another task's interface has the same name.
    #[error("the interface {link} of task {task} belongs to {owner:?}")]
    LinkTaken {
        task: TaskId,
        link: String,
        /// The existing interface's alias.
        owner: String,
    },
    /// The caller gave no address, too many, or one outside its subnet.
    #[error("task {task} has {detail}")]
    BadTask { task: TaskId, detail: String },
    /// The thread that monitors the packet rules cannot start or wait.
    #[error("cannot monitor the packet rules")]
    Watch(#[source] io::Error),
    /// Cannot spawn the namespace helper thread.
    #[error("cannot start a thread for the namespace of task {task}")]
    Thread { task: TaskId, source: io::Error },
}
