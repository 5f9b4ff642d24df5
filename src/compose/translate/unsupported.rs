//! Reports the keys that the translation has not read.

use skep_base::nearest::nearest;
use skep_model::problem::Problem;

use super::field::Field;
use crate::node::Value;

/// Keys that neither change what an application does nor restrict access, and why they have no
/// effect.
const IGNORED_KEYS: &[(&[&str], &str)] = &[
    (&["develop", "attach"], "it applies only to Docker Compose's own commands"),
    (&["annotations"], "skep passes no annotations to the runtime; use labels"),
    (&["memswap_limit", "mem_swappiness"], "skep does not configure swap"),
    (&["oom_kill_disable"], "use oom_score_adj to protect a service"),
    (&["cpuset", "cpu_count", "cpu_percent"], "limit a service's CPU time with cpus"),
    (&["blkio_config", "storage_opt"], "skep does not limit disk use"),
    (&["selinux"], "skep does not relabel files for SELinux"),
    (&["priority", "gw_priority"], "a task of a stack has one interface"),
    (&["app_protocol"], "the routing mesh treats all protocols alike"),
    (&["pull_refresh_after"], "set pull_policy to always, or run 'skep compose pull'"),
];

/// Keys that change what an application does or restrict access, and the remedy.
const REJECTED_KEYS: &[(&[&str], &str)] = &[
    (
        &["link_local_ips", "aux_addresses"],
        "not supported: remove the key, and use ipv4_address or the service's name",
    ),
    (
        &["mac_address", "interface_name"],
        "skep chooses a task's interfaces: remove the key, or use network_mode: host",
    ),
    (
        &["gpus", "devices"],
        "device requests are not supported: list the device files under the service's `devices`",
    ),
    (
        &["post_start", "pre_stop"],
        "only 'skep compose' runs lifecycle hooks: use it, or move the command into the entrypoint",
    ),
    (
        &["pre_start"],
        "not supported: make the command a service, and depend on its successful completion",
    ),
    (
        &["cgroup_parent"],
        "skep keeps containers in its own cgroup, so the rules of that one would not apply: remove \
         the key, and use cpus, mem_limit or pids_limit",
    ),
    (&["use_api_socket"], "not supported: mount the socket under `volumes` instead"),
];

/// The keys of the `x-skep` mappings, for suggestions.
const EXTENSIONS: [&str; 22] = [
    "revision",
    "allow_link_local",
    "allowed_subnets",
    "kill_switch",
    "schedule",
    "time_zone",
    "standby",
    "node",
    "interval",
    "failover_after",
    "max_age",
    "max_pause",
    "history_size",
    "start_alone_after",
    "on_unhealthy",
    "on_disconnect",
    "shared_binds",
    "pinned",
    "shareable",
    "interface",
    "source",
    "proxy_protocol",
];

/// Records a warning or an error for each unread key below `field`.
pub(super) fn report(field: &Field<'_>) {
    for (key, child) in field.children() {
        let is_extension = field.path.ends_with("x-skep") || field.path.ends_with("x-skep.standby");
        if child.was_read() || key == "x-skep" {
            report(&child);
        } else if is_extension {
            let suggestion =
                nearest(key, EXTENSIONS.into_iter()).filter(|suggestion| *suggestion != key);
            let hint = suggestion
                .map(|suggestion| format!(" (did you mean {suggestion:?}?)"))
                .unwrap_or_default();
            child.error(
                Problem::new(format!("skep has no such setting here{hint}"))
                    .run("see", "skep help compose-keys"),
            );
        } else if key.starts_with("x-") || is_unset(&child) {
            // Other tools' extensions, and values that ask for nothing.
        } else if let Some(reason) = lookup(IGNORED_KEYS, key) {
            child.ignore(reason);
        } else {
            child.error(
                lookup(REJECTED_KEYS, key).unwrap_or("not supported by skep: remove the key"),
            );
        }
    }
}

fn lookup(table: &[(&[&str], &'static str)], key: &str) -> Option<&'static str> {
    table.iter().find(|(keys, _)| keys.contains(&key)).map(|(_, text)| *text)
}

fn is_unset(field: &Field<'_>) -> bool {
    match &field.node.value {
        Value::Null | Value::Bool(false) => true,
        Value::String(text) => text.is_empty(),
        Value::List(items) => items.is_empty(),
        Value::Map(entries) => entries.is_empty(),
        Value::Bool(true) | Value::Int(_) | Value::Float(_) => false,
    }
}
