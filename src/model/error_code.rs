//! Codes for the API errors that a client must distinguish from others with the same status.
//!
//! Every error response has its code in [`HEADER`], so its status and message remain Docker's.
//! Releases up to 0.7.0 send no code. [`ErrorCode::decode`] is the only function that interprets
//! their messages.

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
        /// The node does not know the route or the call, as in an older release.
        UnknownRoute = "unknown-route",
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

/// Fragments of the messages of releases up to 0.7.0. The first match wins.
const RELEASED_TEXTS: [(ErrorCode, &str); 16] = [
    (ErrorCode::FileNotFound, "Could not find the file "),
    (ErrorCode::NoLeader, "The swarm does not have a leader"),
    (ErrorCode::NotManager, "Worker nodes can't be used"),
    (ErrorCode::NotInSwarm, "not a swarm manager"),
    (ErrorCode::NotInSwarm, "not part of a swarm"),
    (ErrorCode::AlreadyInSwarm, "already part of a swarm"),
    (ErrorCode::Locked, "needs to be unlocked"),
    (ErrorCode::NeedsForce, "`--force`"),
    (ErrorCode::AmbiguousAddress, "could not choose an IP address to advertise"),
    (ErrorCode::OutOfSequence, "update out of sequence"),
    (ErrorCode::LoadedImage, "the image was loaded, and is not in a registry"),
    (ErrorCode::PullDenied, "pull access denied"),
    (ErrorCode::RateLimited, "the registry answered 429"),
    (ErrorCode::AlreadyExists, " already exists"),
    (ErrorCode::UnknownRoute, "page not found"),
    (ErrorCode::UnknownRoute, "it runs an older release"),
];

impl ErrorCode {
    /// The code of a daemon's error. The message counts only if the daemon has sent no name.
    #[must_use]
    pub fn decode(name: &str, message: &str) -> Self {
        if !name.is_empty() {
            return Self::from_name(name).unwrap_or_default();
        }
        RELEASED_TEXTS.iter().find(|it| message.contains(it.1)).map_or(Self::Other, |it| it.0)
    }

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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_decides_only_if_the_daemon_sends_no_code() {
        let table = include_str!("../../tests/data/released-errors.tsv");
        let rows: Vec<_> = table.lines().map(|line| line.split_once('\t').unwrap()).collect();
        for (name, message) in &rows {
            assert_eq!(ErrorCode::decode("", message).as_str(), *name, "{message}");
            assert_eq!(ErrorCode::decode(name, "a new wording").as_str(), *name);
            assert_eq!(ErrorCode::decode("other", message), ErrorCode::Other);
            assert_eq!(ErrorCode::decode("a-later-code", message), ErrorCode::Other);
        }
        for (_, fragment) in RELEASED_TEXTS {
            assert!(rows.iter().any(|it| it.1.contains(fragment)), "no row has {fragment:?}");
        }
    }
}
