//! Refuses commands that act on this machine when the host names another one.

use super::args::Command;
use super::args::system::{System, SystemCommand};
use super::client::SSH_SCHEME;
use super::error::{CliError, plain};

/// Fails if `host` is remote and `command` would not act on it.
pub(super) fn check(command: &Command, host: Option<&str>) -> Result<(), CliError> {
    if !host.is_some_and(|host| host.starts_with(SSH_SCHEME)) {
        return Ok(());
    }
    let name = match command {
        Command::Check(check) if !check.cluster => "check",
        Command::Daemon(_) => "daemon",
        Command::Demo(_) => "demo",
        Command::System(System { command: SystemCommand::Enable(_) }) => "system enable",
        Command::Uninstall(_) => "uninstall",
        Command::Upgrade(upgrade) if upgrade.file.is_some() && !upgrade.cluster => "upgrade FILE",
        Command::System(System { command: SystemCommand::Shutdown(it) }) if it.if_stopping => {
            "system shutdown --if-stopping"
        }
        _ => return Ok(()),
    };
    Err(plain(format!(
        "'skep {name}' acts on the machine that runs it, but the host is an ssh:// address: log \
         in to the node and run it there, or remove -H and SKEP_HOST"
    )))
}
