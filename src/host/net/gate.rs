//! The gate of a task whose project is closed: an nft table in the task's own namespace.
//!
//! The task exchanges packets only with its peers and with name servers. That includes the flows
//! that it has opened itself, because a tunnel or a queue brings its clients in on those. Only a task
//! that runs once may still connect to other hosts.
//!
//! The gate also drops the task's responses to other clients, so that no write is acknowledged which a
//! restore may remove. Such packets are not rejected, so a connection continues once the gate is open.
//!
//! The proxy keeps the source address of a task, so one rule covers local and remote peers.

use std::net::Ipv4Addr;

use skep_base::id::TaskId;
use skep_model::rollout::Gate;

use super::{Net, NetError, Result};

const TABLE: &str = "inet skep_gate";

impl Net {
    /// Replaces or removes the task's gate in one transaction.
    pub fn set_gate(&self, task: TaskId, gate: &Gate) -> Result<()> {
        let mut script = format!("add table {TABLE}\ndelete table {TABLE}\n");
        if let Gate::Closed { peers, may_connect, .. } = gate {
            script += &render(peers, *may_connect);
        }
        self.in_namespace(task, &|| self.nft.apply("set the gate", &script).map_err(NetError::Nft))
    }
}

/// A new connection to another host fails at once, so that an optional one does not delay the start.
fn render(peers: &[Ipv4Addr], may_connect: bool) -> String {
    let peers = peers.iter().chain([&Ipv4Addr::LOCALHOST]).map(Ipv4Addr::to_string);
    let peers = Vec::from_iter(peers).join(", ");
    let own_flows =
        if may_connect { "" } else { "meta l4proto { tcp, udp } ct original proto-dst 53" };
    format!(
        "table {TABLE} {{
    set peers {{ type ipv4_addr; elements = {{ {peers} }}; }}
    chain input {{
        type filter hook input priority filter; policy drop;
        iif lo accept
        ip saddr @peers accept
        {own_flows} ct direction reply accept
    }}
    chain output {{
        type filter hook output priority filter; policy drop;
        oif lo accept
        ip daddr @peers accept
        {own_flows} ct direction original accept
        tcp flags & (syn | ack) == syn reject with tcp reset
    }}
}}
"
    )
}
