//! Finds the images that a build may start from or copy from.

use super::cache_keys::read_dockerfile;
use crate::compose::stack::Build;

/// Whether a `FROM`, a `--from` or the value of a build argument names `image`, which has a tag.
pub(super) fn uses(build: &Build, image: &str) -> bool {
    let text = read_dockerfile(build).unwrap_or_default().replace("\\\n", " ");
    let arguments = build.flags.iter().filter_map(|it| it.strip_prefix("--build-arg="));
    let mut names: Vec<_> = arguments.filter_map(value).collect();
    for line in text.lines() {
        let mut words = line.split_whitespace();
        match words.next().unwrap_or_default().to_ascii_lowercase().as_str() {
            "from" => names.extend(words.find(|it| !it.starts_with("--"))),
            "arg" => names.extend(words.filter_map(value)),
            "copy" => names.extend(words.filter_map(|it| it.strip_prefix("--from="))),
            _ => {}
        }
    }
    names.into_iter().any(|name| name == image || Some(name) == image.strip_suffix(":latest"))
}

fn value(assignment: &str) -> Option<&str> {
    Some(assignment.split_once('=')?.1.trim_matches(['"', '\'']))
}
