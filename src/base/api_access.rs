//! The API sockets that a task can mount. The CLI, the runtime and the shim share these names.

use std::path::Path;

/// The group of a task's full socket, unless its service adds a group. The image of Docker's CLI
/// has this ID for its group `docker`. Group 0 would not do, because every user without an entry in
/// `/etc/passwd` belongs to it.
pub const DEFAULT_SOCKET_GROUP: u32 = 2375;

/// Whose containers a socket lists and reports events of.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ApiView {
    Node,
    /// Those of all nodes. On a worker, this is the same as `Node`.
    Cluster,
}

/// What a mounted API socket permits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ApiAccess {
    Full,
    ReadOnly,
}

impl ApiAccess {
    pub const ALL: [Self; 2] = [Self::Full, Self::ReadOnly];

    /// The file name of the bind source in `/run`. It also names the shim's listening socket in the
    /// task's exec directory, and the shim argument whose value is the daemon's socket.
    pub const fn socket_name(self) -> &'static str {
        match self {
            Self::Full => "docker.sock",
            Self::ReadOnly => "docker-readonly.sock",
        }
    }

    /// The socket in the exec root to which shims connect. Unlike the public socket, it does not
    /// move with `--host`.
    pub const fn daemon_socket(self, view: ApiView) -> &'static str {
        match (self, view) {
            (Self::Full, ApiView::Node) => "task.sock",
            (Self::ReadOnly, ApiView::Node) => "ro.sock",
            (Self::Full, ApiView::Cluster) => "all.sock",
            (Self::ReadOnly, ApiView::Cluster) => "allro.sock",
        }
    }

    /// The access that a bind source requests, if it is one of the well-known paths. These paths
    /// need not exist on the node.
    pub fn from_source(source: &str) -> Option<Self> {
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
