//! Finds a volume, a bind source or a file in the archives of a backup, and compares two such copies.
//!
//! `archive::origin` identifies data that a service has recreated. Data also counts as lost if it
//! has become empty or much smaller.

use std::fs::File;
use std::io::BufReader;
use std::path::{Path, PathBuf};

use skep_archive::for_each_file;
use skep_archive::origin::{Files, Summary};
use skep_base::units::human_size_3;
use skep_model::data_name::DataName;
use skep_model::problem::argument;

/// Data counts as lost if its files have shrunk by this factor.
const SHRINK_FACTOR: u64 = 10;

/// Less data than this comes and goes in ordinary use.
const SHRINK_BYTES_MIN: u64 = 10_000;

/// The same for the files in the archive of the folder. A user may cut most of a configuration file.
const FOLDER_SHRINK_BYTES_MIN: u64 = 1_000_000;

/// An archive, or a path inside it.
#[derive(Clone)]
pub(super) struct ArchivedCopy {
    archive: PathBuf,
    /// Empty for the whole archive.
    inner: PathBuf,
    /// The archive has the project's folder, which the user writes, and no service.
    is_in_folder: bool,
}

/// How a copy relates to an older one.
pub(super) enum Comparison {
    /// It descends from the older copy, or that has nothing to lose.
    Same,
    /// Neither copy has an origin, and the newer one shows no loss.
    Unknown,
    /// The end of a sentence, such as `is empty now`.
    Lost(String),
}

impl ArchivedCopy {
    pub(super) fn whole(archive: PathBuf, is_in_folder: bool) -> Self {
        Self { archive, inner: PathBuf::new(), is_in_folder }
    }

    /// The innermost of these named archives that may have `name`.
    pub(super) fn find<'a>(
        name: &DataName,
        archives: impl Iterator<Item = (&'a DataName, &'a Self)>,
    ) -> Option<Self> {
        let copies = archives.filter_map(|(outer, copy)| {
            let inner = Path::new(name.as_str()).strip_prefix(outer.as_str()).ok()?.to_owned();
            Some(Self { inner, ..copy.clone() })
        });
        copies.min_by_key(|copy| copy.inner.components().count())
    }

    pub(super) const fn is_in_folder(&self) -> bool {
        self.is_in_folder
    }

    /// The command that unpacks a part of the folder's archive, in the project's folder.
    pub(super) fn extract_command(&self) -> Option<String> {
        let [archive, inner] = [self.archive.clone(), Path::new(".").join(&self.inner)]
            .map(|path| argument(&path.to_string_lossy()));
        self.is_in_folder.then(|| format!("tar -xf {archive} {inner}"))
    }

    pub(super) fn has_files(&self) -> bool {
        self.summary().is_some_and(|summary| summary.files != Files::None)
    }

    /// Returns nothing for an archive that is missing or damaged.
    fn summary(&self) -> Option<Summary> {
        Summary::read(&mut BufReader::new(File::open(&self.archive).ok()?), &self.inner).ok()
    }

    /// The total length of the files.
    pub(super) fn bytes(&self) -> Option<u64> {
        let mut bytes = 0_u64;
        let listed = for_each_file(File::open(&self.archive).ok()?, &mut |path, entry| {
            if path.starts_with(&self.inner) {
                bytes = bytes.saturating_add(entry.size);
            }
        });
        listed.ok().map(|()| bytes)
    }

    /// Compares this copy with the one that would replace it. A damaged archive has nothing to lose.
    pub(super) fn compare(&self, new: &Self) -> Comparison {
        let Some(old) = self.summary().filter(|summary| summary.files != Files::None) else {
            return Comparison::Same;
        };
        let current = new.summary().unwrap_or_default();
        // A user replaces such files with tools that keep no origin.
        let is_in_folder = self.is_in_folder || new.is_in_folder;
        if !is_in_folder && !old.has_origin_of(&current) {
            let change = match current.is_from_damaged_copy() {
                true => "now comes from a damaged standby copy",
                false => "has been recreated since",
            };
            return Comparison::Lost(change.to_owned());
        }
        if current.files < old.files {
            return Comparison::Lost("is empty now".to_owned());
        }
        let minimum = if is_in_folder { FOLDER_SHRINK_BYTES_MIN } else { SHRINK_BYTES_MIN };
        let (old_bytes, bytes) = (self.bytes().unwrap_or(0), new.bytes().unwrap_or(0));
        if old_bytes >= minimum && bytes < old_bytes / SHRINK_FACTOR {
            let [from, to] = [old_bytes, bytes].map(human_size_3);
            Comparison::Lost(format!("has shrunk from {from} to {to}"))
        } else if old.origin.is_empty() && self.inner.as_os_str().is_empty() && !is_in_folder {
            Comparison::Unknown
        } else {
            Comparison::Same
        }
    }
}
