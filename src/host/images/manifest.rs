//! Parses manifests, indexes and image configurations in Docker schema 2 and OCI formats.
//!
//! A document's type is determined from its fields; ambiguous documents are rejected. Keys match in
//! any case, as in Docker: an image that spells `User` as `user` must not run as root.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use skep_model::engine::reflect::json_keys;
use skep_model::image::digest::Digest;
use skep_model::image::platform::Platform;
use skep_model::image::record::{Healthcheck, ImageConfig};

use super::error::{ImageError, Result};
use super::limits::Limits;

/// The `Accept` header for manifest requests.
pub(super) const ACCEPT: &str = "application/vnd.docker.distribution.manifest.v2+json, \
     application/vnd.docker.distribution.manifest.list.v2+json, \
     application/vnd.oci.image.manifest.v1+json, application/vnd.oci.image.index.v1+json";

/// The OCI media type of an image configuration.
pub(super) const CONFIG_TYPE: &str = "application/vnd.oci.image.config.v1+json";

/// Accepted configuration media types. The last four occur in old images, and Docker accepts them
/// too.
const CONFIG_TYPES: &[&str] = &[
    "application/vnd.docker.container.image.v1+json",
    CONFIG_TYPE,
    "application/octet-stream",
    "application/json",
    "text/html",
    "",
];

/// The OCI media type of a manifest.
pub(super) const MANIFEST_TYPE: &str = "application/vnd.oci.image.manifest.v1+json";

/// The OCI media type of an index.
pub(super) const INDEX_TYPE: &str = "application/vnd.oci.image.index.v1+json";

/// A reference to a blob.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Descriptor {
    pub(super) media_type: String,
    pub(super) digest: Digest,
    pub(super) size: u64,
    pub(super) platform: Option<Platform>,
    pub(super) annotations: BTreeMap<String, String>,
}

impl Descriptor {
    pub(super) fn new(media_type: &str, digest: Digest, size: u64) -> Self {
        let media_type = media_type.to_owned();
        Self { media_type, digest, size, platform: None, annotations: BTreeMap::new() }
    }

    fn to_json(&self) -> Value {
        let digest = self.digest.to_string();
        let mut value =
            json!({ "mediaType": self.media_type, "digest": digest, "size": self.size });
        if let Some(Platform { os, architecture, variant }) = &self.platform {
            value["platform"] = json!({ "os": os, "architecture": architecture });
            if !variant.is_empty() {
                value["platform"]["variant"] = json!(variant);
            }
        }
        if !self.annotations.is_empty() {
            value["annotations"] = json!(self.annotations);
        }
        value
    }
}

impl Manifest {
    /// The configuration, then the layers.
    pub(super) fn blobs(&self) -> impl Iterator<Item = &Descriptor> {
        std::iter::once(&self.config).chain(&self.layers)
    }

    /// Serializes this as an OCI manifest. The output must not change between releases: its digest
    /// identifies an image that was loaded without a manifest.
    pub(super) fn to_json(&self) -> Vec<u8> {
        let layers: Vec<_> = self.layers.iter().map(Descriptor::to_json).collect();
        let manifest = json!({
            "schemaVersion": 2,
            "mediaType": MANIFEST_TYPE,
            "config": self.config.to_json(),
            "layers": layers,
        });
        manifest.to_string().into_bytes()
    }
}

/// Serializes an OCI index.
pub(super) fn index_json(entries: &[Descriptor]) -> Vec<u8> {
    let manifests: Vec<_> = entries.iter().map(Descriptor::to_json).collect();
    let index = json!({ "schemaVersion": 2, "mediaType": INDEX_TYPE, "manifests": manifests });
    index.to_string().into_bytes()
}

/// A parsed manifest or index.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Document {
    /// Several images for different platforms.
    Index(Vec<Descriptor>),
    /// One image.
    Image(Manifest),
}

/// One image: its configuration and its layers, lowest first.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Manifest {
    pub(super) config: Descriptor,
    pub(super) layers: Vec<Descriptor>,
}

/// A parsed image configuration.
#[derive(Clone, Debug)]
pub(super) struct Configuration {
    pub(super) platform: Platform,
    pub(super) created: String,
    pub(super) config: ImageConfig,
    pub(super) diff_ids: Vec<Digest>,
}

#[derive(Default)]
struct RawDocument {
    schema_version: Option<u64>,
    media_type: Option<String>,
    manifests: Option<Vec<RawDescriptor>>,
    config: Option<RawDescriptor>,
    layers: Option<Vec<RawDescriptor>>,
}
json_keys!(RawDocument {
    schema_version: "schemaVersion",
    media_type: "mediaType",
    manifests: "manifests",
    config: "config",
    layers: "layers"
});

#[derive(Default)]
struct RawDescriptor {
    media_type: String,
    digest: String,
    size: Option<u64>,
    platform: Option<RawPlatform>,
    annotations: Option<BTreeMap<String, String>>,
}
json_keys!(RawDescriptor {
    media_type: "mediaType",
    digest: "digest",
    size: "size",
    platform: "platform",
    annotations: "annotations"
});

#[derive(Default)]
struct RawPlatform {
    os: String,
    architecture: String,
    variant: String,
}
json_keys!(RawPlatform { os: "os", architecture: "architecture", variant: "variant" });

#[derive(Default)]
struct RawConfiguration {
    os: String,
    architecture: String,
    variant: String,
    created: Option<String>,
    config: Option<RawConfig>,
    rootfs: Option<RawRootfs>,
}
json_keys!(RawConfiguration {
    os: "os",
    architecture: "architecture",
    variant: "variant",
    created: "created",
    config: "config",
    rootfs: "rootfs"
});

#[derive(Default)]
struct RawRootfs {
    diff_ids: Option<Vec<String>>,
}
json_keys!(RawRootfs { diff_ids: "diff_ids" });

type Set = BTreeMap<String, serde::de::IgnoredAny>;

#[derive(Default)]
struct RawConfig {
    user: Option<String>,
    exposed_ports: Option<Set>,
    env: Option<Vec<String>>,
    entrypoint: Option<Vec<String>>,
    cmd: Option<Vec<String>>,
    volumes: Option<Set>,
    working_dir: Option<String>,
    labels: Option<BTreeMap<String, String>>,
    stop_signal: Option<String>,
    healthcheck: Option<RawHealthcheck>,
}
json_keys!(RawConfig {
    user: "User",
    exposed_ports: "ExposedPorts",
    env: "Env",
    entrypoint: "Entrypoint",
    cmd: "Cmd",
    volumes: "Volumes",
    working_dir: "WorkingDir",
    labels: "Labels",
    stop_signal: "StopSignal",
    healthcheck: "Healthcheck"
});

#[derive(Default)]
struct RawHealthcheck {
    test: Option<Vec<String>>,
    interval: u64,
    timeout: u64,
    start_period: u64,
    start_interval: u64,
    retries: u32,
}
json_keys!(RawHealthcheck {
    test: "Test",
    interval: "Interval",
    timeout: "Timeout",
    start_period: "StartPeriod",
    start_interval: "StartInterval",
    retries: "Retries"
});

impl RawDescriptor {
    fn validate(self, what: &str) -> Result<Descriptor> {
        let digest = self.digest.parse();
        Ok(Descriptor {
            media_type: self.media_type,
            digest: digest.map_err(|e| ImageError::manifest(what, e))?,
            size: self.size.ok_or_else(|| ImageError::manifest(what, "missing field `size`"))?,
            platform: self.platform.map(|it| Platform {
                os: it.os,
                architecture: it.architecture,
                variant: it.variant,
            }),
            annotations: self.annotations.unwrap_or_default(),
        })
    }
}

/// Reads a manifest or an index; `what` names it in errors.
pub(super) fn read_document(bytes: &[u8], what: &str, limits: &Limits) -> Result<Document> {
    let invalid = |reason: &str| ImageError::manifest(what, reason);
    let raw: RawDocument =
        serde_json::from_slice(bytes).map_err(|e| ImageError::manifest(what, e))?;
    if raw.schema_version != Some(2) {
        return Err(invalid("only schema version 2 is supported"));
    }
    let (manifests, config, layers) = match (raw.manifests, raw.config, raw.layers) {
        (Some(manifests), None, None) => (manifests, None, Vec::new()),
        (None, Some(config), Some(layers)) => (Vec::new(), Some(config), layers),
        (Some(_), _, _) => return Err(invalid("it is both a manifest and an index")),
        _ => return Err(invalid("it has neither manifests nor a config and layers")),
    };
    let is_index = config.is_none();
    if raw.media_type.as_deref().is_some_and(|t| is_index_type(t) != is_index) {
        return Err(invalid("its mediaType does not match its fields"));
    }
    let Some(config) = config else {
        let manifests = manifests.into_iter().map(|raw| raw.validate(what));
        return manifests.collect::<Result<_>>().map(Document::Index);
    };
    let config = config.validate(what)?;
    if !CONFIG_TYPES.contains(&config.media_type.as_str()) {
        return Err(invalid(&format!("{} is not an image's configuration", config.media_type)));
    }
    let layers: Vec<_> = layers.into_iter().map(|r| r.validate(what)).collect::<Result<_>>()?;
    if layers.len() > limits.layers_max {
        let (what, limit) = (format!("{what}: the number of layers"), limits.layers_max as u64);
        return Err(ImageError::Limit { what, limit, unit: "layers" });
    }
    if let Some(layer) = layers.iter().find(|l| l.size > limits.blob_bytes_max) {
        let what = format!("layer {}", layer.digest);
        return Err(ImageError::Limit { what, limit: limits.blob_bytes_max, unit: "bytes" });
    }
    Ok(Document::Image(Manifest { config, layers }))
}

/// The media type of a valid manifest or index. OCI documents may omit it.
pub(super) fn media_type_of(bytes: &[u8]) -> String {
    match serde_json::from_slice(bytes) {
        Ok(RawDocument { media_type: Some(media_type), .. }) => media_type,
        Ok(RawDocument { manifests: Some(_), .. }) => INDEX_TYPE.to_owned(),
        _ => MANIFEST_TYPE.to_owned(),
    }
}

fn is_index_type(media_type: &str) -> bool {
    media_type.contains("manifest.list") || media_type.contains("image.index")
}

/// The manifest of an index that runs best on `host`.
pub(super) fn choose<'a>(index: &'a [Descriptor], host: &Platform) -> Result<&'a Descriptor> {
    let rank = |d: &Descriptor| match &d.platform {
        Some(platform) => host.rank(platform),
        // Some tools write a single-image index without a platform.
        None => (index.len() == 1).then_some(0),
    };
    let ranked = index.iter().filter_map(|d| Some((rank(d)?, d)));
    let best = ranked.min_by_key(|(rank, _)| *rank);
    best.map(|(_, d)| d).ok_or_else(|| ImageError::NoPlatform { platform: host.to_string() })
}

/// Reads an image configuration; `what` names it in errors.
pub(super) fn read_configuration(bytes: &[u8], what: &str) -> Result<Configuration> {
    let invalid = |reason: &str| ImageError::manifest(what, reason);
    let raw: RawConfiguration =
        serde_json::from_slice(bytes).map_err(|e| ImageError::manifest(what, e))?;
    let mut platform =
        Platform { os: raw.os, architecture: raw.architecture, variant: raw.variant };
    if platform.os.is_empty() {
        "linux".clone_into(&mut platform.os);
    }
    if platform.os != "linux" {
        return Err(invalid(&format!("it is for the operating system {:?}", platform.os)));
    }
    let rootfs = raw.rootfs.ok_or_else(|| invalid("it has no rootfs"))?;
    let diff_ids = rootfs.diff_ids.unwrap_or_default().into_iter();
    let diff_ids = diff_ids.map(|text| text.parse::<Digest>());
    let diff_ids: std::result::Result<Vec<_>, _> = diff_ids.collect();
    let diff_ids = diff_ids.map_err(|e| ImageError::manifest(what, e))?;
    let config = convert_config(raw.config.unwrap_or_default());
    Ok(Configuration { platform, created: raw.created.unwrap_or_default(), config, diff_ids })
}

fn convert_config(raw: RawConfig) -> ImageConfig {
    let keys = |set: Option<Set>| set.unwrap_or_default().into_keys().collect();
    let healthcheck = raw.healthcheck.map(|h| Healthcheck {
        test: h.test.unwrap_or_default(),
        interval_nanos: h.interval,
        timeout_nanos: h.timeout,
        start_period_nanos: h.start_period,
        start_interval_nanos: h.start_interval,
        retries: h.retries,
    });
    ImageConfig {
        user: raw.user.unwrap_or_default(),
        exposed_ports: keys(raw.exposed_ports),
        env: raw.env.unwrap_or_default(),
        entrypoint: raw.entrypoint.unwrap_or_default(),
        cmd: raw.cmd.unwrap_or_default(),
        volumes: keys(raw.volumes),
        working_dir: raw.working_dir.unwrap_or_default(),
        labels: raw.labels.unwrap_or_default(),
        stop_signal: raw.stop_signal.unwrap_or_default(),
        healthcheck,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEX: &str = "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";

    fn read(text: &str) -> std::result::Result<Document, String> {
        let text = text.replace("HEX", HEX);
        read_document(text.as_bytes(), "manifest", &Limits::default()).map_err(|e| e.to_string())
    }

    #[test]
    fn manifests_and_indexes_are_distinguished() {
        let image = r#"{"schemaVersion":2,"config":{"digest":"sha256:HEX","size":3},
            "layers":[{"digest":"sha256:HEX","size":9}]}"#;
        let Document::Image(manifest) = read(image).unwrap() else { panic!("an image") };
        assert_eq!((manifest.config.size, manifest.layers[0].size), (3, 9));
        let index = r#"{"schemaVersion":2,"manifests":[
            {"digest":"sha256:HEX","size":1,"platform":{"os":"linux","architecture":"arm64"}},
            {"digest":"sha256:HEX","size":2,"platform":{"os":"unknown","architecture":"unknown"}},
            {"digest":"sha256:HEX","size":3,"platform":{"os":"linux","architecture":"amd64"}}]}"#;
        let Document::Index(index) = read(index).unwrap() else { panic!("an index") };
        assert_eq!(choose(&index, &Platform::linux("amd64", "")).unwrap().size, 3);
        let none = choose(&index, &Platform::linux("riscv64", "")).unwrap_err();
        assert_eq!(
            none.to_string(),
            "no matching manifest for linux/riscv64 in the manifest list entries"
        );
    }

    #[test]
    fn legacy_config_media_types_are_accepted() {
        for kind in CONFIG_TYPES {
            let text = format!(
                r#"{{"schemaVersion":2,"config":{{"mediaType":"{kind}","digest":"sha256:HEX",
                "size":3}},"layers":[]}}"#
            );
            assert!(matches!(read(&text), Ok(Document::Image(_))), "{kind}");
        }
    }

    #[test]
    fn ambiguous_and_invalid_documents_are_rejected() {
        for (text, expected) in [
            (r#"{"schemaVersion":1,"manifests":[]}"#, "schema version 2"),
            (r#"{"schemaVersion":2}"#, "neither"),
            (r#"{"schemaVersion":2,"manifests":[],"layers":[]}"#, "both"),
            (
                r#"{"schemaVersion":2,"mediaType":"application/vnd.oci.image.index.v1+json",
                "config":{"digest":"sha256:HEX","size":3},"layers":[]}"#,
                "mediaType",
            ),
            (r#"{"schemaVersion":2,"config":{"digest":"sha256:HEX","size":-3},"layers":[]}"#, "-3"),
            (
                r#"{"schemaVersion":2,"config":{"digest":"sha256:zz","size":3},"layers":[]}"#,
                "digest",
            ),
            (
                r#"{"schemaVersion":2,"config":{"digest":"../../etc/passwd","size":3},"layers":[]}"#,
                "digest",
            ),
            (
                r#"{"schemaVersion":2,"config":{"mediaType":"application/vnd.cncf.helm.config.v1+json",
                "digest":"sha256:HEX","size":3},"layers":[]}"#,
                "helm",
            ),
            ("{", "EOF"),
        ] {
            let error = read(text).unwrap_err();
            assert!(error.contains(expected), "{text}: {error}");
        }
        let layers = vec![r#"{"digest":"sha256:HEX","size":9}"#; 128].join(",");
        let text = format!(
            r#"{{"schemaVersion":2,"config":{{"digest":"sha256:HEX","size":3}},"layers":[{layers}]}}"#
        );
        assert!(read(&text).unwrap_err().contains("limit of 127 layers"));
    }

    #[test]
    fn configurations_keep_what_containers_need() {
        let text = format!(
            r#"{{"architecture":"arm","variant":"v7","os":"linux","created":"2024-01-02T03:04:05Z",
            "config":{{"Env":["A=b"],"Entrypoint":null,"Cmd":["sh"],"ExposedPorts":{{"80/tcp":{{}}}},
            "Labels":null,"StopSignal":"SIGQUIT","Healthcheck":{{"Test":["NONE"],"Interval":5}}}},
            "rootfs":{{"type":"layers","diff_ids":["sha256:{HEX}"]}},"history":[{{}}]}}"#
        );
        let read = read_configuration(text.as_bytes(), "config").unwrap();
        assert_eq!(read.platform.to_string(), "linux/arm/v7");
        assert_eq!(read.config.exposed_ports, ["80/tcp"]);
        assert_eq!(read.config.stop_signal, "SIGQUIT");
        assert_eq!(read.config.healthcheck.unwrap().interval_nanos, 5);
        assert_eq!(read.diff_ids.len(), 1);
        assert!(read_configuration(br#"{"os":"windows","rootfs":{}}"#, "config").is_err());
    }

    #[test]
    fn keys_match_in_any_case() {
        let text = r#"{"Architecture":"arm","OS":"linux","RootFS":{"Diff_IDs":["sha256:HEX"]},
            "Config":{"User":"","user":"nobody","workingDir":"/www","labels":{"User":"a","user":"b"},
            "volumes":{"/Data":{}},"HealthCheck":{"startperiod":5}}}"#;
        let found = read_configuration(text.replace("HEX", HEX).as_bytes(), "config").unwrap();
        assert_eq!((found.platform, found.diff_ids.len()), (Platform::linux("arm", ""), 1));
        let config = found.config;
        assert_eq!([config.user, config.working_dir], ["nobody", "/www"]);
        assert_eq!(json!(config.labels), json!({"User": "a", "user": "b"}));
        assert_eq!(config.volumes, ["/Data"]);
        assert_eq!(config.healthcheck.unwrap().start_period_nanos, 5);
        let index = r#"{"SchemaVersion":2,"Manifests":[
            {"Digest":"sha256:HEX","Size":1,"Platform":{"OS":"linux","Architecture":"arm64"}}]}"#;
        assert_eq!(media_type_of(index.as_bytes()), INDEX_TYPE);
        let Document::Index(index) = read(index).unwrap() else { panic!("an index") };
        assert_eq!(index[0].platform, Some(Platform::linux("arm64", "")));
    }
}
