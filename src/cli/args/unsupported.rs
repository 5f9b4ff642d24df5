//! Docker commands and flags that skep lacks, so that they are reported as unsupported rather than
//! as typos.

/// Unsupported commands by command group. The top-level list also has names that would be shortcuts
/// in skep, as `init` is.
const UNSUPPORTED_COMMANDS: [(&str, &[&str]); 6] = [
    (
        "",
        &[
            "attach",
            "build",
            "builder",
            "buildx",
            "commit",
            "compose",
            "container",
            "context",
            "cp",
            "create",
            "diff",
            "events",
            "export",
            "history",
            "import",
            "inspect",
            "kill",
            "logs",
            "manifest",
            "pause",
            "plugin",
            "port",
            "ps",
            "push",
            "rename",
            "restart",
            "rm",
            "run",
            "save",
            "search",
            "start",
            "stats",
            "stop",
            "tag",
            "top",
            "trust",
            "unpause",
            "wait",
            "demote",
            "promote",
        ],
    ),
    ("network", &["connect", "disconnect"]),
    ("node", &["remove"]),
    ("image", &["build", "history", "import", "push", "save", "tag"]),
    ("volume", &["update"]),
    ("system", &["df", "dial-stdio", "events", "prune"]),
];

/// Unsupported flags, keyed by a suffix of the command path.
const UNSUPPORTED_FLAGS: [(&str, &[&str]); 5] = [
    (
        "init",
        &["data-path-addr", "data-path-port", "external-ca", "max-snapshots", "snapshot-interval"],
    ),
    ("join", &["data-path-addr"]),
    ("ca", &["ca-cert", "ca-key", "external-ca"]),
    ("update", &["external-ca", "max-snapshots", "snapshot-interval"]),
    (
        "network create",
        &["aux-address", "config-from", "config-only", "ipam-driver", "ipv6", "scope"],
    ),
];

/// Whether Docker has this flag of the command `path`, and this program does not.
pub(crate) fn is_unsupported_flag(path: &str, name: &str) -> bool {
    UNSUPPORTED_FLAGS
        .iter()
        .any(|(command, names)| path.ends_with(command) && names.contains(&name))
}

/// Whether Docker has this command in the group `path`, and this program does not.
pub(crate) fn is_unsupported_command(path: &str, name: &str) -> bool {
    UNSUPPORTED_COMMANDS.iter().any(|(group, names)| *group == path && names.contains(&name))
}
