//! `ca`, `init`, `join`, `join-token`, `leave`, `unlock`, `unlock-key`, `update` and their Docker names
//! below `swarm`.

use argh::{ArgsInfo, FromArgs};

use super::group::command_group;

command_group! {
    /// Manage Swarm
    Swarm = "swarm", SwarmCommand {
        Ca(Ca),
        Init(Init),
        Join(Join),
        JoinToken(JoinToken),
        Leave(Leave),
        Unlock(Unlock),
        UnlockKey(UnlockKey),
        Update(Update),
    }
}

/// Initialize a swarm
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "init")]
pub struct Init {
    /// advertised address (format: "<ip|interface>[:port]")
    #[argh(option, arg_name = "string")]
    pub advertise_addr: Option<String>,
    /// enable manager autolocking (requiring an unlock key to start a stopped manager)
    #[argh(switch)]
    pub autolock: bool,
    /// availability of the node ("active", "pause", "drain") (default "active")
    #[argh(option, arg_name = "string")]
    pub availability: Option<String>,
    /// default address pool in CIDR format (default: a private block that overlaps no route on this
    /// host)
    #[argh(option, arg_name = "ipNetSlice")]
    pub default_addr_pool: Vec<String>,
    /// default address pool subnet mask length (default 24)
    #[argh(option, arg_name = "uint", from_str_fn(crate::parse::value::uint))]
    pub default_addr_pool_mask_length: Option<u64>,
    /// directory of the daemon's persistent state, when init starts it (default: from
    /// daemon.json, or "/var/lib/skep")
    #[argh(option, arg_name = "string")]
    pub data_root: Option<String>,
    /// directory of the daemon's volatile state, when init starts it (default "/run/skep")
    #[argh(option, arg_name = "string")]
    pub exec_root: Option<String>,
    /// validity period for node certificates (ns|us|ms|s|m|h) (default 2160h0m0s)
    #[argh(option, arg_name = "duration", from_str_fn(crate::parse::value::duration))]
    pub cert_expiry: Option<i64>,
    /// dispatcher heartbeat period (ns|us|ms|s|m|h) (default 400ms); a node's tasks are rescheduled
    /// after three missed heartbeats
    #[argh(option, arg_name = "duration", from_str_fn(crate::parse::value::duration))]
    pub dispatcher_heartbeat: Option<i64>,
    /// create a new cluster from the current state
    #[argh(switch)]
    pub force_new_cluster: bool,
    /// listen address (format: "<ip|interface>[:port]") (default 0.0.0.0:2377)
    #[argh(option, arg_name = "node-addr")]
    pub listen_addr: Option<String>,
    /// number of additional Raft snapshots to retain (stored, but has no effect)
    #[argh(option, arg_name = "uint", from_str_fn(crate::parse::value::uint))]
    pub max_snapshots: Option<u64>,
    /// rebalance running tasks when nodes join or change
    #[argh(switch)]
    pub rebalance: bool,
    /// number of log entries between Raft snapshots (stored, but has no effect)
    #[argh(option, arg_name = "uint", from_str_fn(crate::parse::value::uint))]
    pub snapshot_interval: Option<u64>,
    /// task history retention limit (default 5)
    #[argh(option, arg_name = "int", from_str_fn(crate::parse::value::int))]
    pub task_history_limit: Option<i64>,
}

/// Display and rotate the root CA
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "ca")]
pub struct Ca {
    /// validity period for node certificates (ns|us|ms|s|m|h) (default 2160h0m0s)
    #[argh(option, arg_name = "duration", from_str_fn(crate::parse::value::duration))]
    pub cert_expiry: Option<i64>,
    /// exit immediately instead of waiting for the root rotation to converge
    #[argh(switch, short = 'd')]
    pub detach: bool,
    /// suppress progress output
    #[argh(switch, short = 'q')]
    pub quiet: bool,
    /// rotate the swarm CA
    #[argh(switch)]
    pub rotate: bool,
}

/// Join a swarm as a node and/or manager
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "join", note = "HOST:PORT")]
pub struct Join {
    /// advertised address (format: "<ip|interface>[:port]")
    #[argh(option, arg_name = "string")]
    pub advertise_addr: Option<String>,
    /// availability of the node ("active", "pause", "drain") (default "active")
    #[argh(option, arg_name = "string")]
    pub availability: Option<String>,
    /// directory of the daemon's persistent state, when join starts it (default: from
    /// daemon.json, or "/var/lib/skep")
    #[argh(option, arg_name = "string")]
    pub data_root: Option<String>,
    /// directory of the daemon's volatile state, when join starts it (default "/run/skep")
    #[argh(option, arg_name = "string")]
    pub exec_root: Option<String>,
    /// listen address (format: "<ip|interface>[:port]") (default 0.0.0.0:2377)
    #[argh(option, arg_name = "node-addr")]
    pub listen_addr: Option<String>,
    /// retry until a manager responds; an invalid token is not retried
    #[argh(switch)]
    pub retry: bool,
    /// token for entry into the swarm
    #[argh(option, arg_name = "string")]
    pub token: Option<String>,
    /// file that holds the token
    #[argh(option, arg_name = "string")]
    pub token_file: Option<String>,
    /// the manager, or `@FILE`: a file with these arguments
    #[argh(positional)]
    pub manager: String,
}

/// Manage join tokens
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "join-token", note = "(worker|manager)")]
pub struct JoinToken {
    /// only display token
    #[argh(switch, short = 'q')]
    pub quiet: bool,
    /// rotate join token
    #[argh(switch)]
    pub rotate: bool,
    /// worker or manager
    #[argh(positional)]
    pub role: String,
}

/// Leave the swarm
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "leave")]
pub struct Leave {
    /// force this node to leave the swarm, ignoring warnings
    #[argh(switch, short = 'f')]
    pub force: bool,
}

/// Unlock swarm
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "unlock")]
pub struct Unlock {}

/// Manage the unlock key
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "unlock-key")]
pub struct UnlockKey {
    /// only display token
    #[argh(switch, short = 'q')]
    pub quiet: bool,
    /// rotate unlock key
    #[argh(switch)]
    pub rotate: bool,
}

/// Print a site file, with which identical machines form a cluster by themselves
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "site-key")]
pub struct SiteKey {
    /// IPv4 address or host name of a machine, where broadcasts do not reach it
    #[argh(option, arg_name = "list", from_str_fn(skep_model::site::file::parse_address))]
    pub address: Vec<String>,
    /// number of machines that form the cluster, all as managers (default 3)
    #[argh(
        option,
        arg_name = "uint",
        default = "3",
        from_str_fn(skep_model::site::file::parse_managers)
    )]
    pub managers: u8,
}

/// Update the swarm
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "update")]
pub struct Update {
    /// change manager autolocking setting (true|false)
    #[argh(option, arg_name = "bool", from_str_fn(crate::parse::value::boolean))]
    pub autolock: Option<bool>,
    /// validity period for node certificates (ns|us|ms|s|m|h) (default 2160h0m0s)
    #[argh(option, arg_name = "duration", from_str_fn(crate::parse::value::duration))]
    pub cert_expiry: Option<i64>,
    /// dispatcher heartbeat period (ns|us|ms|s|m|h) (default 400ms); a node's tasks are rescheduled
    /// after three missed heartbeats
    #[argh(option, arg_name = "duration", from_str_fn(crate::parse::value::duration))]
    pub dispatcher_heartbeat: Option<i64>,
    /// unused IPv4 address that one healthy node on its subnet holds at a time, or "none"
    #[argh(option, arg_name = "ip")]
    pub floating_ip: Option<String>,
    /// number of managers to keep: a new one replaces one that has been down for five minutes (0 for
    /// no fixed number)
    #[argh(option, arg_name = "uint", from_str_fn(crate::parse::value::uint))]
    pub managers: Option<u64>,
    /// number of additional Raft snapshots to retain (stored, but has no effect)
    #[argh(option, arg_name = "uint", from_str_fn(crate::parse::value::uint))]
    pub max_snapshots: Option<u64>,
    /// rebalance running tasks when nodes join or change (true|false)
    #[argh(option, arg_name = "bool", from_str_fn(crate::parse::value::boolean))]
    pub rebalance: Option<bool>,
    /// number of log entries between Raft snapshots (stored, but has no effect)
    #[argh(option, arg_name = "uint", from_str_fn(crate::parse::value::uint))]
    pub snapshot_interval: Option<u64>,
    /// task history retention limit (default 5)
    #[argh(option, arg_name = "int", from_str_fn(crate::parse::value::int))]
    pub task_history_limit: Option<i64>,
}
