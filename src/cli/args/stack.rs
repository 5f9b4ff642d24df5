//! `stack …`.

use argh::{ArgsInfo, FromArgs};
use skep_compose::stack::ResolveImage;

use super::flatten::flatten;
use super::group::command_group;
use super::task_list::TaskListFlags;
use crate::parse::value::{self, Filter};

command_group! {
    /// Manage stacks
    Stack = "stack", StackCommand {
        Config(Config),
        Deploy(Deploy),
        Logs(Logs),
        Ls(Ls),
        Ps(Ps),
        Rm(Rm),
        Services(Services),
    }
}

/// Print the Compose files after merging and interpolation
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "config")]
pub struct Config {
    /// path to a Compose file, or "-" to read from stdin (default: compose.yaml)
    #[argh(option, arg_name = "strings", short = 'c')]
    pub compose_file: Vec<String>,
    /// read variables from this file instead of .env
    #[argh(option, arg_name = "list")]
    pub env_file: Vec<String>,
    /// output format, "yaml" or "json" (default "yaml")
    #[argh(option, arg_name = "string")]
    pub format: Option<String>,
    /// enable the services of a profile
    #[argh(option, arg_name = "list")]
    pub profile: Vec<String>,
    /// skip interpolation and print only the merged files
    #[argh(switch)]
    pub skip_interpolation: bool,
}

/// Deploy a new stack or update an existing stack
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "deploy", note = "[STACK]")]
pub struct Deploy {
    /// path to a Compose file, or "-" to read from stdin (default: compose.yaml)
    #[argh(option, arg_name = "strings", short = 'c')]
    pub compose_file: Vec<String>,
    /// exit without waiting for the services to converge (default true)
    #[argh(option, arg_name = "bool", from_str_fn(value::boolean), short = 'd')]
    pub detach: Option<bool>,
    /// print what would be created, changed and removed, and change nothing
    #[argh(switch)]
    pub dry_run: bool,
    /// read variables from this file instead of .env
    #[argh(option, arg_name = "list")]
    pub env_file: Vec<String>,
    /// also deploy the services of this profile
    #[argh(option, arg_name = "list")]
    pub profile: Vec<String>,
    /// remove the stack's services that are not in the file
    #[argh(switch)]
    pub prune: bool,
    /// suppress progress output
    #[argh(switch, short = 'q')]
    pub quiet: bool,
    /// when to ask the registry for an image's digest and platforms: "always", "changed" or "never"
    /// (default "always")
    #[argh(option, arg_name = "string", from_str_fn(value::resolve_image))]
    pub resolve_image: Option<ResolveImage>,
    /// deploy although the folder lacks a file that the last deploy has read
    #[argh(switch)]
    pub trust_folder: bool,
    /// store your registry logins in the cluster, so that all nodes can pull
    #[argh(switch)]
    pub with_registry_auth: bool,
    /// the stack; by default, the project's name
    #[argh(positional)]
    pub stack: Option<String>,
}

/// Fetch the logs of the services in the stack
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "logs", note = "STACK [SERVICE...]")]
pub struct Logs {
    /// follow log output
    #[argh(switch, short = 'f')]
    pub follow: bool,
    /// do not include task IDs in output
    #[argh(switch)]
    pub no_task_ids: bool,
    /// do not neatly format logs
    #[argh(switch)]
    pub raw: bool,
    /// show logs since timestamp (e.g. "2013-01-02T13:23:37Z") or relative (e.g. "42m" for 42
    /// minutes)
    #[argh(option, arg_name = "string")]
    pub since: Option<String>,
    /// number of lines to show from the end of each task's log (default "all")
    #[argh(option, arg_name = "string", short = 'n')]
    pub tail: Option<String>,
    /// show timestamps
    #[argh(switch, short = 't')]
    pub timestamps: bool,
    #[argh(positional)]
    pub stack: String,
    /// only these services
    #[argh(positional)]
    pub services: Vec<String>,
}

/// List stacks
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "ls")]
pub struct Ls {
    /// format output: "table", "table TEMPLATE", "json" or a Go template
    #[argh(option, arg_name = "string")]
    pub format: Option<String>,
}

flatten! {
    /// All arguments of `stack ps`.
    Ps { own: PsArgs, list: TaskListFlags }
}

/// List the tasks in the stack
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "ps", note = "STACK")]
pub struct PsArgs {
    #[argh(positional)]
    pub stack: String,
}

/// Remove one or more stacks, except for their volumes
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "rm", note = "STACK [STACK...]")]
pub struct Rm {
    /// exit without waiting for the tasks to stop (default true)
    #[argh(option, arg_name = "bool", from_str_fn(value::boolean), short = 'd')]
    pub detach: Option<bool>,
    #[argh(positional)]
    pub stacks: Vec<String>,
}

/// List the services in the stack
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "services", note = "STACK")]
pub struct Services {
    /// filter output based on conditions provided
    #[argh(option, arg_name = "filter", from_str_fn(value::filter), short = 'f')]
    pub filter: Vec<Filter>,
    /// format output: "table", "table TEMPLATE", "json" or a Go template
    #[argh(option, arg_name = "string")]
    pub format: Option<String>,
    /// only display IDs
    #[argh(switch, short = 'q')]
    pub quiet: bool,
    #[argh(positional)]
    pub stack: String,
}
