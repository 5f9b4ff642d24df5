//! Parsers for simple flag values: numbers, sizes, durations, booleans, `K=V` lists, hosts, ulimits
//! and filters.

use std::net::IpAddr;

use skep_base::{duration, units};
use skep_compose::stack::ResolveImage;
use skep_model::engine::container_spec::Ulimit;
use skep_model::network::{Subnet, SubnetError};
use skep_model::service::HOST_GATEWAY;

/// `key=value` of `--filter`.
pub(crate) type Filter = (String, String);

/// An unsigned number.
pub(crate) fn uint(text: &str) -> Result<u64, String> {
    units::parse_uint(text).map_err(|e| e.to_string())
}

/// A signed number.
pub(crate) fn int(text: &str) -> Result<i64, String> {
    units::parse_int(text).map_err(|e| e.to_string())
}

/// A floating point number.
pub(crate) fn float(text: &str) -> Result<f64, String> {
    units::parse_float(text).map_err(|e| e.to_string())
}

/// A duration in nanoseconds, not below zero.
pub(crate) fn duration(text: &str) -> Result<i64, String> {
    duration::parse_positive_duration(text).map_err(|e| e.to_string())
}

/// A number of seconds, or a duration, which is rounded up to one.
pub(crate) fn seconds(text: &str) -> Result<u64, String> {
    let rounded = |nanos: i64| nanos.unsigned_abs().div_ceil(1_000_000_000);
    let parsed = uint(text).or_else(|_| duration(text).map(rounded));
    parsed.map_err(|_cause| "write seconds, or a duration such as 90s or 5m".to_owned())
}

/// As [`seconds`], for the API. A negative number means no limit.
pub(crate) fn stop_timeout(text: &str) -> Result<String, String> {
    int(text).map(|it| it.to_string()).or_else(|_| seconds(text).map(|it| it.to_string()))
}

/// Nano-CPUs.
pub(crate) fn cpus(text: &str) -> Result<i64, String> {
    units::parse_cpus(text).map_err(|e| e.to_string())
}

/// Bytes.
pub(crate) fn bytes(text: &str) -> Result<i64, String> {
    units::parse_ram(text).map_err(|e| e.to_string())
}

/// Parses a boolean as Go's `ParseBool` does.
pub(crate) fn boolean(text: &str) -> Result<bool, String> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Ok(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Ok(false),
        _ => Err(format!("strconv.ParseBool: parsing \"{text}\": invalid syntax")),
    }
}

/// `K=V`, or `K` alone, whose value the caller takes from the environment.
pub(crate) fn env(text: &str) -> Result<(&str, Option<&str>), String> {
    let (key, value) = match text.split_once('=') {
        Some((key, value)) => (key, Some(value)),
        None => (text, None),
    };
    if key.is_empty() {
        return Err(format!("invalid environment variable: {text}"));
    }
    Ok((key, value))
}

/// Validates a label: a key without whitespace and an optional value.
pub(crate) fn label(text: &str) -> Result<(), String> {
    let key = text.split('=').next().unwrap_or("");
    let key = key.trim_start_matches([' ', '\t', '\n', '\r']);
    if key.is_empty() {
        return Err(format!("invalid label '{text}': empty name"));
    }
    if key.contains([' ', '\t', '\n', '\r']) {
        return Err(format!("label '{key}' contains whitespaces"));
    }
    Ok(())
}

/// `host:ip` or `host=ip` as host and address.
pub(crate) fn host(text: &str) -> Result<(String, String), String> {
    let parts = text.split_once('=').or_else(|| text.split_once(':'));
    let (name, address) = match parts {
        Some((name, address)) if !name.is_empty() && !name.contains(':') => (name, address),
        _ => return Err(format!("bad format for add-host: \"{text}\"")),
    };
    if address == HOST_GATEWAY {
        return Ok((name.to_owned(), address.to_owned()));
    }
    let inner = address.strip_circumfix('[', ']');
    let address = inner.unwrap_or(address);
    if ip(address).is_err() {
        return Err(format!("invalid IP address in add-host: \"{address}\""));
    }
    Ok((name.to_owned(), address.trim().to_owned()))
}

/// Parses a comma-separated list of CIDR blocks.
pub(crate) fn pools(text: &str) -> Result<Vec<String>, String> {
    let pool = |text: &str| match text.trim().parse::<Subnet>() {
        Ok(pool) => Ok(pool.to_string()),
        Err(SubnetError::Format(text)) => {
            Err(format!("invalid string being converted to CIDR: {text}"))
        }
        Err(error) => Err(error.to_string()),
    };
    text.split(',').map(pool).collect()
}

/// An IP address.
pub(crate) fn ip(text: &str) -> Result<(), String> {
    let parsed = text.trim().parse::<IpAddr>();
    parsed.map(drop).map_err(|_error| format!("IP address is not correctly formatted: {text}"))
}

/// A DNS search domain; `.` switches searching off.
pub(crate) fn domain(text: &str) -> Result<(), String> {
    let name = text.trim_matches(' ');
    let labels = name.trim_suffix('.').split('.');
    let label = |part: &str| {
        !part.is_empty()
            && part.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-' || b == b'_')
            && !part.starts_with('-')
            && !part.ends_with('-')
    };
    let has_letter = name.bytes().any(|b| b.is_ascii_alphabetic());
    if name == "." || (has_letter && name.len() < 255 && labels.into_iter().all(label)) {
        Ok(())
    } else {
        Err(format!("{name} is not a valid domain"))
    }
}

/// The value of `--resolve-image`.
pub(crate) fn resolve_image(text: &str) -> Result<ResolveImage, String> {
    match text {
        "always" => Ok(ResolveImage::Always),
        "changed" => Ok(ResolveImage::Changed),
        "never" => Ok(ResolveImage::Never),
        _ => Err("use \"always\", \"changed\" or \"never\"".to_owned()),
    }
}

/// `name=soft[:hard]`.
pub(crate) fn ulimit(text: &str) -> Result<Ulimit, String> {
    let Some((name, limits)) = text.split_once('=') else {
        return Err(format!("invalid ulimit argument: {text}"));
    };
    if !skep_model::service::is_ulimit_name(name) {
        return Err(format!("invalid ulimit type: {name}"));
    }
    let (soft, hard) = limits.split_once(':').unwrap_or((limits, limits));
    if hard.contains(':') {
        return Err(format!(
            "too many limit value arguments - {limits}, can only have up to two, `soft[:hard]`"
        ));
    }
    let (hard, soft) = (int(hard)?, int(soft)?);
    let rule = "ulimit soft limit must be less than or equal to hard limit";
    if hard != -1 && soft == -1 {
        return Err(format!("{rule}: soft: -1 (unlimited), hard: {hard}"));
    }
    if hard != -1 && soft > hard {
        return Err(format!("{rule}: {soft} > {hard}"));
    }
    Ok(Ulimit { name: name.to_owned(), hard, soft })
}

/// `key=value`; the key in lower case.
pub(crate) fn filter(text: &str) -> Result<Filter, String> {
    let Some((key, value)) = text.split_once('=') else {
        return Err("bad format of filter (expected name=value)".to_owned());
    };
    Ok((key.trim().to_lowercase(), value.trim().to_owned()))
}

/// Parses `spread=node.labels.X` and returns the descriptor after `spread=`.
pub(crate) fn preference(text: &str) -> Result<String, String> {
    let Some((strategy, descriptor)) = text.split_once('=') else {
        let form = "placement preference must be of the format \"<strategy>=<arg>\"";
        return Err(form.to_owned());
    };
    if strategy != "spread" {
        return Err(format!(
            "unsupported placement preference {strategy} (only spread is supported)"
        ));
    }
    Ok(descriptor.to_owned())
}

/// A cron expression, which the daemon checks. An empty one would make the job run at once.
pub(crate) fn schedule(text: &str) -> Result<String, String> {
    match text {
        "" => Err("write a cron expression, such as \"30 3 * * *\"".to_owned()),
        text => Ok(text.to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_values_get_dockers_messages() {
        for (error, expected) in [
            (env("=x").unwrap_err(), "invalid environment variable: =x"),
            (label("=x").unwrap_err(), "invalid label '=x': empty name"),
            (label("a b=x").unwrap_err(), "label 'a b' contains whitespaces"),
            (host("x").unwrap_err(), "bad format for add-host: \"x\""),
            (host("a:b").unwrap_err(), "invalid IP address in add-host: \"b\""),
            (ip("x").unwrap_err(), "IP address is not correctly formatted: x"),
            (domain("!").unwrap_err(), "! is not a valid domain"),
            (boolean("maybe").unwrap_err(), "strconv.ParseBool: parsing \"maybe\": invalid syntax"),
            (ulimit("x").unwrap_err(), "invalid ulimit argument: x"),
            (ulimit("x=1").unwrap_err(), "invalid ulimit type: x"),
            (ulimit("nofile=x").unwrap_err(), "strconv.ParseInt: parsing \"x\": invalid syntax"),
            (
                ulimit("nofile=2:1").unwrap_err(),
                "ulimit soft limit must be less than or equal to hard limit: 2 > 1",
            ),
            (filter("abc").unwrap_err(), "bad format of filter (expected name=value)"),
            (
                preference("x").unwrap_err(),
                "placement preference must be of the format \"<strategy>=<arg>\"",
            ),
        ] {
            assert_eq!(error, expected);
        }
    }

    #[test]
    fn valid_values_are_parsed() {
        assert_eq!(env("A=b=c"), Ok(("A", Some("b=c"))));
        assert_eq!(["3", "3s", "2m", "1.5s"].map(seconds), [3, 3, 120, 2].map(Ok));
        assert!(["-1", "-3s", "3x", ""].iter().all(|it| seconds(it).is_err()));
        assert_eq!(["-1", "1m"].map(stop_timeout), ["-1", "60"].map(|it| Ok(it.to_owned())));
        assert_eq!(env("A"), Ok(("A", None)));
        assert_eq!(host("h:::1"), Ok(("h".to_owned(), "::1".to_owned())));
        assert_eq!(host("h=[::1]"), Ok(("h".to_owned(), "::1".to_owned())));
        assert_eq!(host("h:10.0.0.1"), Ok(("h".to_owned(), "10.0.0.1".to_owned())));
        assert_eq!(ulimit("nofile=5").map(|u| (u.soft, u.hard)), Ok((5, 5)));
        assert_eq!(ulimit("core=-1:-1").map(|u| (u.soft, u.hard)), Ok((-1, -1)));
        assert_eq!(filter("Label=a=b"), Ok(("label".to_owned(), "a=b".to_owned())));
        assert_eq!(preference("spread=node.labels.x"), Ok("node.labels.x".to_owned()));
        assert_eq!(
            (domain("."), domain("example.com"), label("a.b=c d")),
            (Ok(()), Ok(()), Ok(()))
        );
    }
}
