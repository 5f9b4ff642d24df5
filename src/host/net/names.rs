//! Per-daemon names and numbers, for a network namespace that several daemons may share.
//!
//! All are derived from the data root, so that daemons do not collide and a restarted daemon finds
//! its own resources. No I/O.

use std::net::Ipv4Addr;
use std::path::Path;

use skep_base::id::TaskId;
use skep_model::network::Connectivity;

use crate::netlink::Mac;

/// The default data root. Its table name has no tag.
pub(crate) const DATA_ROOT_DEFAULT: &str = "/var/lib/skep";

/// Length of the daemon's tag in an interface name.
const TAG_CHARS: usize = 4;

/// Length of the task ID prefix in an interface name. With `sk` and the tag it fills the kernel's
/// limit of 15.
const TASK_CHARS: usize = 9;

/// Third octet of the link-local block that cloud metadata services use (169.254.169.254).
const CLOUD_BLOCK: u8 = 169;

/// Values of the mark's second byte with which Tailscale masquerades or reroutes a packet.
const TAILSCALE_MARKS: [u8; 2] = [0x04, 0x08];

/// The names of one daemon.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Names {
    /// Four base-36 digits derived from the data root.
    pub tag: String,
    /// Prefix of the daemon's interface names. nft rules match it with a trailing `*`.
    pub link_prefix: String,
    /// Its nft table, in the family `inet`.
    pub table: String,
    /// The tasks' gateway address, assigned to all of the daemon's interfaces.
    pub gateway: Ipv4Addr,
    /// Last three bytes of the metric of its guard routes.
    pub(super) guard: [u8; 3],
    /// The nflog group that passes pings and datagrams of new UDP flows to the proxy.
    pub udp_log_group: u16,
    /// The nflog group for TCP SYNs. It is separate so that a UDP flood cannot block new
    /// connections.
    pub syn_log_group: u16,
    /// The fwmark of packets diverted to the proxy, and the ID of the routing table that delivers
    /// them locally.
    pub mark: u32,
}

impl Names {
    /// Whether the nft table with this name belongs to any daemon.
    pub(super) fn is_table(name: &str) -> bool {
        name == "skep" || name.starts_with("skep_")
    }

    /// The names of the daemon with this data root.
    #[must_use]
    pub fn new(data_root: &Path) -> Self {
        let hash = hash(data_root.as_os_str().as_encoded_bytes());
        let tag = base36(hash, TAG_CHARS);
        let is_default = data_root == Path::new(DATA_ROOT_DEFAULT);
        let block = match hash.to_be_bytes()[0] {
            0 | 255 | CLOUD_BLOCK => 83,
            block => block,
        };
        let [.., a, b, c] = hash.to_be_bytes();
        Self {
            link_prefix: format!("sk{tag}"),
            table: if is_default { "skep".to_owned() } else { format!("skep_{tag}") },
            tag,
            gateway: Ipv4Addr::new(169, 254, block, 1),
            guard: [a, b, c],
            udp_log_group: u16::from_be_bytes([a | 0x80, b]),
            syn_log_group: u16::from_be_bytes([a & 0x7f | 0x40, b]),
            mark: u32::from_be_bytes([
                0x53,
                if TAILSCALE_MARKS.contains(&a) { !a } else { a },
                b,
                c,
            ]),
        }
    }

    /// The metric of a network's guard route. It stores the network's isolation mode in the kernel.
    #[must_use]
    pub(crate) const fn guard_metric(&self, reach: Connectivity) -> u32 {
        let first = match reach {
            Connectivity::Full => 0x53,
            Connectivity::ExternalOnly => 0x54,
            Connectivity::Internal => 0x55,
        };
        let [a, b, c] = self.guard;
        u32::from_be_bytes([first, a, b, c])
    }

    /// Decodes the isolation mode from a guard route's metric. Returns `None` for another daemon's
    /// route.
    #[must_use]
    pub(crate) fn decode_guard_metric(&self, metric: u32) -> Option<Connectivity> {
        let all = [Connectivity::Full, Connectivity::ExternalOnly, Connectivity::Internal];
        all.into_iter().find(|reach| self.guard_metric(*reach) == metric)
    }

    /// Name of the host's end of a task's first veth.
    #[must_use]
    pub fn link(&self, task: TaskId) -> String {
        let mut name = format!("{}{task}", self.link_prefix);
        name.truncate(self.link_prefix.len() + TASK_CHARS);
        name
    }

    /// Name of the host's end of any veth of a task. After the first, the name ends in two capitals,
    /// which no task ID contains.
    pub(super) fn nth_link(&self, task: TaskId, index: usize) -> String {
        let mut name = self.link(task);
        if index > 0 {
            name.truncate(name.len() - 2);
            name.extend([index / 26, index % 26].into_iter().filter_map(|it| ('A'..='Z').nth(it)));
        }
        name
    }

    /// Whether [`Self::nth_link`] gives this name for the task.
    pub(super) fn is_link_of(&self, task: TaskId, link: &str) -> bool {
        let first = self.link(task);
        let suffix = link.strip_prefix(&first[..first.len() - 2]);
        link == first || suffix.is_some_and(|suffix| suffix.bytes().all(|b| b.is_ascii_uppercase()))
    }

    /// Whether the interface name belongs to this daemon.
    #[must_use]
    pub(crate) fn owns(&self, link: &str) -> bool {
        let digits = link.strip_prefix(&self.link_prefix);
        digits.is_some_and(|rest| {
            rest.len() == TASK_CHARS && rest.bytes().all(|b| b.is_ascii_alphanumeric())
        })
    }
}

/// MAC address of both ends of a veth, derived from its first IP address.
pub(super) const fn task_mac(address: Ipv4Addr) -> Mac {
    let [a, b, c, d] = address.octets();
    [0x02, 0x42, a, b, c, d]
}

/// FNV-1a, 64 bits.
fn hash(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3)
    })
}

fn base36(mut value: u64, digits: usize) -> String {
    const DIGITS: &[u8; 36] = b"0123456789abcdefghijklmnopqrstuvwxyz";
    let mut text = String::with_capacity(digits);
    for _ in 0..digits {
        text.push(char::from(DIGITS[usize::try_from(value % 36).unwrap_or(0)]));
        value /= 36;
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_fit_the_kernel_and_differ_by_data_root() {
        let (a, b) = (Names::new(Path::new("/var/lib/skep")), Names::new(Path::new("/srv/b")));
        let task = TaskId::new(u128::MAX / 7);
        assert_eq!(a.link(task).len(), 15);
        assert!(a.owns(&a.link(task)) && !a.owns(&b.link(task)));
        assert!(!a.owns("skein0") && !a.owns(&a.link_prefix));
        let last = a.nth_link(task, 63);
        assert!(a.owns(&last) && a.is_link_of(task, &last) && last != a.nth_link(task, 37));
        assert!(!a.is_link_of(TaskId::new(u128::MAX / 9), &last));
        assert_eq!(a.table, "skep");
        assert_ne!(b.table, "skep");
        assert_ne!(a.gateway, b.gateway);
        let metric = a.guard_metric(Connectivity::Internal);
        assert_eq!(
            (a.decode_guard_metric(metric), b.decode_guard_metric(metric)),
            (Some(Connectivity::Internal), None)
        );
        assert_ne!(a.mark, b.mark);
    }

    #[test]
    fn mark_avoids_the_values_of_tailscale() {
        for n in 0..5_000 {
            let mark = Names::new(Path::new(&format!("/{n}/skep"))).mark;
            assert!(!matches!(mark & 0x00ff_0000, 0x0004_0000 | 0x0008_0000), "{mark:#x}");
        }
    }

    #[test]
    fn gateway_avoids_the_cloud_metadata_block() {
        for n in 0..5_000 {
            let octets = Names::new(Path::new(&format!("/r/{n}"))).gateway.octets();
            assert!(!matches!(octets[2], 0 | 255 | CLOUD_BLOCK), "{octets:?}");
        }
    }
}
