//! The metrics of this node's proxy.

use skep_model::protocol::control::{DataplaneStats, PeerStats, RouteStats};

use super::text::Exposition;

/// A metric's name, its help text and how to read its value.
type Metric<T> = (&'static str, &'static str, fn(&T) -> u64);

const PORT_METRICS: [Metric<RouteStats>; 6] = [
    ("proxy_port_clients", "Clients of a published port.", |it| it.active),
    ("proxy_port_clients_total", "Total clients of a published port.", |it| it.total),
    ("proxy_port_received_bytes_total", "Bytes from its clients.", |it| it.bytes_in),
    ("proxy_port_sent_bytes_total", "Bytes to its clients.", |it| it.bytes_out),
    ("proxy_port_dial_failures_total", "Failed connection attempts to tasks.", |it| {
        it.dial_failures
    }),
    ("proxy_port_unserved_total", "Clients that no task accepted.", |it| it.unserved),
];

const NODE_METRICS: [Metric<PeerStats>; 4] = [
    ("proxy_node_streams", "Streams to tasks of another node.", |it| it.streams),
    (
        "proxy_node_streams_accepted_total",
        "Streams accepted by another node's tasks. Only these are lost if the node fails.",
        |it| it.accepted,
    ),
    ("proxy_node_links", "Connections to another node's proxy.", |it| it.outgoing),
    ("proxy_node_links_served", "Connections from another node's proxy.", |it| it.incoming),
];

pub(super) fn write(out: &mut Exposition, stats: &DataplaneStats) {
    let totals = &stats.totals;
    out.single("proxy_connections", "Open TCP connections.", totals.flows);
    out.single("proxy_udp_clients", "Tracked UDP sessions.", totals.sessions);
    let help = "Times that new clients had to wait because of a limit.";
    out.single("proxy_pauses_total", help, totals.pauses);
    for (name, help, value) in PORT_METRICS {
        let mut family = out.family(name, help);
        for route in &stats.routes {
            family.sample(&[("port", &route.key.to_string())], value(route));
        }
    }
    for (name, help, value) in NODE_METRICS {
        let mut family = out.family(name, help);
        for peer in &stats.peers {
            family.sample(&[("node", &peer.node.to_string())], value(peer));
        }
    }
}

#[cfg(test)]
mod tests {
    use skep_base::id::NodeId;

    use super::*;

    #[test]
    fn metric_has_help_type_and_one_line_per_sample() {
        let node = NodeId::new(1);
        let peer = PeerStats { node, accepted: 7, streams: 2, outgoing: 3, incoming: 0 };
        let mut out = Exposition::default();
        write(&mut out, &DataplaneStats { peers: vec![peer], ..DataplaneStats::default() });
        let text = out.into_text();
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
