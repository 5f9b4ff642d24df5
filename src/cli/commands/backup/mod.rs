//! `backup` and `restore`. Encryption happens here, so the passphrase never leaves this process.
//!
//! The file has mode 0600, and never replaces a file that is not a backup. The name `-` means
//! standard output or input. Without a quorum, the backup has what the manager knows to be
//! committed.

mod format;
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) mod fuzz;
mod passphrase;
pub(super) mod report;

use std::fs::{self, File};
use std::io::{self, IsTerminal, Read, Write};
use std::time::Duration;

use skep_base::encoding::wire::{self, SNAPSHOT_BYTES_MAX};
use skep_base::units::human_size;
use skep_model::engine::node::Node;
use skep_model::engine::restore::{RestoreStatus, UNCONFIRMED_HEADER};
use skep_model::engine::swarm::Swarm;

use self::format::{Cost, FormatError, HEADER_BYTES, Header};
use crate::args::backup::{Backup, Restore};
use crate::client::{Payload, encode};
use crate::commands::{swarm, unlock};
use crate::context::Context;
use crate::error::{CliError, plain};
use crate::hooks::Hooks;
use crate::json;
use crate::machine::Machine;
use crate::node_warnings;
use crate::output::age;
use crate::output::atomic_file::AtomicFile;
use crate::poll::Poller;

/// How long `restore` waits for the workers before it lists the missing ones.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(30);

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Writes a backup of the daemon's swarm.
pub(crate) fn backup(args: &Backup, ctx: &mut Context) -> Result<(), CliError> {
    let target = match args.file.as_str() {
        "-" if io::stdout().is_terminal() => {
            return Err(plain("a backup is binary: redirect standard output, or name a file"));
        }
        "-" => None,
        path => Some(create_target(path)?),
    };
    let (snapshot, confirmed) = download(ctx)?;
    let passphrase = passphrase::read(args.passphrase_file.as_deref(), true)?;
    let mut salt = [0; 16];
    getrandom::fill(&mut salt).map_err(|err| plain(format!("cannot generate a salt: {err}")))?;
    let created = u64::try_from(age::now_micros() / 1_000_000).unwrap_or_default();
    let file = format::seal(snapshot, &passphrase, (salt, Cost::DEFAULT), created)
        .map_err(|err| plain(err.to_string()))?;
    // Not `CliError::Output`, which treats a broken pipe as success.
    let written = match &target {
        Some(target) => target.file().write_all(&file),
        None => io::stdout().write_all(&file).and_then(|()| io::stdout().flush()),
    };
    written.map_err(|err| plain(format!("cannot write the backup to {}: {err}", args.file)))?;
    let is_stdout = target.is_none();
    target.map_or(Ok(()), AtomicFile::commit)?;
    if !confirmed {
        ctx.print_error(
            "WARNING: the swarm has no quorum. The backup holds what this manager knows to be \
             committed, which may lack the newest changes.",
        )?;
    }
    if is_stdout {
        return Ok(());
    }
    let (path, size) = (&args.file, human_size(file.len() as u64));
    ctx.print_line(&format!("Wrote {path} ({size}). It does not contain volumes or images."))
}

/// Creates the output file. Refuses to replace anything but a backup.
fn create_target(name: &str) -> Result<AtomicFile, CliError> {
    let Ok(metadata) = fs::metadata(name) else { return AtomicFile::create(name) };
    if !metadata.is_file() {
        return Err(plain(format!("{name} is not a regular file; use - for standard output")));
    }
    let failed = |source| CliError::File { path: name.to_owned(), source };
    let mut start = Vec::new();
    let file = File::open(name).map_err(failed)?;
    file.take(HEADER_BYTES as u64).read_to_end(&mut start).map_err(failed)?;
    if Header::parse(&start) == Err(FormatError::Foreign) {
        return Err(plain(format!("{name} is not a skep backup: remove it, or use another name")));
    }
    AtomicFile::create(name)
}

/// Returns the snapshot, and whether a quorum confirmed that it is current.
fn download(ctx: &Context) -> Result<(Vec<u8>, bool), CliError> {
    let response = ctx.client.stream("GET", "/skep/backup", Payload::None).map_err(explain)?;
    let confirmed = !response.headers.contains_key(UNCONFIRMED_HEADER);
    let (request, mut snapshot) = ("GET /skep/backup".to_owned(), Vec::new());
    if let Err(source) = response.body.take(SNAPSHOT_BYTES_MAX as u64).read_to_end(&mut snapshot) {
        return Err(CliError::Connection { request, source });
    }
    if !wire::split(&snapshot, SNAPSHOT_BYTES_MAX).is_ok_and(|(_, rest)| rest.is_empty()) {
        return Err(CliError::BadResponse { request, reason: "it is incomplete".to_owned() });
    }
    Ok((snapshot, confirmed))
}

/// Adds the remedy to a daemon's error.
fn explain(error: CliError) -> CliError {
    match error {
        CliError::Daemon { status: 404, .. } => {
            plain("the daemon runs a release without backups: upgrade skep on that node")
        }
        error => swarm::with_address_hint(error),
    }
}

/// Restores a swarm on the daemon's host. Starts a daemon only once the file has been verified.
pub(crate) fn restore(
    args: &Restore,
    ctx: &mut Context,
    machine: &Machine,
) -> Result<(), CliError> {
    let path = match (&args.file, args.status) {
        (Some(path), false) => path,
        (None, true) => return print_status(ctx, Duration::ZERO),
        (Some(_), true) => return Err(plain("--status takes no file")),
        (None, false) => return Err(plain("a backup is needed: skep restore FILE")),
    };
    let (snapshot, time) = open(path, args.passphrase_file.as_deref())?;
    if args.check {
        return ctx.print_line(&format!("The backup of {time} is intact."));
    }
    let text = |address: &Option<String>| address.clone().unwrap_or_default();
    let (advertise, listen) = (text(&args.advertise_addr), text(&args.listen_addr));
    let check = |hooks: &Hooks| {
        (hooks.check_addresses)(Some(&advertise), &listen)
            .map_err(|error| swarm::with_address_hint(CliError::Coded(error)))
    };
    swarm::ensure_daemon(
        ctx,
        machine.hooks("restore"),
        args.data_root.as_ref(),
        args.exec_root.as_ref(),
        check,
    )?;
    let (advertise, listen, force) = (encode(&advertise), encode(&listen), args.force);
    let target = format!("/skep/restore?advertise={advertise}&listen={listen}&force={force}");
    let payload = Payload::Tar { reader: &mut snapshot.as_slice(), source_name: path };
    let response = ctx.client.stream("POST", &target, payload).map_err(|error| match error {
        CliError::Daemon { status: 503, .. } => error.map_problem(|problem| {
            problem
                .next_remedy("\n")
                .mention("If that swarm has lost its managers, run", "skep takeover FILE")
                .advise(" instead.")
        }),
        error => explain(error),
    })?;
    let id: String = json::decode(&response.text()?)?;
    ctx.print_line(&format!(
        "Swarm restored from the backup of {time}: current node ({id}) is now its only manager.\n"
    ))?;
    print_unlock_key(ctx)?;
    if !args.detach {
        ctx.print_line("Waiting for the workers to reconnect.\n")?;
        ctx.flush()?;
    }
    print_status(ctx, if args.detach { Duration::ZERO } else { RECONNECT_TIMEOUT })?;
    if let Some(warning) = address_warning(&ctx.client.get::<Vec<Node>>("/nodes")?, &id) {
        ctx.print_error(&warning)?;
    }
    node_warnings::report_setup(ctx)?;
    ctx.print_line(
        "\nOther changes since the backup are lost: repeat them, including node removals and token \
         rotations. Then take a new backup. 'skep restore --status' shows the current state.",
    )
}

/// Decrypts a backup. Returns the snapshot and its time.
pub(super) fn open(
    path: &str,
    passphrase_file: Option<&str>,
) -> Result<(Vec<u8>, jiff::Timestamp), CliError> {
    let (header, file) = read_file(path)?;
    let passphrase = passphrase::read(passphrase_file, false)?;
    let snapshot = format::open(file, &passphrase).map_err(|err| in_file(path, err))?;
    let time = i64::try_from(header.created).ok();
    let time = time.and_then(|secs| jiff::Timestamp::from_second(secs).ok()).unwrap_or_default();
    Ok((snapshot, time))
}

/// Prints the unlock key of a restored swarm, if it has one.
pub(super) fn print_unlock_key(ctx: &mut Context) -> Result<(), CliError> {
    let swarm: Swarm = ctx.client.get("/swarm")?;
    if swarm.spec.encryption_config.auto_lock_managers {
        unlock::print_key(ctx)?;
        ctx.print_line("")?;
    }
    Ok(())
}

/// Warns if workers behind NAT may be unable to follow the manager with this ID to a new address. A
/// cloud VM has only its private address on its interface.
fn address_warning(nodes: &[Node], id: &str) -> Option<String> {
    let address = &nodes.iter().find(|it| it.id == id)?.status.addr;
    let is_new = nodes.iter().all(|it| it.id == id || it.status.addr != *address);
    let has_nat = nodes.iter().any(|it| it.status.outbound_only);
    (is_new && has_nat).then(|| {
        format!(
            "WARNING: this manager advertises the new address {address}. If the workers behind NAT \
             cannot reach it, run 'skep init --force-new-cluster --advertise-addr PUBLIC_IP' here"
        )
    })
}

/// Reads a file of the size that its header states, so endless or foreign input is refused at once.
fn read_file(path: &str) -> Result<(Header, Vec<u8>), CliError> {
    let mut reader: Box<dyn Read> = match path {
        "-" if io::stdin().is_terminal() => {
            return Err(plain("a backup is binary: redirect standard input, or name a file"));
        }
        "-" => Box::new(io::stdin()),
        _ => match File::open(path) {
            Ok(file) => Box::new(file),
            Err(source) => return Err(CliError::File { path: path.to_owned(), source }),
        },
    };
    let mut read = |bytes: usize, file: &mut Vec<u8>| {
        let result = reader.by_ref().take(bytes as u64).read_to_end(file);
        result.map_err(|source| CliError::Source { source_name: path.to_owned(), source })
    };
    let mut file = Vec::new();
    read(HEADER_BYTES, &mut file)?;
    let header = Header::parse(&file).map_err(|err| in_file(path, err))?;
    read(header.file_bytes() + 1 - HEADER_BYTES, &mut file)?;
    header.check_size(file.len()).map_err(|err| in_file(path, err))?;
    Ok((header, file))
}

fn in_file(path: &str, error: FormatError) -> CliError {
    plain(format!("{}: {error}", if path == "-" { "standard input" } else { path }))
}

/// Prints the status once the manager no longer waits for workers, or after `timeout`.
fn print_status(ctx: &mut Context, timeout: Duration) -> Result<(), CliError> {
    let poller = Poller::every(POLL_INTERVAL).with_timeout(timeout);
    let status = poller.until_some::<_, CliError>(|| {
        let status: RestoreStatus = ctx.client.get("/skep/restore")?;
        Ok((status.settled || poller.is_expired()).then_some(status))
    })?;
    ctx.print_line(&report::paragraphs(&status).join("\n\n"))
}
