//! The flags of `service update`.

use argh::{ArgsInfo, FromArgs};
use skep_model::engine::container_spec::{DeviceMapping, Mount, Ulimit};
use skep_model::engine::service::PortConfig;
use skep_model::engine::task::NetworkAttachmentConfig;

use super::flatten::flatten;
use super::run_flags::RunFlags;
use super::service_flags::{HealthFlags, ServiceFlags};
use crate::parse::file_ref::{self, FileFlag};
use crate::parse::value;
use crate::parse::words::{self, Words};
use crate::parse::{device, mount, network, port, tmpfs};

flatten! {
    /// All arguments of `service update`.
    Update { own: UpdateArgs, shared: ServiceFlags, health: HealthFlags, run: RunFlags }
}

/// Update a service
#[derive(Debug, FromArgs, ArgsInfo)]
#[argh(subcommand, name = "update", note = "SERVICE")]
pub struct UpdateArgs {
    /// service command args
    #[argh(option, arg_name = "command", from_str_fn(words::parse))]
    pub args: Option<Words>,
    /// add or update a config file on a service
    #[argh(option, arg_name = "config", from_str_fn(file_ref::parse))]
    pub config_add: Vec<FileFlag>,
    /// remove a configuration file
    #[argh(option, arg_name = "list")]
    pub config_rm: Vec<String>,
    /// add or update a placement constraint
    #[argh(option, arg_name = "list")]
    pub constraint_add: Vec<String>,
    /// remove a constraint
    #[argh(option, arg_name = "list")]
    pub constraint_rm: Vec<String>,
    /// add or update a container label
    #[argh(option, arg_name = "list")]
    pub container_label_add: Vec<String>,
    /// remove a container label by its key
    #[argh(option, arg_name = "list")]
    pub container_label_rm: Vec<String>,
    /// add or update a custom DNS server
    #[argh(option, arg_name = "list")]
    pub dns_add: Vec<String>,
    /// add or update a DNS option
    #[argh(option, arg_name = "list")]
    pub dns_option_add: Vec<String>,
    /// remove a DNS option
    #[argh(option, arg_name = "list")]
    pub dns_option_rm: Vec<String>,
    /// remove a custom DNS server
    #[argh(option, arg_name = "list")]
    pub dns_rm: Vec<String>,
    /// add or update a custom DNS search domain
    #[argh(option, arg_name = "list")]
    pub dns_search_add: Vec<String>,
    /// remove a DNS search domain
    #[argh(option, arg_name = "list")]
    pub dns_search_rm: Vec<String>,
    /// add or update an environment variable
    #[argh(option, arg_name = "list")]
    pub env_add: Vec<String>,
    /// remove an environment variable
    #[argh(option, arg_name = "list")]
    pub env_rm: Vec<String>,
    /// force update even if no changes require it
    #[argh(switch)]
    pub force: bool,
    /// add a Generic resource
    #[argh(option, arg_name = "list")]
    pub generic_resource_add: Vec<String>,
    /// remove a Generic resource
    #[argh(option, arg_name = "list")]
    pub generic_resource_rm: Vec<String>,
    /// add an additional supplementary user group to the container
    #[argh(option, arg_name = "list")]
    pub group_add: Vec<String>,
    /// remove a previously added supplementary user group from the container
    #[argh(option, arg_name = "list")]
    pub group_rm: Vec<String>,
    /// add a custom host-to-IP mapping ("host:ip")
    #[argh(option, arg_name = "list")]
    pub host_add: Vec<String>,
    /// remove a custom host-to-IP mapping ("host:ip")
    #[argh(option, arg_name = "list")]
    pub host_rm: Vec<String>,
    /// service image tag
    #[argh(option, arg_name = "string")]
    pub image: Option<String>,
    /// add or update a service label
    #[argh(option, arg_name = "list")]
    pub label_add: Vec<String>,
    /// remove a label by its key
    #[argh(option, arg_name = "list")]
    pub label_rm: Vec<String>,
    /// add or update a mount on a service
    #[argh(option, arg_name = "mount", from_str_fn(mount::parse))]
    pub mount_add: Vec<Mount>,
    /// remove a mount by its target path
    #[argh(option, arg_name = "list")]
    pub mount_rm: Vec<String>,
    /// add a network
    #[argh(option, arg_name = "network", from_str_fn(network::parse))]
    pub network_add: Vec<NetworkAttachmentConfig>,
    /// remove a network
    #[argh(option, arg_name = "list")]
    pub network_rm: Vec<String>,
    /// add a placement preference
    #[argh(option, arg_name = "pref", from_str_fn(value::preference))]
    pub placement_pref_add: Vec<String>,
    /// remove a placement preference
    #[argh(option, arg_name = "pref", from_str_fn(value::preference))]
    pub placement_pref_rm: Vec<String>,
    /// add or update a published port
    #[argh(option, arg_name = "port", from_str_fn(port::parse))]
    pub publish_add: Vec<Vec<PortConfig>>,
    /// remove a published port by its target port
    #[argh(option, arg_name = "port", from_str_fn(port::parse_removal))]
    pub publish_rm: Vec<Vec<port::Removal>>,
    /// rollback to previous specification
    #[argh(switch)]
    pub rollback: bool,
    /// add or update a secret on a service
    #[argh(option, arg_name = "secret", from_str_fn(file_ref::parse))]
    pub secret_add: Vec<FileFlag>,
    /// remove a secret
    #[argh(option, arg_name = "list")]
    pub secret_rm: Vec<String>,
    /// add or update a Sysctl option
    #[argh(option, arg_name = "list")]
    pub sysctl_add: Vec<String>,
    /// remove a Sysctl option
    #[argh(option, arg_name = "list")]
    pub sysctl_rm: Vec<String>,
    /// add or update a ulimit option
    #[argh(option, arg_name = "ulimit", from_str_fn(value::ulimit))]
    pub ulimit_add: Vec<Ulimit>,
    /// remove a ulimit option
    #[argh(option, arg_name = "list")]
    pub ulimit_rm: Vec<String>,
    /// add or update a host device
    #[argh(option, arg_name = "device", from_str_fn(device::parse))]
    pub device_add: Vec<DeviceMapping>,
    /// remove a host device by its path in the container
    #[argh(option, arg_name = "list")]
    pub device_rm: Vec<String>,
    /// add a rule to the cgroup allowed devices list
    #[argh(option, arg_name = "list")]
    pub device_cgroup_rule_add: Vec<String>,
    /// remove a rule from the cgroup allowed devices list
    #[argh(option, arg_name = "list")]
    pub device_cgroup_rule_rm: Vec<String>,
    /// add or update a security option
    #[argh(option, arg_name = "list")]
    pub security_opt_add: Vec<String>,
    /// remove a security option by its name
    #[argh(option, arg_name = "list")]
    pub security_opt_rm: Vec<String>,
    /// add or update a tmpfs mount (PATH[:OPTIONS])
    #[argh(option, arg_name = "tmpfs", from_str_fn(tmpfs::parse))]
    pub tmpfs_add: Vec<Mount>,
    /// remove a tmpfs mount by its path
    #[argh(option, arg_name = "list")]
    pub tmpfs_rm: Vec<String>,
    #[argh(positional)]
    pub service: String,
}
