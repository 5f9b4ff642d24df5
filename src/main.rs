//! Entry point. Dispatches to the CLI, daemon, proxy, shim, container init or hello server.
//!
//! `ARCHITECTURE.md` is the map of the crates.

#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "this crate performs I/O and may use clocks, threads and randomness"
)]

mod demo;
mod hello;

use std::ffi::{OsStr, OsString};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use skep_api::metrics;
use skep_base::encoding::FEATURE_LEVEL;
use skep_base::error_chain;
use skep_cli::{CheckResult, Hooks, StartOptions, UpgradeOptions};
use skep_daemon::config::{self, Config, daemon_flags};
use skep_daemon::handle::Handle;
use skep_daemon::options::{DATA_ROOT_DEFAULT, EXEC_ROOT_DEFAULT, Options};
use skep_daemon::{Fatal, StopApi};
use skep_host::install::installed::{self, RunningDaemon, has_leftover_processes, is_packaged};
use skep_host::install::prerequisites;
use skep_host::install::prerequisites::Verdict;
use skep_host::install::start::{self, DaemonOptions};
use skep_host::install::systemd;
use skep_host::install::uninstall::BinaryOutcome;
use skep_host::install::upgrade::{self, Requirements, Upgraded};
use skep_host::net::address;
use skep_model::error_code::CodedError;
use skep_os::code_lock::lock_used_code;
use skep_os::heap::{self, Heap};

// The build script handles glibc. Some distributions also link musl dynamically by default.
#[cfg(all(target_env = "musl", not(target_feature = "crt-static")))]
compile_error!(
    "skep runs inside containers and must be linked statically: set \
     RUSTFLAGS='-C target-feature=+crt-static' and pass --target host-tuple"
);

#[global_allocator]
static HEAP: Heap = Heap::new();

fn main() -> ExitCode {
    heap::limit_retained_memory();
    // Dispatch init and the shim first, because they start once per container.
    let mut raw = std::env::args_os();
    let name = raw.next().unwrap_or_default();
    let name = Path::new(&name).file_name().unwrap_or_default();
    if name == "docker-init" {
        return skep_shim::init::run(raw);
    }
    let raw: Vec<OsString> = raw.collect();
    // Like init, the hello server runs inside a container, and holds none of skep's secrets.
    if raw.first().is_none_or(|subcommand| subcommand != "hello") {
        disable_core_dumps();
    }
    if let [subcommand, flag, ..] = raw.as_slice()
        && (flag == "--help" || flag == "-h")
        && let Some(usage) = usage(subcommand)
    {
        return print_and_exit(usage);
    }
    if raw.first().is_some_and(|subcommand| subcommand == "shim") {
        return skep_shim::run(raw.into_iter().skip(1), lock_used_code);
    }
    let mut args = Vec::new();
    for arg in raw {
        match arg.into_string() {
            Ok(arg) => args.push(arg),
            Err(arg) => return skep_cli::reject_non_utf8_argument(&arg),
        }
    }
    let arguments: Vec<&str> = args.iter().map(String::as_str).collect();
    match arguments.split_first() {
        Some((&"proxy", rest)) => skep_proxy::run(rest),
        Some((&"hello", _)) => hello::run(),
        Some((&upgrade::LEVEL_FLAG, [])) => print_and_exit(&format!("{FEATURE_LEVEL}\n")),
        Some((&upgrade::LEVEL_FLAG, [data_root])) => print_and_exit(&format!(
            "{}\n",
            skep_host::install::stored_level::required(Path::new(data_root))
        )),
        // For the package's scripts.
        Some((&"--print-data-root", [])) => match configured_data_root() {
            Ok(root) => print_and_exit(&format!("{}\n", root.display())),
            // This prints the error.
            Err(_) => run_daemon(vec!["--validate".to_owned()]),
        },
        Some(_) | None => {
            let hooks = Hooks {
                configured_data_root,
                start_daemon,
                enable_daemon,
                check_addresses,
                check_host,
                upgrade,
                check_uninstall,
                uninstall,
                is_stopping: systemd::is_stopping,
                run_daemon,
                run_demo: demo::run,
            };
            skep_cli::run(args, name == "docker", Some(hooks))
        }
    }
}

fn disable_core_dumps() {
    if let Err(error) = skep_os::process::disable_core_dumps() {
        let warning =
            format!("WARNING: cannot disable core dumps, which may hold secrets: {error}");
        if writeln!(std::io::stderr(), "{warning}").is_err() {
            // The process has no other place to report this.
        }
    }
}

/// Help text for the internal subcommands.
fn usage(subcommand: &OsStr) -> Option<&'static str> {
    match subcommand.to_str()? {
        "shim" => Some(
            "Usage:  skep shim DIRECTORY

Record a container's logs and exit status. Only the daemon runs this, once for each container.
",
        ),
        "hello" => Some(
            "Usage:  skep hello

Run the web server of the skep/hello image, which responds to every request with its hostname.

Environment:
  PORT   Port to listen on (default 80)
",
        ),
        _ => None,
    }
}

fn print_and_exit(text: &str) -> ExitCode {
    match std::io::stdout().write_all(text.as_bytes()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(_) => ExitCode::FAILURE,
    }
}

fn run_daemon(args: Vec<String>) -> ExitCode {
    let start_metrics = |listener, handle| metrics::listener::start(listener, Box::new(handle));
    skep_daemon::run(&args, start_api, start_metrics)
}

fn load_config(flags: &[String]) -> Result<Config, String> {
    Config::load(flags).map_err(|(text, _exit_code)| text)
}

fn configured_data_root() -> Result<PathBuf, String> {
    Ok(load_config(&[])?.options.data_root)
}

/// The arguments with which the daemon of this data root runs or would run, including `daemon`.
fn daemon_args(data_root: &Path) -> Vec<String> {
    installed::daemon_args(data_root).unwrap_or_else(|| {
        // `check` falls back to the default root if the file is invalid. The flag would override
        // the file's `data-root` and hide an error about it.
        if data_root == Path::new(DATA_ROOT_DEFAULT) && configured_data_root().is_err() {
            return vec!["daemon".to_owned()];
        }
        ["daemon", "--data-root", &data_root.to_string_lossy()].map(str::to_owned).into()
    })
}

fn start_daemon(options: &StartOptions) -> Result<(), String> {
    let (options, data_root) = daemon_options(options)?;
    start::start_daemon(&options, &data_root).map_err(|err| error_chain::format(&err))
}

fn enable_daemon(options: &StartOptions) -> Result<(), String> {
    let (options, data_root) = daemon_options(options)?;
    start::enable_daemon(&options, &data_root).map_err(|err| error_chain::format(&err))
}

/// The options of a new daemon, and the data root that it will use.
fn daemon_options(options: &StartOptions) -> Result<(DaemonOptions, PathBuf), String> {
    let exe = std::env::current_exe()
        .map_err(|err| format!("cannot find the current executable: {err}"))?;
    let options = DaemonOptions {
        exe,
        host: options.host.clone(),
        config_file: config::file_from_environment(),
        data_root: options.data_root.clone(),
        exec_root: options.exec_root.clone(),
    };
    let data_root = options.data_root.clone().map_or_else(configured_data_root, Ok)?;
    Ok((options, data_root))
}

/// `advertise` is `None` for a join, where the addresses may only become available later.
fn check_addresses(advertise: Option<&str>, listen: &str) -> Result<(), CodedError> {
    if advertise.is_none() && address::missing_interface(listen).is_some() {
        return Ok(());
    }
    // The daemon resolves a `.local` name.
    let advertise = advertise.filter(|it| skep_host::dns::mdns::split_local_name(it).is_none());
    let (_, listen) = address::choose(advertise.unwrap_or("127.0.0.1"), listen)?;
    Ok(address::check_free(&listen)?)
}

fn check_host(data_root: &Path, with_ports: bool) -> Result<Vec<CheckResult>, String> {
    require_root()?;
    let results =
        prerequisites::run_checks(data_root, with_ports).into_iter().map(|it| CheckResult {
            name: it.name,
            verdict: match it.verdict {
                Verdict::Passed => CheckResult::OK,
                Verdict::Warning => CheckResult::WARNING,
                Verdict::Failed => CheckResult::MISSING,
            },
            detail: it.detail,
        });
    Ok(results.chain(check_config(data_root)).collect())
}

/// Checks the configuration file, if there is one.
fn check_config(data_root: &Path) -> Vec<CheckResult> {
    let result =
        |verdict, detail| CheckResult { name: "configuration".to_owned(), verdict, detail };
    match load_config(daemon_flags(&daemon_args(data_root))) {
        Err(error) => vec![result(CheckResult::MISSING, error)],
        Ok(Config { file: Some(file), warnings, .. }) if warnings.is_empty() => {
            vec![result(CheckResult::OK, file.display().to_string())]
        }
        Ok(config) => {
            config.warnings.into_iter().map(|it| result(CheckResult::WARNING, it)).collect()
        }
    }
}

fn upgrade(options: &UpgradeOptions<'_>) -> Result<String, String> {
    let UpgradeOptions { file, data_root, is_dry_run, rejoin } = *options;
    require_root()?;
    let (daemon, program) = find_installation(data_root)?;
    // The program's own path only restarts the daemon.
    if let Some(reason) = upgrade::root_obstacle(&program, data_root).filter(|_| file != program) {
        return Err(format!("this node was not upgraded: {reason}. See 'skep help hardware'"));
    }
    let data_level = skep_host::install::stored_level::required(data_root);
    // The installed release must accept the file too, or a rollback would fail.
    let args = daemon_args(data_root);
    let config = load_config(daemon_flags(&args))?;
    if config.options.data_root.canonicalize().ok() != data_root.canonicalize().ok() {
        return Err(format!(
            "the daemon uses the data root {}, but would restart with {}: correct \"data-root\" in \
             its configuration file",
            data_root.display(),
            config.options.data_root.display()
        ));
    }
    let config_args = config.has_settings.then_some(args.as_slice());
    let required = Requirements { data_level, config_args, rejoin };
    let describe = |err| error_chain::format(&err);
    if is_dry_run {
        let Upgraded { old, new } = upgrade::check(file, &program, required).map_err(describe)?;
        return Ok(format!("skep {new} can replace {old}. Nothing was changed."));
    }
    let Upgraded { old, new } =
        upgrade::upgrade(file, &program, daemon.as_ref(), required).map_err(describe)?;
    let mut message = match daemon {
        Some(_) => {
            format!("skep {new} replaced {old}; containers and connections kept running.")
        }
        None => {
            format!("skep {new} replaced {old}; no daemon is running (start it: skep init).")
        }
    };
    if rejoin.is_some() {
        skep_host::install::staging::finish(data_root)?;
    } else if file != program && is_packaged(&program) {
        message.push_str(
            "\nThe replaced binary belongs to the skep package. dpkg reports the old version until \
             you install the matching .deb.",
        );
    }
    Ok(message)
}

fn check_uninstall(data_root: &Path) -> Result<bool, String> {
    require_root()?;
    let (daemon, _program) = find_installation(data_root)?;
    Ok(daemon.is_some() || has_leftover_processes(data_root))
}

fn uninstall(data_root: &Path) -> Result<String, String> {
    require_root()?;
    let (daemon, program) = find_installation(data_root)?;
    let exec_root = daemon.as_ref().map_or(Path::new(EXEC_ROOT_DEFAULT), RunningDaemon::exec_root);
    let binary =
        skep_host::install::uninstall::uninstall(data_root, exec_root, &program, daemon.as_ref())
            .map_err(|err| error_chain::format(&err))?;
    let program = program.display();
    Ok(match binary {
        BinaryOutcome::Removed => "skep is removed from this machine.".to_owned(),
        BinaryOutcome::InUse => {
            format!("This daemon is removed; {program} is kept because another daemon uses it.")
        }
        BinaryOutcome::Packaged => format!(
            "The daemon and its data are removed. To remove {program}, run: apt remove skep"
        ),
    })
}

/// Returns the running daemon with this data root, if any, and the path of the installed binary.
fn find_installation(data_root: &Path) -> Result<(Option<RunningDaemon>, PathBuf), String> {
    let exec_root = |arguments: &[String]| {
        let options = Options::parse(daemon_flags(arguments));
        options.map_or_else(|_| EXEC_ROOT_DEFAULT.into(), |options| options.exec_root)
    };
    let daemon =
        RunningDaemon::find(data_root, exec_root).map_err(|err| error_chain::format(&err))?;
    let program = match &daemon {
        Some(daemon) => daemon.program.clone(),
        None => std::env::current_exe()
            .map_err(|err| format!("cannot find the current executable: {err}"))?,
    };
    Ok((daemon, program))
}

fn require_root() -> Result<(), String> {
    if nix::unistd::geteuid().is_root() {
        Ok(())
    } else {
        Err("this needs root (run it with sudo)".to_owned())
    }
}

fn start_api(handle: Handle, socket: &Path, internal: &Path) -> Result<StopApi, Fatal> {
    let config = skep_api::Config {
        socket: socket.to_owned(),
        internal: internal.to_owned(),
        limits: skep_api::front::Limits::default(),
    };
    let running = skep_api::start(config, Box::new(handle))
        .map_err(|err| Fatal::new(format!("cannot serve the API on {}", socket.display()), err))?;
    Ok(Box::new(|| running.stop()))
}
