//! CLI errors and their user-facing messages.

use std::io::{self, IsTerminal, Write};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use skep_base::escape;
use skep_model::error_code::{CodedError, ErrorCode, NO_LEADER_ADVICE};

use super::defaults::{DATA_ROOT_DEFAULT, DEFAULT_HOST};
use super::{live_view, message};

/// Scripts for Docker may look for it. A terminal does not show it.
const DAEMON_PREFIX: &str = "Error response from daemon: ";

/// Why a command failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CliError {
    /// An error response from the daemon.
    #[error("{DAEMON_PREFIX}{}", without_wrapping(.message))]
    Daemon { status: u16, code: ErrorCode, message: String },
    /// No daemon is listening on the socket.
    #[error(
        "Cannot connect to the skep daemon at {host}. Is the daemon running?\n\
         {}, or name another socket with -H or SKEP_HOST.",
        start_hint(.host)
    )]
    NotRunning { host: String },
    /// The socket may not be opened by this user.
    #[error(
        "permission denied while trying to connect to the skep daemon socket at {host}\n\
         Run the command with sudo. {}",
        group_hint(.host)
    )]
    Permission { host: String },
    /// The host has an unsupported form.
    #[error("unable to parse docker host `{0}`: use unix:///PATH or ssh://[USER@]HOST[:PORT]")]
    BadHost(String),
    /// An `ssh://` host is malformed.
    #[error("invalid host ssh://[USER@]HOST[:PORT][/SOCKET]: {0}")]
    BadSshHost(&'static str),
    /// The connection broke while a request was under way.
    #[error("error during connect: {request}: {source}")]
    Connection {
        /// Method and path.
        request: String,
        source: io::Error,
    },
    /// The response is not valid HTTP or has unexpected content.
    #[error("invalid response from the daemon to {request}: {reason}")]
    BadResponse {
        /// Method and path.
        request: String,
        reason: String,
    },
    /// The response is not valid JSON.
    #[error("the daemon's response is not valid JSON: {0}")]
    BadJson(#[source] serde_json::Error),
    /// Opening a local file failed.
    #[error("open {path}: {}", go_style_message(.source))]
    File { path: String, source: io::Error },
    /// Writing to standard output or error failed.
    #[error("write to standard output: {0}")]
    Output(#[source] io::Error),
    /// Reading standard input failed.
    #[error("read standard input: {0}")]
    Input(#[source] io::Error),
    /// Reading the source of an upload failed.
    #[error("read {source_name}: {}", go_style_message(.source))]
    Source {
        /// The file, or standard input.
        source_name: String,
        source: io::Error,
    },
    /// An error detected by the CLI itself, printed as is.
    #[error("{0}")]
    Plain(String),
    /// As [`Self::Plain`], for an error that a caller may handle.
    #[error(transparent)]
    Coded(CodedError),
    /// No Compose file was named, and none was found.
    #[error("{0}")]
    NoComposeFile(String),
    /// Exit with a process's status and print nothing more.
    #[error("exit status {0}")]
    Status(u8),
    /// The user has typed the detach keys.
    #[error("read escape sequence")]
    Detached,
    /// The error was already printed.
    #[error("")]
    Reported,
}

impl CliError {
    /// Whether the daemon does not know the object.
    #[must_use]
    pub(crate) fn is_not_found(&self) -> bool {
        matches!(self, Self::Daemon { status: 404, .. })
    }

    pub(crate) const fn code(&self) -> ErrorCode {
        match self {
            Self::Daemon { code, .. } | Self::Coded(CodedError { code, .. }) => *code,
            _ => ErrorCode::Other,
        }
    }

    /// Appends text to the message of a plain error, or of one that has a code.
    #[must_use]
    pub(crate) fn with_suffix(mut self, text: &str) -> Self {
        if let Self::Plain(message)
        | Self::Daemon { message, .. }
        | Self::Coded(CodedError { message, .. }) = &mut self
        {
            message.push_str(text);
        }
        self
    }
}

/// A daemon's message without the parts that only Docker's clients expect.
pub(crate) fn without_wrapping(message: &str) -> String {
    let wrapped =
        message.strip_prefix("rpc error: code = ").and_then(|it| it.split_once(" desc = "));
    wrapped.map_or(message, |(_, cause)| cause).replacen(NO_LEADER_ADVICE, "", 1)
}

fn group_hint(host: &str) -> &'static str {
    let socket = host.strip_prefix("unix://").and_then(|it| Path::new(it).metadata().ok());
    if socket.is_some_and(|it| it.gid() != 0) {
        "To do without, run this once and log in again:\n  sudo usermod -aG skep $USER"
    } else {
        "To do without, or over ssh, the user must be in the group skep: see 'skep help remote-deploy'."
    }
}

/// Recommends `init` only where no daemon has been set up yet.
fn start_hint(host: &str) -> &'static str {
    let is_set_up = if host == DEFAULT_HOST {
        // Only root can look into an existing data root.
        Path::new(DATA_ROOT_DEFAULT).join("node/identity").try_exists().unwrap_or(true)
            || Path::new("/etc/systemd/system/skep.service").exists()
    } else {
        Path::new(host.trim_start_matches("unix://")).parent().is_some_and(Path::exists)
    };
    if is_set_up {
        "Start it with 'sudo systemctl start skep' (without systemd: 'sudo skep daemon' and its \
         usual options)"
    } else {
        "Start it and create a swarm with 'sudo skep init'"
    }
}

/// Formats an OS error as Go does: lowercase, without the error number.
fn go_style_message(error: &io::Error) -> String {
    let text = error.to_string();
    text.split(" (os error").next().unwrap_or(&text).to_lowercase()
}

/// Creates an error that prints `text` as is.
pub(crate) fn plain(text: impl Into<String>) -> CliError {
    CliError::Plain(text.into())
}

static IGNORES_OUTPUT_ERRORS: AtomicBool = AtomicBool::new(false);

/// Lets a command that must not stop halfway continue after its terminal or pipe has closed.
pub(crate) fn ignore_output_errors() {
    IGNORES_OUTPUT_ERRORS.store(true, Ordering::Relaxed);
}

/// The result of a write to standard output or error.
pub(crate) fn written(result: io::Result<()>) -> Result<(), CliError> {
    if IGNORES_OUTPUT_ERRORS.load(Ordering::Relaxed) {
        Ok(())
    } else {
        result.map_err(CliError::Output)
    }
}

/// Writes a line to standard error.
pub(crate) fn error_line(text: &str) -> Result<(), CliError> {
    let line = format!("{}\n", escape::multi_line(&message::with_own_names(text)));
    written(live_view::above(line.as_bytes(), &mut || io::stderr().write_all(line.as_bytes())))
}

/// Writes an error to standard error, with its remedy below its cause.
pub(crate) fn print(text: &str) -> Result<(), CliError> {
    let text = if io::stderr().is_terminal() { &text.replace(DAEMON_PREFIX, "") } else { text };
    error_line(&message::lay_out(text))
}

/// Makes `status` the command's exit status.
pub(crate) fn exit_with(status: u8) -> Result<(), CliError> {
    if status == 0 { Ok(()) } else { Err(CliError::Status(status)) }
}

/// Prints an error that does not end the command, such as that of a background thread.
pub(crate) fn report(result: Result<(), CliError>) {
    if result.or_else(|error| print(&error.to_string())).is_err() {
        // Standard error is closed.
    }
}

/// Accepts that the object of a request is already gone.
pub(crate) fn ignore_not_found<T>(result: Result<T, CliError>) -> Result<(), CliError> {
    result.map(drop).or_else(|error| if error.is_not_found() { Ok(()) } else { Err(error) })
}
