//! `secret …` and `config …`.

use argh::{ArgsInfo, FromArgs};

use super::group::command_group;
use crate::parse::value::{self, Filter};

command_group! {
    /// Manage secrets
    Secret = "secret", SecretCommand {
        Create(SecretCreate),
        Inspect(SecretInspect),
        Ls(SecretLs),
        Rm(SecretRm),
    }
}

/// Create a secret from a file or STDIN as content
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "create", note = "SECRET [file|-]")]
pub struct SecretCreate {
    /// secret driver (not supported)
    #[argh(option, arg_name = "string", short = 'd')]
    pub driver: Option<String>,
    /// secret labels
    #[argh(option, arg_name = "list", short = 'l')]
    pub label: Vec<String>,
    /// template driver ("golang")
    #[argh(option, arg_name = "string")]
    pub template_driver: Option<String>,
    #[argh(positional)]
    pub name: String,
    #[argh(positional)]
    pub file: Option<String>,
}

/// Display detailed information on one or more secrets
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "inspect", note = "SECRET [SECRET...]")]
pub struct SecretInspect {
    /// format output using a Go template, or "json"
    #[argh(option, arg_name = "string", short = 'f')]
    pub format: Option<String>,
    /// print the information in a human friendly format
    #[argh(switch)]
    pub pretty: bool,
    #[argh(positional)]
    pub names: Vec<String>,
}

/// List secrets
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "ls")]
pub struct SecretLs {
    /// filter output by id, label or name
    #[argh(option, arg_name = "filter", from_str_fn(value::filter), short = 'f')]
    pub filter: Vec<Filter>,
    /// format output: "table", "table TEMPLATE", "json" or a Go template
    #[argh(option, arg_name = "string")]
    pub format: Option<String>,
    /// only display IDs
    #[argh(switch, short = 'q')]
    pub quiet: bool,
}

/// Remove one or more secrets
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "rm", note = "SECRET [SECRET...]")]
pub struct SecretRm {
    #[argh(positional)]
    pub names: Vec<String>,
}

command_group! {
    /// Manage configs
    Config = "config", ConfigCommand {
        Create(ConfigCreate),
        Inspect(ConfigInspect),
        Ls(ConfigLs),
        Rm(ConfigRm),
    }
}

/// Create a config from a file or STDIN
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "create", note = "CONFIG file|-")]
pub struct ConfigCreate {
    /// config labels
    #[argh(option, arg_name = "list", short = 'l')]
    pub label: Vec<String>,
    /// template driver ("golang")
    #[argh(option, arg_name = "string")]
    pub template_driver: Option<String>,
    #[argh(positional)]
    pub name: String,
    #[argh(positional)]
    pub file: String,
}

/// Display detailed information on one or more configs
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "inspect", note = "CONFIG [CONFIG...]")]
pub struct ConfigInspect {
    /// format output using a Go template, or "json"
    #[argh(option, arg_name = "string", short = 'f')]
    pub format: Option<String>,
    /// print the information in a human friendly format
    #[argh(switch)]
    pub pretty: bool,
    #[argh(positional)]
    pub names: Vec<String>,
}

/// List configs
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "ls")]
pub struct ConfigLs {
    /// filter output by id, label or name
    #[argh(option, arg_name = "filter", from_str_fn(value::filter), short = 'f')]
    pub filter: Vec<Filter>,
    /// format output: "table", "table TEMPLATE", "json" or a Go template
    #[argh(option, arg_name = "string")]
    pub format: Option<String>,
    /// only display IDs
    #[argh(switch, short = 'q')]
    pub quiet: bool,
}

/// Remove one or more configs
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "rm", note = "CONFIG [CONFIG...]")]
pub struct ConfigRm {
    #[argh(positional)]
    pub names: Vec<String>,
}
