//! `network …`.

use argh::{ArgsInfo, FromArgs};

use super::group::command_group;
use crate::parse::value::{self, Filter};

command_group! {
    /// Manage networks
    Network = "network", NetworkCommand {
        Create(Create),
        Inspect(Inspect),
        Ls(Ls),
        Prune(Prune),
        Rm(Rm),
    }
}

/// Create a network
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "create", note = "NETWORK")]
pub struct Create {
    /// enable manual container attachment
    #[argh(switch)]
    pub attachable: bool,
    /// driver to manage the network (default "overlay")
    #[argh(option, arg_name = "string", short = 'd')]
    pub driver: Option<String>,
    /// IPv4 gateway for the master subnet
    #[argh(option, arg_name = "string")]
    pub gateway: Option<String>,
    /// create swarm routing-mesh network
    #[argh(switch)]
    pub ingress: bool,
    /// restrict external access to the network
    #[argh(switch)]
    pub internal: bool,
    /// allocate container ip from a sub-range
    #[argh(option, arg_name = "string")]
    pub ip_range: Option<String>,
    /// ignored with a warning, because containers have IPv4 only
    #[argh(switch)]
    pub ipv6: bool,
    /// set metadata on a network
    #[argh(option, arg_name = "list")]
    pub label: Vec<String>,
    /// set driver specific options; traffic between nodes is always encrypted
    #[argh(option, arg_name = "map", short = 'o')]
    pub opt: Vec<String>,
    /// subnet in CIDR format that represents a network segment
    #[argh(option, arg_name = "strings")]
    pub subnet: Vec<String>,
    #[argh(positional)]
    pub name: String,
}

/// Display detailed information on one or more networks
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "inspect", note = "NETWORK [NETWORK...]")]
pub struct Inspect {
    /// format output using a Go template, or "json"
    #[argh(option, arg_name = "string", short = 'f')]
    pub format: Option<String>,
    /// verbose output for diagnostics
    #[argh(switch, short = 'v')]
    pub verbose: bool,
    #[argh(positional)]
    pub networks: Vec<String>,
}

/// List networks
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "ls")]
pub struct Ls {
    /// provide filter values (e.g. "driver=overlay")
    #[argh(option, arg_name = "filter", from_str_fn(value::filter), short = 'f')]
    pub filter: Vec<Filter>,
    /// format output: "table", "table TEMPLATE", "json" or a Go template
    #[argh(option, arg_name = "string")]
    pub format: Option<String>,
    /// do not truncate the output
    #[argh(switch)]
    pub no_trunc: bool,
    /// only display network IDs
    #[argh(switch, short = 'q')]
    pub quiet: bool,
}

/// Remove all unused networks
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "prune")]
pub struct Prune {
    /// provide filter values (e.g. "label=<label>")
    #[argh(option, arg_name = "filter", from_str_fn(value::filter))]
    pub filter: Vec<Filter>,
    /// do not prompt for confirmation
    #[argh(switch, short = 'f')]
    pub force: bool,
}

/// Remove one or more networks
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "rm", note = "NETWORK [NETWORK...]")]
pub struct Rm {
    /// do not error if the network does not exist
    #[argh(switch, short = 'f')]
    pub force: bool,
    #[argh(positional)]
    pub networks: Vec<String>,
}
