//! The lock that `compose backup --stop` holds on its machine. The kernel frees it when its command
//! dies, so a held lock distinguishes a running backup from an interrupted one.

use std::os::fd::OwnedFd;

use crate::context::Context;
use crate::error::{CliError, plain};
use crate::platform;

/// The lock's name has this prefix, the node's ID and the project's name.
const PREFIX: &str = "skep-backup-";

/// The lock of a backup that stops or starts the project's services. `None` if another one has it.
pub(crate) fn try_lock_backup(project: &str, ctx: &Context) -> Result<Option<OwnedFd>, CliError> {
    let name = format!("{PREFIX}{}-{project:.63}", ctx.client.brief_info()?.swarm.node_id);
    platform::try_lock(&name)
        .map_err(|error| plain(format!("cannot lock project {project}: {error}")))
}

/// Whether a backup on this machine is going to start the services that it has stopped.
pub(crate) fn is_held_by_backup(project: &str) -> bool {
    platform::held_locks(PREFIX).iter().any(|lock| {
        lock.split_once('-').is_some_and(|(_node, name)| name == format!("{project:.63}"))
    })
}
