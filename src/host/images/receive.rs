//! Reads an image archive or a patch archive into `tmp`, in one pass. Its entries come in any order,
//! so a layer is unpacked before it is known whether an image needs it.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::io::{self, Read};
use std::sync::Arc;

use skep_archive::{Kind, TarStream, decompress};
use skep_layer::archive::{self, Item};
use skep_layer::{Compression, HashingReader, PatchReader};
use skep_model::host_error::ErrorKind;
use skep_model::image::digest::Digest;

use super::blobs::BlobWriter;
use super::error::{ImageError, Result, read_failed};
use super::layers::StagedLayer;
use super::recipes::LayerFiles;
use super::staging::{Archive, ArchiveFile, ArchiveLayer, normalize_path, resolve_symlink};
use super::store::{Inner, Pins};

/// Maximum total bytes of an archive's file names and link targets.
const NAMES_BYTES_MAX: usize = 16 << 20;

struct Receiver<'a> {
    archive: Archive<'a>,
    /// For the layers that the store has, and the archive therefore does not stage.
    pins: &'a mut Pins,
    diff_ids_by_blob: BTreeMap<Digest, Digest>,
    entries: u64,
    bytes: u64,
    name_bytes: usize,
}

pub(super) fn receive<'a>(
    store: &'a Arc<Inner>,
    source: &mut dyn Read,
    pins: &'a mut Pins,
) -> Result<Archive<'a>> {
    let start = read_start(source, archive::MAGIC.len() as u64)?;
    check_start(&start)?;
    let (archive, diff_ids_by_blob) = (Archive::new(store), store.diff_ids_by_blob());
    let mut receiver =
        Receiver { archive, pins, diff_ids_by_blob, entries: 0, bytes: 0, name_bytes: 0 };
    if start == archive::MAGIC {
        receiver.read_patch_archive(source)?;
    } else {
        receiver.read_tar(&mut decompress(start.as_slice().chain(source)).map_err(read_failed)?)?;
    }
    Ok(receiver.archive)
}

fn read_start(source: &mut dyn Read, bytes: u64) -> Result<Vec<u8>> {
    let mut start = Vec::new();
    source.take(bytes).read_to_end(&mut start).map(|_| start).map_err(read_failed)
}

/// Recognizes common mistakes by the first bytes of an archive.
fn check_start(start: &[u8]) -> Result<()> {
    let reason = match start {
        [] => "it is empty: check the command that wrote it",
        [0xff, 0xfe, ..] => {
            "it was converted to UTF-16 text, as PowerShell's > does: use 'docker save -o FILE'"
        }
        _ => return Ok(()),
    };
    Err(ImageError::archive(b"", reason))
}

impl Receiver<'_> {
    fn read_tar(&mut self, tar: &mut dyn Read) -> Result<()> {
        let mut tar = TarStream::new(tar);
        while let Some(entry) = tar.next_entry()? {
            match entry.kind {
                Kind::Directory => drop(self.count_entry(&entry.path, b"")?),
                Kind::Regular => self.add_file(&entry.path, entry.size, &mut tar)?,
                Kind::Symlink => self.add_symlink(&entry.path, &entry.link)?,
                Kind::HardLink => self.add_hard_link(&entry.path, &entry.link)?,
                Kind::CharDevice | Kind::BlockDevice | Kind::Fifo => {
                    return Err(ImageError::archive(&entry.path, "it is a device"));
                }
            }
        }
        Ok(())
    }

    fn read_patch_archive(&mut self, source: &mut dyn Read) -> Result<()> {
        let store = self.archive.store;
        if store.keeps_blobs() {
            return Err(ImageError::PatchTooEarly);
        }
        let (header, mut reader) = archive::Reader::new(source).map_err(read_failed)?;
        store.ensure_room(header.whole_layers)?;
        let missing = |cause: String| ImageError::MissingBase {
            images: header.base_images.join(", ").escape_debug().to_string(),
            cause,
        };
        loop {
            match reader.next_item().map_err(read_failed)? {
                Item::End => return Ok(()),
                Item::File { name, bytes } => {
                    self.add_file(&name, bytes, &mut (&mut reader).take(bytes))?;
                }
                Item::Symlink { name, target } => self.add_symlink(&name, &target)?,
                Item::HardLink { name, target } => self.add_hard_link(&name, &target)?,
                Item::Known { name, layer } => {
                    self.pins.add([layer.diff_id]);
                    if !store.has_recipe(&layer.diff_id) {
                        return Err(missing(format!("it lacks layer {}", layer.diff_id.short())));
                    }
                    self.add_patched(&name, layer, None)?;
                }
                Item::Patch { name, layer, base } => {
                    let unpacked = self.apply_patch(&mut reader, layer.diff_id, base, &missing)?;
                    self.add_patched(&name, layer, unpacked)?;
                }
            }
        }
    }

    /// Returns `None` if the store has the layer already. It then needs no base.
    fn apply_patch(
        &mut self,
        reader: &mut archive::Reader<'_>,
        diff_id: Digest,
        base: Digest,
        missing: &dyn Fn(String) -> ImageError,
    ) -> Result<Option<StagedLayer>> {
        let store = self.archive.store;
        self.pins.add([diff_id, base]);
        if store.is_intact(&diff_id) {
            return reader.skip_patch().map(|()| None).map_err(read_failed);
        }
        let Ok(files) = LayerFiles::open_in(&store.layer_directory(&base)) else {
            return Err(missing(format!("it lacks layer {}", base.short())));
        };
        let mut tar = PatchReader::new(reader, files);
        match store.stage_layer(Some(diff_id), &mut tar, Some(base), store.limits()) {
            Err(e) if e.kind() == ErrorKind::Invalid && !store.is_intact(&base) => {
                Err(missing(format!("its layer {} is damaged", base.short())))
            }
            result => result.map(Some),
        }
    }

    /// The blob's digest is not verified. It only names the layer, whose diff ID the image lists.
    fn add_patched(
        &mut self,
        path: &[u8],
        layer: archive::Layer,
        unpacked: Option<StagedLayer>,
    ) -> Result<()> {
        let name = self.new_name(path, b"")?;
        let archive::Layer { blob: digest, blob_bytes: bytes, compression, diff_id } = layer;
        let layer = Some(ArchiveLayer { compression, diff_id: Ok(diff_id), unpacked });
        self.archive.files.insert(name, ArchiveFile { digest, bytes, blob: None, layer });
        Ok(())
    }

    fn add_file(&mut self, path: &[u8], bytes: u64, content: &mut dyn Read) -> Result<()> {
        let (name, store) = (self.new_name(path, b"")?, self.archive.store);
        let limit =
            store.limits().blob_bytes_max.min(store.limits().archive_bytes_max - self.bytes);
        if bytes > limit {
            return Err(ImageError::Limit { what: "the archive".to_owned(), limit, unit: "bytes" });
        }
        self.bytes += bytes;
        let start = read_start(content, Compression::START_BYTES)?;
        let content = &mut start.as_slice().chain(content);
        let file = match Compression::of_layer(&start) {
            Some(compression) if !store.keeps_blobs() => {
                let mut content = HashingReader::new(content);
                let layer = Some(self.read_layer(&name, compression, &mut content)?);
                let (digest, bytes) = content.drain().map_err(read_failed)?;
                ArchiveFile { digest, bytes, blob: None, layer }
            }
            compression => {
                let mut writer = BlobWriter::new(store)?;
                writer.copy_from(content)?;
                let blob = writer.stage();
                let read = |it| self.read_layer(&name, it, &mut blob.open(store)?);
                let layer = compression.map(read).transpose()?;
                ArchiveFile { digest: blob.digest, bytes: blob.bytes, blob: Some(blob), layer }
            }
        };
        self.archive.files.insert(name, file);
        Ok(())
    }

    /// Unpacks the layer, unless its name is the digest of an intact one. An image that uses the file
    /// verifies that name.
    fn read_layer(
        &mut self,
        name: &str,
        compression: Compression,
        content: &mut dyn Read,
    ) -> Result<ArchiveLayer> {
        let store = self.archive.store;
        let named = name.strip_prefix("blobs/sha256/").and_then(Digest::from_hex);
        let known = named.map(|blob| *self.diff_ids_by_blob.get(&blob).unwrap_or(&blob));
        self.pins.add(known);
        if let Some(diff_id) = known.filter(|diff_id| store.is_intact(diff_id)) {
            return Ok(ArchiveLayer { compression, diff_id: Ok(diff_id), unpacked: None });
        }
        let (diff_id, unpacked) = match store.stage_layer(None, content, known, store.limits()) {
            Ok(staged) => (Ok(staged.layer.diff_id), Some(staged)),
            // The file may be an attestation, or a layer for another system.
            Err(e @ (ImageError::Archive { .. } | ImageError::Input { .. })) => {
                io::copy(content, &mut io::sink()).map_err(read_failed)?;
                (Err(Cell::new(Some(e))), None)
            }
            Err(e) => return Err(e),
        };
        Ok(ArchiveLayer { compression, diff_id, unpacked })
    }

    fn add_symlink(&mut self, path: &[u8], target: &[u8]) -> Result<()> {
        let name = self.new_name(path, target)?;
        let target = resolve_symlink(&name, target)
            .ok_or_else(|| ImageError::archive(path, "link escapes the archive"))?;
        self.archive.links.insert(name, target);
        Ok(())
    }

    fn add_hard_link(&mut self, path: &[u8], target: &[u8]) -> Result<()> {
        let name = self.new_name(path, target)?;
        self.archive.links.insert(name, normalize_path(target)?);
        Ok(())
    }

    fn new_name(&mut self, path: &[u8], target: &[u8]) -> Result<String> {
        let name = self.count_entry(path, target)?;
        if self.archive.files.contains_key(&name) || self.archive.links.contains_key(&name) {
            return Err(ImageError::archive(path, "duplicate entry name"));
        }
        Ok(name)
    }

    /// Returns the entry's normalized name.
    fn count_entry(&mut self, path: &[u8], target: &[u8]) -> Result<String> {
        let exceeded =
            |limit, unit| ImageError::Limit { what: "the archive".to_owned(), limit, unit };
        let entries_max = self.archive.store.limits().archive_entries_max;
        self.entries += 1;
        if self.entries > entries_max {
            return Err(exceeded(entries_max, "entries"));
        }
        let name = normalize_path(path)?;
        self.name_bytes += name.len() + target.len();
        if self.name_bytes > NAMES_BYTES_MAX {
            return Err(exceeded(NAMES_BYTES_MAX as u64, "bytes of names"));
        }
        Ok(name)
    }
}
