//! Probes the kernel for the features that task networking needs: veth pairs and the daemon's nft
//! table.
//!
//! The probes run in a temporary network namespace and are invisible to the rest of the host. They
//! may load the same kernel modules as the daemon would.

use std::fs::File;
use std::net::Ipv4Addr;
use std::os::fd::AsFd as _;
use std::path::Path;
use std::{io, thread};

use nix::errno::Errno;
use nix::sched::{CloneFlags, unshare};
use skep_base::id::TaskId;
use skep_model::network::{Connectivity, Subnet};
use skep_model::service::Protocol;

use super::nft::Nft;
use super::{
    MTU_MAX, Names, NetError, NetState, NftError, Result, TaskAddress, TaskNet, ports, render,
};
use crate::netlink::{Socket, VethPair};

/// The probe results.
#[derive(Debug)]
pub(crate) struct ProbeResults {
    /// Whether a veth pair can be created.
    pub veth: Result<()>,
    /// The packet rules.
    pub rules: std::result::Result<(), NftError>,
    /// The rules that serve a published port on every address of a task.
    pub redirection: std::result::Result<(), NftError>,
}

/// Runs the probes for a daemon with this data root. Requires root.
///
/// # Errors
/// The temporary namespace cannot be created.
pub(crate) fn probe_kernel(data_root: &Path) -> io::Result<ProbeResults> {
    let names = Names::new(data_root);
    let nft = Nft::find();
    let handle = thread::Builder::new().name("trial".to_owned()).spawn(move || {
        unshare(CloneFlags::CLONE_NEWNET)?;
        let netns = File::open("/proc/thread-self/ns/net")?;
        let redirection = nft.as_ref().map_or(Ok(()), |nft| redirection(nft, &names));
        Ok(ProbeResults {
            veth: probe_veth(&netns),
            rules: nft.and_then(|nft| rules(&nft, &names)),
            redirection,
        })
    })?;
    handle.join().unwrap_or_else(|_| Err(Errno::EIO.into()))
}

fn probe_veth(netns: &File) -> Result<()> {
    let pair = VethPair {
        name: "trial0",
        mac: [2, 0, 0, 0, 0, 1],
        peer_name: "trial1",
        peer_mac: [2, 0, 0, 0, 0, 2],
        peer_netns: netns.as_fd(),
        mtu: MTU_MAX,
    };
    match Socket::open().and_then(|mut socket| socket.create_veth(&pair)) {
        Err(error) if error.errno() == Some(Errno::EOPNOTSUPP) => Err(NetError::NoVeth),
        result => result.map_err(NetError::Host),
    }
}

fn rules(nft: &Nft, names: &Names) -> std::result::Result<(), NftError> {
    let subnet = Subnet { base: Ipv4Addr::new(10, 0, 0, 0), prefix: 24 };
    let source = (format!("{}0", names.link_prefix), Ipv4Addr::new(10, 0, 0, 2));
    let state =
        NetState { sources: [source].into(), networks: [(subnet, Connectivity::Full)].into() };
    nft.apply("create a table", &render(names, &state))
}

fn redirection(nft: &Nft, names: &Names) -> std::result::Result<(), NftError> {
    let addresses = [0, 1].map(|n| TaskAddress::example(n, Connectivity::Full));
    let task = TaskNet::new(TaskId::new(1), addresses.into());
    let table = ports::render(&task, &[(Protocol::Udp, 53)], names.gateway);
    nft.apply("redirect published ports", &table.expect("two addresses and a port need a table"))
}
