//! The flags of `service create`.

use argh::{ArgsInfo, FromArgs};
use skep_model::engine::container_spec::{DeviceMapping, Mount, Ulimit};
use skep_model::engine::service::PortConfig;
use skep_model::engine::task::NetworkAttachmentConfig;

use super::flatten::flatten;
use super::run_flags::RunFlags;
use super::service_flags::{HealthFlags, ServiceFlags};
use crate::parse::file_ref::{self, FileFlag};
use crate::parse::value;
use crate::parse::{device, mount, network, port, tmpfs};

flatten! {
    /// All arguments of `service create`.
    Create { own: CreateArgs, shared: ServiceFlags, health: HealthFlags, run: RunFlags }
}

/// Create a new service
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "create", note = "IMAGE [COMMAND] [ARG...]")]
pub struct CreateArgs {
    /// specify configurations to expose to the service
    #[argh(option, arg_name = "config", from_str_fn(file_ref::parse))]
    pub config: Vec<FileFlag>,
    /// placement constraints
    #[argh(option, arg_name = "list")]
    pub constraint: Vec<String>,
    /// container labels
    #[argh(option, arg_name = "list")]
    pub container_label: Vec<String>,
    /// set custom DNS servers
    #[argh(option, arg_name = "list")]
    pub dns: Vec<String>,
    /// set DNS options
    #[argh(option, arg_name = "list")]
    pub dns_option: Vec<String>,
    /// set custom DNS search domains
    #[argh(option, arg_name = "list")]
    pub dns_search: Vec<String>,
    /// set environment variables
    #[argh(option, arg_name = "list", short = 'e')]
    pub env: Vec<String>,
    /// read in a file of environment variables
    #[argh(option, arg_name = "list")]
    pub env_file: Vec<String>,
    /// user defined resources
    #[argh(option, arg_name = "list")]
    pub generic_resource: Vec<String>,
    /// set one or more supplementary user groups for the container
    #[argh(option, arg_name = "list")]
    pub group: Vec<String>,
    /// set one or more custom host-to-IP mappings (host:ip)
    #[argh(option, arg_name = "list")]
    pub host: Vec<String>,
    /// service labels
    #[argh(option, arg_name = "list", short = 'l')]
    pub label: Vec<String>,
    /// service mode ("replicated", "global", "replicated-job", "global-job") (default "replicated")
    #[argh(option, arg_name = "string")]
    pub mode: Option<String>,
    /// attach a filesystem mount to the service
    #[argh(option, arg_name = "mount", from_str_fn(mount::parse))]
    pub mount: Vec<Mount>,
    /// service name
    #[argh(option, arg_name = "string")]
    pub name: Option<String>,
    /// network attachments
    #[argh(option, arg_name = "network", from_str_fn(network::parse))]
    pub network: Vec<NetworkAttachmentConfig>,
    /// add a placement preference
    #[argh(option, arg_name = "pref", from_str_fn(value::preference))]
    pub placement_pref: Vec<String>,
    /// publish a port as a node port
    #[argh(option, arg_name = "port", from_str_fn(port::parse), short = 'p')]
    pub publish: Vec<Vec<PortConfig>>,
    /// specify secrets to expose to the service
    #[argh(option, arg_name = "secret", from_str_fn(file_ref::parse))]
    pub secret: Vec<FileFlag>,
    /// sysctl options
    #[argh(option, arg_name = "list")]
    pub sysctl: Vec<String>,
    /// ulimit options
    #[argh(option, arg_name = "ulimit", from_str_fn(value::ulimit))]
    pub ulimit: Vec<Ulimit>,
    /// add a host device to the containers
    #[argh(option, arg_name = "device", from_str_fn(device::parse))]
    pub device: Vec<DeviceMapping>,
    /// add a rule to the cgroup allowed devices list
    #[argh(option, arg_name = "list")]
    pub device_cgroup_rule: Vec<String>,
    /// security options
    #[argh(option, arg_name = "list")]
    pub security_opt: Vec<String>,
    /// mount a tmpfs directory (PATH[:OPTIONS])
    #[argh(option, arg_name = "tmpfs", from_str_fn(tmpfs::parse))]
    pub tmpfs: Vec<Mount>,
    #[argh(positional)]
    pub image: String,
    /// the command and its arguments
    #[argh(positional, greedy)]
    pub command: Vec<String>,
}
