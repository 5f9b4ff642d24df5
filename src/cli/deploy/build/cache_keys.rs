//! Makes the layer cache of Buildah and Podman depend on the build arguments.
//!
//! Buildah 1.28 compares their values only for `RUN`, so it would reuse `ENV V=$V` or `COPY $V /` from
//! a build with another value. A copy of the Dockerfile therefore has an extra `ARG` after each
//! declaration, whose name is a hash of the value. The cache considers it only if it is passed too.

use std::fs;
use std::path::{Path, PathBuf};

use skep_base::text_file;
use skep_compose::stack::Build;
use twox_hash::XxHash3_64;

use crate::error::{CliError, plain};
use crate::input;

const DOCKERFILE_BYTES_MAX: u64 = 16 << 20;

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

/// The Dockerfile's text for a search of its instructions, unless it is in a remote context. Builders
/// accept bytes that are not UTF-8.
pub(super) fn scan_dockerfile(build: &Build) -> Option<String> {
    let read = || Some(text_file::decode_lossy(&fs::read(local_dockerfile(build)?).ok()?));
    build.dockerfile.clone().or_else(read)
}

/// Refuses a Dockerfile in UTF-16, for which a builder would only report that `FROM` is missing.
pub(super) fn check_encoding(build: &Build) -> Result<(), CliError> {
    match local_dockerfile(build) {
        Some(path) if fs::read(&path).is_ok_and(|bytes| bytes.contains(&0)) => Err(plain(format!(
            "{}: builders read no UTF-16 and no NUL bytes; save it as UTF-8",
            path.display()
        ))),
        _ => Ok(()),
    }
}

/// `None` if the Dockerfile needs no key. Fails if it needs one and is not valid text, because the
/// builder gets a copy with the keys.
pub(super) fn dockerfile(build: &Build) -> Result<Option<Keyed>, CliError> {
    let arguments = build.flags.iter().filter_map(|it| it.strip_prefix("--build-arg="));
    let keyed = scan_dockerfile(build).and_then(|text| add_keys(&text, &Vec::from_iter(arguments)));
    if keyed.is_some()
        && let Some(path) = local_dockerfile(build)
    {
        input::text_file::read(&path.to_string_lossy(), DOCKERFILE_BYTES_MAX)?;
    }
    Ok(keyed)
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

    #[test]
    fn a_dockerfile_in_another_encoding_is_refused_only_if_it_needs_a_key() {
        let dir = std::env::temp_dir().join(format!("skep-dockerfile-{}", std::process::id()));
        fs::create_dir_all(&dir).unwrap();
        fs::write(dir.join("Dockerfile"), b"FROM a\n# M\xfcnchen\nARG V\n").unwrap();
        let mut build = Build { context: dir.display().to_string(), ..Build::default() };
        assert!(scan_dockerfile(&build).unwrap().starts_with("FROM a\n"));
        assert_eq!(dockerfile(&build).unwrap(), None);
        build.flags.push("--build-arg=V=1".to_owned());
        let error = dockerfile(&build).unwrap_err().to_string();
        assert!(check_encoding(&build).is_ok());
        fs::write(dir.join("Dockerfile"), b"\xff\xfeF\0R\0O\0M\0").unwrap();
        assert!(check_encoding(&build).unwrap_err().to_string().contains("UTF-16"));
        fs::remove_dir_all(&dir).unwrap();
        assert!(error.contains("Dockerfile") && error.contains("save it as UTF-8"), "{error}");
    }
}
