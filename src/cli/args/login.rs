//! `login` and `logout`.

use argh::{ArgsInfo, FromArgs};

/// Log in to a registry
#[derive(FromArgs, ArgsInfo)]
#[argh(subcommand, name = "login", note = "[SERVER]")]
pub struct Login {
    /// also replace the credentials that the cluster stores for this registry
    #[argh(switch)]
    pub cluster: bool,
    /// password or access token
    #[argh(option, arg_name = "string", short = 'p')]
    pub password: Option<String>,
    /// take the password or access token from stdin
    #[argh(switch)]
    pub password_stdin: bool,
    /// username
    #[argh(option, arg_name = "string", short = 'u')]
    pub username: Option<String>,
    /// the registry; Docker Hub by default
    #[argh(positional)]
    pub server: Option<String>,
}

impl_debug!(Login { server, .. });

/// Log out from a registry
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "logout", note = "[SERVER]")]
pub struct Logout {
    /// also remove the credentials that the cluster stores for this registry
    #[argh(switch)]
    pub cluster: bool,
    /// the registry; Docker Hub by default
    #[argh(positional)]
    pub server: Option<String>,
}
