//! The failure of an operation on a node's images, volumes or containers.

use crate::problem::Problem;

/// A category, and a problem whose cause includes all underlying errors.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{problem}")]
pub struct HostError {
    pub kind: ErrorKind,
    pub problem: Problem,
}

/// The error category that callers branch on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorKind {
    /// There is no such image, tag, repository or volume (404).
    NotFound,
    /// The object is in use or the name is ambiguous (409).
    Conflict,
    /// The request, archive or manifest is invalid (400).
    Invalid,
    /// The registry denied access (Docker responds with 404 or 500).
    Denied,
    /// The disk is full; works again when there is space.
    NoSpace,
    /// The registry is unreachable or misbehaving; retryable.
    Unavailable,
    /// The registry has responded with 429; retryable.
    RateLimited,
    /// A file of the store is damaged.
    Damaged,
    /// Any other host failure.
    Internal,
}
