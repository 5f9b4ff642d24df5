//! The flags that `node ps`, `service ps` and `stack ps` share.

use argh::{ArgsInfo, FromArgs};

use crate::parse::value::{self, Filter};

/// Selects and formats tasks.
#[derive(Debug, FromArgs, ArgsInfo)]
pub struct TaskListFlags {
    /// filter output based on conditions provided
    #[argh(option, arg_name = "filter", from_str_fn(value::filter), short = 'f')]
    pub filter: Vec<Filter>,
    /// format output: "table", "table TEMPLATE", "json" or a Go template
    #[argh(option, arg_name = "string")]
    pub format: Option<String>,
    /// do not map IDs to Names
    #[argh(switch)]
    pub no_resolve: bool,
    /// do not truncate output
    #[argh(switch)]
    pub no_trunc: bool,
    /// only display task IDs
    #[argh(switch, short = 'q')]
    pub quiet: bool,
}
