//! The lock that `compose backup --stop` holds on its machine. The kernel frees it when its command
//! dies, so a held lock distinguishes a running backup from an interrupted one.

use std::io::ErrorKind;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};

use crate::context::Context;
use crate::error::{CliError, plain};

/// The lock is an abstract socket. Its name has this prefix, the node's ID and the project's name.
const PREFIX: &str = "skep-backup-";

/// The lock of a backup that stops or starts the project's services. `None` if another one has it.
pub(crate) fn try_lock_backup(
    project: &str,
    ctx: &Context,
) -> Result<Option<UnixDatagram>, CliError> {
    let name = format!("{PREFIX}{}-{project:.63}", ctx.client.brief_info()?.swarm.node_id);
    match SocketAddr::from_abstract_name(name).and_then(|name| UnixDatagram::bind_addr(&name)) {
        Ok(socket) => Ok(Some(socket)),
        Err(error) if error.kind() == ErrorKind::AddrInUse => Ok(None),
        Err(error) => Err(plain(format!("cannot lock project {project}: {error}"))),
    }
}

/// Whether a backup on this machine is going to start the services that it has stopped.
pub(crate) fn is_held_by_backup(project: &str) -> bool {
    let sockets = std::fs::read("/proc/net/unix").unwrap_or_default();
    String::from_utf8_lossy(&sockets).lines().any(|line| {
        let name = line.split_once(&format!(" @{PREFIX}")).and_then(|it| it.1.split_once('-'));
        name.is_some_and(|(_node, name)| name == format!("{project:.63}"))
    })
}
