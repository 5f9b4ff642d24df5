//! The driver options of Docker's networks that restrict access.
//!
//! skep applies no driver option. It refuses these ones, because a network would be more open than
//! its user expects. All others only tune or open a network, and cause a warning.

use crate::problem::Problem;

const PREFIX: &str = "com.docker.network.";

/// Checks one driver option of a network, or of a service's attachment to a network.
///
/// # Errors
/// If the option restricts access. The problem names the setting that has this effect in skep.
pub fn check_driver_option(key: &str, value: &str) -> Result<(), Problem> {
    let Some(remedy) = key.strip_prefix(PREFIX).and_then(|name| remedy(name, value)) else {
        return Ok(());
    };
    let cause = format!("skep cannot enforce the network option {key}={value}");
    Err(Problem::new(cause).advise(format!("remove it, and {remedy}")))
}

/// `None` if the option restricts nothing.
fn remedy(name: &str, value: &str) -> Option<&'static str> {
    // These are the spellings of Go's `ParseBool`.
    let is_false = matches!(value, "0" | "f" | "F" | "false" | "False" | "FALSE");
    let is_true = matches!(value, "1" | "t" | "T" | "true" | "True" | "TRUE");
    let use_internal = "make the network internal to block its outgoing connections";
    let use_host_ip = "give each published port its address, as in 127.0.0.1:8080:80";
    match name {
        "bridge.enable_icc" if is_false => {
            Some("put services that must not reach each other on separate networks")
        }
        "bridge.enable_ip_masquerade" if is_false => Some(use_internal),
        "bridge.inhibit_ipv4" if is_true => Some(use_internal),
        "bridge.gateway_mode_ipv4" if value == "isolated" => Some(use_internal),
        // Docker opens no port of the host in this mode.
        "bridge.gateway_mode_ipv4" if value == "routed" => Some(use_host_ip),
        "bridge.host_binding_ipv4" if !matches!(value, "" | "0.0.0.0" | "::") => Some(use_host_ip),
        "endpoint.sysctls" if !value.is_empty() => {
            Some("set the service's sysctls instead, with \"all\" in place of IFNAME")
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_values_that_restrict_access_are_refused() {
        for (name, refused, accepted) in [
            ("bridge.enable_icc", "false", "true"),
            ("bridge.enable_ip_masquerade", "0", "1"),
            ("bridge.inhibit_ipv4", "True", "false"),
            ("bridge.gateway_mode_ipv4", "isolated", "nat"),
            ("bridge.gateway_mode_ipv4", "routed", "nat-unprotected"),
            ("bridge.host_binding_ipv4", "127.0.0.1", "0.0.0.0"),
            ("endpoint.sysctls", "net.ipv4.conf.IFNAME.forwarding=0", ""),
        ] {
            let key = format!("{PREFIX}{name}");
            let error = check_driver_option(&key, refused).unwrap_err().to_string();
            assert!(error.contains(&format!("{key}={refused}: remove it, and ")), "{error}");
            assert_eq!(check_driver_option(&key, accepted), Ok(()));
        }
        assert_eq!(check_driver_option("com.docker.network.driver.mtu", "0"), Ok(()));
    }
}
