//! Makes ureq resolve the names of registries and proxies with `host::dns`.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use skep_base::sync::Mutex;
use ureq::Error;
use ureq::config::Config;
use ureq::http::Uri;
use ureq::unversioned::resolver::{ResolvedSocketAddrs, Resolver};
use ureq::unversioned::transport::NextTimeout;

use super::agent::port;
use crate::dns;

/// How long a result is reused, since ureq resolves the name for each request. This is the TTL of
/// a response to a one-shot mDNS query.
const CACHE_TTL: Duration = Duration::from_secs(10);

/// Names whose addresses are kept. A further one replaces the oldest.
const NAMES_MAX: usize = 4;

/// The resolver of one HTTP agent.
#[derive(Debug, Default)]
pub(super) struct CachingResolver {
    /// Each name, its addresses and the time of its lookup, newest first.
    cache: Mutex<Vec<(String, Vec<IpAddr>, Instant)>>,
}

impl CachingResolver {
    fn lookup(&self, host: &str, timeout: Duration) -> io::Result<Vec<IpAddr>> {
        let is_valid =
            |(name, _, at): &&(String, _, Instant)| name == host && at.elapsed() < CACHE_TTL;
        if let Some((_, found, _)) = self.cache.lock().iter().find(is_valid) {
            return Ok(Vec::clone(found));
        }
        let found = dns::lookup(host, timeout).map_err(|error| {
            io::Error::new(error.kind(), format!("failed to lookup address of {host}: {error}"))
        })?;
        let mut cache = self.cache.lock();
        cache.insert(0, (host.to_owned(), found.clone(), Instant::now()));
        cache.truncate(NAMES_MAX);
        Ok(found)
    }
}

impl Resolver for CachingResolver {
    fn resolve(
        &self,
        uri: &Uri,
        config: &Config,
        _: NextTimeout,
    ) -> Result<ResolvedSocketAddrs, Error> {
        let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
        let found = self.lookup(host, config.timeouts().resolve.unwrap_or_default())?;
        // The list has room for 16 addresses, as many as a lookup returns.
        let mut addresses = self.empty();
        found.into_iter().for_each(|ip| addresses.push(SocketAddr::new(ip, port(uri))));
        Ok(addresses)
    }
}
