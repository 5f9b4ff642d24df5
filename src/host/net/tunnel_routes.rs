//! Follows the routes of an owner with a kill switch: which private subnets it routes past its
//! tunnel, and whether it has ever had a tunnel.
//!
//! One thread for each such owner waits for netlink notifications in its namespace, and exits with
//! the owner's interface. While the daemon is down, the allowed subnets do not change.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::{fs, thread};

use skep_model::network::Subnet;

use super::kill_switch::{has_blocked, render_routed};
use super::nft::Nft;
use super::{Net, interfaces, netns};
use crate::netlink::{Link, Route, RouteEvents, RouteKind, Socket};

/// The file in the shared directory that exists once an owner has had a tunnel.
const HAD_TUNNEL: &str = "had-tunnel";

/// Further subnets stay blocked.
const SUBNETS_MAX: usize = 256;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

impl Net {
    /// Starts the thread for the shared directory `dir`. It exits at once without a kill switch.
    pub fn watch_tunnel(&self, dir: PathBuf) {
        let nft = self.nft.clone();
        let run = move || {
            log_err!(warn, watch(&nft, &dir), "cannot follow the routes of {}", dir.display());
        };
        let thread = thread::Builder::new().name("tunnel".to_owned()).spawn(run);
        log_err!(warn, thread, "cannot follow the routes of a kill switch");
    }

    /// The owners that have never had a tunnel, and whose kill switch has blocked a member.
    pub fn owners_without_tunnel(&self) -> Vec<String> {
        let owner = |dir: PathBuf| {
            let (nft, name) = (self.nft.clone(), dir.file_name()?.to_str()?.to_owned());
            let check = move || {
                let _namespace = netns::enter(&dir.join("net")).ok()??;
                has_blocked(&nft)?.then_some(name)
            };
            thread::Builder::new().spawn(check).ok()?.join().ok()?
        };
        let dirs = self.shared_dirs().unwrap_or_default().into_iter();
        let has_members =
            |dir: &PathBuf| dir.join("users").read_dir().is_ok_and(|it| it.count() > 1);
        dirs.filter(has_members)
            .filter(|dir| !dir.join(HAD_TUNNEL).exists())
            .filter_map(owner)
            .collect()
    }
}

fn watch(nft: &Nft, dir: &Path) -> Result<()> {
    if netns::enter(&dir.join("net"))?.is_none() || has_blocked(nft).is_none() {
        return Ok(());
    }
    let (events, mut socket) = (RouteEvents::open()?, Socket::open()?);
    let Some(first) = socket.link(&interfaces::name(0))? else { return Ok(()) };
    let mut applied = None;
    loop {
        let (routes, links) = (socket.routes_of_all_tables()?, socket.links()?);
        if links.iter().all(|it| it.index != first.index) {
            return Ok(());
        }
        let is_veth = |it: &Link| it.name.starts_with("eth");
        let link = |route: &Route| links.iter().find(|it| Some(it.index) == route.link);
        let past_tunnel = routes
            .iter()
            .filter(|it| matches!(it.kind, RouteKind::Gateway(_)) && link(it).is_some_and(is_veth));
        let subnets = past_tunnel.map(Route::subnet).filter(|it| is_private(*it));
        let subnets: Vec<Subnet> = subnets.take(SUBNETS_MAX).collect();
        if applied.as_ref() != Some(&subnets) {
            let result = nft.apply("allow the owner's private routes", &render_routed(&subnets));
            applied = result.is_ok().then_some(subnets);
            log_err!(
                warn,
                result,
                "the kill switch of {} waits for the next route change",
                dir.display()
            );
        }
        // The interface of a VPN server or a mesh VPN leads only to private addresses.
        let is_tunnel = |route: &Route| {
            matches!(route.kind, RouteKind::Link | RouteKind::Gateway(_))
                && !is_private(route.subnet())
                && link(route).is_some_and(|it| !is_veth(it) && !it.loopback)
        };
        if routes.iter().any(is_tunnel) {
            fs::write(dir.join(HAD_TUNNEL), "")?;
        }
        events.wait()?;
    }
}

/// Whether the whole subnet is in a block of RFC 1918, or in that of RFC 6598, which Tailscale uses.
fn is_private(subnet: Subnet) -> bool {
    [(10, 0, 8), (172, 16, 12), (192, 168, 16), (100, 64, 10)].into_iter().any(|(a, b, prefix)| {
        let block = Subnet { base: Ipv4Addr::new(a, b, 0, 0), prefix };
        subnet.prefix >= prefix && block.contains(subnet.base)
    })
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_subnet_is_private_only_as_a_whole() {
        let is_private = |text: &str| super::is_private(text.parse().unwrap());
        for subnet in ["10.0.0.0/8", "172.31.0.0/16", "192.168.1.4/30", "100.64.0.0/10"] {
            assert!(is_private(subnet), "{subnet}");
        }
        for subnet in ["192.168.0.0/15", "172.32.0.0/16", "172.0.0.0/8", "198.51.100.0/24"] {
            assert!(!is_private(subnet), "{subnet}");
        }
    }
}
