//! The API sockets that a task can mount. The CLI, the runtime and the shim share these names.

use std::path::Path;

/// The socket in the exec root on which the daemon serves the read-only API.
pub(crate) const READ_ONLY_SOCKET: &str = "ro.sock";

/// The socket in the exec root on which the daemon serves the full API to shims. Unlike the public
/// socket, it does not move with `--host`.
pub(crate) const TASK_SOCKET: &str = "task.sock";

/// What a mounted API socket permits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ApiAccess {
    Full,
    ReadOnly,
}

impl ApiAccess {
    pub(crate) const ALL: [Self; 2] = [Self::Full, Self::ReadOnly];

    /// The file name of the bind source in `/run`. It also names the shim's listening socket in the
    /// task's exec directory, and the shim argument whose value is the daemon's socket.
    pub(crate) const fn socket_name(self) -> &'static str {
        match self {
            Self::Full => "docker.sock",
            Self::ReadOnly => "docker-readonly.sock",
        }
    }

    /// The access that a bind source requests, if it is one of the well-known paths. These paths
    /// need not exist on the node.
    pub(crate) fn from_source(source: &str) -> Option<Self> {
        let is_named = |access: &Self| {
            let is_in = |dir: &&str| Path::new(dir).join(access.socket_name()) == Path::new(source);
            ["/run", "/var/run"].iter().any(is_in)
        };
        Self::ALL.into_iter().find(is_named)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_well_known_paths_request_access() {
        for (source, access) in [
            ("/var/run/docker.sock", Some(ApiAccess::Full)),
            ("//run/./docker.sock", Some(ApiAccess::Full)),
            ("/var/run/docker-readonly.sock", Some(ApiAccess::ReadOnly)),
            ("/run/user/1000/docker.sock", None),
            ("run/docker.sock", None),
            ("/var/run", None),
        ] {
            assert_eq!(ApiAccess::from_source(source), access, "{source}");
        }
    }
}
