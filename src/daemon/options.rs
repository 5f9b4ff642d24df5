//! Command-line options of `skep daemon`.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use argh::{ArgsInfo, FromArgs};
use skep_base::{error_chain, nearest};
use skep_host::flag_help;
use skep_host::images;
use skep_model::resource::Generic;

/// Default directory for persistent state.
pub const DATA_ROOT_DEFAULT: &str = "/var/lib/skep";

/// Default directory for runtime state, which must not survive a reboot.
pub const EXEC_ROOT_DEFAULT: &str = "/run/skep";

/// The socket in the exec root at which the API serves the requests that managers forward.
pub const PEER_SOCKET: &str = "peer.sock";

/// The default of `--metrics-addr`. A systemd drop-in can set it without repeating `ExecStart=`.
const METRICS_ADDR_VARIABLE: &str = "SKEP_METRICS_ADDR";

/// Maximum size of a node's generic resources; the node description must fit in one message.
const GENERIC_BYTES_MAX: usize = 16 << 10;

/// Run a node's daemon in the foreground. systemd or `skep init` start it; it needs root.
#[derive(FromArgs, ArgsInfo, Clone, Debug, PartialEq, Eq)]
#[argh(name = "skep daemon")]
pub struct Options {
    /// configuration file (default $SKEP_CONFIG_FILE, or /etc/skep/daemon.json)
    #[argh(option)]
    pub config_file: Option<PathBuf>,
    /// check the options and the configuration file, then exit
    #[argh(switch)]
    pub validate: bool,
    /// directory for persistent state (default /var/lib/skep)
    #[argh(option, default = "PathBuf::from(DATA_ROOT_DEFAULT)")]
    pub data_root: PathBuf,
    /// directory for sockets, PID files and mounts (default /run/skep)
    #[argh(option, default = "PathBuf::from(EXEC_ROOT_DEFAULT)")]
    pub exec_root: PathBuf,
    /// socket of the API (default unix://EXEC_ROOT/skep.sock)
    #[argh(option, short = 'H')]
    pub host: Option<String>,
    /// registry HOST[:PORT] or CIDR to access over plain HTTP; may be repeated
    #[argh(option)]
    pub insecure_registry: Vec<String>,
    /// URL of a mirror of Docker Hub, or REGISTRY=URL for another registry; may be repeated
    #[argh(option)]
    pub registry_mirror: Vec<String>,
    /// PEM file of CA certificates to trust for registries, in addition to the system's
    #[argh(option)]
    pub registry_ca: Option<PathBuf>,
    /// let this host route between its other interfaces (for Docker or a VPN) even if skep enabled
    /// IP forwarding
    #[argh(switch)]
    pub ip_forward_no_drop: bool,
    /// label KEY=VALUE of this node's engine; may be repeated
    #[argh(option)]
    pub label: Vec<String>,
    /// address HOST:PORT on which to serve Prometheus metrics (default $SKEP_METRICS_ADDR, or none)
    #[argh(option)]
    pub metrics_addr: Option<String>,
    /// resource KIND=COUNT or KIND=NAME that services can reserve here; may be repeated
    #[argh(option)]
    pub node_generic_resource: Vec<String>,
    /// file with an offset in seconds for the wall clock (for tests)
    #[argh(option, hidden_help)]
    pub clock_offset: Option<PathBuf>,
    /// seconds for which a manager must be down before it is replaced (for tests)
    #[argh(option, hidden_help)]
    pub replace_after: Option<u64>,
    /// simulate a crash at this named point (for tests)
    #[argh(option, hidden_help)]
    pub failpoint: Option<String>,
}

impl Options {
    /// Parses the arguments after `skep daemon`.
    ///
    /// # Errors
    /// Returns the text to print and the exit code: 0 for `--help`, 125 for an unknown flag, 1 for
    /// an invalid value.
    pub fn parse(args: &[String]) -> Result<Self, (String, u8)> {
        let mut arguments = Vec::with_capacity(args.len());
        for arg in args {
            match arg.split_once('=') {
                Some((flag, value)) if flag.starts_with("--") => arguments.extend([flag, value]),
                Some(_) | None => arguments.push(arg),
            }
        }
        check_flags(&arguments).map_err(|text| (text, 125))?;
        let options =
            Self::from_args(&["skep", "daemon"], &arguments).map_err(|exit| match exit.status {
                Ok(()) => (flag_help::render("skep daemon", &Self::get_args_info()), 0),
                Err(()) => (exit.output, 1),
            })?;
        for root in [&options.data_root, &options.exec_root] {
            if !root.is_absolute() {
                let text =
                    format!("a root directory must be an absolute path, not {}", root.display());
                return Err((text, 1));
            }
        }
        options.socket().map(|_| ()).map_err(|text| (text, 1))?;
        options.check_values().map_err(|text| (text, 1))?;
        Ok(options)
    }

    /// Validates values at startup that would otherwise fail only when a task or pull uses them.
    fn check_values(&self) -> Result<(), String> {
        for label in &self.label {
            check_label(label).map_err(|reason| format!("--label {reason}"))?;
        }
        for registry in &self.insecure_registry {
            check_insecure_registry(registry)
                .map_err(|reason| format!("--insecure-registry {reason}"))?;
        }
        self.registry_mirrors()?;
        self.metrics_address()?;
        check_generic_resources(&self.node_generic_resource)
            .map_err(|reason| format!("--node-generic-resource: {reason}"))?;
        let Some(path) = &self.registry_ca else { return Ok(()) };
        check_registry_ca(path).map_err(|reason| format!("--registry-ca: {reason}"))
    }

    /// The registry mirrors in order, without duplicates.
    ///
    /// # Errors
    /// Returns a user-facing message if one is invalid.
    pub(crate) fn registry_mirrors(&self) -> Result<Vec<images::Mirror>, String> {
        let mut mirrors = Vec::new();
        for text in &self.registry_mirror {
            let mirror =
                parse_mirror(text).map_err(|reason| format!("--registry-mirror {reason}"))?;
            if !mirrors.contains(&mirror) {
                mirrors.push(mirror);
            }
        }
        Ok(mirrors)
    }

    /// The generic resources that services can reserve on this node.
    ///
    /// # Errors
    /// Returns a user-facing message if an entry is not `KIND=VALUE`.
    pub(crate) fn generic_resources(&self) -> Result<Vec<Generic>, String> {
        Generic::parse(&self.node_generic_resource)
    }

    /// The address of the metrics listener, if the user asked for one.
    ///
    /// # Errors
    /// Returns a user-facing message if the address is invalid.
    pub(crate) fn metrics_address(&self) -> Result<Option<SocketAddr>, String> {
        let (source, text) = match &self.metrics_addr {
            Some(text) => ("--metrics-addr", text.clone()),
            None => match std::env::var_os(METRICS_ADDR_VARIABLE).filter(|it| !it.is_empty()) {
                Some(text) => (METRICS_ADDR_VARIABLE, text.to_string_lossy().into_owned()),
                None => return Ok(None),
            },
        };
        parse_metrics_address(&text).map(Some).map_err(|reason| format!("{source} {reason}"))
    }

    /// Path of the API's socket.
    ///
    /// # Errors
    /// Returns a user-facing message if the host is not a unix socket.
    pub(crate) fn socket(&self) -> Result<PathBuf, String> {
        match self.host.as_deref() {
            None => Ok(self.exec_root.join("skep.sock")),
            Some(host) => match host.strip_prefix("unix://") {
                Some(path) if path.starts_with('/') => Ok(PathBuf::from(path)),
                Some(_) | None => Err(format!(
                    "cannot listen on \"{host}\": only unix:///absolute/path is supported"
                )),
            },
        }
    }
}

// The following checks serve both the flags and the configuration file. The caller adds the name of
// the flag or key to the message.

pub(super) fn check_label(label: &str) -> Result<(), String> {
    if label.split_once('=').is_none_or(|(key, _)| key.trim().is_empty()) {
        return Err(format!("{label:?}: bad attribute format: write KEY=VALUE"));
    }
    Ok(())
}

pub(super) fn check_insecure_registry(registry: &str) -> Result<(), String> {
    let is_subnet = registry.split_once('/').is_some_and(|(address, length)| {
        matches!(
            (address.parse(), length.parse::<u8>()),
            (Ok(IpAddr::V4(_)), Ok(..=32)) | (Ok(IpAddr::V6(_)), Ok(..=128))
        )
    });
    if is_subnet || is_host_and_port(registry) {
        return Ok(());
    }
    // The text before an `@` may be a password.
    if let Some((_, host)) = registry.rsplit_once('@') {
        return Err(format!("{host:?}: remove the user name and password"));
    }
    Err(format!(
        "{registry:?}: write HOST, HOST:PORT or a subnet such as 10.0.0.0/8, without a scheme and \
         without a path"
    ))
}

pub(super) fn check_generic_resources(resources: &[String]) -> Result<(), String> {
    if resources.iter().map(String::len).sum::<usize>() > GENERIC_BYTES_MAX {
        return Err(format!("more than {GENERIC_BYTES_MAX} bytes"));
    }
    Generic::parse(resources).map(drop)
}

pub(super) fn check_registry_ca(path: &Path) -> Result<(), String> {
    let reason = match images::certificates(path) {
        Ok(certificates) if certificates.is_empty() => {
            format!("{}: no certificate found", path.display())
        }
        Ok(_) => return Ok(()),
        Err(error) => error_chain::format(&error),
    };
    Err(format!("{reason}; specify a readable file of PEM certificates"))
}

pub(super) fn parse_mirror(text: &str) -> Result<images::Mirror, String> {
    images::Mirror::parse(text).map_err(|reason| {
        // The text before an `@` may be a password.
        let shown = text.rsplit('@').next().unwrap_or_default();
        format!("{shown:?}: {reason}")
    })
}

pub(super) fn parse_metrics_address(text: &str) -> Result<SocketAddr, String> {
    parse_listen_address(text).ok_or_else(|| {
        format!(
            "{text:?}: write an IP address of this host and a port from 1 to 65535, such as \
             127.0.0.1:9323 or 0.0.0.0:9323"
        )
    })
}

/// Rejects unknown flags with Docker's error messages.
fn check_flags(arguments: &[&str]) -> Result<(), String> {
    let visible_flags = || Options::get_args_info().flags.iter().filter(|flag| !flag.hidden);
    let mut rest = arguments.iter();
    while let Some(argument) = rest.next() {
        let hidden = matches!(*argument, "--failpoint" | "--clock-offset" | "--replace-after");
        let is_known =
            visible_flags().any(|flag| flag.long == *argument) || *argument == "-H" || hidden;
        let is_switch = visible_flags()
            .any(|flag| flag.long == *argument && flag.kind == argh::FlagInfoKind::Switch);
        let reason = match argument.strip_prefix("--") {
            _ if matches!(*argument, "--help" | "-h") => return Ok(()),
            _ if is_switch => continue,
            _ if is_known && rest.next().is_some() => continue,
            _ if is_known => format!("flag needs an argument: {argument}"),
            Some(name) => {
                let names = visible_flags().map(|flag| flag.long.trim_start_matches('-'));
                let names: Vec<&str> = names.collect();
                let suggestion = nearest::nearest(name, names.iter().copied());
                let suggestion =
                    suggestion.map(|suggestion| format!("\nDid you mean --{suggestion}?"));
                format!("unknown flag: {argument}{}", suggestion.unwrap_or_default())
            }
            None if argument.len() > 1 && argument.starts_with('-') => {
                let short = argument.chars().nth(1).unwrap_or('-');
                format!("unknown shorthand flag: '{short}' in {argument}")
            }
            None => "\"skep daemon\" accepts no arguments.".to_owned(),
        };
        return Err(format!("{reason}\nSee 'skep daemon --help'."));
    }
    Ok(())
}

/// `IPv4:PORT`, `[IPv6]:PORT`, `localhost:PORT`, or `:PORT` for all IPv4 addresses. Other names
/// are refused, because the daemon must start without DNS.
fn parse_listen_address(text: &str) -> Option<SocketAddr> {
    let address = match text.rsplit_once(':')? {
        ("", port) => (Ipv4Addr::UNSPECIFIED, port.parse().ok()?).into(),
        ("localhost", port) => (Ipv4Addr::LOCALHOST, port.parse().ok()?).into(),
        _ => text.parse::<SocketAddr>().ok()?,
    };
    (address.port() != 0).then_some(address)
}

/// `HOST`, `HOST:PORT` or `[IPv6]:PORT`.
fn is_host_and_port(text: &str) -> bool {
    let (host, port) = match text.rsplit_once(':') {
        Some((host, port)) if !port.ends_with(']') => (host, port),
        _ => (text, "1"),
    };
    let inner = host.strip_circumfix('[', ']');
    let is_host = match inner {
        Some(address) => address.parse::<std::net::Ipv6Addr>().is_ok(),
        None => host.bytes().all(|b| b.is_ascii_alphanumeric() || b"-._".contains(&b)),
    };
    is_host && !host.is_empty() && port.parse::<u16>().is_ok_and(|port| port != 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &str) -> Result<Options, (String, u8)> {
        let args: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
        Options::parse(&args)
    }

    #[test]
    fn flag_syntaxes_are_accepted() {
        let options = parse("--data-root=/a --exec-root /b --label x=y").expect("valid");
        assert_eq!(options.data_root, PathBuf::from("/a"));
        assert_eq!(options.label, ["x=y"]);
        assert_eq!(options.socket(), Ok(PathBuf::from("/b/skep.sock")));
        assert_eq!(parse("-H unix:///s").expect("valid").socket(), Ok(PathBuf::from("/s")));
    }

    #[test]
    fn invalid_arguments_are_rejected() {
        assert_eq!(parse("--help").expect_err("help").1, 0);
        for bad in ["--data-root a", "-H tcp://0.0.0.0:2375"] {
            assert_eq!(parse(bad).expect_err(bad).1, 1, "{bad}");
        }
        for (bad, text) in [
            ("--nope", "unknown flag: --nope"),
            ("--data-rot /x", "unknown flag: --data-rot\nDid you mean --data-root?"),
            ("--label a=b -x", "unknown shorthand flag: 'x' in -x"),
            ("--label", "flag needs an argument: --label"),
            ("extra", "\"skep daemon\" accepts no arguments."),
        ] {
            let text = format!("{text}\nSee 'skep daemon --help'.");
            assert_eq!(parse(bad).expect_err(bad), (text, 125), "{bad}");
        }
    }

    #[test]
    fn the_metrics_address_is_an_ip_address_and_a_port() {
        for (text, expected) in
            [(":9323", "0.0.0.0:9323"), ("localhost:1", "127.0.0.1:1"), ("[::]:9323", "[::]:9323")]
        {
            let options = parse(&format!("--metrics-addr {text}")).expect(text);
            assert_eq!(options.metrics_address(), Ok(expected.parse().ok()));
        }
        for bad in ["9323", "10.0.0.1", "pi:9323", ":0", ":65536", "http://127.0.0.1:9323", "::1"] {
            let (text, _) = parse(&format!("--metrics-addr {bad}")).expect_err(bad);
            assert!(text.starts_with(&format!("--metrics-addr \"{bad}\": write an IP")), "{text}");
        }
    }

    #[test]
    fn values_are_checked_at_start() {
        for good in ["pi", "pi:5000", "10.0.0.1:5000", "[fd00::1]:5000", "[fd00::1]", "a.b-c.lan"] {
            assert!(parse(&format!("--insecure-registry {good}")).is_ok(), "{good}");
        }
        for bad in ["http://pi:5000", "pi:5000/x", "pi:", "pi:99999", "pi:0", ":5000", "[pi]:1"] {
            let (text, code) = parse(&format!("--insecure-registry {bad}")).expect_err(bad);
            assert!(code == 1 && text.contains("--insecure-registry"), "{bad}: {text}");
        }
        let (text, _) = parse("--registry-mirror=https://me:secret@m.lan").expect_err("password");
        assert!(text.starts_with("--registry-mirror \"m.lan\": the URL must not"), "{text}");
        for bad in ["x", "=x"] {
            let (text, _) = parse(&format!("--label {bad}")).expect_err(bad);
            assert!(text.starts_with("--label ") && text.ends_with("KEY=VALUE"), "{text}");
        }
        assert!(parse("--label x=").is_ok());
        let generic_resources =
            parse("--node-generic-resource gpu=2 --node-generic-resource=cam=front");
        assert_eq!(
            generic_resources.expect("valid").generic_resources().map(|all| all.len()),
            Ok(2)
        );
        let (text, _) = parse("--node-generic-resource gpu").expect_err("no value");
        assert!(text.starts_with("--node-generic-resource: could not parse"), "{text}");
        let file = std::env::temp_dir().join(format!("skep-ca-{}.pem", std::process::id()));
        let line = format!("--registry-ca {}", file.display());
        let error_text = || parse(&line).expect_err("no certificate").0;
        assert!(error_text().contains("No such file"), "{}", error_text());
        std::fs::write(&file, "no certificate").unwrap();
        assert!(error_text().contains("no certificate found"), "{}", error_text());
        let pem = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n";
        std::fs::write(&file, pem).unwrap();
        assert!(parse(&line).is_ok());
        std::fs::remove_file(&file).unwrap();
    }
}
