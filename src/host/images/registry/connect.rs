//! Opens a TCP connection to the first of a host's addresses that responds (RFC 8305), so that a
//! broken IPv6 route costs one short delay instead of a timeout for each address.
//!
//! A host with several addresses takes one thread per attempt. A thread whose attempt lost ends
//! within the connect timeout.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::sync::mpsc::{self, Sender};
use std::thread;
use std::time::{Duration, Instant};

use ureq::unversioned::resolver::{DefaultResolver, Resolver as _};
use ureq::unversioned::transport::{ConnectionDetails, Connector, TcpConnector, Transport};
use ureq::{Error, Timeout};

/// How long an attempt runs before the next one starts alongside it.
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);

type Connected = Result<Box<dyn Transport>, Error>;

/// The TCP step of ureq's chain of connectors.
#[derive(Debug)]
pub(super) struct RacingConnector;

impl<In: Transport> Connector<In> for RacingConnector {
    type Out = Box<dyn Transport>;

    fn connect(
        &self,
        details: &ConnectionDetails<'_>,
        tunnel: Option<In>,
    ) -> Result<Option<Self::Out>, Error> {
        match tunnel {
            Some(tunnel) => Ok(Some(Box::new(tunnel))),
            None if details.addrs.len() > 1 => race(details).map(Some),
            None => connect(details).map(Some),
        }
    }
}

fn connect(details: &ConnectionDetails<'_>) -> Connected {
    let transport = TcpConnector::default().connect(details, None::<()>)?;
    Ok(Box::new(transport.ok_or(Error::ConnectionFailed)?))
}

fn race(details: &ConnectionDetails<'_>) -> Connected {
    let started = Instant::now();
    let (sender, results) = mpsc::channel();
    let mut waiting = alternate_families(&details.addrs).into_iter();
    let (mut running, mut error) = (0, None);
    loop {
        if let Some(address) = waiting.next() {
            start_attempt(details, address, sender.clone())?;
            running += 1;
        }
        let left = details.timeout.after.saturating_sub(started.elapsed());
        if running == 0 {
            return Err(error.unwrap_or(Error::ConnectionFailed));
        }
        if left.is_zero() {
            return Err(Error::Timeout(Timeout::Connect));
        }
        let wait = if waiting.len() > 0 { left.min(ATTEMPT_DELAY) } else { left };
        match results.recv_timeout(wait) {
            Ok(Ok(transport)) => return Ok(transport),
            Ok(Err(failure)) => {
                running -= 1;
                // A missing route for one family must not hide the error of the other.
                if error.as_ref().is_none_or(is_unroutable) {
                    error = Some(failure);
                }
            }
            Err(_timeout) => {}
        }
    }
}

fn is_unroutable(error: &Error) -> bool {
    let kinds = [ErrorKind::NetworkUnreachable, ErrorKind::AddrNotAvailable];
    matches!(error, Error::Io(error) if kinds.contains(&error.kind()))
}

fn start_attempt(
    details: &ConnectionDetails<'_>,
    address: SocketAddr,
    results: Sender<Connected>,
) -> io::Result<()> {
    let (uri, config) = (details.uri.clone(), details.config.clone());
    let (request_level, now, timeout) = (details.request_level, details.now, details.timeout);
    let current_time = details.current_time.clone();
    let run_connector = details.run_connector.clone();
    let register_shutdown = details.register_shutdown.clone();
    let attempt = move || {
        let resolver = DefaultResolver::default();
        let mut addrs = resolver.empty();
        addrs.push(address);
        let result = connect(&ConnectionDetails {
            uri: &uri,
            addrs,
            config: &config,
            request_level,
            resolver: &resolver,
            now,
            timeout,
            current_time,
            run_connector,
            register_shutdown,
        });
        // If another attempt has won, this closes the connection.
        drop(results.send(result));
    };
    thread::Builder::new().name("connect".to_owned()).spawn(attempt).map(drop)
}

/// Alternates between IPv6 and IPv4, starting with the resolver's first choice.
fn alternate_families(addresses: &[SocketAddr]) -> Vec<SocketAddr> {
    let prefers_ipv6 = addresses.first().is_some_and(SocketAddr::is_ipv6);
    let mut others = addresses.iter().filter(|it| it.is_ipv6() != prefers_ipv6);
    let mut order = Vec::new();
    for address in addresses.iter().filter(|it| it.is_ipv6() == prefers_ipv6) {
        order.push(*address);
        order.extend(others.next());
    }
    order.extend(others);
    order
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn families_alternate() {
        let parse = |text: &str| text.split(' ').map(|it| it.parse().unwrap()).collect::<Vec<_>>();
        for (given, expected) in [
            ("[::1]:1 [::1]:2 [::1]:3 127.0.0.1:4", "[::1]:1 127.0.0.1:4 [::1]:2 [::1]:3"),
            ("127.0.0.1:1 [::1]:2 [::1]:3", "127.0.0.1:1 [::1]:2 [::1]:3"),
        ] {
            assert_eq!(alternate_families(&parse(given)), parse(expected));
        }
    }
}
