//! Decides whether a command may act on the machine that runs it.

use super::client::SSH_SCHEME;
use super::error::{CliError, plain};
use super::hooks::Hooks;

/// The machine that runs the CLI, in relation to the daemon that the user has named.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Machine {
    /// It has that daemon, or can start it.
    Node(Hooks),
    /// It could be a node, but the user has named another one.
    NotTheHost,
    /// It has the client-only build.
    Client,
}

impl Machine {
    pub(crate) fn new(hooks: Option<Hooks>, host: Option<&str>) -> Self {
        match hooks {
            None => Self::Client,
            Some(_) if host.is_some_and(|host| host.starts_with(SSH_SCHEME)) => Self::NotTheHost,
            Some(hooks) => Self::Node(hooks),
        }
    }

    /// The operations on this machine, for the command `name`. The error says where to run it.
    pub(crate) fn hooks(&self, name: &str) -> Result<&Hooks, CliError> {
        let reason = match self {
            Self::Node(hooks) => return Ok(hooks),
            Self::NotTheHost => {
                "the host is an ssh:// address: log in to the node and run it there, or remove -H, \
                 --context and SKEP_HOST"
            }
            Self::Client => {
                "this is the client-only build of skep: log in to a Linux node and run it there"
            }
        };
        Err(plain(format!("'skep {name}' acts on the machine that runs it, but {reason}")))
    }
}
