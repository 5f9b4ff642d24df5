//! `exec`.

use argh::{ArgsInfo, FromArgs};

/// Execute a command in the container of a running task on any node
#[derive(Debug, Default, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "exec", note = "TASK|CONTAINER COMMAND [ARG...]")]
pub struct Exec {
    /// detached mode: run command in the background
    #[argh(switch, short = 'd')]
    pub detach: bool,
    /// override the key sequence for detaching a container
    #[argh(option, arg_name = "string")]
    pub detach_keys: Option<String>,
    /// set environment variables
    #[argh(option, arg_name = "list", short = 'e')]
    pub env: Vec<String>,
    /// read in a file of environment variables
    #[argh(option, arg_name = "list")]
    pub env_file: Vec<String>,
    /// keep STDIN open even if not attached
    #[argh(switch, short = 'i')]
    pub interactive: bool,
    /// give extended privileges to the command
    #[argh(switch)]
    pub privileged: bool,
    /// allocate a pseudo-TTY
    #[argh(switch, short = 't')]
    pub tty: bool,
    /// username or UID (format: "<name|uid>[:<group|gid>]")
    #[argh(option, arg_name = "string", short = 'u')]
    pub user: Option<String>,
    /// working directory inside the container
    #[argh(option, arg_name = "string", short = 'w')]
    pub workdir: Option<String>,
    /// the task, the command and its arguments
    #[argh(positional, greedy)]
    pub words: Vec<String>,
}
