//! Combines the exported images of several platforms into one OCI layout, in a temporary directory.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};

use aws_lc_rs::digest::{Context, SHA256};
use serde_json::{Value, json};
use skep_archive::{Kind, Packer, TarStream};
use skep_base::time::Wall;
use skep_model::image::digest::Digest;
use skep_model::image::platform::Platform;
use skep_model::service::Labels;

use crate::error::{CliError, plain};
use crate::image_archive::{Members, temporary_directory};

/// The start of the OCI media types.
const OCI: &str = "application/vnd.oci.image";

/// Removes its directory when it is dropped.
pub(super) struct Layout {
    directory: PathBuf,
    /// Keeps other commands from removing the directory.
    _lock: File,
    /// The entries of `index.json`.
    manifests: Vec<Value>,
}

/// An image whose layers are in the layout.
pub(super) struct Exported {
    config: Value,
    layers: Vec<Value>,
}

#[derive(Clone, Copy)]
struct Blob {
    digest: Digest,
    size: u64,
    /// The end of a layer's media type.
    compression: &'static str,
}

impl Blob {
    fn descriptor(self, kind: &str) -> Value {
        let media_type = format!("{OCI}.{kind}{}", self.compression);
        json!({"mediaType": media_type, "digest": self.digest.to_string(), "size": self.size})
    }
}

impl Exported {
    /// Sets the creation time, in Unix microseconds, and one label.
    pub(super) fn set_metadata(&mut self, created: i64, labels: Labels) {
        self.config["created"] = Wall(created.unsigned_abs()).to_string().into();
        for (key, value) in labels {
            self.config["config"]["Labels"][key] = value.into();
        }
    }
}

impl Layout {
    pub(super) fn create() -> Result<Self, CliError> {
        let parent = temporary_directory();
        remove_abandoned(&parent);
        let created = nix::unistd::mkdtemp(&parent.join("skep-build-XXXXXX"));
        let directory = created.map_err(io::Error::from).map_err(file_error(&parent))?;
        let lock = File::open(&directory).and_then(|file| file.lock_shared().map(|()| file));
        let layout =
            Self { _lock: lock.map_err(file_error(&parent))?, directory, manifests: Vec::new() };
        fs::create_dir_all(layout.blobs()).map_err(file_error(&parent))?;
        Ok(layout)
    }

    pub(super) fn directory(&self) -> &Path {
        &self.directory
    }

    fn blobs(&self) -> PathBuf {
        self.directory.join("image/blobs/sha256")
    }

    /// Stores the files of a `docker save` archive with one image.
    pub(super) fn read(&self, archive: &mut dyn Read) -> Result<Exported, CliError> {
        let invalid = |cause: &dyn std::fmt::Display| {
            plain(format!("cannot read the builder's archive: {cause}"))
        };
        let (mut tar, mut files, mut links) =
            (TarStream::new(archive), BTreeMap::new(), BTreeMap::new());
        while let Some(entry) = tar.next_entry().map_err(|it| invalid(&it))? {
            if entry.kind == Kind::Regular {
                files.insert(entry.path, self.store(&mut tar)?);
            } else if let Some(target) = entry.link.strip_prefix(b"../") {
                links.insert(entry.path, target.to_vec());
            }
        }
        tar.drain().map_err(|it| invalid(&it))?;
        let blob = |name: &str| {
            files.get(links.get(name.as_bytes()).map_or(name.as_bytes(), Vec::as_slice))
        };
        let document = |name: &str| {
            let bytes = fs::read(self.blobs().join(blob(name)?.digest.hex())).ok()?;
            serde_json::from_slice::<Value>(&bytes).ok()
        };
        let find_image = || {
            let entry = &document("manifest.json")?[0];
            let layers = entry["Layers"].as_array().into_iter().flatten();
            let layers = layers.map(|it| Some(blob(it.as_str()?)?.descriptor("layer.v1.tar")));
            let config = document(entry["Config"].as_str()?).filter(Value::is_object)?;
            Some(Exported { config, layers: layers.collect::<Option<_>>()? })
        };
        find_image().ok_or_else(|| invalid(&"it has no complete image"))
    }

    /// Lists the image as one platform of `name`.
    pub(super) fn add(
        &mut self,
        Exported { config, layers }: Exported,
        name: &str,
        platform: &Platform,
    ) -> Result<(), CliError> {
        if config["architecture"] != *platform.architecture {
            return Err(plain(format!(
                "the builder made an image for {} instead of {platform}: use a base image that has \
                 this platform, or set `platform` on the service",
                config["architecture"]
            )));
        }
        let store = |value: &Value, kind| {
            self.store(&mut value.to_string().as_bytes()).map(|it| it.descriptor(kind))
        };
        let (kind, config) = ("manifest.v1+json", store(&config, "config.v1+json")?);
        let manifest = json!({"schemaVersion": 2, "mediaType": format!("{OCI}.{kind}"), "config": config, "layers": layers});
        let mut entry = store(&manifest, kind)?;
        entry["platform"] = json!(platform);
        entry["annotations"] = json!({"io.containerd.image.name": name});
        self.manifests.push(entry);
        Ok(())
    }

    pub(super) fn members(&self) -> Result<Members, CliError> {
        let root = self.write_index()?;
        Members::of_layout(&root).map_err(file_error(&root))
    }

    /// The layout as a tar archive.
    pub(super) fn archive(&self) -> Result<Packer, CliError> {
        let root = self.write_index()?;
        let root = File::open(&root).map_err(file_error(&root))?;
        Packer::new(root, b".").map_err(|it| plain(it.to_string()))
    }

    /// Returns the root of the layout.
    fn write_index(&self) -> Result<PathBuf, CliError> {
        let root = self.directory.join("image");
        let index = json!({"schemaVersion": 2, "manifests": self.manifests}).to_string();
        fs::write(root.join("index.json"), index).map_err(file_error(&root))?;
        Ok(root)
    }

    fn store(&self, content: &mut dyn Read) -> Result<Blob, CliError> {
        let path = self.directory.join("blob");
        let mut write = || {
            let (mut file, mut hash, mut chunk) =
                (File::create(&path)?, Context::new(&SHA256), Vec::new());
            let mut blob = Blob { digest: Digest([0; 32]), size: 0, compression: "" };
            while content.take(1 << 16).read_to_end(&mut chunk)? > 0 {
                match (blob.size, &chunk[..]) {
                    (0, [0x1f, 0x8b, ..]) => blob.compression = "+gzip",
                    (0, [0x28, 0xb5, 0x2f, 0xfd, ..]) => blob.compression = "+zstd",
                    _ => {}
                }
                hash.update(&chunk);
                file.write_all(&chunk)?;
                blob.size += chunk.len() as u64;
                chunk.clear();
            }
            blob.digest.0.copy_from_slice(hash.finish().as_ref());
            fs::rename(&path, self.blobs().join(blob.digest.hex())).map(|()| blob)
        };
        write().map_err(file_error(&path))
    }
}

impl Drop for Layout {
    fn drop(&mut self) {
        log_err!(
            warn,
            fs::remove_dir_all(&self.directory),
            "cannot remove {}",
            self.directory.display()
        );
    }
}

/// Removes the layouts of commands that a signal has ended. A layout gets `image` after its lock.
fn remove_abandoned(parent: &Path) {
    for entry in fs::read_dir(parent).into_iter().flatten().flatten() {
        let path = entry.path();
        if entry
            .file_name()
            .to_str()
            .and_then(|it| it.strip_prefix("skep-build-"))
            .is_some_and(|it| it.len() == 6)
            && path.join("image/blobs/sha256").exists()
            && File::open(&path).is_ok_and(|it| it.try_lock().is_ok())
        {
            log_err!(debug, fs::remove_dir_all(&path), "cannot remove {}", path.display());
        }
    }
}

pub(super) fn file_error(path: &Path) -> impl FnOnce(io::Error) -> CliError {
    move |error| {
        plain(format!("cannot use {}: {error}; TMPDIR selects another directory", path.display()))
    }
}
