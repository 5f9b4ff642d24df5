//! `skep dashboard`: serves a read-only web page about the cluster, as a client of the API.
//!
//! | Path below `/TOKEN/` | Response |
//! |---|---|
//! | the files in `page/` | The page, embedded in the binary |
//! | `state` | JSON lines. Each is an object with the sections of [`feed`] that have changed. |
//! | `logs/services/ID`, `logs/tasks/ID` | JSON lines, one per log line |
//!
//! Both streams send an empty line when idle, so that each end notices the loss of the other.
//!
//! **Invariants:** every request passes [`guard`] first. No API response is passed on: the browser
//! receives only the fields that [`summary`], [`events`], [`usage`] and [`logs`] copy. The daemon
//! receives no request unless a stream is open, apart from one that tests the ssh login.

mod assets;
mod events;
mod feed;
mod follow;
mod guard;
mod http;
mod logs;
mod poller;
mod server;
mod summary;
mod usage;

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener};

use self::guard::Guard;
use crate::args::dashboard::Dashboard;
use crate::context::Context;
use crate::error::{CliError, plain};

const LOOPBACK: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);
const DEFAULT_PORT: u16 = 7380;

/// Prints the URL and serves the page until the process is terminated.
pub(crate) fn run(args: &Dashboard, ctx: &mut Context) -> Result<(), CliError> {
    let listener = bind(args.listen.as_deref())?;
    let address = listener
        .local_addr()
        .map_err(|error| plain(format!("cannot get the listen address: {error}")))?;
    let hostname = nix::unistd::gethostname()
        .map_err(|error| plain(format!("cannot get the host name: {error}")))?;
    let hostname = hostname.to_string_lossy();
    let token = guard::new_token()?;
    let guard = Guard::new(&token, address.ip(), &hostname, &args.allow_host)?;
    if ctx.client.is_remote() {
        // ssh may prompt for a password, and a failed first login is not repeated.
        ctx.client.ping()?;
    }
    if !address.ip().is_loopback() {
        ctx.print_error(&format!(
            "WARNING: {address} serves plain HTTP. Anyone who can read this network's traffic can \
             take the token and read the cluster's state and logs. Prefer an SSH tunnel; see 'skep \
             help dashboard'."
        ))?;
    }
    let authority = if address.ip().is_unspecified() {
        format!("{hostname}:{}", address.port())
    } else {
        address.to_string()
    };
    ctx.print_line(&format!("http://{authority}/{token}/"))?;
    ctx.print_error("Open this URL in a browser. Press Ctrl-C to stop the dashboard.")?;
    server::serve(&listener, guard, ctx.client.clone())
}

/// Without `--listen`, uses a free port if the default one is taken.
fn bind(listen: Option<&str>) -> Result<TcpListener, CliError> {
    let address = listen.map_or(Ok(SocketAddr::new(LOOPBACK, DEFAULT_PORT)), parse_address)?;
    let result = match TcpListener::bind(address) {
        Err(error) if listen.is_none() && error.kind() == io::ErrorKind::AddrInUse => {
            TcpListener::bind((LOOPBACK, 0))
        }
        result => result,
    };
    result.map_err(|error| {
        plain(format!("cannot listen on {address}: {error}\nChoose another address with --listen."))
    })
}

/// Parses `IP:PORT`, `IP`, `PORT` or `localhost:PORT`.
fn parse_address(text: &str) -> Result<SocketAddr, CliError> {
    let port = text.trim_prefix("localhost:");
    text.parse()
        .or_else(|_no_port| text.parse().map(|ip| SocketAddr::new(ip, DEFAULT_PORT)))
        .or_else(|_no_ip| port.parse().map(|port| SocketAddr::new(LOOPBACK, port)))
        .map_err(|_invalid| {
            plain(format!(
                "invalid --listen address {text:?}: expected IP:PORT, IP or PORT, such as \
                 127.0.0.1:{DEFAULT_PORT}"
            ))
        })
}
