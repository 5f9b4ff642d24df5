//! The Engine API's description of a file in a container.

use super::engine;

/// The response header that carries a [`PathStat`] as Base64-encoded JSON.
pub const PATH_STAT_HEADER: &str = "X-Docker-Container-Path-Stat";

engine! {
    /// A file in a container. `mode` is a Go `FileMode`.
    PathStat {
        always {
            name: String = "name",
            size: u64 = "size",
            mode: u32 = "mode",
            mtime: String = "mtime",
            /// For a symbolic link, the absolute path that it finally leads to.
            link_target: String = "linkTarget",
        }
    }
}

const GO_DIRECTORY: u32 = 1 << 31;
const GO_SYMLINK: u32 = 1 << 27;
const GO_DEVICE: u32 = 1 << 26;

impl PathStat {
    #[must_use]
    pub const fn is_directory(&self) -> bool {
        self.mode & GO_DIRECTORY != 0
    }

    #[must_use]
    pub const fn is_symlink(&self) -> bool {
        self.mode & GO_SYMLINK != 0
    }
}

/// Converts an `st_mode` to a Go `FileMode`.
#[must_use]
pub fn go_file_mode(mode: u32) -> u32 {
    let kind = match mode & 0o170_000 {
        0o040_000 => GO_DIRECTORY,
        0o120_000 => GO_SYMLINK,
        0o060_000 => GO_DEVICE,
        0o020_000 => GO_DEVICE | (1 << 21),
        0o010_000 => 1 << 25,
        0o140_000 => 1 << 24,
        _ => 0,
    };
    let special = [(0o4000, 1 << 23), (0o2000, 1 << 22), (0o1000, 1 << 20)];
    let special = special.into_iter().filter(|(unix, _)| mode & unix != 0);
    special.fold(kind | (mode & 0o777), |bits, (_, go)| bits | go)
}

/// A path in a container, made absolute and free of `.` and `..`. Symbolic links are not resolved.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ContainerPath {
    /// Ends with a slash if the path as written can only name a directory.
    pub absolute: String,
    /// The first component of every path in its archive: the last component, `.` for `dir/.`, and
    /// empty for the root.
    pub name: String,
}

impl ContainerPath {
    #[must_use]
    pub fn new(path: &str) -> Self {
        let mut parts = Vec::new();
        for part in path.split('/') {
            match part {
                "" | "." => {}
                ".." => drop(parts.pop()),
                part => parts.push(part),
            }
        }
        let is_content = path.trim_end_matches('/').rsplit('/').next() == Some(".");
        let name = if is_content { "." } else { parts.last().copied().unwrap_or_default() };
        if is_content || path.ends_with('/') {
            parts.push("");
        }
        Self { absolute: format!("/{}", parts.join("/")), name: name.to_owned() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_cleaned_and_keep_their_directory_suffix() {
        for (path, absolute, name) in [
            ("etc/hosts", "/etc/hosts", "hosts"),
            ("//a/./b//", "/a/b/", "b"),
            ("/a/.", "/a/", "."),
            ("a/./", "/a/", "."),
            ("/../../a/b/..", "/a", "a"),
            ("/", "/", ""),
            (".", "/", "."),
        ] {
            let path = ContainerPath::new(path);
            assert_eq!((path.absolute.as_str(), path.name.as_str()), (absolute, name));
        }
    }

    #[test]
    fn modes_use_the_bits_of_go() {
        assert_eq!(go_file_mode(0o100_644), 420);
        assert_eq!(go_file_mode(0o041_777), 2_148_532_735);
        assert_eq!(go_file_mode(0o120_777), 134_218_239);
        assert_eq!(go_file_mode(0o020_666), 69_206_454);
        assert_eq!(go_file_mode(0o104_755), 8_389_101);
    }
}
