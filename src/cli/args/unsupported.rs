//! Docker commands and flags that skep lacks, so that they are reported as unsupported rather than
//! as typos.

/// Unsupported commands by command group. The top-level list also has names that would be shortcuts
/// in skep, as `init` is.
const UNSUPPORTED_COMMANDS: &[(&str, &[&str])] = &[
    (
        "",
        &[
            "build", "builder", "buildx", "commit", "context", "diff", "export", "import",
            "manifest", "plugin", "push", "rename", "search", "trust", "demote", "promote",
        ],
    ),
    ("container", &["commit", "diff", "export", "rename", "update"]),
    ("compose", &["bridge", "commit", "export", "publish", "push", "watch"]),
    ("network", &["connect", "disconnect"]),
    ("node", &["remove"]),
    ("image", &["build", "import", "push"]),
    ("volume", &["update"]),
];

/// Unsupported flags, keyed by a suffix of the command path.
const UNSUPPORTED_FLAGS: [(&str, &[&str]); 10] = [
    ("compose up", &["watch"]),
    ("compose build", &["builder", "check", "memory", "print", "provenance", "push", "sbom"]),
    (
        "container run",
        &[
            "attach",
            "cidfile",
            "gpus",
            "link",
            "mac-address",
            "memory-swap",
            "publish-all",
            "runtime",
        ],
    ),
    ("load", &["platform"]),
    ("stats", &["all"]),
    ("init", &["data-path-addr", "data-path-port", "external-ca"]),
    ("join", &["data-path-addr"]),
    ("ca", &["ca-cert", "ca-key", "external-ca"]),
    ("update", &["external-ca", "restart"]),
    ("network create", &["aux-address", "config-from", "config-only", "ipam-driver", "scope"]),
];

/// Whether Docker has this flag of the command `path`, and this program does not.
pub(crate) fn is_unsupported_flag(path: &str, name: &str) -> bool {
    UNSUPPORTED_FLAGS
        .iter()
        .any(|(command, names)| path.ends_with(command) && names.contains(&name))
}

/// The error for an unsupported command, such as `skep build`, with the alternative if there is one.
pub(crate) fn command_error(command: &str) -> String {
    let reason = match command.strip_prefix("skep ").map(|it| it.trim_start_matches("container ")) {
        Some("build" | "buildx" | "builder" | "image build") => {
            "skep does not build images itself. 'skep compose build' calls Docker, Podman or \
             Buildah, and 'skep image load' takes the output of 'docker save'."
        }
        _ => {
            return format!("skep: '{command}' is a Docker command that skep does not support yet");
        }
    };
    format!("skep: '{command}' is a Docker command that skep does not support\n{reason}")
}

/// Whether Docker has this command in the group `path`, and this program does not.
pub(crate) fn is_unsupported_command(path: &str, name: &str) -> bool {
    UNSUPPORTED_COMMANDS.iter().any(|(group, names)| *group == path && names.contains(&name))
}
