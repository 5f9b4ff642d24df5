//! The commands and flags of Docker and Compose that skep's help does not show: hidden, renamed and
//! deprecated ones, which work, and those that skep lacks, which are not reported as typos.

/// What skep does with such a flag.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Rule {
    /// It is another name of this flag.
    Renamed(&'static str),
    /// It stands for this flag with its value.
    Means(&'static str),
    /// It stands for this subcommand.
    Subcommand(&'static str),
    /// It has no effect on what Docker does either.
    Ignored,
    IgnoredWithValue,
    /// It turns off a protection that skep lacks. With the value `false` it asks for that
    /// protection, and is refused with this advice.
    Disables(&'static str),
    Unsupported,
}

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
    ("image", &["build", "import", "push"]),
    ("volume", &["update"]),
];

const CREATING: &str = "container run,container create";

/// The commands, the flags and their rule. A flag of one letter is a shorthand. The hidden and
/// deprecated ones are those in the sources of Docker CLI 28.5 and Compose 2.40.
const FLAGS: [(&str, &str, Rule); 36] = [
    ("", "debug D", Rule::Ignored),
    ("", "log-level l", Rule::IgnoredWithValue),
    ("", "config tls tlscacert tlscert tlskey tlsverify", Rule::Unsupported),
    ("compose", "no-ansi", Rule::Means("ansi=never")),
    ("compose", "version v", Rule::Subcommand("version")),
    ("compose", "workdir", Rule::Renamed("project-directory")),
    ("compose", "verbose", Rule::Ignored),
    ("compose", "log-level", Rule::IgnoredWithValue),
    ("compose build", "compress force-rm no-rm parallel", Rule::Ignored),
    ("compose build", "memory m progress", Rule::IgnoredWithValue),
    ("compose build", "builder check print provenance push sbom", Rule::Unsupported),
    ("compose rm", "dry-run", Rule::Unsupported),
    ("compose down", "volume", Rule::Renamed("volumes")),
    ("compose exec,compose run", "no-TTY", Rule::Renamed("no-tty")),
    ("compose pull", "no-parallel parallel", Rule::Ignored),
    ("compose rm", "all a", Rule::Ignored),
    ("compose run", "labels", Rule::Renamed("label")),
    ("compose run", "volumes", Rule::Renamed("volume")),
    ("compose up,compose create", "y", Rule::Renamed("yes")),
    ("compose up", "watch w", Rule::Unsupported),
    ("container stop,container restart", "time", Rule::Renamed("timeout")),
    (CREATING, "dns-opt", Rule::Renamed("dns-option")),
    (CREATING, "net", Rule::Renamed("network")),
    (CREATING, "net-alias", Rule::Renamed("network-alias")),
    (CREATING, "kernel-memory", Rule::IgnoredWithValue),
    (
        "container run,container create,image pull,pull",
        "disable-content-trust",
        Rule::Disables("skep verifies no image signatures; name the image by its digest"),
    ),
    (
        CREATING,
        "annotation attach a blkio-weight cgroup-parent cidfile cpu-period cpu-quota cpuset-cpus \
         cpuset-mems gpus health-start-interval label-file link mac-address memory-swap \
         memory-swappiness oom-kill-disable runtime storage-opt userns uts volume-driver",
        Rule::Unsupported,
    ),
    ("container stats,compose stats", "all a", Rule::Unsupported),
    ("image load,load", "platform", Rule::Unsupported),
    ("network create", "aux-address config-from config-only ipam-driver scope", Rule::Unsupported),
    (
        "stack,stack deploy,stack ls,stack ps,stack rm,stack services",
        "orchestrator",
        Rule::IgnoredWithValue,
    ),
    ("swarm ca,ca", "ca-cert ca-key external-ca", Rule::Unsupported),
    ("swarm init,init", "data-path-addr data-path-port external-ca", Rule::Unsupported),
    ("swarm join,join", "data-path-addr", Rule::Unsupported),
    ("swarm update,update", "external-ca restart", Rule::Unsupported),
    ("container ls", "size s", Rule::Unsupported),
];

/// The rule for a flag that the command `path` does not declare.
pub(crate) fn flag_rule(path: &str, name: &str) -> Option<Rule> {
    let mut rows = FLAGS.iter().filter(|row| row.0.split(',').any(|it| it == path));
    rows.find(|row| row.1.split_whitespace().any(|it| it == name)).map(|row| row.2)
}

/// The error for an unsupported command, such as `skep build`, with the alternative if there is one.
pub(crate) fn command_error(command: &str) -> String {
    let reason = match command.strip_prefix("skep ").map(|it| it.trim_start_matches("container ")) {
        Some("build" | "buildx" | "builder" | "image build") => {
            "skep does not build images itself. 'skep compose build' calls Docker, Podman or \
             Buildah, and 'skep image load' takes the output of 'docker save'."
        }
        Some("network connect" | "network disconnect") => {
            "A container's networks are part of its definition: change `networks` in the Compose \
             file, or use 'skep service update --network-add' or '--network-rm'."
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

#[cfg(test)]
mod tests {
    use argh::ArgsInfo;

    use super::*;
    use crate::args::Skep;
    use crate::args::argv::{EarlyExit, normalise};

    fn parse(line: &str) -> Result<String, EarlyExit> {
        let args = Vec::from_iter(line.split_whitespace().map(str::to_owned));
        normalise(Skep::get_args_info(), &args).map(|it| it.args.join(" "))
    }

    #[test]
    fn an_old_spelling_equals_the_current_one() {
        for (old, current) in [
            ("-D -l debug --log-level=warn ps", "ps"),
            ("stop --time 10 -- a", "stop -t 10 a"),
            ("restart --time=3 a", "restart -t 3 a"),
            (
                "run --net n --net-alias a --dns-opt o i",
                "run --network n --network-alias a --dns-option o i",
            ),
            ("create --kernel-memory 4m --disable-content-trust=true i", "create i"),
            ("stack --orchestrator swarm ls --orchestrator=swarm", "stack ls"),
            ("node remove n", "node rm n"),
            ("compose --version", "compose version"),
            ("compose -v", "compose version"),
            ("compose convert", "compose config"),
            (
                "compose --no-ansi --verbose --workdir d ps",
                "compose --ansi never --project-directory d ps",
            ),
            (
                "compose build --progress plain --parallel -m 1g -m2g --force-rm web",
                "compose build web",
            ),
            ("compose pull --no-parallel", "compose pull"),
            ("compose rm -afs --all", "compose rm -f -s"),
            ("compose down --volume", "compose down -v"),
            ("compose up --y", "compose up -y"),
            (
                "compose run --volumes a:/a --labels l --no-TTY web",
                "compose run -v a:/a -l l -T web",
            ),
        ] {
            assert_eq!(parse(old).unwrap(), parse(current).unwrap(), "{old}");
        }
    }

    #[test]
    fn each_row_names_existing_commands_and_hides_none_of_their_flags() {
        for (paths, names, rule) in FLAGS {
            for path in paths.split(',') {
                let Err(EarlyExit::Help(command)) = parse(&format!("{path} --help")) else {
                    panic!("{path} is no command")
                };
                assert_eq!(command.path, path);
                let has =
                    |name: &str| command.info.flags.iter().any(|flag| flag.long[2..] == *name);
                assert!(!names.split_whitespace().any(has), "{path} {names}");
                if let Rule::Renamed(name) | Rule::Means(name) = rule {
                    assert!(has(name.split('=').next().unwrap()), "{path} {name}");
                }
            }
        }
    }
}
