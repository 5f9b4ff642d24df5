//! Reads the interface counters of a container's network namespace.

use std::collections::BTreeMap;
use std::fs;

use skep_model::engine::stats::NetworkStats;

use super::kernel_file::{number, read};

/// The counters of the interfaces that `pid` sees. Empty if it uses the host's network, whose
/// traffic cannot be attributed to one container.
pub(super) fn interfaces(pid: u32) -> BTreeMap<String, NetworkStats> {
    let host = fs::read_link("/proc/self/ns/net").ok();
    if fs::read_link(format!("/proc/{pid}/ns/net")).ok() == host {
        return BTreeMap::new();
    }
    parse(&read(format!("/proc/{pid}/net/dev")))
}

/// Parses `/proc/net/dev`. Keeps only the veth ends: loopback traffic never leaves the container,
/// and the traffic of a tunnel inside it would count twice.
fn parse(text: &str) -> BTreeMap<String, NetworkStats> {
    let interface = |line: &str| {
        let (name, counters) = line.trim_start().split_once(':')?;
        if !name.starts_with("eth") {
            return None;
        }
        let counters: Vec<u64> = counters.split_ascii_whitespace().map(number).collect();
        let &[rx_bytes, rx_packets, rx_errors, rx_dropped] = counters.first_chunk()?;
        let &[tx_bytes, tx_packets, tx_errors, tx_dropped] = counters.get(8..)?.first_chunk()?;
        let stats = NetworkStats {
            rx_bytes,
            rx_packets,
            rx_errors,
            rx_dropped,
            tx_bytes,
            tx_packets,
            tx_errors,
            tx_dropped,
        };
        Some((name.to_owned(), stats))
    };
    text.lines().filter_map(interface).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_complete_ethernet_lines_are_parsed() {
        let text = "Inter-|   Receive  |  Transmit\n face |bytes packets|bytes packets\n\
            \x20   lo: 9 9 0 0 0 0 0 0 9 9 0 0 0 0 0 0\n\
            \x20 sit0: 0 0 0 0 0 0 0 0 0 0 0 0 0 0 0 0\n\
            \x20 eth0:12345678901 2 3 4 0 0 0 0   5 6 7 8 0 0 0 0\n\
            \x20 eth1: 1 2 3 4 5\n";
        let expected = json!({"eth0": {
            "rx_bytes": 12_345_678_901_u64, "rx_packets": 2, "rx_errors": 3, "rx_dropped": 4,
            "tx_bytes": 5, "tx_packets": 6, "tx_errors": 7, "tx_dropped": 8,
        }});
        assert_eq!(json!(parse(text)), expected);
    }
}
