//! `container stats` and `container top`.

use argh::{ArgsInfo, FromArgs};

/// Display the resource usage of running containers on all nodes
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "stats", note = "[CONTAINER...]")]
pub struct Stats {
    /// format output: "table", "table TEMPLATE", "json" or a Go template
    #[argh(option, arg_name = "string")]
    pub format: Option<String>,
    /// print one result and exit
    #[argh(switch)]
    pub no_stream: bool,
    /// do not truncate output
    #[argh(switch)]
    pub no_trunc: bool,
    #[argh(positional)]
    pub containers: Vec<String>,
}

/// Display the running processes of a container
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "top", note = "CONTAINER [PS_OPTION...]")]
pub struct Top {
    #[argh(positional)]
    pub container: String,
    /// options such as -ef, aux or -o pid,args
    #[argh(positional, greedy)]
    pub ps_options: Vec<String>,
}
