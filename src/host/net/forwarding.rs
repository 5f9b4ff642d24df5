//! Enables IPv4 forwarding for tasks without turning the node into a router.
//!
//! `ip_forward` applies to all interfaces. If the daemon is the one that enables it, the daemon also
//! drops transit traffic: forwarded packets that neither come from nor go to a task. A machine that
//! was already forwarding is left alone.
//!
//! Docker would have enabled forwarding itself had it started first, and filters it only in that
//! case. The rule therefore stays, and exempts what Docker's containers need.
//!
//! A marker file in the exec root records that skep enabled forwarding, so the rule survives a
//! restart or an upgrade of the daemon. The rule is installed before forwarding is enabled and
//! removed after it is disabled.

use std::fs;
use std::path::PathBuf;

use skep_base::io_error::ignore_not_found;
use skep_os::docker;

use super::{Net, NetError, Result, sysctl};
use crate::netlink::Socket;

const IP_FORWARD_SYSCTL: &str = "ipv4/ip_forward";

/// The chain of the daemon's table that drops transit traffic.
const CHAIN: &str = "skep_transit";

/// The default bridges of Docker and Podman.
const ENGINE_BRIDGES: [&str; 3] = ["docker", "podman", "cni-podman"];

impl Net {
    /// Enables forwarding if it is disabled.
    pub(super) fn enable_forwarding(&self, socket: &mut Socket) -> Result<()> {
        if is_enabled()? {
            return Ok(());
        }
        let mut table = self.table.lock();
        // Another task may have enabled it while this one waited for the lock.
        if is_enabled()? {
            return Ok(());
        }
        self.write_marker()?;
        self.replace_table(socket, &mut table)?;
        sysctl::set(IP_FORWARD_SYSCTL, "1").map_err(NetError::Sysctl)
    }

    /// Reconciles the marker with the kernel when the daemon starts. The chain proves that skep
    /// enabled forwarding even if the marker is in another exec root, as during `skep uninstall`.
    pub(super) fn recover_forwarding(&self) -> Result<()> {
        if !is_enabled()? {
            return self.remove_marker();
        }
        if !self.marker().exists()
            && self.nft.list(&["chains", "inet"]).map_err(NetError::Nft)?.contains(CHAIN)
        {
            self.write_marker()?;
        }
        Ok(())
    }

    /// Disables forwarding if skep enabled it, unless another daemon, Docker or the user relies on it.
    pub(super) fn restore_forwarding(&self) -> Result<()> {
        if self.drops_transit() && !has_container_engine() {
            let tables = self.nft.list(&["tables"]).map_err(NetError::Nft)?;
            let mut names =
                tables.lines().filter_map(|it| it.strip_prefix("table inet ")?.split(' ').next());
            if !names.any(|name| name.starts_with("skep") && name != self.names.table) {
                sysctl::set(IP_FORWARD_SYSCTL, "0").map_err(NetError::Sysctl)?;
            }
        }
        self.remove_marker()
    }

    /// The addition to the daemon's table that drops transit traffic, or removes that rule.
    ///
    /// `sk*` matches the task links of every daemon on the machine. With `br_netfilter` loaded,
    /// frames that a bridge switches pass this hook too, regardless of `ip_forward`, and must not be
    /// dropped. They enter and leave by the same bridge; nft can only test that through a set.
    ///
    /// A packet that would return to its own LAN is dropped without a warning. Clients send those for
    /// a moment after the floating IP has moved.
    pub(super) fn transit_rules(&self) -> String {
        let table = &self.names.table;
        if !self.drops_transit() {
            return format!("add chain inet {table} {CHAIN}\ndelete chain inet {table} {CHAIN}\n");
        }
        let containers = container_rules();
        format!(
            r#"table inet {table} {{
	set bridges {{
		type iface_index . iface_index
		flags dynamic
	}}
	chain {CHAIN} {{
		type filter hook forward priority filter; policy accept;
		iifname "sk*" meta iifkind "veth" accept
		oifname "sk*" meta oifkind "veth" accept
		meta iifkind "bridge" add @bridges {{ iif . iif }} iif . oif @bridges accept
		meta oifkind "bridge" ct state established,related accept
		meta oifkind "bridge" ct status dnat accept
{containers}		meta nfproto ipv4 ct direction reply drop comment "for a task that has stopped"
		meta nfproto ipv4 meta iiftype ether add @bridges {{ iif . iif }} iif . oif @bridges drop
		meta nfproto ipv4 counter drop
	}}
}}
"#
        )
    }

    /// A warning once transit traffic has been dropped: another program may need forwarding.
    pub(super) fn transit_warning(&self) -> Option<String> {
        if !self.drops_transit() {
            return None;
        }
        let chain = self.nft.list(&["chain", "inet", &self.names.table, CHAIN]).ok()?;
        let (_, count) = chain.split_once("counter packets ")?;
        (!count.starts_with("0 ")).then(|| {
            "this node has dropped packets that it was asked to route between other interfaces, \
             because skep enabled IP forwarding for its tasks only (if a VPN, a VM or a hotspot \
             needs routing here, start the daemon with --ip-forward-no-drop, or set \
             net.ipv4.ip_forward=1 in /etc/sysctl.d and reboot)"
                .to_owned()
        })
    }

    fn drops_transit(&self) -> bool {
        !self.config.allow_transit && self.marker().exists()
    }

    /// The file holds the previous value of the setting.
    fn write_marker(&self) -> Result<()> {
        let path = self.marker();
        fs::write(&path, "0").map_err(|source| NetError::File { operation: "write", path, source })
    }

    fn remove_marker(&self) -> Result<()> {
        let path = self.marker();
        ignore_not_found(fs::remove_file(&path)).map_err(|source| NetError::File {
            operation: "remove",
            path,
            source,
        })
    }

    fn marker(&self) -> PathBuf {
        self.config.exec_root.join("net").join("ip_forward")
    }
}

/// The rules that accept connections from the containers of another engine.
fn container_rules() -> String {
    // Docker's networks may have chosen their bridges' names.
    if docker::boot_link().is_some() {
        return "\t\tmeta iifkind \"bridge\" accept\n".to_owned();
    }
    // The default names cover an engine that is installed while the daemon runs. Docker's are `br-`
    // and hexadecimal digits. nft matches only prefixes, which must exclude `br-lan` and `br-eth0`.
    let digits = (0..10).map(|it| format!("br-{it}"));
    let letters = (0xa0..=0xff).map(|it| format!("br-{it:x}"));
    let prefixes = ENGINE_BRIDGES.map(str::to_owned).into_iter().chain(digits).chain(letters);
    prefixes.map(|it| format!("\t\tiifname \"{it}*\" meta iifkind \"bridge\" accept\n")).collect()
}

/// Whether Docker or Podman has a bridge here. They enable forwarding only when they start.
fn has_container_engine() -> bool {
    ENGINE_BRIDGES.iter().any(|name| nix::net::if_::if_nametoindex(&*format!("{name}0")).is_ok())
}

fn is_enabled() -> Result<bool> {
    Ok(sysctl::read(IP_FORWARD_SYSCTL).map_err(NetError::Sysctl)? != "0")
}
