//! Codes for the API errors that a client must distinguish from others with the same status.
//!
//! Every error response has its code in [`HEADER`], so its status and message remain Docker's.

use crate::problem::Problem;

/// The response header with the name of the code.
pub const HEADER: &str = "X-Skep-Error-Code";

crate::named_enum! {
    /// The names are part of the API.
    ErrorCode {
        /// The swarm has no leader. The request has changed nothing, so it may be repeated.
        NoLeader = "no-leader",
        /// The request needs a manager, and this node is a worker.
        NotManager = "not-manager",
        NotInSwarm = "not-in-swarm",
        AlreadyInSwarm = "already-in-swarm",
        /// The manager needs its unlock key.
        Locked = "locked",
        /// The node leaves the swarm only with `force`.
        NeedsForce = "needs-force",
        /// The host has several addresses that it could advertise.
        AmbiguousAddress = "ambiguous-address",
        /// The update is based on a stale version.
        OutOfSequence = "out-of-sequence",
        AlreadyExists = "already-exists",
        /// The node does not know the route or the call, because it runs the previous release.
        UnknownRoute = "unknown-route",
        /// The connection attempt to the node in question has timed out.
        NodeTimeout = "node-timeout",
        /// That node has refused the connection, or there is no route to it.
        NodeUnreachable = "node-unreachable",
        /// The container exists, but the path in it does not.
        FileNotFound = "file-not-found",
        /// The image was loaded, and no registry has it.
        LoadedImage = "loaded-image",
        PullDenied = "pull-denied",
        /// The registry has responded with 429.
        RateLimited = "rate-limited",
        /// Any other error, including one with a code of a later release.
        #[default]
        Other = "other",
    }
}

impl ErrorCode {
    #[must_use]
    pub fn error(self, problem: impl Into<Problem>) -> CodedError {
        CodedError { code: self, problem: problem.into() }
    }
}

/// A message for the user, with a code for the caller.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{problem}")]
pub struct CodedError {
    pub code: ErrorCode,
    pub problem: Problem,
}

impl From<String> for CodedError {
    fn from(message: String) -> Self {
        ErrorCode::Other.error(message)
    }
}

impl From<&str> for CodedError {
    fn from(message: &str) -> Self {
        ErrorCode::Other.error(message)
    }
}

impl From<Problem> for CodedError {
    fn from(problem: Problem) -> Self {
        ErrorCode::Other.error(problem)
    }
}

impl From<CodedError> for String {
    fn from(error: CodedError) -> Self {
        error.to_string()
    }
}

impl From<CodedError> for Problem {
    fn from(error: CodedError) -> Self {
        error.problem
    }
}
