//! `GET /metrics`: this node's proxy statistics in the Prometheus text format.

use std::fmt::{self, Display, Write};

use crate::api::engine::Engine;
use crate::api::errors::ApiError;
use crate::api::respond::Reply;
use crate::daemon::exports::DataplaneStats;
use crate::model::protocol::control::{PeerStats, RouteStats};

/// Prometheus metric types.
const COUNTER: &str = "counter";
const GAUGE: &str = "gauge";

/// `GET /metrics`.
pub(super) fn get(engine: &dyn Engine) -> Result<Reply, ApiError> {
    let stats = engine.proxy_stats()?.unwrap_or_default();
    let mut text = String::new();
    // Writing to a `String` cannot fail.
    if write(&mut text, &stats).is_err() {
        text.clear();
    }
    Ok(Reply::Buffered {
        status: 200,
        content_type: "text/plain; version=0.0.4; charset=utf-8",
        headers: Vec::new(),
        body: text.into_bytes(),
    })
}

fn write(out: &mut String, stats: &DataplaneStats) -> fmt::Result {
    let totals = &stats.totals;
    for (name, kind, help, value) in [
        ("connections", GAUGE, "Open TCP connections.", totals.flows),
        ("udp_clients", GAUGE, "Tracked UDP sessions.", totals.sessions),
        (
            "pauses_total",
            COUNTER,
            "Times that new clients had to wait because of a limit.",
            totals.pauses,
        ),
    ] {
        write_family(out, name, kind, help, "", [("", value)])?;
    }
    let ports =
        |value: fn(&RouteStats) -> u64| stats.routes.iter().map(move |it| (it.key, value(it)));
    for (name, kind, help, values) in [
        ("port_clients", GAUGE, "Clients of a published port.", ports(|it| it.active)),
        ("port_clients_total", COUNTER, "Total clients of a published port.", ports(|it| it.total)),
        ("port_received_bytes_total", COUNTER, "Bytes from its clients.", ports(|it| it.bytes_in)),
        ("port_sent_bytes_total", COUNTER, "Bytes to its clients.", ports(|it| it.bytes_out)),
        (
            "port_dial_failures_total",
            COUNTER,
            "Failed connection attempts to tasks.",
            ports(|it| it.dial_failures),
        ),
        ("port_unserved_total", COUNTER, "Clients that no task accepted.", ports(|it| it.unserved)),
    ] {
        write_family(out, name, kind, help, "port", values)?;
    }
    let nodes =
        |value: fn(&PeerStats) -> u64| stats.peers.iter().map(move |it| (it.node, value(it)));
    for (name, kind, help, values) in [
        ("node_streams", GAUGE, "Streams to tasks of another node.", nodes(|it| it.streams)),
        (
            "node_streams_accepted_total",
            COUNTER,
            "Streams accepted by another node's tasks. Only these are lost if the node fails.",
            nodes(|it| it.accepted),
        ),
        ("node_links", GAUGE, "Connections to another node's proxy.", nodes(|it| it.outgoing)),
        (
            "node_links_served",
            GAUGE,
            "Connections from another node's proxy.",
            nodes(|it| it.incoming),
        ),
    ] {
        write_family(out, name, kind, help, "node", values)?;
    }
    Ok(())
}

/// Writes one metric family. `label` names the label that distinguishes its samples.
fn write_family<L: Display>(
    out: &mut String,
    name: &str,
    kind: &str,
    help: &str,
    label: &str,
    values: impl IntoIterator<Item = (L, u64)>,
) -> fmt::Result {
    writeln!(out, "# HELP skep_proxy_{name} {help}\n# TYPE skep_proxy_{name} {kind}")?;
    for (label_value, value) in values {
        if label.is_empty() {
            writeln!(out, "skep_proxy_{name} {value}")?;
        } else {
            writeln!(out, "skep_proxy_{name}{{{label}=\"{label_value}\"}} {value}")?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::id::NodeId;

    #[test]
    fn metric_has_help_type_and_one_line_per_sample() {
        let node = NodeId::new(1);
        let peer = PeerStats { node, accepted: 7, streams: 2, outgoing: 3, incoming: 0 };
        let mut text = String::new();
        write(&mut text, &DataplaneStats { peers: vec![peer], ..DataplaneStats::default() })
            .unwrap();
        assert!(
            text.contains("# TYPE skep_proxy_connections gauge\nskep_proxy_connections 0\n"),
            "{text}"
        );
        let accepted = format!(
            "# TYPE skep_proxy_node_streams_accepted_total counter\n\
             skep_proxy_node_streams_accepted_total{{node=\"{node}\"}} 7\n"
        );
        assert!(text.contains(&accepted), "{text}");
    }
}
