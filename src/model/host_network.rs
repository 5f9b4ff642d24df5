//! Problems of a host's network, which `init`, `join` and `check` describe in the same words.

use std::net::IpAddr;

use crate::problem::Problem;

/// The name of the check that reports [`no_ipv4`].
pub const IPV4_CHECK: &str = "IPv4";

/// The host reaches other networks only over IPv6.
#[must_use]
pub fn no_ipv4() -> Problem {
    Problem::new(
        "the host has no IPv4 default route, and containers use only IPv4, so they have no \
         outbound access",
    )
    .separated_by(". ")
    .advise(
        "Give the host a public IPv4 address or a route through a NAT gateway, or put the services \
         that need outbound access on the network 'host'.",
    )
}

/// Packets to `peer` are lost without an ICMP error if they are larger than `mtu`.
#[must_use]
pub fn small_path_mtu(peer: &str, mtu: u16) -> Problem {
    Problem::new(format!(
        "the path MTU to {peer} is too small: packets of {mtu} bytes arrive, but full-size ones \
         are lost without an ICMP error"
    ))
    .separated_by(". ")
    .mention("On both nodes, run", format!("ip link set dev INTERFACE mtu {mtu}"))
    .advise(", and set that MTU in their network configuration.")
}

/// The cluster ports accept packets for `address`. `is_forwarded` means that the address belongs to
/// a NAT gateway, which forwards to a private address of the host.
#[must_use]
pub fn public_cluster_ports(address: IpAddr, rpc_port: u16, is_forwarded: bool) -> Problem {
    let problem = Problem::new(format!(
        "the cluster ports {rpc_port}/tcp, 7946/udp and 7947/tcp are open on the public address \
         {address}"
    ))
    .separated_by(". ")
    .advise("Unless a firewall already does so, allow them only from the other nodes.");
    if is_forwarded {
        return problem;
    }
    problem.advise(
        " On a private network, set nodes up with --listen-addr PRIVATE_IP, which opens the ports \
         only there.",
    )
}

/// Whether hosts on the internet can address `ip`. The ranges for documentation count as public.
#[must_use]
pub const fn is_public(ip: IpAddr) -> bool {
    match ip.to_canonical() {
        IpAddr::V4(ip) => {
            // Carrier-grade NAT and VPNs, 464XLAT, benchmarks, and multicast or reserved addresses.
            let is_special = matches!(
                ip.octets(),
                [100, 64..=127, ..] | [192, 0, 0, _] | [198, 18 | 19, ..] | [0 | 224.., ..]
            );
            !(is_special || ip.is_private() || ip.is_loopback() || ip.is_link_local())
        }
        IpAddr::V6(ip) => matches!(ip.segments()[0], 0x2000..=0x3fff),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn private_and_special_addresses_are_not_public() {
        for ip in ["203.0.113.5", "192.0.2.1", "100.128.0.1", "172.32.0.1", "2001:db8::1"] {
            assert!(is_public(ip.parse().unwrap()), "{ip}");
        }
        let v4 = ["10.0.0.1", "100.64.0.1", "127.0.0.1", "169.254.1.1", "192.0.0.2", "0.0.0.0"];
        for ip in v4.into_iter().chain(["fd00::1", "fe80::1", "::", "::ffff:192.168.1.1"]) {
            assert!(!is_public(ip.parse().unwrap()), "{ip}");
        }
    }
}
