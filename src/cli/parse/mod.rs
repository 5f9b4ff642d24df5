//! Pure parsers from Docker's flag syntaxes to Engine API types.
//!
//! Each error message is what Docker prints after `invalid argument "…" for "--flag" flag:`.
//! Nothing here reads files, the environment or sockets.

pub(crate) mod csv;
pub(crate) mod device;
pub(crate) mod file_ref;
pub(crate) mod mount;
pub(crate) mod network;
pub(crate) mod port;
pub(crate) mod tmpfs;
pub(crate) mod value;
pub mod words;

use argh::{FlagInfo, FlagInfoKind};

/// Validates a flag's value before argh sees it, so that the error names the flag as Docker does.
/// List flags are dispatched by flag name, all others by value type.
pub(crate) fn check(flag: &FlagInfo<'_>, text: &str) -> Result<(), String> {
    let FlagInfoKind::Option { arg_name } = flag.kind else {
        return value::boolean(text).map(drop);
    };
    match (arg_name, flag.long.trim_start_matches('-')) {
        ("list", "env" | "env-add" | "log-opt") => value::env(text).map(drop),
        ("list", "label" | "label-add" | "container-label" | "container-label-add") => {
            value::label(text)
        }
        ("list", "host" | "host-add") => value::host(text).map(drop),
        ("list", "dns" | "dns-add") => value::ip(text),
        ("list", "dns-search" | "dns-search-add") => value::domain(text),
        ("string", "resolve-image") => value::resolve_image(text).map(drop),
        ("bool", _) => value::boolean(text).map(drop),
        ("uint", _) => value::uint(text).map(drop),
        ("seconds", "timeout") if text.starts_with('-') => value::int(text).map(drop),
        ("seconds", _) => value::seconds(text).map(drop),
        ("int", _) => value::int(text).map(drop),
        ("float", _) => value::float(text).map(drop),
        ("duration", _) => value::duration(text).map(drop),
        ("decimal", _) => value::cpus(text).map(drop),
        ("bytes", _) => value::bytes(text).map(drop),
        ("ulimit", _) => value::ulimit(text).map(drop),
        ("filter", _) => value::filter(text).map(drop),
        ("pref", _) => value::preference(text).map(drop),
        ("command", _) => words::parse(text).map(drop),
        ("port", "publish-rm") => port::parse_removal(text).map(drop),
        ("port", _) => port::parse(text).map(drop),
        ("mount", _) => mount::parse(text).map(drop),
        ("secret" | "config", _) => file_ref::parse(text).map(drop),
        ("network", _) => network::parse(text).map(drop),
        ("ipNetSlice", _) => value::pools(text).map(drop),
        ("device", _) => device::parse(text).map(drop),
        ("tmpfs", _) => tmpfs::parse(text).map(drop),
        _ => Ok(()),
    }
}
