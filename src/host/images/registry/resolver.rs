//! Adds `.local` names to ureq's resolver.

use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use ureq::Error;
use ureq::config::Config;
use ureq::http::Uri;
use ureq::unversioned::resolver::{DefaultResolver, ResolvedSocketAddrs, Resolver};
use ureq::unversioned::transport::NextTimeout;

use super::agent::port;
use crate::base::sync::Mutex;
use crate::host::mdns;

/// How long a result is reused, since ureq resolves the name for each request. This is the TTL of
/// a response to a one-shot mDNS query.
const CACHE_TTL: Duration = Duration::from_secs(10);

/// Resolves `.local` names with [`mdns::lookup`], and others with the system resolver.
#[derive(Debug, Default)]
pub(super) struct MdnsResolver {
    /// The last `.local` name, its addresses and the time of its lookup.
    cache: Mutex<Option<(String, Vec<IpAddr>, Instant)>>,
}

impl Resolver for MdnsResolver {
    fn resolve(
        &self,
        uri: &Uri,
        config: &Config,
        timeout: NextTimeout,
    ) -> Result<ResolvedSocketAddrs, Error> {
        let Some(host) = uri.host().filter(|host| mdns::is_local_name(host)) else {
            return DefaultResolver::default().resolve(uri, config, timeout);
        };
        let cache = || self.cache.lock();
        let cached =
            cache().clone().filter(|(name, _, at)| name == host && at.elapsed() < CACHE_TTL);
        let found = match cached {
            Some((_, found, _)) => found,
            None => {
                let found = mdns::lookup(host, config.timeouts().resolve.unwrap_or_default())?;
                *cache() = Some((host.to_owned(), found.clone(), Instant::now()));
                found
            }
        };
        // The list has room for 16 addresses, more than a lookup returns.
        let mut addresses = self.empty();
        found.into_iter().for_each(|ip| addresses.push(SocketAddr::new(ip, port(uri))));
        Ok(addresses)
    }
}
