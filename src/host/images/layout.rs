//! Finds the images of a staged archive.
//!
//! `index.json` is preferred, because it lists every platform and preserves the image's digest.
//! Docker's `manifest.json` lists one platform per image and has no manifest, so one is generated.
//! It is used for the images that `index.json` omits or describes differently.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;
use serde::de::IgnoredAny;
use skep_model::engine::reflect::json_keys;
use skep_model::image::digest::Digest;
use skep_model::image::reference::Reference;

use super::blobs::{BlobWriter, Staged};
use super::error::{ImageError, Result};
use super::manifest::{self, Descriptor, Document, Manifest};
use super::pull::check_configuration;
use super::staging::{Archive, ArchiveFile, blob_name};
use super::variants::{VARIANTS_MAX, is_linux_image};
use skep_layer::digest_of;

/// The annotation with an image's full name.
pub(super) const ANNOTATION_NAME: &str = "io.containerd.image.name";
/// The annotation with an image's tag or full name.
pub(super) const ANNOTATION_REF: &str = "org.opencontainers.image.ref.name";
/// The annotation with the digest that an image had before `save` decompressed its layers. The
/// archive has the documents of both versions.
pub(super) const ANNOTATION_ORIGINAL: &str = "skep.original-digest";

/// An entry of `manifest.json`.
#[derive(Default, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct DockerEntry {
    pub(super) config: String,
    pub(super) repo_tags: Option<Vec<String>>,
    pub(super) layers: Vec<String>,
}
json_keys!(DockerEntry { config: "Config", repo_tags: "RepoTags", layers: "Layers" });

/// An image of an archive. The digests and sizes of its files have been checked.
pub(super) struct ArchiveImage<'a> {
    pub(super) root: Digest,
    pub(super) names: Vec<Reference>,
    /// The root document, if it is not a file of the archive.
    pub(super) generated: Option<Staged>,
    pub(super) files: Vec<&'a ArchiveFile>,
    /// The configuration and layer digests of each platform that is present.
    variants: Vec<Vec<Digest>>,
}

impl Archive<'_> {
    /// Lists the archive's images.
    pub(super) fn images(&self) -> Result<Vec<ArchiveImage<'_>>> {
        let entries: Vec<DockerEntry> = if self.has("manifest.json") {
            serde_json::from_slice::<Option<_>>(&self.document("manifest.json")?)
                .map_err(|e| ImageError::manifest("manifest.json", e))?
                .unwrap_or_default()
        } else if self.has("index.json") {
            Vec::new()
        } else {
            return Err(ImageError::archive(b"", self.describe_wrong_archive()));
        };
        self.check_image_count(entries.len())?;
        let listed = entries.iter().map(|entry| self.docker_image(entry));
        let listed: Vec<_> = listed.collect::<Result<_>>()?;
        let mut images = Vec::new();
        for group in group_entries(self.index_entries()?, listed.len() > 1) {
            self.check_image_count(images.len() + 1)?;
            if !self.is_contradicted(&group, &listed) {
                images.push(self.oci_image(&group)?);
            }
        }
        for image in listed {
            merge(&mut images, image);
        }
        self.check_image_count(images.len())?;
        if images.is_empty() {
            return Err(ImageError::archive(b"", "it contains no Linux image"));
        }
        Ok(images)
    }

    fn describe_wrong_archive(&self) -> String {
        let nested = self.paths().filter_map(|path| path.split_once('/'));
        let mut nested = nested.filter(|(_, file)| matches!(*file, "manifest.json" | "index.json"));
        let remedy = match nested.next() {
            Some((directory, _)) => {
                format!("pack the contents of {directory:?}, not the directory")
            }
            None => "create it with 'docker save', not 'docker export'".to_owned(),
        };
        format!("it has neither manifest.json (docker save) nor index.json (OCI layout): {remedy}")
    }

    /// Whether `group` is a single manifest whose image `manifest.json` lists with other layers.
    /// Docker's classic store reads only `manifest.json`, so that file wins.
    fn is_contradicted(&self, group: &[Descriptor], listed: &[ArchiveImage<'_>]) -> bool {
        let [entry] = group else { return false };
        let Ok(Document::Image(manifest)) = self.oci_document(entry) else { return false };
        let blobs: Vec<_> = manifest.blobs().map(|blob| blob.digest).collect();
        let variants = || listed.iter().flat_map(|image| &image.variants);
        variants().any(|it| it.first() == blobs.first()) && !variants().any(|it| *it == blobs)
    }

    fn check_image_count(&self, count: usize) -> Result<()> {
        check_limit("the archive", count, self.store.limits().archive_images_max, "images")
    }

    fn index_entries(&self) -> Result<Vec<Descriptor>> {
        #[derive(Default)]
        struct Listing {
            manifests: Option<IgnoredAny>,
        }
        json_keys!(Listing { manifests: "manifests" });
        if !self.has("index.json") {
            return Ok(Vec::new());
        }
        let bytes = self.document("index.json")?;
        // Docker may write `"manifests": null` for an image without a tag.
        if serde_json::from_slice(&bytes).is_ok_and(|it: Listing| it.manifests.is_none()) {
            return Ok(Vec::new());
        }
        match manifest::read_document(&bytes, "index.json", self.store.limits())? {
            Document::Index(index) => Ok(index.into_iter().filter(is_linux_image).collect()),
            Document::Image(_) => Err(ImageError::manifest("index.json", "it is not an index")),
        }
    }

    /// `group` is one entry of `index.json`, or one entry per platform.
    fn oci_image(&self, group: &[Descriptor]) -> Result<ArchiveImage<'_>> {
        let names = group.first().and_then(name_of).into_iter().collect();
        let [entry] = group else {
            let mut image = self.generated_image(&manifest::index_json(group), names)?;
            return self.add_present_variants(&mut image, group).map(|()| image);
        };
        let entry = &self.original(entry).unwrap_or_else(|| entry.clone());
        let (files, variants) = (vec![self.blob(entry)?], Vec::new());
        let mut image =
            ArchiveImage { root: entry.digest, names, generated: None, files, variants };
        match self.oci_document(entry)? {
            Document::Image(manifest) => self.add_variant(&mut image, &manifest)?,
            Document::Index(mut index) => {
                index.retain(is_linux_image);
                self.add_present_variants(&mut image, &index)?;
            }
        }
        Ok(image)
    }

    fn original(&self, entry: &Descriptor) -> Option<Descriptor> {
        let digest = entry.annotations.get(ANNOTATION_ORIGINAL)?.parse().ok()?;
        let size = self.file(&blob_name(&digest)).ok()?.bytes;
        Some(Descriptor { digest, size, ..entry.clone() })
    }

    fn oci_document(&self, entry: &Descriptor) -> Result<Document> {
        self.blob(entry)?;
        let bytes = self.document(&blob_name(&entry.digest))?;
        manifest::read_document(&bytes, &format!("manifest {}", entry.digest), self.store.limits())
    }

    /// Adds the platforms of `index` whose blobs are all in the archive. `docker save` writes the
    /// whole index, but only the platforms that it had pulled or built.
    fn add_present_variants<'a>(
        &'a self,
        image: &mut ArchiveImage<'a>,
        index: &[Descriptor],
    ) -> Result<()> {
        let what = format!("index {}", image.root);
        check_limit(&what, index.len(), VARIANTS_MAX, "platforms")?;
        let is_present = |blob: &Descriptor| self.has(&blob_name(&blob.digest));
        for entry in index.iter().filter(|entry| is_present(entry)) {
            let Document::Image(manifest) = self.oci_document(entry)? else {
                return Err(ImageError::manifest(what, "an index inside an index inside an index"));
            };
            if is_present(&manifest.config) && self.has_layers(&manifest)? {
                image.files.push(self.blob(entry)?);
                self.add_variant(image, &manifest)?;
            }
        }
        if image.variants.is_empty() {
            let reason = format!(
                "it has no complete Linux platform of {}; pull or build the image, and save it again",
                image.names.first().map_or(what, Reference::to_string)
            );
            return Err(ImageError::archive(b"", reason));
        }
        // Platforms may share blobs.
        image.files.sort_by_key(|file| file.digest);
        image.files.dedup_by_key(|file| file.digest);
        Ok(())
    }

    fn add_variant<'a>(&'a self, image: &mut ArchiveImage<'a>, manifest: &Manifest) -> Result<()> {
        image.files.push(self.blob(&manifest.config)?);
        for (blob, diff_id) in manifest.layers.iter().zip(self.diff_ids(manifest)?) {
            let file = self.layer_file(blob, diff_id)?;
            file.verify_layer(diff_id)?;
            image.files.push(file);
        }
        image.variants.push(manifest.blobs().map(|blob| blob.digest).collect());
        Ok(())
    }

    fn has_layers(&self, manifest: &Manifest) -> Result<bool> {
        let mut layers = manifest.layers.iter().zip(self.diff_ids(manifest)?);
        Ok(layers.all(|(blob, diff_id)| {
            self.has(&blob_name(&blob.digest)) || self.layer_file(blob, diff_id).is_ok()
        }))
    }

    fn diff_ids(&self, manifest: &Manifest) -> Result<Vec<Digest>> {
        let id = self.blob(&manifest.config)?.digest;
        let config = self.document(&blob_name(&id))?;
        Ok(check_configuration(&config, manifest, &format!("image {id}"))?.diff_ids)
    }

    fn docker_image(&self, entry: &DockerEntry) -> Result<ArchiveImage<'_>> {
        let config_bytes = self.document(&entry.config)?;
        let digest = digest_of(&config_bytes);
        // Docker names the file after its digest, so the two must match.
        let stem = entry.config.trim_suffix(".json");
        let stem = stem.rsplit('/').next().unwrap_or_default();
        if let Some(expected) = Digest::from_hex(stem).filter(|expected| *expected != digest) {
            let what = format!("configuration {}", entry.config);
            return Err(ImageError::DigestMismatch { what, expected, actual: digest });
        }
        let (what, max) = ("manifest.json: the number of layers", self.store.limits().layers_max);
        check_limit(what, entry.layers.len(), max, "layers")?;
        let mut files = vec![self.file(&entry.config)?];
        let config = Descriptor::new(manifest::CONFIG_TYPE, digest, files[0].bytes);
        let mut manifest = Manifest { config, layers: Vec::new() };
        for name in &entry.layers {
            let file = self.file(name)?;
            let named = Digest::from_hex(name.trim_prefix("blobs/sha256/"));
            if let Some(expected) = named.filter(|expected| *expected != file.digest) {
                let what = format!("layer {name}");
                return Err(ImageError::DigestMismatch { what, expected, actual: file.digest });
            }
            manifest.layers.push(Descriptor::new("", file.digest, file.bytes));
            files.push(file);
        }
        let configuration =
            check_configuration(&config_bytes, &manifest, &format!("image {digest}"))?;
        let layers = manifest.layers.iter_mut().zip(&files[1..]);
        for ((layer, file), diff_id) in layers.zip(configuration.diff_ids) {
            file.verify_layer(diff_id)?.media_type().clone_into(&mut layer.media_type);
        }
        let tags = entry.repo_tags.iter().flatten();
        let names = tags.map(|tag| Ok(Reference::parse(tag)?.with_default_tag()));
        let image = self.generated_image(&manifest.to_json(), names.collect::<Result<_>>()?)?;
        let variants = vec![files.iter().map(|file| file.digest).collect()];
        Ok(ArchiveImage { files, variants, ..image })
    }

    /// An image without platforms yet, whose root document is `bytes`.
    fn generated_image(&self, bytes: &[u8], names: Vec<Reference>) -> Result<ArchiveImage<'_>> {
        let mut writer = BlobWriter::new(self.store)?;
        writer.write(bytes)?;
        let staged = writer.stage();
        let (files, variants) = (Vec::new(), Vec::new());
        Ok(ArchiveImage { root: staged.digest, names, generated: Some(staged), files, variants })
    }
}

/// Groups the entries of `index.json` by image. Entries with the same name, or without one, are one
/// image if each is for another platform. If `separate_unnamed` is set, those without a name are not
/// grouped.
fn group_entries(index: Vec<Descriptor>, separate_unnamed: bool) -> Vec<Vec<Descriptor>> {
    let mut groups: Vec<Vec<Descriptor>> = Vec::new();
    let mut positions: BTreeMap<Option<String>, usize> = BTreeMap::new();
    for entry in index {
        let name = entry.annotations.get(ANNOTATION_NAME).or(entry.annotations.get(ANNOTATION_REF));
        let may_group = entry.platform.is_some() && !(name.is_none() && separate_unnamed);
        let position = may_group.then(|| *positions.entry(name.cloned()).or_insert(groups.len()));
        let is_new_platform = |group: &&mut Vec<Descriptor>| {
            group.len() <= VARIANTS_MAX && group.iter().all(|it| it.platform != entry.platform)
        };
        match position.and_then(|position| groups.get_mut(position)).filter(is_new_platform) {
            Some(group) => group.push(entry),
            None => groups.push(vec![entry]),
        }
    }
    groups
}

/// Adds an image of `manifest.json`. If it is already listed, only its tags are added.
fn merge<'a>(images: &mut Vec<ArchiveImage<'a>>, entry: ArchiveImage<'a>) {
    let Some(blobs) = entry.variants.first() else { return };
    let has_image = |image: &ArchiveImage<'_>| image.variants.iter().any(|it| it[0] == blobs[0]);
    let Some(position) = images.iter().position(has_image) else {
        images.push(entry);
        return;
    };
    let known: BTreeSet<String> =
        images.iter().flat_map(|image| &image.names).map(Reference::canonical).collect();
    let added = entry.names.into_iter().filter(|name| !known.contains(&name.canonical()));
    images[position].names.extend(added);
}

fn check_limit(what: &str, count: usize, max: usize, unit: &'static str) -> Result<()> {
    if count > max {
        return Err(ImageError::Limit { what: what.to_owned(), limit: max as u64, unit });
    }
    Ok(())
}

/// The image name from an OCI layout's annotations. A bare tag does not count.
fn name_of(descriptor: &Descriptor) -> Option<Reference> {
    let annotation = |key: &str| descriptor.annotations.get(key);
    let name = annotation(ANNOTATION_NAME)
        .or_else(|| annotation(ANNOTATION_REF).filter(|name| name.contains([':', '/'])))?;
    Reference::parse(name).ok().filter(|r| r.digest().is_none()).map(Reference::with_default_tag)
}
