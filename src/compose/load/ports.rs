//! Parses the entries of a service's `ports`.

use std::net::IpAddr;
use std::ops::RangeInclusive;

use super::limits;
use super::short::mapping;
use crate::node::{Node, Value};

const ERR_INVALID_PORT: &str =
    "expected a port from 1 to 65535, or an ascending range such as 8000-8010";

/// Expands `[[ADDRESS:]PUBLISHED:]TARGET[/PROTOCOL]` into one mapping for each target port.
pub(super) fn expand(text: &str, node: &Node) -> Result<Value, String> {
    let invalid = |cause: &str| format!("{cause}; the form is [[ADDRESS:]PUBLISHED:]TARGET[/udp]");
    let (text, transport) = text.split_once('/').unwrap_or((text, "tcp"));
    let transport = protocol(transport, node)?;
    let mut parts = text.rsplitn(3, ':');
    let targets = parts.next().and_then(range).filter(|range| *range.start() > 0);
    let targets = targets.ok_or_else(|| invalid(ERR_INVALID_PORT))?;
    let published = parts.next().filter(|part| !part.is_empty());
    let published =
        published.map(|part| range(part).ok_or_else(|| invalid(ERR_INVALID_PORT))).transpose()?;
    let address = parts.next().filter(|part| !part.is_empty());
    let address =
        address.map(|part| host_ip(part, node).map_err(|reason| invalid(&reason))).transpose()?;
    if targets.len() > limits::PORT_RANGE_MAX {
        return Err(format!(
            "the range exceeds the limit of {} ports; use network_mode: host instead",
            limits::PORT_RANGE_MAX
        ));
    }
    if targets.len() > 1 && published.as_ref().is_some_and(|range| range.len() != targets.len()) {
        return Err("the published and the target range must have the same length".into());
    }
    let ports = targets.clone().map(|target| {
        let published = published.as_ref().map(|range| match targets.len() {
            1 => range_text(range),
            _ => Value::String((range.start() + (target - targets.start())).to_string()),
        });
        let entries = [("target", Value::Int(target.into())), ("protocol", transport.clone())];
        let entries = entries.into_iter().chain(published.map(|port| ("published", port)));
        let entries = entries.chain(address.clone().map(|address| ("host_ip", address)));
        Node::new(mapping(node, entries), &node.location)
    });
    Ok(Value::List(ports.collect()))
}

fn range(text: &str) -> Option<RangeInclusive<u16>> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    Some(first.parse().ok()?..=last.parse().ok()?).filter(|range| !range.is_empty())
}

fn range_text(range: &RangeInclusive<u16>) -> Value {
    let (first, last) = (range.start(), range.end());
    Value::String(if first == last { first.to_string() } else { format!("{first}-{last}") })
}

pub(super) fn target(text: &str, _: &Node) -> Result<Value, String> {
    let port = text.parse::<u16>().ok().filter(|port| *port > 0);
    port.map(|port| Value::Int(port.into())).ok_or_else(|| "expected a port from 1 to 65535".into())
}

pub(super) fn published(text: &str, _: &Node) -> Result<Value, String> {
    if text.is_empty() {
        return Ok(text.into());
    }
    range(text).as_ref().map(range_text).ok_or_else(|| ERR_INVALID_PORT.into())
}

pub(super) fn protocol(text: &str, _: &Node) -> Result<Value, String> {
    match text.to_ascii_lowercase().as_str() {
        "" => Ok("tcp".into()),
        protocol @ ("tcp" | "udp" | "sctp") => Ok(protocol.into()),
        _ => Err("expected the protocol tcp, udp or sctp".into()),
    }
}

pub(super) fn host_ip(text: &str, _: &Node) -> Result<Value, String> {
    let address = without_brackets(text);
    if text.is_empty() || address.parse::<IpAddr>().is_ok() {
        Ok(address.into())
    } else {
        Err("expected an IP address of the host, such as 127.0.0.1".into())
    }
}

/// Removes the brackets around an IPv6 address.
pub(super) fn without_brackets(address: &str) -> &str {
    address.strip_circumfix('[', ']').unwrap_or(address)
}
