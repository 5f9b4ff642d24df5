//! Refuses the settings of Docker's `daemon.json` that would restrict access.
//!
//! skep implements none of them, so containers would be less confined than the file says.

use skep_model::network_options::check_driver_option;

use super::json::{Node, Value};

/// Runtimes that confine a container no more than runc does.
const PLAIN_RUNTIMES: [&str; 5] = ["", "runc", "io.containerd.runc.v2", "crun", "nvidia"];

/// Why the setting is refused, with the remedy. `None` if its value restricts nothing.
pub(super) fn refusal(key: &str, value: &Value) -> Option<String> {
    if key == "default-network-opts" {
        let mut options = members(value).iter().flat_map(|(_driver, it)| members(&it.value));
        return options.find_map(|(name, option)| match &option.value {
            Value::Text(text) => check_driver_option(name, text).err().map(|it| it.to_string()),
            _ => None,
        });
    }
    let remedy = remedy(key, value)?;
    Some(format!("skep cannot enforce this Docker setting: remove it, and {remedy}"))
}

fn remedy(key: &str, value: &Value) -> Option<&'static str> {
    Some(match (key, value) {
        ("icc", Value::Bool(false)) => {
            "put services that must not reach each other on separate networks"
        }
        ("ip-masq", Value::Bool(false)) => "use internal networks to block outgoing connections",
        ("bridge", Value::Text(name)) if name == "none" => "give each service the network none",
        ("ip", Value::Text(address)) if !matches!(address.as_str(), "" | "0.0.0.0" | "::") => {
            "give each published port its address, as in 127.0.0.1:8080:80"
        }
        ("no-new-privileges", Value::Bool(true)) => {
            "give each service the security option no-new-privileges"
        }
        ("userns-remap", Value::Text(user)) if !user.is_empty() => {
            "give each service a user other than root"
        }
        ("seccomp-profile", Value::Text(profile))
            if !matches!(profile.as_str(), "" | "builtin" | "unconfined") =>
        {
            "containers get Docker's default seccomp profile"
        }
        ("selinux-enabled", Value::Bool(true)) => "containers run without an SELinux label",
        ("default-runtime", Value::Text(name)) if !PLAIN_RUNTIMES.contains(&name.as_str()) => {
            "containers run with runc"
        }
        ("cgroup-parent", Value::Text(parent)) if !parent.is_empty() => {
            "set the limits of each service"
        }
        ("authorization-plugins", Value::List(plugins)) if !plugins.is_empty() => {
            "give restricted clients the read-only socket"
        }
        _ => return None,
    })
}

fn members(value: &Value) -> &[(String, Node)] {
    match value {
        Value::Object(members) => members,
        _ => &[],
    }
}
