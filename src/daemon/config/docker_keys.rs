//! The keys of Docker's `daemon.json` that skep accepts with a warning, and does not apply.
//!
//! `restrictions.rs` refuses the values of these keys that would restrict access.
//!
//! The keys include `hosts` and `exec-root`, because clients find the socket without reading the
//! file.

/// Groups of keys, each with the advice for its warning.
const IGNORED: [(&str, &str); 8] = [
    ("exec-root hosts", "use the options --exec-root and -H of skep daemon"),
    ("log-driver log-opts", "use --log-driver and --log-opt on each service"),
    ("dns dns-opts dns-search", "use --dns, --dns-option and --dns-search on each service"),
    ("default-address-pools", "use skep init --default-addr-pool"),
    ("swarm-default-advertise-addr", "use --advertise-addr with skep init or skep join"),
    (
        "default-shm-size default-ulimits init no-new-privileges",
        "use the corresponding option on each service",
    ),
    (
        "authorization-plugins icc seccomp-profile selinux-enabled userns-remap",
        "skep lacks this security feature; see skep help security",
    ),
    (
        "allow-direct-routing allow-nondistributable-artifacts api-cors-header bip bip6 bridge \
         bridge-accept-fwmark builder cdi-spec-dirs cgroup-parent cluster-advertise cluster-store \
         cluster-store-opts containerd containerd-namespace containerd-plugins-namespace \
         cpu-rt-period cpu-rt-runtime cri-containerd default-cgroupns-mode default-gateway \
         default-gateway-v6 default-ipc-mode default-network-opts default-runtime \
         disable-legacy-registry exec-opts experimental features firewall-backend fixed-cidr \
         fixed-cidr-v6 graph group host-gateway-ip host-gateway-ips init-path ip ip-forward \
         ip-masq ip6tables iptables ipv6 log-format max-concurrent-downloads \
         max-concurrent-uploads max-download-attempts min-api-version mtu \
         network-control-plane-mtu network-diagnostic-port nri-opts oom-score-adjust pidfile \
         raw-logs resolv-conf rootless runtimes shutdown-timeout storage-driver storage-opts \
         swarm-raft-election-tick swarm-raft-heartbeat-tick tls tlscacert tlscert tlskey \
         tlsverify userland-proxy userland-proxy-path",
        "remove it",
    ),
];

pub(super) fn all() -> impl Iterator<Item = &'static str> + Clone {
    IGNORED.iter().flat_map(|(keys, _)| keys.split(' '))
}

/// What to do instead of setting `key`. `None` if the key is not in the list.
pub(super) fn advice(key: &str) -> Option<&'static str> {
    IGNORED.iter().find(|(keys, _)| keys.split(' ').any(|it| it == key)).map(|(_, advice)| *advice)
}
