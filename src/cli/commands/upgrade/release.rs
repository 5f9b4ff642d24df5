//! A downloaded release: a folder with `SHA256SUMS` and files named `skep-VERSION-TARGET[SUFFIX]`.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};

use aws_lc_rs::digest::{SHA256, digest};
use skep_model::engine::upgrade::{ARCHIVE_SUFFIX, FILE_BYTES_MAX, NodeUpgrade, PACKAGE_SUFFIX};
use skep_model::image::digest::Digest;

use crate::error::{CliError, plain};
use crate::input::text_file;

/// A larger `SHA256SUMS` is refused.
const SUMS_BYTES_MAX: u64 = 64 << 10;

pub(super) struct Release {
    folder: PathBuf,
    pub(super) version: String,
    digests: BTreeMap<String, Digest>,
}

/// The file of a release that suits one node.
pub(super) struct ReleaseFile {
    pub(super) name: String,
    pub(super) digest: Digest,
    /// The digest of the binary in the file.
    pub(super) binary: Digest,
}

impl Release {
    pub(super) fn open(folder: &str) -> Result<Self, CliError> {
        let path = Path::new(folder).join("SHA256SUMS");
        if !path.is_file() {
            return Err(plain(format!(
                "{} does not exist: name a folder with the release's SHA256SUMS and its files",
                path.display()
            )));
        }
        let path = path.to_string_lossy();
        Self::parse(folder, &text_file::read(&path, SUMS_BYTES_MAX)?)
            .map_err(|cause| plain(format!("{path} {cause}")))
    }

    fn parse(folder: &str, sums: &str) -> Result<Self, &'static str> {
        let (mut release_version, mut digests) = (None, BTreeMap::new());
        for (digest, name, version) in sums.lines().filter_map(parse_line) {
            if *release_version.get_or_insert(version) != version {
                return Err("lists several versions: use one folder for each release");
            }
            digests.insert(name.to_owned(), digest);
        }
        let version = release_version.ok_or("lists no file of skep: download it again")?;
        Ok(Self { folder: folder.into(), version: version.to_owned(), digests })
    }

    /// Whether the node runs this release, and its package is also of this version.
    pub(super) fn is_installed(&self, node: &NodeUpgrade) -> bool {
        let binary = self.digests.get(&self.binary_name(node));
        binary.is_some_and(|digest| digest.to_string() == node.binary)
            && (node.package_version.is_empty()
                || node.package_version.replace('~', "-") == self.version)
    }

    /// Chooses the smallest file in the folder that keeps the node's installation method.
    pub(super) fn file_for(&self, node: &NodeUpgrade) -> Result<ReleaseFile, CliError> {
        let stem = self.binary_name(node);
        let Some(&binary) = self.digests.get(&stem) else {
            return Err(plain(format!("SHA256SUMS does not list {stem}: download it again")));
        };
        let suffixes: &[&str] =
            if node.package_version.is_empty() { &[ARCHIVE_SUFFIX, ""] } else { &[PACKAGE_SUFFIX] };
        let names: Vec<String> = suffixes.iter().map(|suffix| format!("{stem}{suffix}")).collect();
        let found = names.iter().filter(|name| self.folder.join(name).is_file()).find_map(|name| {
            Some(ReleaseFile { name: name.clone(), digest: *self.digests.get(name)?, binary })
        });
        found.ok_or_else(|| {
            let (names, folder) = (names.join(" or "), self.folder.display());
            plain(format!("its file is missing: download {names} into {folder}"))
        })
    }

    /// Reads a file and verifies its checksum.
    pub(super) fn read(&self, file: &ReleaseFile) -> Result<Vec<u8>, CliError> {
        let (path, mut bytes) = (self.folder.join(&file.name), Vec::new());
        let failed = |source| CliError::File { path: path.display().to_string(), source };
        let input = File::open(&path).map_err(failed)?;
        if input.metadata().map_err(failed)?.len() > FILE_BYTES_MAX {
            return Err(plain(format!("{} is larger than {FILE_BYTES_MAX} bytes", file.name)));
        }
        input.take(FILE_BYTES_MAX).read_to_end(&mut bytes).map_err(failed)?;
        if digest(&SHA256, &bytes).as_ref() != file.digest.0 {
            let name = &file.name;
            return Err(plain(format!(
                "checksum mismatch for {name}: download it and SHA256SUMS again"
            )));
        }
        Ok(bytes)
    }

    fn binary_name(&self, node: &NodeUpgrade) -> String {
        format!("skep-{}-{}", self.version, node.target)
    }
}

/// The digest, name and version in a line that lists a file of skep.
fn parse_line(line: &str) -> Option<(Digest, &str, &str)> {
    let (hex, name) = line.trim().split_once([' ', '\t'])?;
    let name = name.trim_start_matches([' ', '\t', '*']);
    let (version, _target) = name.strip_prefix("skep-")?.rsplit_once('-')?;
    let is_plain = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._+-".contains(&byte));
    Some((Digest::from_hex(&hex.to_ascii_lowercase()).filter(|_| is_plain)?, name, version))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(names: &[&str]) -> Result<Release, &'static str> {
        let lines: Vec<_> = names.iter().map(|name| "ab".repeat(32) + " " + name).collect();
        Release::parse("", &lines.join("\n"))
    }

    #[test]
    fn checksums_name_exactly_one_version() {
        for (names, expected) in [
            (&[" install.sh", " skep-1.0.0-x86_64", " skep-1.0.0-armv6.tar.gz"][..], "1.0.0"),
            (&["*skep-1.0.0-rc1-aarch64.deb"], "1.0.0-rc1"),
            (&[" skep-1.0.0-aarch64", " skep-1.0.0-macos_aarch64.tar.gz"], "1.0.0"),
            (&[" skep-1.0.0-armv6", " skep-1.1.0-armv6"], "lists several versions"),
            (&[" skep-1/../x-armv6", " install.sh"], "lists no file of skep"),
        ] {
            let result = parse(names).map_or_else(str::to_owned, |release| release.version);
            assert_eq!(result.split(':').next(), Some(expected));
        }
    }

    #[test]
    fn a_node_is_current_only_with_the_binary_and_the_package() {
        let release = parse(&[" skep-1.0.0-rc1-armv7"]).unwrap();
        for (target, hex, package, expected) in [
            ("armv7", "ab", "", true),
            ("armv7", "ab", "1.0.0~rc1", true),
            ("armv7", "ab", "0.9.0", false),
            ("armv7", "cd", "1.0.0~rc1", false),
            ("armv6", "ab", "", false),
        ] {
            let node = NodeUpgrade {
                target: target.to_owned(),
                binary: format!("sha256:{}", hex.repeat(32)),
                package_version: package.to_owned(),
                ..NodeUpgrade::default()
            };
            assert_eq!(release.is_installed(&node), expected, "{node:?}");
        }
    }
}
