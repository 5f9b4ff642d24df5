//! The built-in image `skep/hello`: a single layer that contains only this binary, so that a first
//! service needs neither registry nor network.
//!
//! Built on first use, and again when the binary changes. Older versions become dangling images
//! that prune removes. It is never pinned by digest, because each node builds its own.

use std::fs::File;
use std::io::{Cursor, Read};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use serde_json::json;
use skep_base::time::Wall;
use skep_model::image::digest::Digest;
use skep_model::image::record::{ImageRecord, LayerRecord};
use skep_model::image::reference::HELLO_NAME;
use skep_model::image::report::PullEvent;

use super::error::{ImageError, Result};
use super::manifest::read_configuration;
use super::record::StoredImage;
use super::store::{Claim, ImageStore};
use skep_layer::{HashingReader, digest_of};

/// The image that this process last built, and its source binary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct HelloImage {
    binary: BinaryVersion,
    id: Digest,
}

/// File metadata that identifies a version of the binary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct BinaryVersion {
    device: u64,
    inode: u64,
    bytes: u64,
    mtime: i64,
}

const PROGRAM: &str = "/proc/self/exe";
const TAR_BLOCK_BYTES: u64 = 512;

impl ImageStore {
    /// Builds the image from the running binary, if needed.
    ///
    /// # Errors
    /// The program cannot be read, or the disk is full.
    pub(crate) fn ensure_hello(&self) -> Result<ImageRecord> {
        self.ensure_hello_from(Path::new(PROGRAM))
    }

    /// Builds the image again, and compares its layer with the running binary.
    pub(super) fn repair_hello(&self, progress: &mut dyn FnMut(PullEvent)) -> Result<()> {
        *self.inner.hello.lock() = None;
        let image = self.ensure_hello()?;
        let _lease = self.lease(image.id)?;
        let inner = &self.inner;
        for layer in image.layers.iter().filter(|layer| !inner.is_intact(&layer.diff_id)) {
            let _claimed = inner.claim(Claim::Layer(layer.diff_id));
            let tar = File::open(PROGRAM).and_then(|file| Ok((file.metadata()?.len(), file)));
            let (bytes, file) =
                tar.map_err(|e| ImageError::io("read the program", Path::new(PROGRAM), e))?;
            let tar = &mut layer_tar(file, bytes);
            let staged = inner.stage_layer(Some(layer.diff_id), tar, None, inner.limits())?;
            inner.install_layer(&staged, progress)?;
        }
        Ok(())
    }

    /// Builds the image from the binary at `path`, if needed.
    ///
    /// # Errors
    /// The program cannot be read, or the disk is full.
    pub fn ensure_hello_from(&self, path: &Path) -> Result<ImageRecord> {
        let inner = &self.inner;
        let io = |e| ImageError::io("read the program", path, e);
        let file = File::open(path).map_err(io)?;
        let meta = file.metadata().map_err(io)?;
        let binary = BinaryVersion {
            device: meta.dev(),
            inode: meta.ino(),
            bytes: meta.len(),
            mtime: meta.mtime(),
        };
        // Held during the build, so that concurrent callers do not build twice.
        let mut cached = inner.hello.lock();
        let name = format!("{HELLO_NAME}:latest");
        if let Some(hello) = cached.filter(|hello| hello.binary == binary) {
            let state = inner.state.lock();
            let is_named = state.names.get(&name) == Some(&hello.id);
            if let Some(record) = state.record(&hello.id).filter(|_| is_named) {
                return Ok(record);
            }
        }
        let mut tar = layer_tar(file, binary.bytes);
        // If the layer may exist, hash it first, so that it is not written again.
        let (diff_id, staged) = if self.has_layer_of_size(binary.bytes) {
            let mut hashing = HashingReader::new(tar);
            std::io::copy(&mut hashing, &mut std::io::sink()).map_err(io)?;
            (hashing.finish().0, None)
        } else {
            let staged = inner.stage_layer(None, &mut tar, None, inner.limits())?;
            (staged.layer.diff_id, Some(staged))
        };
        let config = self.hello_config(&binary, diff_id);
        let id = digest_of(config.as_bytes());
        let pins = inner.pin([diff_id, id]);
        let layer = {
            let _claimed = inner.claim(Claim::Layer(diff_id));
            match (inner.layer(&diff_id)?, staged) {
                (Some(layer), _) => layer,
                (None, staged) => {
                    let stage = || {
                        let tar = &mut layer_tar(File::open(path).map_err(io)?, binary.bytes);
                        inner.stage_layer(Some(diff_id), tar, None, inner.limits())
                    };
                    let staged = staged.map_or_else(stage, Ok)?;
                    inner.install_layer(&staged, &mut |_| {})?;
                    staged.layer
                }
            }
        };
        let configuration = read_configuration(config.as_bytes(), "configuration of skep/hello")?;
        inner.store_blob(&id, config.as_bytes())?;
        let layers = vec![LayerRecord { diff_id, blob: None, bytes: layer.bytes }];
        let image = StoredImage {
            id,
            created: configuration.created,
            platform: configuration.platform,
            config: configuration.config,
            layers,
            manifest: None,
            has_config_blob: true,
        };
        let record = inner.commit(image, &[name])?;
        drop(pins);
        *cached = Some(HelloImage { binary, id });
        Ok(record)
    }

    fn has_layer_of_size(&self, bytes: u64) -> bool {
        let state = self.inner.state.lock();
        state.images.values().flat_map(|image| &image.layers).any(|layer| layer.bytes == bytes)
    }

    fn hello_config(&self, binary: &BinaryVersion, diff_id: Digest) -> String {
        let seconds = u64::try_from(binary.mtime).unwrap_or(0);
        let platform = &self.inner.platform;
        let mut config = json!({
            "created": Wall(seconds.saturating_mul(1_000_000)).to_string(),
            "architecture": platform.architecture,
            "os": "linux",
            "config": {
                "Entrypoint": ["/skep", "hello"],
                "ExposedPorts": { "80/tcp": {} },
                "WorkingDir": "/",
            },
            "rootfs": { "type": "layers", "diff_ids": [diff_id.to_string()] },
        });
        if !platform.variant.is_empty() {
            config["variant"] = json!(platform.variant);
        }
        config.to_string()
    }
}

/// A tar stream with the program as `/skep`.
fn layer_tar(file: File, bytes: u64) -> impl Read {
    let padding = bytes.next_multiple_of(TAR_BLOCK_BYTES) - bytes + 2 * TAR_BLOCK_BYTES;
    // If the read ends early, zeros preserve the archive's length.
    let content = file.chain(std::io::repeat(0)).take(bytes);
    Cursor::new(header(bytes)).chain(content).chain(std::io::repeat(0).take(padding))
}

/// One ustar header.
fn header(bytes: u64) -> [u8; 512] {
    let mut block = [0u8; 512];
    let mut put = |offset: usize, text: &str| {
        block[offset..offset + text.len()].copy_from_slice(text.as_bytes())
    };
    put(0, "skep");
    put(100, "0000755");
    put(108, "0000000");
    put(116, "0000000");
    put(124, &format!("{bytes:011o}"));
    put(136, "00000000000");
    put(148, "        ");
    put(156, "0");
    put(257, "ustar");
    put(263, "00");
    let sum: u32 = block.iter().map(|byte| u32::from(*byte)).sum();
    block[148..156].copy_from_slice(format!("{sum:06o}\0 ").as_bytes());
    block
}
