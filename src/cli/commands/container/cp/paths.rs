//! Docker's rules for the arguments of `cp`.

use std::ffi::OsStr;
use std::path::Path;

use crate::error::{CliError, plain};

/// Splits `CONTAINER:PATH`. Returns `None` for a local path, which must start with `/` or `.` if it
/// contains a colon.
pub(crate) fn split_container(argument: &str) -> Option<(&str, &str)> {
    argument.split_once(':').filter(|_| !argument.starts_with(['/', '.', ':']))
}

/// Whether the path as written can only name a directory.
pub(super) fn requires_directory(path: &str) -> bool {
    path.ends_with('/') || matches!(path.rsplit('/').next(), Some("." | ".."))
}

/// What exists at the destination, after following symbolic links.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Existing {
    Nothing,
    File,
    Directory,
}

/// The file or directory to copy.
#[derive(Clone, Copy, Debug)]
pub(super) struct Source<'a> {
    /// Its last component. `.` or empty stands for the content of a directory.
    pub name: &'a str,
    pub is_directory: bool,
}

/// Returns the directory to extract into, and the name of the copy in it.
pub(super) fn resolve_destination<'a>(
    source: Source<'a>,
    destination: &'a Path,
    existing: Existing,
) -> Result<(&'a Path, &'a OsStr), CliError> {
    let text = destination.to_string_lossy();
    match (existing, destination.parent().zip(destination.file_name())) {
        (Existing::Directory, _) => Ok((destination, OsStr::new(source.name))),
        (Existing::File, _) if source.is_directory => {
            Err(plain(format!("cannot copy a directory to the file {text}")))
        }
        (_, Some((parent, name))) if source.is_directory || !requires_directory(&text) => {
            Ok((if parent.as_os_str().is_empty() { Path::new(".") } else { parent }, name))
        }
        _ => Err(plain(format!("no such directory: {text}"))),
    }
}

#[cfg(test)]
mod tests {
    use super::Existing::{Directory, File, Nothing};
    use super::*;

    #[test]
    fn a_colon_names_a_container_unless_the_path_is_explicit() {
        assert_eq!(split_container("web.1:/a:b"), Some(("web.1", "/a:b")));
        for local in ["/a:b", "./a:b", "../a:b", "a", "-"] {
            assert_eq!(split_container(local), None, "{local}");
        }
    }

    #[test]
    fn destinations_follow_dockers_rules() {
        for (name, is_directory, destination, existing, expected) in [
            ("f", false, "a/new", Nothing, "a new"),
            ("f", false, "new", Nothing, ". new"),
            ("f", false, "a/new/", Nothing, "no such directory: a/new/"),
            ("f", false, "a/new/.", Nothing, "no such directory: a/new/."),
            ("f", false, "/a/old", File, "/a old"),
            ("f", false, "/a", Directory, "/a f"),
            ("d", true, "a/new/", Nothing, "a new"),
            ("d", true, "old", File, "cannot copy a directory to the file old"),
            ("d", true, "a", Directory, "a d"),
            (".", true, "a", Directory, "a ."),
            (".", true, "/new", Nothing, "/ new"),
        ] {
            let placed = resolve_destination(
                Source { name, is_directory },
                Path::new(destination),
                existing,
            );
            let placed = placed.map(|(dir, name)| format!("{} {}", dir.display(), name.display()));
            assert_eq!(placed.unwrap_or_else(|error| error.to_string()), expected);
        }
    }
}
