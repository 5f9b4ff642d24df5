//! The keys for IPv6. Tasks have IPv4 only, so a file gets one warning for all of them.

use super::Scope;
use super::field::Field;
use crate::node::Node;

/// Whether this entry of `ipam.config` is for IPv6.
pub(super) fn is_pool(pool: &Node) -> bool {
    pool.str_at("subnet").is_some_and(|it| it.contains(':'))
}

/// Marks the keys as read, and warns at the first.
pub(super) fn report(scope: &Scope<'_>) {
    let mut found = Vec::new();
    for network in networks(&scope.root).filter(|it| !it.flag("external")) {
        found.extend(network.get("enable_ipv6").filter(|_| network.flag("enable_ipv6")));
        let pools = network.get("ipam").into_iter().flat_map(|it| it.list("config"));
        found.extend(pools.filter(|it| is_pool(it.node)));
    }
    for (_, service) in scope.services() {
        found.extend(networks(&service).filter_map(|it| it.get("ipv6_address")));
    }
    found.iter().for_each(Field::skip);
    if let Some(first) = found.iter().find(|it| it.is_needed) {
        first.ignore(
            "containers have IPv4 only, so no IPv6 key applies; published ports accept IPv6",
        );
    }
}

fn networks<'a>(parent: &Field<'a>) -> impl Iterator<Item = Field<'a>> {
    parent.get("networks").into_iter().flat_map(|it| it.entries()).map(|it| it.1)
}
