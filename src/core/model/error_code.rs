//! Codes for the API errors that a client must distinguish from others with the same status.
//!
//! Every error response has its code in [`HEADER`], so its status and body remain Docker's.
//! Releases up to 0.7.0 send no code. [`ErrorCode::decode`] is the only function that interprets
//! their messages.

/// The response header with the name of the code.
pub const HEADER: &str = "X-Skep-Error-Code";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorCode {
    /// The swarm has no leader. The request has changed nothing, so it may be repeated.
    NoLeader,
    /// The request needs a manager, and this node is a worker.
    NotManager,
    NotInSwarm,
    AlreadyInSwarm,
    /// The manager needs its unlock key.
    Locked,
    /// The node leaves the swarm only with `force`.
    NeedsForce,
    /// The host has several addresses that it could advertise.
    AmbiguousAddress,
    /// The update is based on a stale version.
    OutOfSequence,
    AlreadyExists,
    /// The node does not know the route or the call, as in an older release.
    UnknownRoute,
    /// The container exists, but the path in it does not.
    FileNotFound,
    /// The image was loaded, and no registry has it.
    LoadedImage,
    PullDenied,
    /// The registry has responded with 429.
    RateLimited,
    /// Any other error, including one with a code of a later release.
    Other,
}

/// The names are part of the API.
const NAMES: [(ErrorCode, &str); 14] = [
    (ErrorCode::NoLeader, "no-leader"),
    (ErrorCode::NotManager, "not-manager"),
    (ErrorCode::NotInSwarm, "not-in-swarm"),
    (ErrorCode::AlreadyInSwarm, "already-in-swarm"),
    (ErrorCode::Locked, "locked"),
    (ErrorCode::NeedsForce, "needs-force"),
    (ErrorCode::AmbiguousAddress, "ambiguous-address"),
    (ErrorCode::OutOfSequence, "out-of-sequence"),
    (ErrorCode::AlreadyExists, "already-exists"),
    (ErrorCode::UnknownRoute, "unknown-route"),
    (ErrorCode::FileNotFound, "file-not-found"),
    (ErrorCode::LoadedImage, "loaded-image"),
    (ErrorCode::PullDenied, "pull-denied"),
    (ErrorCode::RateLimited, "rate-limited"),
];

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
    #[must_use]
    pub fn name(self) -> &'static str {
        NAMES.iter().find(|it| it.0 == self).map_or("other", |it| it.1)
    }

    /// The code of a daemon's error. The message counts only if the daemon has sent no name.
    #[must_use]
    pub fn decode(name: &str, message: &str) -> Self {
        let found = match name {
            "" => RELEASED_TEXTS.iter().find(|it| message.contains(it.1)),
            name => NAMES.iter().find(|it| it.1 == name),
        };
        found.map_or(Self::Other, |it| it.0)
    }

    #[must_use]
    pub fn error(self, message: impl Into<String>) -> CodedError {
        CodedError { code: self, message: message.into() }
    }
}

/// A message for the user, with a code for the caller.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct CodedError {
    pub code: ErrorCode,
    pub message: String,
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

impl From<CodedError> for String {
    fn from(error: CodedError) -> Self {
        error.message
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_decides_only_if_the_daemon_sends_no_code() {
        let table = include_str!("../../../tests/data/released-errors.tsv");
        let rows: Vec<_> = table.lines().map(|line| line.split_once('\t').unwrap()).collect();
        for (name, message) in &rows {
            assert_eq!(ErrorCode::decode("", message).name(), *name, "{message}");
            assert_eq!(ErrorCode::decode(name, "a new wording").name(), *name);
            assert_eq!(ErrorCode::decode("other", message), ErrorCode::Other);
            assert_eq!(ErrorCode::decode("a-later-code", message), ErrorCode::Other);
        }
        for (_, fragment) in RELEASED_TEXTS {
            assert!(rows.iter().any(|it| it.1.contains(fragment)), "no row has {fragment:?}");
        }
    }
}
