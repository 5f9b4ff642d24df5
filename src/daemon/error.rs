//! The daemon's two kinds of error: those that fail one request, and those that end the process.

use std::sync::mpsc::SyncSender;

use skep_base::error_chain;
use skep_logic::command::CommandError;
use skep_model::error_code::CodedError;
use skep_model::problem::Problem;

/// The channel on which an API thread waits for its response.
pub type Responder<T> = SyncSender<Result<T, RequestError>>;

/// Sends a response. A caller that has disconnected is not an error.
pub(crate) fn reply<T>(responder: &Responder<T>, result: Result<T, RequestError>) {
    log_unsent!(debug, responder.try_send(result), "a caller disconnected before its response");
}

/// Why a request failed. `Display` gives the user-facing message.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RequestError {
    /// The manager rejected the command.
    #[error(transparent)]
    Refused(CommandError),
    /// Docker's text for a cluster without a leader, then the missing managers and the remedy; 503.
    #[error("{0}{1}")]
    NoQuorum(CommandError, Problem),
    /// Docker's text for a manager's command without a swarm; 503.
    #[error(
        "This node is not a swarm manager. Use \"skep init\" or \"skep join\" to connect this node to swarm and try again."
    )]
    NoSwarm,
    /// Docker's text for a manager's command on a worker; 503.
    #[error(
        "This node is not a swarm manager. Worker nodes can't be used to view or modify cluster state. Please run this command on a manager node or promote the current node to a manager."
    )]
    NotManager,
    /// `leave` of one of several managers without force; 503.
    #[error(
        "You are attempting to leave the swarm on a node that is participating as a manager. {0}Use `--force` to suppress this message."
    )]
    Manager(String),
    /// The join failed, but a retry may succeed; 503.
    #[error("{0}")]
    Join(Problem),
    /// The join was rejected permanently, for example for a wrong token; 400.
    #[error("{0}")]
    JoinRefused(Problem),
    /// A join is in progress; 503.
    #[error(
        "This node is already joining a swarm: wait for the join, or stop the daemon to cancel it"
    )]
    Joining,
    /// Docker's text for a second `init`; 503.
    #[error(
        "This node is already part of a swarm. Use \"skep leave\" to leave this swarm and join another one."
    )]
    AlreadySwarm,
    /// Docker's text for `leave` without a swarm; 503.
    #[error("This node is not part of a swarm")]
    NotInSwarm,
    /// Docker's text for `leave` of the last manager without force; 503.
    #[error(
        "You are attempting to leave the swarm on a node that is participating as a manager. Removing the last manager erases all current state of the swarm. Use `--force` to ignore this message. "
    )]
    LastManager,
    /// Docker's text for a request that needs a locked manager's store; 503.
    #[error(
        "Swarm is encrypted and needs to be unlocked before it can be used. Please use \"skep unlock\" to unlock it."
    )]
    Locked,
    /// Docker's text for `leave` of a locked manager without force; 503.
    #[error(
        "Swarm is encrypted and locked. Please unlock it first or use `--force` to ignore this message."
    )]
    LockedLeave,
    /// Docker's text for `unlock` of a manager that is not locked; 409.
    #[error("swarm is not locked")]
    NotLocked,
    /// Docker's text for `unlock` with the wrong key; 401.
    #[error("swarm could not be unlocked: invalid key provided")]
    WrongKey,
    /// The listen or advertise address cannot be used; 400.
    #[error(transparent)]
    Address(CodedError),
    /// Why a backup cannot be restored; 400.
    #[error("{CANNOT_RESTORE}{0}")]
    Backup(Problem),
    /// A takeover is not needed; 409.
    #[error("{}", has_leader())]
    HasLeader,
    /// Invalid input; 400.
    #[error("{0}")]
    Invalid(Problem),
    /// An operation on the host failed; 500.
    #[error("{0}")]
    Host(String),
    /// The request timed out but may still take effect; 504.
    #[error("the daemon did not answer in time; the request may still take effect")]
    Timeout,
    /// The daemon is stopping; 503.
    #[error("the daemon is stopping")]
    Stopping,
}

impl RequestError {
    /// A failure on this host, described with all its causes.
    pub(crate) fn host(error: impl std::error::Error) -> Self {
        Self::Host(error_chain::format(&error))
    }

    /// The message with its fields.
    #[must_use]
    pub fn problem(&self) -> Problem {
        match self {
            Self::Refused(error) => error.problem(),
            Self::NoQuorum(error, advice) => error.problem().followed_by("", advice.clone()),
            Self::Address(error) => error.problem.clone(),
            Self::Backup(problem) => problem.clone().prefixed(CANNOT_RESTORE),
            Self::HasLeader => has_leader(),
            Self::Join(problem) | Self::JoinRefused(problem) | Self::Invalid(problem) => {
                problem.clone()
            }
            _ => Problem::new(self.to_string()),
        }
    }
}

const CANNOT_RESTORE: &str = "cannot restore this backup: ";

fn has_leader() -> Problem {
    Problem::new("the swarm has a leader, or enough managers to elect one, so nothing was changed")
        .separated_by(". ")
        .mention("To use a standby, run", "skep volume promote")
        .advise(" on a manager")
}

/// A fatal error. It is printed with its causes once, when the daemon exits.
#[derive(Debug, thiserror::Error)]
#[error("{operation}")]
pub struct Fatal {
    operation: String,
    source: Option<Box<dyn std::error::Error + Send + Sync>>,
}

impl Fatal {
    /// Wraps an error with a description of the failed operation.
    pub fn new(
        operation: impl Into<String>,
        source: impl std::error::Error + Send + Sync + 'static,
    ) -> Self {
        Self { operation: operation.into(), source: Some(Box::new(source)) }
    }

    pub(crate) fn message(operation: impl Into<String>) -> Self {
        Self { operation: operation.into(), source: None }
    }
}

/// Turns an error into a [`Fatal`] that names the failed operation.
pub(crate) trait OrFatal<T> {
    fn or_fatal(self, operation: impl Into<String>) -> Result<T, Fatal>;
}

impl<T, E: std::error::Error + Send + Sync + 'static> OrFatal<T> for Result<T, E> {
    fn or_fatal(self, operation: impl Into<String>) -> Result<T, Fatal> {
        self.map_err(|error| Fatal::new(operation, error))
    }
}
