//! Derives DNS names from the hostnames that services give their tasks.
//!
//! A task also resolves by the first label of its hostname, and case does not matter. `localhost`
//! and names that are invalid in DNS do not resolve.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use skep_base::id::NetworkId;

use crate::template::{self, Context};

/// The kernel's limit. A task with a longer hostname cannot start.
const HOSTNAME_BYTES_MAX: usize = 64;

/// Maximum length of a DNS label (RFC 1035, section 3.1).
const LABEL_BYTES_MAX: usize = 63;

/// The DNS name for a task's configured hostname. Empty if it has none, or none that is valid.
#[must_use]
pub(crate) fn task_hostname(context: &Context<'_>) -> String {
    if context.task.spec.container.hostname.is_empty() {
        return String::new();
    }
    let expanded = template::expand(&context.task.spec.container.hostname, Some(context));
    expanded.ok().and_then(|hostname| dns_name(&hostname)).unwrap_or_default()
}

/// Empty labels are invalid, which excludes the route table's reserved names.
fn dns_name(hostname: &str) -> Option<String> {
    let name = hostname.trim_suffix('.').to_ascii_lowercase();
    let is_label = |label: &str| {
        (1..=LABEL_BYTES_MAX).contains(&label.len())
            && label.bytes().all(|it| it.is_ascii_graphic())
    };
    let is_valid = hostname.len() <= HOSTNAME_BYTES_MAX && name.split('.').all(is_label);
    (is_valid && name.split('.').next() != Some("localhost")).then_some(name)
}

/// How well a task matches a name. A name resolves to the tasks with the best match.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    is_full_name: bool,
    serving: bool,
}

/// The hostnames on a node's networks.
#[derive(Default)]
pub(super) struct Hostnames(BTreeMap<(NetworkId, String), (Rank, Vec<Ipv4Addr>)>);

impl Hostnames {
    /// Adds a task under its hostname and under the first label of it.
    pub(super) fn add(
        &mut self,
        network: NetworkId,
        hostname: &str,
        address: Ipv4Addr,
        serving: bool,
    ) {
        let Some(full) = dns_name(hostname) else { return };
        let short = full.split_once('.').map(|(label, _)| (label.to_owned(), false));
        for (name, is_full_name) in short.into_iter().chain([(full, true)]) {
            let rank = Rank { is_full_name, serving };
            let (best, addresses) = self.0.entry((network, name)).or_insert((rank, Vec::new()));
            if rank > *best {
                (*best, *addresses) = (rank, vec![address]);
            } else if rank == *best {
                addresses.push(address);
            }
        }
    }

    /// The addresses for a name; empty if no task has it.
    pub(super) fn get(&self, network: NetworkId, name: &str) -> &[Ipv4Addr] {
        self.0.get(&(network, name.to_ascii_lowercase())).map_or(&[], |(_, addresses)| addresses)
    }

    pub(super) fn into_names(self) -> impl Iterator<Item = ((NetworkId, String), Vec<Ipv4Addr>)> {
        self.0.into_iter().map(|(name, (_, addresses))| (name, addresses))
    }
}
