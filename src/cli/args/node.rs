//! `node …`.

use argh::{ArgsInfo, FromArgs};

use super::flatten::flatten;
use super::group::command_group;
use super::task_list::TaskListFlags;
use crate::parse::value::{self, Filter};

command_group! {
    /// Manage Swarm nodes
    Node = "node", NodeCommand {
        Demote(Demote),
        Inspect(Inspect),
        Ls(Ls),
        Promote(Promote),
        Ps(Ps),
        Rm(Rm),
        Update(Update),
    }
}

/// Demote one or more nodes from manager in the swarm
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "demote", note = "NODE [NODE...]")]
pub struct Demote {
    #[argh(positional)]
    pub nodes: Vec<String>,
}

/// Promote one or more nodes to manager in the swarm
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "promote", note = "NODE [NODE...]")]
pub struct Promote {
    #[argh(positional)]
    pub nodes: Vec<String>,
}

/// Remove one or more nodes from the swarm
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "rm", note = "NODE [NODE...]")]
pub struct Rm {
    /// force remove a node from the swarm
    #[argh(switch, short = 'f')]
    pub force: bool,
    #[argh(positional)]
    pub nodes: Vec<String>,
}

/// Update a node
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "update", note = "NODE")]
pub struct Update {
    /// availability of the node ("active", "pause", "drain")
    #[argh(option, arg_name = "string")]
    pub availability: Option<String>,
    /// add or update a node label (key=value)
    #[argh(option, arg_name = "list")]
    pub label_add: Vec<String>,
    /// remove a node label if exists
    #[argh(option, arg_name = "list")]
    pub label_rm: Vec<String>,
    /// with --availability drain: move the node's volumes to other nodes
    #[argh(switch)]
    pub move_volumes: bool,
    /// the target node for --move-volumes (default: any eligible nodes)
    #[argh(option, arg_name = "node")]
    pub move_to: Option<String>,
    /// role of the node ("worker", "manager")
    #[argh(option, arg_name = "string")]
    pub role: Option<String>,
    #[argh(positional)]
    pub node: String,
}

/// Display detailed information on one or more nodes
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "inspect", note = "self|NODE [NODE...]")]
pub struct Inspect {
    /// format output using a Go template, or "json"
    #[argh(option, arg_name = "string", short = 'f')]
    pub format: Option<String>,
    /// print the information in a human friendly format
    #[argh(switch)]
    pub pretty: bool,
    #[argh(positional)]
    pub nodes: Vec<String>,
}

/// List nodes in the swarm
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "ls")]
pub struct Ls {
    /// filter output based on conditions provided
    #[argh(option, arg_name = "filter", from_str_fn(value::filter), short = 'f')]
    pub filter: Vec<Filter>,
    /// format output: "table", "table TEMPLATE", "json" or a Go template
    #[argh(option, arg_name = "string")]
    pub format: Option<String>,
    /// only display IDs
    #[argh(switch, short = 'q')]
    pub quiet: bool,
}

flatten! {
    /// All arguments of `node ps`.
    Ps { own: PsArgs, list: TaskListFlags }
}

/// List tasks running on one or more nodes, defaults to current node
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "ps", note = "[NODE...]")]
pub struct PsArgs {
    /// list this node's tasks without asking the managers; works on workers and without a quorum
    #[argh(switch)]
    pub local: bool,
    #[argh(positional)]
    pub nodes: Vec<String>,
}
