//! Makes the layer cache of Buildah and Podman depend on the build arguments.
//!
//! Buildah 1.28 compares their values only for `RUN`, so it would reuse `ENV V=$V` or `COPY $V /` from
//! a build with another value. A copy of the Dockerfile therefore has an extra `ARG` after each
//! declaration, whose name is a hash of the value. The cache considers it only if it is passed too.

use std::fs;
use std::path::{Path, PathBuf};

use skep_compose::stack::Build;
use twox_hash::XxHash3_64;

/// A Dockerfile with the extra instructions, and the flags that pass their arguments.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Keyed {
    pub text: String,
    pub flags: Vec<String>,
}

/// The Dockerfile, unless it is inline or in a remote context.
pub(super) fn local_dockerfile(build: &Build) -> Option<PathBuf> {
    let named = build.flags.iter().find_map(|it| it.strip_prefix("--file="));
    let names = named.map_or(vec!["Containerfile", "Dockerfile"], |name| vec![name]);
    let paths = names.into_iter().map(|name| Path::new(&build.context).join(name));
    paths.filter(|_| build.dockerfile.is_none()).find(|path| path.is_file())
}

/// The Dockerfile's text, unless it is in a remote context.
pub(super) fn read_dockerfile(build: &Build) -> Option<String> {
    build.dockerfile.clone().or_else(|| fs::read_to_string(local_dockerfile(build)?).ok())
}

/// `None` if the Dockerfile needs no key.
pub(super) fn dockerfile(build: &Build) -> Option<Keyed> {
    let arguments = build.flags.iter().filter_map(|it| it.strip_prefix("--build-arg="));
    add_keys(&read_dockerfile(build)?, &arguments.collect::<Vec<_>>())
}

/// `arguments` have the form `NAME=VALUE`.
fn add_keys(text: &str, arguments: &[&str]) -> Option<Keyed> {
    let name = |pair: &str| pair.split('=').next().unwrap_or_default().to_owned();
    let (mut keyed, mut instruction) = (Keyed::default(), String::new());
    for line in text.lines() {
        keyed.text.extend([line, "\n"]);
        let line = line.trim();
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        instruction.extend([line.trim_end_matches('\\'), " "]);
        if line.ends_with('\\') {
            continue;
        }
        let words: Vec<_> = instruction.split_whitespace().collect();
        // Lines of a here-document are no instructions, and Buildah 1.28 rejects such a file.
        if words.iter().any(|word| word.starts_with("<<") && word.len() > 2) {
            return None;
        }
        let declared = words.iter().skip(1).filter(|_| words[0].eq_ignore_ascii_case("arg"));
        for argument in declared
            .filter_map(|declaration| arguments.iter().find(|arg| name(arg) == name(declaration)))
        {
            let key = format!("SKEP_CACHE_{:016x}", XxHash3_64::oneshot(argument.as_bytes()));
            keyed.text += &format!("ARG {key}\n");
            keyed.flags.push(format!("--build-arg={key}="));
        }
        instruction.clear();
    }
    (!keyed.flags.is_empty()).then_some(keyed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_follows_each_declaration_of_a_passed_argument() {
        for (text, lines_of_keys) in [
            ("ARG V\nFROM a\narg V=1\r\nENV V=$V", &[1, 4][..]),
            ("FROM a\nARG W \\\n# V\n\n V\nENV V=$V", &[5]),
            ("FROM a\nARG VV\nRUN echo \\\n ARG V", &[]),
            ("FROM a\nCOPY <<END /f\nARG V\nEND", &[]),
        ] {
            let keyed = add_keys(text, &["V=2"]).unwrap_or_default().text;
            let keys = keyed.lines().enumerate().filter(|it| it.1.starts_with("ARG SKEP_CACHE_"));
            assert_eq!(keys.map(|it| it.0).collect::<Vec<_>>(), lines_of_keys, "{text}");
        }
        assert_ne!(add_keys("ARG V", &["V=1"]), add_keys("ARG V", &["V=2"]));
    }
}
