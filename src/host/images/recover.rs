//! Loads the store's state files at startup and recovers corrupt ones: records from the image's
//! blobs, names from the backup. An unrecoverable file is renamed and logged.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::sync::Arc;

use log::{error, warn};
use skep_base::io_error::ignore_not_found;
use skep_model::image::digest::Digest;
use skep_model::image::record::LayerRecord;

use super::error::Result;
use super::manifest::{self, Document};
use super::record::{self, StoredImage, StoredNames};
use super::store::{Inner, State};
use skep_layer::digest_of;

impl Inner {
    /// Reads all records. An image is removed after its names, so a name without a record means
    /// that the record was lost. Rebuilding it keeps the layers of running containers.
    pub(super) fn read_records(
        &self,
        names: &BTreeMap<String, Digest>,
    ) -> BTreeMap<Digest, Arc<StoredImage>> {
        let directory = self.root.join("records");
        let mut ids: BTreeSet<Digest> = names.values().copied().collect();
        let listed = fs::read_dir(&directory).and_then(|items| {
            for item in items {
                let path = item?.path();
                match path.file_name().and_then(|name| Digest::from_hex(name.to_str()?)) {
                    Some(id) => ids.extend([id]),
                    None => remove_leftover(&path),
                }
            }
            Ok(())
        });
        if let Err(e) = listed {
            error!("cannot read {}: {e}: images without a name may be gone", directory.display());
        }
        let mut images = BTreeMap::new();
        for id in ids {
            let path = directory.join(id.hex());
            let image = match record::read::<StoredImage>(&path) {
                Ok(Some(image)) if image.id == id => Some(self.reparse_config(image)),
                Ok(None) => self.rebuild(id, &path, "it is missing"),
                Ok(Some(_)) => self.rebuild(id, &path, "it belongs to another image"),
                Err(e) => self.rebuild(id, &path, &e.corruption_reason()),
            };
            if let Some(image) = image {
                images.insert(id, Arc::new(image));
            }
        }
        images
    }

    /// Releases up to 0.6.0 ignored keys in another case, so their records may lack the `user`.
    fn reparse_config(&self, mut image: StoredImage) -> StoredImage {
        if image.has_config_blob {
            let blob = self.read_blob(&image.id);
            match blob.and_then(|bytes| manifest::read_configuration(&bytes, "configuration")) {
                Ok(parsed) => image.config = parsed.config,
                Err(e) => warn!("image {} keeps its recorded settings: {e}", image.id.short()),
            }
        }
        image
    }

    /// Rebuilds a corrupt record from its blobs, or renames it to `*.damaged`.
    fn rebuild(&self, id: Digest, path: &Path, reason: &str) -> Option<StoredImage> {
        match self.record_from_blobs(id) {
            Ok(image) => {
                warn!("{} is damaged ({reason}): recovered from the image's blobs", path.display());
                if let Err(e) = record::write(path, &image) {
                    error!("cannot write {} again: {e}", path.display());
                }
                Some(image)
            }
            Err(e) => {
                error!(
                    "{} is damaged ({reason}) and cannot be recovered ({e}): image {} is gone, pull \
                     or load it again",
                    path.display(),
                    id.short()
                );
                quarantine(path);
                None
            }
        }
    }

    fn record_from_blobs(&self, id: Digest) -> Result<StoredImage> {
        let configuration = manifest::read_configuration(&self.read_blob(&id)?, "configuration")?;
        let found = self.find_manifest(id)?;
        let blob_of = |index: usize| Some(found.as_ref()?.1.layers.get(index)?.digest);
        let mut layers = Vec::new();
        for (index, diff_id) in configuration.diff_ids.iter().enumerate() {
            let blob = blob_of(index).filter(|blob| self.has_blob(blob));
            let bytes = self.ensure_layer(*diff_id, blob)?.bytes;
            layers.push(LayerRecord { diff_id: *diff_id, blob, bytes });
        }
        Ok(StoredImage {
            id,
            created: configuration.created,
            platform: configuration.platform,
            config: configuration.config,
            layers,
            manifest: found.map(|(digest, _)| digest),
            has_config_blob: true,
        })
    }

    /// Searches the small blobs for the manifest that references configuration `id`.
    fn find_manifest(&self, id: Digest) -> Result<Option<(Digest, manifest::Manifest)>> {
        for (digest, path, bytes) in self.list_blobs()? {
            if bytes > self.limits().document_bytes_max {
                continue;
            }
            // Skip unreadable blobs: they may belong to any image.
            let Ok(data) = fs::read(&path) else { continue };
            if data.first() != Some(&b'{') || digest_of(&data) != digest {
                continue;
            }
            if let Ok(Document::Image(found)) =
                manifest::read_document(&data, "manifest", self.limits())
                && found.config.digest == id
            {
                return Ok(Some((digest, found)));
            }
        }
        Ok(None)
    }

    pub(super) fn read_names(&self) -> BTreeMap<String, Digest> {
        let path = self.root.join("names");
        match record::read_with_backup::<StoredNames>(&path) {
            Ok(None) => BTreeMap::new(),
            Ok(Some((stored, None))) => stored.names,
            Ok(Some((stored, Some(reason)))) => {
                warn!("{reason}: using the names before the last change");
                quarantine(&path);
                if let Err(e) = record::write(&path, &stored) {
                    error!("cannot write {} again: {e}", path.display());
                }
                stored.names
            }
            Err(e) => {
                error!(
                    "{} is damaged ({}): images have no names now",
                    path.display(),
                    e.corruption_reason()
                );
                quarantine(&path);
                BTreeMap::new()
            }
        }
    }

    /// Drops the names of images that a previous binary pulled and this one cannot run, so that the
    /// next task pulls the right platform. Loaded images keep theirs, for the other nodes.
    pub(super) fn drop_blocked_names(&self, state: &mut State) {
        let State { names, images, roots, .. } = state;
        names.retain(|name, id| {
            let Some(image) = images.get(id) else { return false };
            let is_blocked = self.platform.blocks(&image.platform)
                && !roots.by_digest.values().any(|root| root.id == *id && root.is_loaded());
            if is_blocked {
                warn!("{name} is stored only for {}, which this binary cannot run", image.platform);
            }
            !is_blocked
        });
    }
}

/// Renames a damaged file to `*.damaged`.
pub(super) fn quarantine(path: &Path) {
    let target = path.with_extension("damaged");
    if let Err(e) = ignore_not_found(fs::rename(path, &target)) {
        warn!("cannot rename {} to {}: {e}", path.display(), target.display());
    }
}

/// Removes a temporary file left by a power failure.
fn remove_leftover(path: &Path) {
    if path.extension().is_some_and(|extension| extension == "tmp")
        && let Err(e) = fs::remove_file(path)
    {
        warn!("cannot remove {}: {e}", path.display());
    }
}

#[cfg(test)]
mod tests {
    use skep_model::image::platform::Platform;
    use skep_model::image::record::ImageConfig;
    use skep_model::image::reference::Reference;

    use super::*;
    use crate::images::{ImageStore, RegistryConfig};

    #[test]
    fn drops_names_of_images_this_binary_cannot_run() {
        let root = std::env::temp_dir().join(format!("skep-names-{}", std::process::id()));
        let open = |architecture: &str| {
            let platform = Platform::linux(architecture, "");
            ImageStore::open(&root, platform, RegistryConfig::default()).unwrap()
        };
        let all = ["arm64", "arm", "amd64"];
        let store = open("arm64");
        for (n, architecture) in (1..).zip(all) {
            let image = StoredImage {
                id: Digest([n; 32]),
                created: String::new(),
                platform: Platform::linux(architecture, ""),
                config: ImageConfig::default(),
                layers: Vec::new(),
                manifest: None,
                has_config_blob: false,
            };
            let name = Reference::parse(architecture).unwrap().with_default_tag().canonical();
            store.inner.commit(image, &[name]).unwrap();
        }
        let resolvable = |store: &ImageStore| all.map(|name| store.resolve_for_task(name).is_ok());
        assert_eq!(resolvable(&open("arm64")), [true; 3]);
        let store = open("arm");
        assert_eq!(resolvable(&store), [false, true, true]);
        assert!(store.resolve_for_task(&Digest([1; 32]).to_string()).is_ok(), "still found by ID");
        fs::remove_dir_all(root).unwrap();
    }

    #[test]
    fn an_older_record_gets_the_user_from_its_config_blob() {
        let root = std::env::temp_dir().join(format!("skep-reparse-{}", std::process::id()));
        let open = || {
            ImageStore::open(&root, crate::images::host_platform(), RegistryConfig::default())
                .unwrap()
        };
        let blob = br#"{"config":{"user":"nobody"},"rootfs":{}}"#;
        let (store, id) = (open(), digest_of(blob));
        fs::write(store.inner.blob_path(&id), blob).unwrap();
        let mut image = store.inner.record_from_blobs(id).unwrap();
        image.config.user.clear();
        record::write(&root.join("records").join(id.hex()), &image).unwrap();
        assert_eq!(open().inner.state.lock().images[&id].config.user, "nobody");
        fs::remove_dir_all(root).unwrap();
    }
}
