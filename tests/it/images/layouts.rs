//! Builds the OCI layouts that Docker, buildx and skopeo write.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use skep_model::image::digest::Digest;

use super::archive::{Tar, gzip, sha256};

const MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";
const INDEX: &str = "application/vnd.oci.image.index.v1+json";

/// The files of an archive.
#[derive(Clone, Default)]
pub(crate) struct Layout(BTreeMap<String, Vec<u8>>);

/// The descriptors of one platform.
pub(crate) struct Image {
    pub(super) manifest: Value,
    pub(super) config: Value,
    pub(super) layer: Value,
}

impl Layout {
    pub(crate) fn blob(&mut self, media_type: &str, bytes: Vec<u8>) -> Value {
        let digest = format!("sha256:{}", sha256(&bytes));
        let descriptor = json!({ "mediaType": media_type, "digest": digest, "size": bytes.len() });
        self.0.insert(path(&descriptor), bytes);
        descriptor
    }

    /// Adds an image with one gzip layer, which has the file `f` with `content`.
    pub(super) fn image(&mut self, architecture: &str, content: &str) -> Image {
        let tar = Tar::default().file("f", content.as_bytes()).finish();
        let config = json!({
            "os": "linux", "architecture": architecture,
            "rootfs": { "type": "layers", "diff_ids": [format!("sha256:{}", sha256(&tar))] },
            "history": [
                { "created": "1970-01-01T00:00:00Z", "created_by": "COPY\tf /", "comment": "first" },
                {
                    "created": "2024-01-02T03:04:05Z", "empty_layer": true,
                    "created_by": format!("LABEL text=\x1b[2J{}", "x".repeat(50)),
                },
            ],
        });
        let config = self.blob("application/vnd.oci.image.config.v1+json", bytes(&config));
        let layer = self.blob("application/vnd.oci.image.layer.v1.tar+gzip", gzip(&tar));
        let mut manifest = self.manifest(&config, &layer);
        manifest["platform"] = json!({ "os": "linux", "architecture": architecture });
        Image { manifest, config, layer }
    }

    pub(crate) fn manifest(&mut self, config: &Value, layer: &Value) -> Value {
        let manifest = json!({ "schemaVersion": 2, "mediaType": MANIFEST, "config": config, "layers": [layer] });
        self.blob(MANIFEST, bytes(&manifest))
    }

    /// Adds a provenance attestation, as buildx does by default.
    pub(super) fn attestation(&mut self) -> Value {
        let config = json!({ "os": "unknown", "architecture": "unknown" });
        let mut descriptor = {
            let config = self.blob("application/vnd.oci.image.config.v1+json", bytes(&config));
            let statement = self.blob("application/vnd.in-toto+json", b"{}".to_vec());
            self.manifest(&config, &statement)
        };
        descriptor["platform"] = config;
        descriptor["annotations"] = json!({ "vnd.docker.reference.type": "attestation-manifest" });
        descriptor
    }

    pub(crate) fn index(&mut self, entries: &[&Value]) -> Value {
        let index = json!({ "schemaVersion": 2, "mediaType": INDEX, "manifests": entries });
        self.blob(INDEX, bytes(&index))
    }

    /// The content of the blob with this digest.
    pub(super) fn get(&self, digest: &str) -> Option<&Vec<u8>> {
        self.0.get(&format!("blobs/{}", digest.replace(':', "/")))
    }

    pub(super) fn remove(&mut self, blob: &Value) {
        self.0.remove(&path(blob)).unwrap();
    }

    /// The archive with these `manifests` in `index.json`, and these images in `manifest.json`.
    pub(crate) fn archive(&self, manifests: &Value, docker: &[(&Image, &[&str])]) -> Vec<u8> {
        let index = json!({ "schemaVersion": 2, "manifests": manifests });
        let mut tar = Tar::default().file("index.json", &bytes(&index));
        let entry = |(image, tags): &(&Image, &[&str])| json!({ "Config": path(&image.config), "RepoTags": tags, "Layers": [path(&image.layer)] });
        if !docker.is_empty() {
            tar = tar.file("manifest.json", &bytes(&docker.iter().map(entry).collect()));
        }
        self.0.iter().fold(tar, |tar, (name, data)| tar.file(name, data)).finish()
    }
}

/// The descriptor with Docker's annotations for `name`, which has a tag.
pub(super) fn named(descriptor: &Value, name: &str) -> Value {
    let mut descriptor = descriptor.clone();
    descriptor["annotations"] = json!({
        "io.containerd.image.name": format!("docker.io/library/{name}"),
        "org.opencontainers.image.ref.name": name.split_once(':').unwrap().1,
    });
    descriptor
}

pub(crate) fn digest(descriptor: &Value) -> Digest {
    descriptor["digest"].as_str().unwrap().parse().unwrap()
}

pub(super) fn path(descriptor: &Value) -> String {
    format!("blobs/sha256/{}", digest(descriptor).hex())
}

fn bytes(value: &Value) -> Vec<u8> {
    value.to_string().into_bytes()
}

/// `app:1` for amd64 and arm64, as Docker's containerd store saves it on an ARM machine. Its index
/// also lists an attestation, a platform without layers and a platform without a manifest.
pub(super) struct MultiPlatform {
    pub(super) archive: Vec<u8>,
    pub(super) root: Digest,
    pub(super) amd64: Image,
    pub(super) arm64: Image,
    pub(super) attestation: Value,
}

impl MultiPlatform {
    /// `arm64_content` is the content of the file `f` on arm64.
    pub(super) fn new(arm64_content: &str) -> Self {
        let mut layout = Layout::default();
        let [arm64, amd64] = [layout.image("arm64", arm64_content), layout.image("amd64", "amd64")];
        let [s390x, ppc64le] = ["s390x", "ppc64le"].map(|name| layout.image(name, name));
        layout.remove(&s390x.layer);
        layout.remove(&ppc64le.manifest);
        let attestation = layout.attestation();
        let platforms = [&s390x, &arm64, &amd64, &ppc64le].map(|image| &image.manifest);
        let index = layout.index(&[&platforms[..], &[&attestation]].concat());
        let archive = layout.archive(&json!([named(&index, "app:1")]), &[(&arm64, &["app:1"])]);
        Self { archive, root: digest(&index), amd64, arm64, attestation }
    }
}
