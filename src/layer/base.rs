//! What a sender knows about the base of a patch, and how a base is chosen.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use crate::hashing::quick_hash;
use crate::{FileInfo, Files, Region};

/// A few files that stand for a layer. A large file is among them more than once.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Sample(pub Vec<(Vec<u8>, u64)>);

impl Sample {
    pub const FILES_MAX: usize = 32;

    /// Takes the files at evenly spaced bytes of the layer's content.
    #[must_use]
    pub fn of(files: &[FileInfo]) -> Self {
        let total: u64 = files.iter().map(|file| file.bytes).sum();
        let step = total.div_ceil(Self::FILES_MAX as u64).max(1);
        let (mut sample, mut next, mut end) = (Vec::new(), step / 2, 0);
        for file in files {
            end += file.bytes;
            while next < end {
                sample.push((file.path.clone(), file.bytes));
                next += step;
            }
        }
        Self(sample)
    }

    /// The candidate that has most of the sample's paths, with the closest sizes. Of equal ones, the
    /// first wins. `None` if no candidate has any of the paths.
    pub fn best_base<T, F: Files>(
        &self,
        candidates: impl IntoIterator<Item = (T, F)>,
    ) -> Option<(T, F)> {
        let (mut best, mut best_score) = (None, 0);
        for (candidate, files) in candidates {
            let score = |(path, bytes): &(Vec<u8>, u64)| {
                let [own, other] = [*bytes, files.open(path).ok()?.size()].map(u128::from);
                Some(1_000 + 1_000 * own.min(other) / own.max(other).max(1))
            };
            let score: u128 = self.0.iter().filter_map(score).sum();
            if score > best_score {
                (best, best_score) = (Some((candidate, files)), score);
            }
        }
        best
    }
}

/// What a sender knows about a layer that the receiver has.
#[derive(Default)]
pub struct Base<'a> {
    /// The [keys](Self::key) of its files, if the sender does not have the layer.
    keys: BTreeSet<u64>,
    files: Vec<FileInfo>,
    /// Positions in `files`.
    by_path: BTreeMap<u64, usize>,
    by_hash: BTreeMap<u64, usize>,
    by_pattern: BTreeMap<u64, usize>,
    content: Option<&'a dyn Files>,
}

impl_debug!(Base<'_> { .. });

/// Equal for paths that differ only in a version number, such as those of a shared library.
fn pattern(path: &[u8]) -> u64 {
    quick_hash(0, &Vec::from_iter(path.iter().copied().filter(|byte| !byte.is_ascii_digit())))
}

impl<'a> Base<'a> {
    /// Identifies a file's path together with its content.
    #[must_use]
    pub fn key(file: &FileInfo) -> u64 {
        quick_hash(file.hash, &file.path)
    }

    /// A layer that only the receiver has. A patch can refer to its unchanged files.
    #[must_use]
    pub fn from_keys(keys: BTreeSet<u64>) -> Self {
        Self { keys, ..Self::default() }
    }

    /// A layer that both sides have. A patch can also refer to moved files, and have deltas.
    #[must_use]
    pub fn from_files(files: Vec<FileInfo>, content: &'a dyn Files) -> Self {
        let paths = files.iter().map(|file| quick_hash(0, &file.path));
        // An entry replaces an earlier one with its path.
        let by_path = BTreeMap::from_iter(paths.zip(0..));
        let index = |key: fn(&FileInfo) -> u64| {
            by_path.values().map(|position: &usize| (key(&files[*position]), *position)).collect()
        };
        let (by_hash, by_pattern) = (index(|it| it.hash), index(|it| pattern(&it.path)));
        Self { keys: BTreeSet::new(), files, by_path, by_hash, by_pattern, content: Some(content) }
    }

    /// The path at which the base has the file's content.
    pub(crate) fn unchanged<'f>(&'f self, file: &'f FileInfo) -> Option<&'f [u8]> {
        if self.keys.contains(&Self::key(file)) {
            return Some(&file.path);
        }
        let positions =
            [self.by_path.get(&quick_hash(0, &file.path)), self.by_hash.get(&file.hash)];
        let mut candidates = positions.into_iter().flatten().map(|it| &self.files[*it]);
        candidates.find(|it| (it.bytes, it.hash) == (file.bytes, file.hash)).map(|it| &*it.path)
    }

    /// The path and the content of an older version of the file, if the sender has that.
    pub(crate) fn predecessor(&self, file: &FileInfo) -> Option<(&[u8], Region)> {
        let same_path = self.by_path.get(&quick_hash(0, &file.path));
        let old = &self.files[*same_path.or_else(|| self.by_pattern.get(&pattern(&file.path)))?];
        let content: io::Result<Region> = self.content?.open(&old.path);
        Some((&old.path, content.ok()?))
    }
}
