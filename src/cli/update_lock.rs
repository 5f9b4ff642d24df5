//! The locks that `compose update` and `compose backup` hold on their machine. The kernel frees a lock
//! when its command dies, so a held lock distinguishes a running command from an interrupted one.

use std::io::ErrorKind;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};

use skep_model::revision::{UPDATE_LOCK_PREFIX, lock_name};

use crate::context::Context;
use crate::error::{CliError, plain};

const BACKUP_PREFIX: &str = "skep-backup-";

/// Excludes other updates of the project from this machine, until the socket is closed. They would
/// take this one for unfinished.
pub(crate) fn lock(project: &str, ctx: &Context) -> Result<UnixDatagram, CliError> {
    try_lock(UPDATE_LOCK_PREFIX, project, ctx)?.ok_or_else(|| {
        plain(format!("another update of project {project} is running: wait until it ends"))
    })
}

/// Whether an update of the project runs on this machine.
pub(crate) fn is_held(project: &str) -> bool {
    is_locked(UPDATE_LOCK_PREFIX, project)
}

/// The lock of a backup that stops or starts the project's services. `None` if another one has it.
pub(crate) fn try_lock_backup(
    project: &str,
    ctx: &Context,
) -> Result<Option<UnixDatagram>, CliError> {
    try_lock(BACKUP_PREFIX, project, ctx)
}

/// Whether a backup on this machine is going to start the services that it has stopped.
pub(crate) fn is_held_by_backup(project: &str) -> bool {
    is_locked(BACKUP_PREFIX, project)
}

fn try_lock(prefix: &str, project: &str, ctx: &Context) -> Result<Option<UnixDatagram>, CliError> {
    let name = lock_name(prefix, &ctx.client.brief_info()?.swarm.node_id, project);
    match SocketAddr::from_abstract_name(name).and_then(|name| UnixDatagram::bind_addr(&name)) {
        Ok(socket) => Ok(Some(socket)),
        Err(error) if error.kind() == ErrorKind::AddrInUse => Ok(None),
        Err(error) => Err(plain(format!("cannot lock project {project}: {error}"))),
    }
}

fn is_locked(prefix: &str, project: &str) -> bool {
    let sockets = std::fs::read("/proc/net/unix").unwrap_or_default();
    String::from_utf8_lossy(&sockets).lines().any(|line| {
        let name = line.split_once(&format!(" @{prefix}")).and_then(|it| it.1.split_once('-'));
        name.is_some_and(|(_node, name)| name == format!("{project:.63}"))
    })
}
