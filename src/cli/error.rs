//! CLI errors and their user-facing messages.

use std::io::{self, IsTerminal, Write};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use skep_base::escape;
use skep_model::error_code::{CodedError, ErrorCode};
use skep_model::problem::Problem;

use super::defaults::{DATA_ROOT_DEFAULT, DEFAULT_HOST};
use super::{json_progress, live_view, message};

/// Scripts for Docker may look for it. A terminal does not show it.
const DAEMON_PREFIX: &str = "Error response from daemon: ";

/// Why a command failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CliError {
    /// An error response from the daemon.
    #[error("{DAEMON_PREFIX}{problem}")]
    Daemon { status: u16, code: ErrorCode, problem: Problem },
    /// No daemon is listening on the socket.
    #[error(
        "Cannot connect to the skep daemon at {host}. Is the daemon running?\n\
         {}, or name another socket with -H or SKEP_HOST.",
        start_hint(.host)
    )]
    NotRunning { host: String },
    /// The user of the client-only build has named no daemon.
    #[error(
        "This is the client-only build of skep, and no node is named.\n\
         Set SKEP_HOST=ssh://USER@NODE, or use a Docker context with an ssh:// address: see 'skep \
         help remote-deploy'."
    )]
    NoHost,
    /// The socket may not be opened by this user.
    #[error("{}", permission_denied(.host))]
    Permission { host: String },
    /// The host has an unsupported form.
    #[error("unable to parse docker host `{0}`: use unix:///PATH or ssh://[USER@]HOST[:PORT]")]
    BadHost(String),
    /// An `ssh://` host is malformed.
    #[error("invalid host ssh://[USER@]HOST[:PORT][/SOCKET]: {0}")]
    BadSshHost(&'static str),
    /// The connection broke while a request was under way.
    #[error("error during connect: {request}: {}", describe_io(source))]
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
    /// An error detected by the CLI itself.
    #[error("{0}")]
    Plain(Problem),
    /// As [`Self::Plain`], for an error that a caller may handle.
    #[error(transparent)]
    Coded(CodedError),
    /// No Compose file was named, and none was found.
    #[error("{0}")]
    NoComposeFile(Problem),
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

    /// Whether another client has written the same object first.
    pub(crate) const fn is_conflict(&self) -> bool {
        matches!(self.code(), ErrorCode::AlreadyExists | ErrorCode::OutOfSequence)
    }

    pub(crate) const fn code(&self) -> ErrorCode {
        match self {
            Self::Daemon { code, .. } | Self::Coded(CodedError { code, .. }) => *code,
            _ => ErrorCode::Other,
        }
    }

    /// The error as the user sees it, with its remedy and its names.
    #[must_use]
    pub(crate) fn problem(&self) -> Problem {
        match self {
            // Only scripts look for Docker's prefix.
            Self::Daemon { problem, .. }
                if io::stderr().is_terminal() && !json_progress::is_enabled() =>
            {
                problem.clone()
            }
            Self::Daemon { problem, .. } => problem.clone().prefixed(DAEMON_PREFIX),
            Self::Plain(problem)
            | Self::Coded(CodedError { problem, .. })
            | Self::NoComposeFile(problem) => problem.clone(),
            Self::Permission { host } => permission_denied(host),
            Self::File { path, .. } | Self::Source { source_name: path, .. } => {
                Problem::new(self.to_string()).about(path)
            }
            _ => Problem::new(self.to_string()),
        }
    }

    /// Changes the problem of a plain error, or of one that has a code, and of no other.
    #[must_use]
    pub(crate) fn map_problem(mut self, change: impl FnOnce(Problem) -> Problem) -> Self {
        if let Self::Plain(problem)
        | Self::Daemon { problem, .. }
        | Self::Coded(CodedError { problem, .. }) = &mut self
        {
            *problem = change(std::mem::take(problem));
        }
        self
    }

    /// Appends text to the message of a plain error, or of one that has a code.
    #[must_use]
    pub(crate) fn with_suffix(self, text: &str) -> Self {
        self.map_problem(|problem| problem.suffixed(text))
    }
}

fn permission_denied(host: &str) -> Problem {
    let problem = Problem::new(format!(
        "permission denied while trying to connect to the skep daemon socket at {host}\nRun the \
         command with sudo. "
    ));
    let socket = host.strip_prefix("unix://").and_then(|it| Path::new(it).metadata().ok());
    if socket.is_some_and(|it| it.gid() != 0) {
        return problem.suffixed(
            "To do without, run this once and log in again:\n  sudo usermod -aG skep $USER",
        );
    }
    problem
        .suffixed("To do without, or over ssh, the user must be in the group skep")
        .run("see", "skep help remote-deploy")
        .advise(".")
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

/// Creates an error from a problem, or from a text that is printed as it is.
pub(crate) fn plain(problem: impl Into<Problem>) -> CliError {
    CliError::Plain(problem.into())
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
    if json_progress::is_enabled() {
        return written(json_progress::write_message(&escape::multi_line(text)));
    }
    let line = format!("{}\n", escape::multi_line(text));
    written(live_view::above(line.as_bytes(), &mut || io::stderr().write_all(line.as_bytes())))
}

/// Writes an error to standard error, with its remedy below its cause.
pub(crate) fn print(problem: &Problem) -> Result<(), CliError> {
    let text = message::lay_out(problem);
    if json_progress::is_enabled() {
        return written(json_progress::write_error(&escape::multi_line(&text)));
    }
    error_line(&text)
}

/// Makes `status` the command's exit status.
pub(crate) fn exit_with(status: u8) -> Result<(), CliError> {
    if status == 0 { Ok(()) } else { Err(CliError::Status(status)) }
}

/// Prints an error that does not end the command, such as that of a background thread.
pub(crate) fn report(result: Result<(), CliError>) {
    if result.or_else(|error| print(&error.problem())).is_err() {
        // Standard error is closed.
    }
}

/// Accepts that the object of a request is already gone.
pub(crate) fn ignore_not_found<T>(result: Result<T, CliError>) -> Result<(), CliError> {
    result.map(drop).or_else(|error| if error.is_not_found() { Ok(()) } else { Err(error) })
}

/// A socket reports its timeout as `EAGAIN`, whose text would mislead.
fn describe_io(error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::WouldBlock => "the daemon did not respond in time".to_owned(),
        _ => error.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_daemon_error_keeps_its_fields() {
        let sent =
            Problem::new("shop_db is held").about("shop_db").run("run", "skep compose up -d");
        let error = CliError::Daemon { status: 409, code: ErrorCode::Other, problem: sent };
        let problem = error.problem();
        assert_eq!(problem.cause, "Error response from daemon: shop_db is held");
        assert_eq!(Vec::from_iter(problem.commands()), ["skep compose up -d"]);
        assert_eq!(problem.names, ["shop_db"]);
        assert_eq!(error.to_string(), problem.to_string());
    }
}
