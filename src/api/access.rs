//! The access levels of the API's sockets. `router.rs` assigns a level to each route.

use super::errors::ApiError;
use super::router::Route;

/// The rights of a socket's clients. Each level includes the previous ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Access {
    /// Proxies and monitors. They get no credentials, no files and no control, and `masking.rs`
    /// hides environment values from them.
    ReadOnly,
    /// Requests that a manager forwards. They also control this node's containers and volumes, and
    /// can upgrade it.
    Peer,
    Full,
}

impl Access {
    /// The part of a limit that these clients may use. The rest is reserved for higher levels.
    pub(crate) const fn share_of(self, limit: usize) -> usize {
        match self {
            Self::ReadOnly => limit - limit / 4,
            Self::Peer => limit - limit / 8,
            Self::Full => limit,
        }
    }

    /// Fails with 403 if these clients may not use the route.
    pub(crate) fn check(self, method: &str, path: &str, route: &Route<'_>) -> Result<(), ApiError> {
        if self >= route.required_access() {
            return Ok(());
        }
        let text = match self {
            Self::ReadOnly => "on the read-only socket: mount /var/run/docker.sock for full access",
            Self::Peer | Self::Full => "from another node: run the command on this node",
        };
        Err(ApiError::new(403, format!("{method} {path} is not allowed {text}")))
    }
}
