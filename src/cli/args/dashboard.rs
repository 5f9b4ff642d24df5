//! `dashboard`.

use argh::{ArgsInfo, FromArgs};

/// Serve a read-only web page that shows the cluster
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "dashboard")]
pub struct Dashboard {
    /// accept requests for this host name too, such as that of a reverse proxy
    #[argh(option, arg_name = "list")]
    pub allow_host: Vec<String>,
    /// address to listen on, as IP:PORT, IP or PORT (default "127.0.0.1:7380")
    #[argh(option, arg_name = "string")]
    pub listen: Option<String>,
}
