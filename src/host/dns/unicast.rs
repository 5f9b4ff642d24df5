//! Looks a name up at the host's name servers, in each search domain and for both families.
//!
//! The servers are asked in order, and the first that knows the name or denies it decides. Unlike
//! in Go's resolver, a silent server has only a head start on the next one, because a whole lookup
//! may have less time than one server's timeout. A later server's denial does not count during the
//! first half of that time, since the earlier one may know a private name.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::pin::pin;
use std::time::{Duration, Instant};

use async_io::Timer;
use simple_dns::{Name, TYPE};
use smol::LocalExecutor;
use smol::future::or;

use super::config::Config;
use super::message::parse_name;
use super::{exchange, order};

/// How long a server is asked alone, during the first half of the lookup's time.
const HEAD_START: Duration = Duration::from_secs(1);

/// How long a usable IPv4 address waits for the IPv6 ones. Some routers drop AAAA queries.
const IPV6_WAIT: Duration = Duration::from_millis(300);

/// The addresses, which are empty if a server denies the name, or the failure of each server.
type Answer = Result<Vec<IpAddr>, String>;

struct Lookup<'a> {
    config: &'a Config,
    /// Until then, a denial waits for the servers that come earlier.
    halfway: Instant,
    deadline: Instant,
}

/// Returns at least one address. Blocks for at most `timeout`.
pub(super) fn lookup(config: &Config, name: &str, timeout: Duration) -> io::Result<Vec<IpAddr>> {
    let start = Instant::now();
    let lookup = Lookup { config, halfway: start + timeout / 2, deadline: start + timeout };
    let mut failure = None;
    for name in config.candidates(name).iter().filter_map(|it| parse_name(it)) {
        match lookup.ask_both_families(&name) {
            Ok(found) if found.is_empty() => {}
            Ok(found) => return Ok(found),
            Err(causes) => failure = failure.or(Some(causes)),
        }
    }
    Err(match failure {
        Some(causes) => io::Error::other(format!(
            "no name server answered ({causes}); check the network and /etc/resolv.conf"
        )),
        None => io::Error::new(
            ErrorKind::NotFound,
            "the name is not in /etc/hosts or DNS; correct it, or add it to one of them",
        ),
    })
}

impl Lookup<'_> {
    fn ask_both_families(&self, name: &Name<'_>) -> Answer {
        let executor = LocalExecutor::new();
        let [v4, v6] =
            [TYPE::A, TYPE::AAAA].map(|kind| executor.spawn(self.ask_with_retries(name, kind)));
        let (v4, v6) = async_io::block_on(executor.run(async {
            let v4 = v4.await;
            if v4.iter().flatten().any(|ip| order::source_for(*ip).is_some()) {
                return (v4, until(Instant::now() + IPV6_WAIT, v6).await.unwrap_or(Ok(Vec::new())));
            }
            (v4, v6.await)
        }));
        let found: Vec<_> = v4.iter().chain(&v6).flatten().copied().collect();
        if found.is_empty() { v4.and(v6) } else { Ok(found) }
    }

    /// Does not retry after a timeout, during which the query has been sent repeatedly.
    async fn ask_with_retries(&self, name: &Name<'_>, kind: TYPE) -> Answer {
        let (end, mut attempts) = (self.server_deadline(), 0);
        loop {
            let answer = self.ask_in_order(&self.config.servers, name, kind).await;
            attempts += 1;
            if answer.is_ok() || attempts >= self.config.attempts || Instant::now() >= end {
                return answer;
            }
        }
    }

    async fn ask_in_order(&self, servers: &[SocketAddr], name: &Name<'_>, kind: TYPE) -> Answer {
        let mut first = pin!(self.ask(servers[0], name, kind));
        if servers.len() == 1 {
            return first.await;
        }
        let mut others = Box::pin(self.ask_in_order(&servers[1..], name, kind));
        let delayed = async {
            Timer::at(self.halfway.min(Instant::now() + HEAD_START)).await;
            (false, (&mut others).await)
        };
        let (is_first, answer) = or(async { (true, (&mut first).await) }, delayed).await;
        match answer {
            Ok(found) if is_first || !found.is_empty() => Ok(found),
            Ok(none) => Ok(until(self.halfway, first).await.and_then(Result::ok).unwrap_or(none)),
            Err(cause) if is_first => others.await.map_err(|later| format!("{cause}, {later}")),
            Err(later) => first.await.map_err(|cause| format!("{cause}, {later}")),
        }
    }

    async fn ask(&self, server: SocketAddr, name: &Name<'_>, kind: TYPE) -> Answer {
        let exchange = exchange::ask(server, name, kind, self.config);
        let result = until(self.server_deadline(), exchange).await;
        let result = result.unwrap_or_else(|| Err(ErrorKind::TimedOut.into()));
        result.map_err(|error| format!("{}: {error}", server.ip()))
    }

    fn server_deadline(&self) -> Instant {
        self.deadline.min(Instant::now() + self.config.timeout)
    }
}

/// The output of `work`, or `None` at the deadline.
async fn until<T>(deadline: Instant, work: impl Future<Output = T>) -> Option<T> {
    let timer = async {
        Timer::at(deadline).await;
        None
    };
    or(async { Some(work.await) }, timer).await
}
