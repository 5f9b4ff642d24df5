//! Connects two running proxies as the daemons of two nodes would. Creates a cluster CA, a
//! certificate for each proxy, and a port on the first whose only task is on the second.
//!
//! Usage: `mesh ROOT_A ADDRESS_A ROOT_B ADDRESS_B PORT TASK`; the roots hold the proxies' control
//! sockets. `mesh --peers ROOT` prints a proxy's peer counters.

use std::error::Error;
use std::io::Write as _;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use skep_base::id::{ClusterId, NodeId, TaskId};
use skep_base::time::Wall;
use skep_host::dataplane::{Dataplane, DataplaneConfig, SOCKET_NAME};
use skep_host::pki::{Authority, NodeKey, SigningRequest};
use skep_model::node::Role;
use skep_model::protocol::control::{Identity, Message};
use skep_model::protocol::route::{Backend, ListenKey, Listener, OverlayRoute, RouteTable, Source};
use skep_model::protocol::tunnel;
use skep_model::security::validity::{CERTIFICATE_LIFETIME, Validity};
use skep_model::service::{Protocol, PublishMode};
use skep_os::clock;
use skep_os::seqpacket::{Channel, Deadline};

fn main() -> Result<(), Box<dyn Error>> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    match args.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["--peers", root] => {
            // Send only the query, so that the proxy keeps its routes.
            let deadline = Deadline::after(Duration::from_secs(5));
            let channel = Channel::connect(&PathBuf::from(root).join(SOCKET_NAME))?;
            channel.send(&Message::PeersQuery, deadline)?;
            let response = channel.recv(deadline)?.message;
            Ok(writeln!(std::io::stdout(), "{response:?}")?)
        }
        [root_a, address_a, root_b, address_b, port, task] => {
            let nodes = [(root_a, address_a.parse()?), (root_b, address_b.parse()?)];
            connect_proxies(nodes, port.parse()?, task.parse()?)
        }
        _ => Err("mesh ROOT_A ADDRESS_A ROOT_B ADDRESS_B PORT TASK | mesh --peers ROOT".into()),
    }
}

fn proxy(root: &str) -> Result<Dataplane, Box<dyn Error>> {
    let config = DataplaneConfig {
        tunnel_ip: None,
        exec_root: PathBuf::from(root),
        data_root: None,
        binary: PathBuf::new(),
        build: env!("CARGO_PKG_VERSION").to_owned(),
        cgroup_procs: Vec::new(),
        timeout: Duration::from_secs(5),
    };
    Dataplane::connect(config)?.ok_or_else(|| format!("no proxy serves {root}").into())
}

fn connect_proxies(
    nodes: [(&str, IpAddr); 2],
    port: u16,
    task: SocketAddr,
) -> Result<(), Box<dyn Error>> {
    let authority = Authority::generate(ClusterId::new(1), Wall(5_000_000))?;
    let ids = [NodeId::new(1), NodeId::new(2)];
    for (index, (root, _)) in nodes.iter().enumerate() {
        let key = NodeKey::generate()?;
        let request = SigningRequest::parse(&key.create_csr()?)?;
        let validity = Validity::from_base(clock::wall(), CERTIFICATE_LIFETIME);
        let mut table = RouteTable::new();
        table.insert(Listener {
            key: ListenKey::any(port, Protocol::Tcp),
            mode: PublishMode::Ingress,
            source: Source::Gateway,
            backends: vec![Backend {
                task: TaskId::new(1),
                addr: task,
                node: (index == 0).then_some(ids[1]),
            }],
        })?;
        let address = SocketAddr::new(nodes[1 - index].1, tunnel::PORT);
        table.insert_overlay(OverlayRoute::Peer { node: ids[1 - index], address })?;
        let mut proxy = proxy(root)?;
        proxy.set_identity(Some(Identity {
            certificate: authority.issue(&request, ids[index], Role::Worker, validity)?,
            key: key.pkcs8().to_vec(),
            roots: vec![authority.root().der().to_vec()],
            removed: Vec::new(),
        }));
        if let Some(error) = proxy.set_routes(&table)?.errors.first() {
            return Err(error.to_string().into());
        }
    }
    Ok(())
}
