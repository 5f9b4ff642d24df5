//! The state files that persist image metadata.
//!
//! `skep_os::disk::state_file` writes and verifies the files. The encoding of the `Stored*` types is
//! frozen: any change needs a new version.

use std::collections::BTreeMap;
use std::path::Path;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use skep_base::encoding::wire::Kind;
use skep_model::image::digest::Digest;
use skep_model::image::platform::Platform;
use skep_model::image::record::{ImageConfig, LayerRecord};
use skep_os::disk::state_file;

use super::error::{ImageError, Result};

/// `records/<id>`: one image without its names.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct StoredImage {
    pub(super) id: Digest,
    pub(super) created: String,
    pub(super) platform: Platform,
    pub(super) config: ImageConfig,
    pub(super) layers: Vec<LayerRecord>,
    /// The manifest blob, if there is one.
    pub(super) manifest: Option<Digest>,
    /// Whether the configuration is stored as a blob.
    pub(super) has_config_blob: bool,
}

/// `names`: maps canonical references to image IDs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct StoredNames {
    pub(super) names: BTreeMap<String, Digest>,
}

/// `roots`: the root digests of the images, and which of them each canonical tag refers to.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct StoredRoots {
    pub(super) roots: BTreeMap<Digest, StoredRoot>,
    pub(super) tags: BTreeMap<String, Digest>,
}

/// `tag-times`: for each tag that the user has set, the image ID and the time in Unix seconds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct StoredTagTimes(pub(super) BTreeMap<String, (Digest, i64)>);

/// One entry of `roots`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct StoredRoot {
    /// The record that this node uses for the root.
    pub(super) id: Digest,
    pub(super) origin: Origin,
}

/// Where an image came from.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Origin {
    /// A registry, directly or through another node.
    Registry,
    /// An archive that was loaded on this node.
    Archive,
    /// An archive that was loaded on another node, or on this one after a pull.
    Peer,
}

/// `layers/<diff id>/layer`: an unpacked layer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct StoredLayer {
    pub(super) diff_id: Digest,
    pub(super) bytes: u64,
}

/// The content of a state file, with its kind and format version.
pub(super) trait Stored: Serialize + DeserializeOwned {
    const KIND: Kind;
    const VERSION: u16 = 1;
}

impl Stored for StoredImage {
    const KIND: Kind = Kind::IMAGE;
}

impl Stored for StoredNames {
    const KIND: Kind = Kind::IMAGE_NAMES;
}

impl Stored for StoredRoots {
    const KIND: Kind = Kind::IMAGE_ROOTS;
}

impl Stored for StoredTagTimes {
    const KIND: Kind = Kind::IMAGE_TAG_TIMES;
}

impl Stored for StoredLayer {
    const KIND: Kind = Kind::IMAGE_LAYER;
}

/// Replaces a state file durably.
pub(super) fn write<T: Stored>(path: &Path, value: &T) -> Result<()> {
    Ok(state_file::write(path, T::KIND, T::VERSION, value)?)
}

/// Writes a state file without syncing it. The caller must sync.
pub(super) fn write_unsynced<T: Stored>(path: &Path, value: &T) -> Result<()> {
    Ok(state_file::write_unsynced(path, T::KIND, T::VERSION, value)?)
}

/// Replaces a state file durably and keeps the previous version as a backup.
pub(super) fn write_with_backup<T: Stored>(path: &Path, value: &T) -> Result<()> {
    Ok(state_file::write_with_backup(path, T::KIND, T::VERSION, value)?)
}

/// Reads a state file. Returns `None` if it is missing.
pub(super) fn read<T: Stored>(path: &Path) -> Result<Option<T>> {
    Ok(state_file::read(path, T::KIND, T::VERSION)?)
}

/// Reads a state file, falling back to its backup. The string says why the fallback was needed.
pub(super) fn read_with_backup<T: Stored>(path: &Path) -> Result<Option<(T, Option<String>)>> {
    if let Some(found) = state_file::read_with_backup(path, T::KIND, T::VERSION)? {
        return Ok(Some((found.value, found.primary_error)));
    }
    // The store never removes such a file, so a backup without it means that it was lost.
    let backup = read(&path.with_extension("prev"))?;
    Ok(backup.map(|value| (value, Some(format!("{} is missing", path.display())))))
}

/// Makes renames and new names in a directory durable.
pub(super) fn sync_directory(path: &Path) -> Result<()> {
    skep_os::disk::sync_dir(path).map_err(|e| ImageError::io("sync", path, e))
}

#[cfg(test)]
mod tests {
    use expect_test::expect_file;
    use skep_base::encoding::wire;
    use skep_base::hex;
    use skep_model::image::record::Healthcheck;

    use super::*;

    fn hex<T: Stored>(value: &T) -> String {
        let bytes = wire::encode(T::KIND, T::VERSION, value, 1 << 20).unwrap();
        let line = |line: &[u8]| hex::encode(line);
        bytes.chunks(32).map(line).collect::<Vec<_>>().join("\n") + "\n"
    }

    #[test]
    fn encodings_are_frozen() {
        let image = StoredImage {
            id: Digest([1; 32]),
            created: "2024-01-02T03:04:05Z".to_owned(),
            platform: Platform::linux("arm", "v7"),
            config: ImageConfig {
                user: "7:8".to_owned(),
                exposed_ports: vec!["80/tcp".to_owned()],
                env: vec!["A=b".to_owned()],
                entrypoint: vec!["/bin/x".to_owned()],
                cmd: vec!["y".to_owned()],
                volumes: vec!["/data".to_owned()],
                working_dir: "/w".to_owned(),
                labels: [("k".to_owned(), "v".to_owned())].into_iter().collect(),
                stop_signal: "SIGQUIT".to_owned(),
                healthcheck: Some(Healthcheck {
                    test: vec!["NONE".to_owned()],
                    interval_nanos: 1,
                    timeout_nanos: 2,
                    start_period_nanos: 3,
                    start_interval_nanos: 4,
                    retries: 5,
                }),
            },
            layers: vec![LayerRecord {
                diff_id: Digest([2; 32]),
                blob: Some(Digest([3; 32])),
                bytes: 300,
            }],
            manifest: Some(Digest([4; 32])),
            has_config_blob: true,
        };
        expect_file!["../../../tests/data/wire/image-1.hex"].assert_eq(&hex(&image));
        let names = [("docker.io/library/a:b".to_owned(), Digest([7; 32]))];
        let names = StoredNames { names: names.into_iter().collect() };
        expect_file!["../../../tests/data/wire/image-names-1.hex"].assert_eq(&hex(&names));
        let layer = StoredLayer { diff_id: Digest([2; 32]), bytes: 300 };
        expect_file!["../../../tests/data/wire/image-layer-1.hex"].assert_eq(&hex(&layer));
        let root = |n, origin| (Digest([n; 32]), StoredRoot { id: Digest([7; 32]), origin });
        let roots = StoredRoots {
            roots: [root(1, Origin::Registry), root(2, Origin::Archive), root(3, Origin::Peer)]
                .into(),
            tags: [("docker.io/library/a:b".to_owned(), Digest([2; 32]))].into(),
        };
        expect_file!["../../../tests/data/wire/image-roots-1.hex"].assert_eq(&hex(&roots));
        let times = StoredTagTimes([("a:b".to_owned(), (Digest([7; 32]), 300))].into());
        expect_file!["../../../tests/data/wire/image-tag-times-1.hex"].assert_eq(&hex(&times));
    }
}
