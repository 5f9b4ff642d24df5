//! `stack …`.

use argh::{ArgsInfo, FromArgs};

/// Manage stacks
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "stack")]
pub struct Stack {
    #[argh(subcommand)]
    /// the command
    pub command: StackCommand,
}

/// Below `stack`.
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand)]
#[allow(missing_docs, reason = "each variant carries the documented arguments of one command")]
pub enum StackCommand {
    Config(Config),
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
