//! The lock that `compose update` holds on its machine. The kernel frees it when the command dies.

use std::io::ErrorKind;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};

use crate::cli::context::Context;
use crate::cli::error::{CliError, plain};

const PREFIX: &str = "skep-update-";

/// Excludes other updates of the project from this machine, until the socket is closed. They would
/// take this one for unfinished.
pub(crate) fn lock(project: &str, ctx: &Context) -> Result<UnixDatagram, CliError> {
    let name = format!("{PREFIX}{}-{project:.63}", ctx.client.brief_info()?.swarm.node_id);
    let bound =
        SocketAddr::from_abstract_name(name).and_then(|name| UnixDatagram::bind_addr(&name));
    bound.map_err(|error| match error.kind() {
        ErrorKind::AddrInUse => {
            plain(format!("another update of project {project} is running: wait until it ends"))
        }
        _ => plain(format!("cannot lock project {project}: {error}")),
    })
}

/// Whether an update of the project runs on this machine.
pub(crate) fn is_held(project: &str) -> bool {
    let sockets = std::fs::read("/proc/net/unix").unwrap_or_default();
    String::from_utf8_lossy(&sockets).lines().any(|line| {
        let name = line.split_once(&format!(" @{PREFIX}")).and_then(|it| it.1.split_once('-'));
        name.is_some_and(|(_node, name)| name == format!("{project:.63}"))
    })
}
