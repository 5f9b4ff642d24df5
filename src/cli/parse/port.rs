//! Parses `--publish`: the short syntax `[[IP:]PUBLISHED:]TARGET[/PROTOCOL]` with ranges, the long
//! syntax `target=,published=,protocol=,mode=,host_ip=`, and skep's extensions `interface=`,
//! `source=client|gateway` and `proxy-protocol=v1|v2`.

use std::net::IpAddr;

use skep_model::engine::service::PortConfig;

use super::{csv, network};

/// Expands one `--publish` value into its ports.
pub(crate) fn parse(text: &str) -> Result<Vec<PortConfig>, String> {
    if network::is_long_syntax(text) {
        parse_long(text).map(|port| vec![port])
    } else {
        parse_short(text)
    }
}

/// Parses `--publish-rm`, which accepts any `--publish` syntax. Only the target port, the protocol
/// and an explicit mode are matched.
pub(crate) fn parse_removal(text: &str) -> Result<Vec<Removal>, String> {
    let has_mode = text.to_lowercase().contains("mode=");
    let removal = |port: PortConfig| Removal {
        target: port.target_port,
        protocol: port.protocol,
        mode: has_mode.then_some(port.publish_mode),
    };
    Ok(parse(text)?.into_iter().map(removal).collect())
}

/// Selects the published ports to remove.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Removal {
    target: u32,
    protocol: String,
    /// `None` matches any mode.
    mode: Option<String>,
}

impl Removal {
    /// Whether `port` matches.
    pub(crate) fn matches(&self, port: &PortConfig) -> bool {
        self.target == port.target_port
            && self.protocol == port.protocol
            && self.mode.as_ref().is_none_or(|mode| *mode == port.publish_mode)
    }
}

fn parse_long(text: &str) -> Result<PortConfig, String> {
    let mut port = PortConfig {
        protocol: "tcp".to_owned(),
        publish_mode: "ingress".to_owned(),
        ..PortConfig::default()
    };
    for field in csv::fields(text)? {
        let lower = field.to_lowercase();
        let (key, value) = match lower.split_once('=') {
            Some((key, value)) if !key.is_empty() => (key, value),
            _ => return Err(format!("invalid field {field}")),
        };
        match (key, value) {
            ("protocol", "tcp" | "udp" | "sctp") => value.clone_into(&mut port.protocol),
            ("protocol", _) => return Err(format!("invalid protocol value {value}")),
            ("mode", "ingress" | "host") => value.clone_into(&mut port.publish_mode),
            ("mode", _) => return Err(format!("invalid publish mode value {value}")),
            ("target", _) => port.target_port = parse_port("target", value)?,
            ("published", _) => port.published_port = parse_port("published", value)?,
            ("host_ip" | "host-ip", _) => {
                check_address(value)?;
                value.clone_into(&mut port.host_ip);
            }
            // Interface names are case-sensitive.
            ("interface", _) => {
                let name = field.split_once('=').map_or("", |(_, name)| name);
                name.clone_into(&mut port.interface);
            }
            ("source", "gateway" | "client") => value.clone_into(&mut port.source),
            ("source", _) => {
                return Err(format!("invalid source value {value} (use gateway or client)"));
            }
            ("proxy-protocol", "v1" | "v2") => value.clone_into(&mut port.proxy_protocol),
            ("proxy-protocol", _) => {
                return Err(format!("invalid proxy-protocol value {value} (use v1 or v2)"));
            }
            _ => return Err(format!("invalid field key {key}")),
        }
    }
    if port.source == "client" && !port.proxy_protocol.is_empty() {
        return Err("source=client and proxy-protocol are mutually exclusive".to_owned());
    }
    // A PROXY header implies the gateway as the source, so the daemon does not report a source.
    if !port.proxy_protocol.is_empty() {
        port.source.clear();
    }
    if !port.interface.is_empty() && !port.host_ip.is_empty() {
        return Err("a port is published on an address or on an interface, not both".to_owned());
    }
    if port.target_port == 0 {
        return Err("missing mandatory field \"target\"".to_owned());
    }
    Ok(port)
}

fn parse_port(field: &str, text: &str) -> Result<u32, String> {
    text.parse::<u16>().map(u32::from).map_err(|error| {
        let is_overflow = *error.kind() == std::num::IntErrorKind::PosOverflow;
        let reason = if is_overflow { "value out of range" } else { "invalid syntax" };
        format!("invalid {field} port ({text}): value must be an integer: {reason}")
    })
}

fn parse_short(text: &str) -> Result<Vec<PortConfig>, String> {
    let (host_part, target) = text.rsplit_once(':').unwrap_or(("", text));
    let (address, published) = host_part.rsplit_once(':').unwrap_or(("", host_part));
    let (target, protocol) = target.split_once('/').unwrap_or((target, "tcp"));
    let address = address.strip_circumfix('[', ']').unwrap_or(address);
    if !address.is_empty() {
        check_address(address)?;
    }
    if target.is_empty() {
        return Err(format!("No port specified: {text}<empty>"));
    }
    let targets = parse_range(target).ok_or_else(|| format!("Invalid containerPort: {target}"))?;
    if targets.0 == 0 {
        return Err(format!("Invalid containerPort: {target}"));
    }
    let publish = match published {
        "" => (0, 0),
        _ => parse_range(published).ok_or_else(|| format!("Invalid hostPort: {published}"))?,
    };
    let (target_span, published_span) = (targets.1 - targets.0, publish.1 - publish.0);
    if !published.is_empty() && target_span != published_span && target_span != 0 {
        return Err(format!(
            "Invalid ranges specified for container and host Ports: {target} and {published}"
        ));
    }
    check_protocol(protocol)?;
    let pairs = 0..=target_span.max(published_span);
    Ok(pairs
        .map(|offset| PortConfig {
            protocol: protocol.to_lowercase(),
            target_port: u32::from(if target_span == 0 { targets.0 } else { targets.0 + offset }),
            published_port: u32::from(if published.is_empty() { 0 } else { publish.0 + offset }),
            publish_mode: "ingress".to_owned(),
            host_ip: address.to_owned(),
            ..PortConfig::default()
        })
        .collect())
}

/// Parses `80` or an ascending range such as `80-89`.
fn parse_range(text: &str) -> Option<(u16, u16)> {
    let digits = |text: &str| -> Option<u16> {
        let is_numeric = !text.is_empty() && text.bytes().all(|b| b.is_ascii_digit());
        if is_numeric { text.parse().ok() } else { None }
    };
    match text.split_once('-') {
        None => digits(text).map(|port| (port, port)),
        Some((from, to)) => match (digits(from)?, digits(to)?) {
            (from, to) if from <= to => Some((from, to)),
            _ => None,
        },
    }
}

fn check_protocol(text: &str) -> Result<(), String> {
    match text.to_lowercase().as_str() {
        "tcp" | "udp" | "sctp" => Ok(()),
        _ => Err(format!("Invalid proto: {text}")),
    }
}

fn check_address(text: &str) -> Result<(), String> {
    text.parse::<IpAddr>().map(drop).map_err(|_error| format!("Invalid ip address: {text}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn describe(text: &str) -> String {
        let format_port = |port: &PortConfig| {
            format!(
                "{}:{}>{}/{} {}",
                port.host_ip,
                port.published_port,
                port.target_port,
                port.protocol,
                port.publish_mode
            )
        };
        match parse(text) {
            Ok(ports) => ports.iter().map(format_port).collect::<Vec<_>>().join(", "),
            Err(reason) => reason,
        }
    }

    #[test]
    fn parses_every_port_syntax() {
        for (text, expected) in [
            ("80", ":0>80/tcp ingress"),
            ("80:80", ":80>80/tcp ingress"),
            ("53:53/udp", ":53>53/udp ingress"),
            ("8080-8081:80-81", ":8080>80/tcp ingress, :8081>81/tcp ingress"),
            ("8080-8081:80", ":8080>80/tcp ingress, :8081>80/tcp ingress"),
            ("80-81", ":0>80/tcp ingress, :0>81/tcp ingress"),
            ("127.0.0.1:8080:80", "127.0.0.1:8080>80/tcp ingress"),
            ("127.0.0.1::80", "127.0.0.1:0>80/tcp ingress"),
            ("[::1]:8080:80", "::1:8080>80/tcp ingress"),
            ("target=80,published=81,mode=host", ":81>80/tcp host"),
            ("target=53,protocol=UDP", ":0>53/udp ingress"),
            ("target=80,published=80,host_ip=10.0.0.1", "10.0.0.1:80>80/tcp ingress"),
            ("99999:80", "Invalid hostPort: 99999"),
            ("abc", "Invalid containerPort: abc"),
            ("0", "Invalid containerPort: 0"),
            ("90-80:80", "Invalid hostPort: 90-80"),
            ("", "No port specified: <empty>"),
            ("80:", "No port specified: 80:<empty>"),
            ("1.2.3:80:80", "Invalid ip address: 1.2.3"),
            ("80/foo", "Invalid proto: foo"),
            (
                "80-81:80-82",
                "Invalid ranges specified for container and host Ports: 80-82 and 80-81",
            ),
            ("mode=bogus,target=80", "invalid publish mode value bogus"),
            ("protocol=tcpp,target=1", "invalid protocol value tcpp"),
            ("published=80", "missing mandatory field \"target\""),
            ("target=0", "missing mandatory field \"target\""),
            ("foo=1", "invalid field key foo"),
            ("target=x", "invalid target port (x): value must be an integer: invalid syntax"),
            (
                "target=70000",
                "invalid target port (70000): value must be an integer: value out of range",
            ),
        ] {
            assert_eq!(describe(text), expected, "{text}");
        }
    }

    #[test]
    fn parses_source_proxy_protocol_and_interface() {
        let port = |text: &str| parse(&format!("target=80,{text}")).map(|ports| ports[0].clone());
        assert_eq!(port("source=client").unwrap().source, "client");
        assert_eq!(port("source=gateway").unwrap().source, "gateway");
        assert_eq!(port("mode=host").unwrap().source, "");
        assert_eq!(port("mode=host,source=gateway").unwrap().source, "gateway");
        assert_eq!(port("source=gateway,proxy-protocol=v1").unwrap().source, "");
        assert_eq!(port("proxy-protocol=V2").unwrap().proxy_protocol, "v2");
        assert_eq!(port("interface=enP4p65s0").unwrap().interface, "enP4p65s0");
        for (text, reason) in [
            ("source=me", "invalid source value me (use gateway or client)"),
            ("proxy-protocol=3", "invalid proxy-protocol value 3 (use v1 or v2)"),
            (
                "source=client,proxy-protocol=v1",
                "source=client and proxy-protocol are mutually exclusive",
            ),
            (
                "interface=eth0,host_ip=10.0.0.1",
                "a port is published on an address or on an interface, not both",
            ),
        ] {
            assert_eq!(port(text).unwrap_err(), reason);
        }
    }

    #[test]
    fn removal_matches_by_target_port() {
        let port = &parse("target=80,published=8080,mode=host").unwrap()[0];
        for (text, matches) in [
            ("80", true),
            ("80/UDP", false),
            ("8080", false),
            ("8080:80", true),
            ("published=8080,target=80", true),
            ("target=80,mode=host", true),
            ("target=80,mode=ingress", false),
        ] {
            assert_eq!(parse_removal(text).unwrap()[0].matches(port), matches, "{text}");
        }
        assert_eq!(parse_removal("x").unwrap_err(), "Invalid containerPort: x");
    }
}
