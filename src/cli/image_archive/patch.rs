//! Makes a patch archive from two image archives, without a daemon.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Write};
use std::sync::atomic::AtomicU64;

use serde_json::Value;
use skep_layer::{Base, Compression, Effort, FileInfo, Files, Region, Sample, Totals};
use skep_model::image::digest::Digest;

use super::members::{Member, Members, ScannedLayer, spool};
use super::plan::{Plan, Treatment};
use crate::error::{CliError, plain};

/// Bounds the documents that are read for their names, and the names in a patch archive's header.
const DOCUMENT_BYTES_MAX: u64 = 4 << 20;
const NAMES_MAX: usize = 8;

/// A layer of the old archive.
struct OldLayer {
    diff_id: Digest,
    /// Not compressed.
    tar: Region,
    files: Vec<FileInfo>,
    positions: BTreeMap<Vec<u8>, usize>,
}

impl Files for OldLayer {
    fn open(&self, path: &[u8]) -> io::Result<Region> {
        let file = &self.files[*self.positions.get(path).ok_or(io::ErrorKind::NotFound)?];
        self.tar.part(file.offset, file.bytes)
    }
}

/// Writes the archive `new` as patches against the layers of `old`. Returns the size of `new`.
pub(crate) fn write_patch_archive(
    old_path: &str,
    new_path: &str,
    output: &mut dyn Write,
) -> Result<u64, CliError> {
    let (old, new) = (open(old_path)?, open(new_path)?);
    let new_layers = scan_all(&new, new_path)?;
    let (mut old_ids, mut candidates) = (Vec::new(), Vec::new());
    for (file, scanned) in old.files.iter().zip(scan_all(&old, old_path)?) {
        let Some(ScannedLayer { layer, listing }) = scanned else { continue };
        old_ids.push(layer.diff_id);
        let tar = match layer.compression {
            Compression::None => file.content.clone(),
            _ => spool(&mut file.content.clone(), old_path)?,
        };
        let positions = listing.files.iter().map(|file| file.path.clone()).zip(0..).collect();
        candidates.push(OldLayer { diff_id: layer.diff_id, tar, files: listing.files, positions });
    }
    let treat = |scanned: Option<ScannedLayer>| {
        let Some(scanned) = scanned else { return Treatment::Whole(Totals::default()) };
        if old_ids.contains(&scanned.layer.diff_id) {
            return Treatment::Known(scanned.layer);
        }
        match Sample::of(&scanned.listing.files).best_base(candidates.iter().map(|it| (it, it))) {
            Some((old, _)) => {
                let base = Base::from_files(old.files.clone(), old);
                Treatment::Patch { scanned: Box::new(scanned), base_id: old.diff_id, base }
            }
            None => Treatment::Whole(scanned.listing.totals),
        }
    };
    let treatments = new_layers.into_iter().map(treat).collect();
    let plan = Plan { members: &new, treatments, base_images: image_names(&old, old_path) };
    let written = plan.write(output, Effort::Offline, &AtomicU64::new(0));
    written.map_err(|error| plain(format!("cannot write the patch archive: {error}")))?;
    Ok(new.bytes())
}

fn open(path: &str) -> Result<Members, CliError> {
    let file_error = |source| CliError::File { path: path.to_owned(), source };
    let mut file = File::open(path).map_err(file_error)?;
    let whole = Region::whole(file.try_clone().map_err(file_error)?).map_err(file_error)?;
    let members = match Members::of_tar(&whole) {
        Ok(members) if !members.files.is_empty() => Ok(members),
        // It is compressed, or a pipe.
        _ => Members::of_tar(&spool(&mut file, path)?),
    };
    let lists_images =
        |file: &Member| file.is_named("manifest.json") || file.is_named("index.json");
    let cause = match members {
        Ok(members) if members.files.iter().any(lists_images) => return Ok(members),
        Ok(_) => "it has neither manifest.json nor index.json".to_owned(),
        Err(error) => error.full_text(),
    };
    Err(plain(format!("{path} is no whole image archive ({cause}): create it with 'docker save'")))
}

/// Verifies every file, because no daemon checks a patch archive before it is shipped.
fn scan_all(members: &Members, path: &str) -> Result<Vec<Option<ScannedLayer>>, CliError> {
    let scan = |file: &Member| {
        let digest = file.computed_digest();
        let digest = digest.map_err(|source| CliError::File { path: path.to_owned(), source })?;
        if file.named_digest().is_some_and(|named| named != digest) {
            let name = String::from_utf8_lossy(&file.name);
            return Err(plain(format!("{path} is damaged at {name:?}: save the image again")));
        }
        Ok(file.scan(digest))
    };
    members.files.iter().map(scan).collect()
}

/// The tags of the archive's images. The same tag usually names the new image too, so the archive's
/// own name follows.
fn image_names(members: &Members, path: &str) -> Vec<String> {
    let document = |name: &str| {
        let file = members.files.iter().find(|file| file.is_named(name))?;
        let bytes = (file.content.size() <= DOCUMENT_BYTES_MAX).then(|| file.content.to_vec());
        serde_json::from_slice::<Value>(&bytes?.ok()?).ok()
    };
    let (docker, oci) = (document("manifest.json"), document("index.json"));
    let (docker, oci) = (docker.unwrap_or_default(), oci.unwrap_or_default());
    let list = |value: &Value| value.as_array().cloned().unwrap_or_default();
    let mut tags = Vec::from_iter(list(&docker).iter().flat_map(|it| list(&it["RepoTags"])));
    if tags.is_empty() {
        let keys = ["io.containerd.image.name", "org.opencontainers.image.ref.name"];
        let name =
            |entry: &Value| keys.iter().find_map(|key| entry["annotations"].get(key).cloned());
        tags.extend(list(&oci["manifests"]).iter().filter_map(name));
        tags.dedup();
    }
    let file_name = path.rsplit('/').next().unwrap_or(path);
    let tags = tags.iter().filter_map(Value::as_str).take(NAMES_MAX);
    let names = Vec::from_iter(tags.map(|tag| format!("{tag:.300} of {file_name}")));
    if names.is_empty() { vec![format!("of {file_name}")] } else { names }
}
