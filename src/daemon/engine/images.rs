//! The operations that users perform on this node's images. Removals keep the images of tasks, and
//! writes make room before and after.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read, Write};
use std::sync::atomic::AtomicBool;

use skep_base::error_chain;
use skep_host::images::{Credentials, ImageError, ImageStore, InUse, PullRequest};
use skep_logic::image_gc::TaskUse;
use skep_model::engine::system::{IndexConfig, RegistryConfig};
use skep_model::engine::task::PullStatus;
use skep_model::host_error::HostError;
use skep_model::image::collection::ImageNames;
use skep_model::image::digest::Digest;
use skep_model::image::platform::Platform;
use skep_model::image::record::ImageRecord;
use skep_model::image::reference::Reference;
use skep_model::image::report::{
    BuildStep, Distribution, LoadedName, PruneReport, PullEvent, Removed,
};
use skep_model::image::variant::ImageVariant;

use crate::handle::Handle;
use crate::storage::records;

type Result<T> = std::result::Result<T, HostError>;
type WriteArchive = Box<dyn FnOnce(&mut dyn Write) -> io::Result<()> + Send>;

/// Placeholder container that marks every image as in use when usage is unknown.
const UNKNOWN_CONTAINER: &str = "unknown";

/// This node's images. The methods of `ImageStore` document the details.
#[derive(Clone, Copy, Debug)]
pub struct Images<'a> {
    pub(super) store: &'a ImageStore,
    pub(super) node: Option<&'a Handle>,
}

impl<'a> Images<'a> {
    /// The images of a node that has no tasks.
    #[must_use]
    pub const fn unused(store: &'a ImageStore) -> Self {
        Self { store, node: None }
    }

    pub fn list(self) -> Vec<ImageRecord> {
        self.store.list()
    }

    pub fn resolve(self, name: &str) -> Result<ImageRecord> {
        Ok(self.store.resolve(name)?)
    }

    pub fn resolve_for_task(self, name: &str) -> Option<ImageRecord> {
        self.store.resolve_for_task(name).ok()
    }

    pub fn configuration(self, id: Digest) -> Result<Option<Vec<u8>>> {
        Ok(self.store.configuration(id)?)
    }

    pub fn history(
        self,
        name: &str,
        image: &ImageRecord,
        platform: Option<&Platform>,
    ) -> Result<(Digest, Vec<BuildStep>)> {
        Ok(self.store.history(name, image, platform)?)
    }

    /// Whether the image with this canonical tag came from an archive, on any node.
    pub fn is_loaded(self, tag: String) -> bool {
        self.store.inventory().iter().any(|it| it.loaded && it.tags.contains(&tag))
    }

    /// Whether the image with this ID came from an archive, on any node.
    pub fn has_loaded_root(self, id: Digest) -> bool {
        self.store.inventory().iter().any(|holding| holding.loaded && holding.id == id)
    }

    /// The root digest of the image that was loaded on this node under this canonical tag.
    pub fn loaded_here(self, tag: String) -> Option<Digest> {
        Some(self.store.inventory().iter().find(|it| it.original && it.tags.contains(&tag))?.digest)
    }

    /// The root digest of this node's image with this canonical tag, wherever it came from.
    pub fn root_of_tag(self, tag: String) -> Option<Digest> {
        Some(self.store.inventory().iter().find(|it| it.tags.contains(&tag))?.digest)
    }

    pub fn tag(self, name: &str, reference: &Reference) -> Result<()> {
        self.store.tag(name, reference)?;
        Ok(self.store.set_tag_time(reference, jiff::Timestamp::now().as_second())?)
    }

    pub fn follow_pin(self, pinned: &Reference, includes_loaded: bool) -> Result<()> {
        self.store.follow_pin(pinned, includes_loaded)?;
        self.store.collect_superseded();
        Ok(())
    }

    /// When the user has set the tag on this node, in Unix seconds.
    pub fn tag_time(self, tag: &Reference) -> Option<i64> {
        self.store.tag_time(tag)
    }

    pub fn remove(self, name: &str, force: bool) -> Result<Vec<Removed>> {
        Ok(self.store.remove(name, force, &self.in_use(TaskUse::History))?)
    }

    /// Removes only untagged images unless `all` is set. Keeps the last two images that each
    /// service ran on this node, so that a rollback needs no registry. A copy for failover has no
    /// tag, so it also keeps the untagged images that services refer to. With `all` it keeps the
    /// loaded ones, which no registry can replace.
    pub fn prune(self, all: bool, selects: &dyn Fn(&ImageRecord) -> bool) -> Result<PruneReport> {
        let referenced = self.referenced(&|it| if all { it.loaded } else { it.tags.is_empty() });
        let keeps = |it: &ImageRecord| referenced.contains(&it.id) || !selects(it);
        Ok(self.store.prune(all, &keeps, &self.in_use(TaskUse::Recent))?)
    }

    pub fn pull(
        self,
        (reference, platform): (&Reference, Option<&Platform>),
        credentials: Option<&Credentials>,
        verify_stored: bool,
        cancelled: &AtomicBool,
        progress: &mut dyn FnMut(PullEvent),
    ) -> Result<()> {
        let request = PullRequest::new(reference, cancelled);
        let request = &PullRequest { platform, credentials, verify_stored, ..request };
        self.store.collect_if_needed();
        self.store.pull_for_user(request, progress)?;
        self.store.collect_if_needed();
        // A pull by digest precedes an update, which ends with `follow_pin`.
        if reference.digest().is_none() {
            self.store.collect_superseded();
        }
        Ok(())
    }

    pub fn active_pulls(self) -> BTreeMap<String, PullStatus> {
        self.store.active_pulls()
    }

    pub fn load(
        self,
        archive: &mut dyn Read,
        progress: &mut dyn FnMut(PullEvent),
    ) -> Result<Vec<LoadedName>> {
        self.store.collect_if_needed();
        let loaded = self.store.load(archive, progress)?;
        self.store.collect_if_needed();
        Ok(loaded)
    }

    pub fn accepts_patches(self) -> bool {
        !self.store.keeps_blobs()
    }

    /// The diff ID of each of `digests` whose layer a load need not send.
    pub fn known_layers(self, digests: &BTreeSet<Digest>) -> BTreeMap<Digest, Digest> {
        self.store.known_layers(digests)
    }

    /// The best base for a layer with these paths and sizes, and the keys of the base's files.
    pub fn describe_base(
        self,
        diff_id: Digest,
        sample: Vec<(Vec<u8>, u64)>,
    ) -> Option<(Digest, Vec<u64>)> {
        self.store.describe_base(diff_id, sample)
    }

    /// Returns the IDs of the images, the size of their archive, and a function that writes it.
    pub fn save(
        self,
        names: &[&str],
        platforms: &[Platform],
    ) -> Result<(Vec<Digest>, u64, WriteArchive)> {
        let (archive, names) = (self.store.save(names, platforms)?, names.join(", "));
        let (ids, bytes) = (archive.ids().to_vec(), archive.bytes());
        let log = move |error: &io::Error| {
            if let Some(error) = error.get_ref().and_then(|it| it.downcast_ref::<ImageError>()) {
                let cause = error_chain::format(error);
                log::error!("cannot save {names:?}: {cause}; pull or load the image again");
            }
        };
        Ok((ids, bytes, Box::new(move |out| archive.write_to(out).inspect_err(log))))
    }

    /// Asks the registry. Calls `must_wait` if the registry is slow, as do the other lookups.
    pub fn distribution(
        self,
        image: &Reference,
        login: Option<&Credentials>,
        must_wait: &dyn Fn() -> bool,
    ) -> Result<Distribution> {
        Ok(self.store.distribution(image, login, must_wait)?)
    }

    /// Asks the registry once whether it serves `image` to this login.
    pub fn check_access(self, image: &Reference, login: Option<&Credentials>) -> Result<()> {
        Ok(self.store.digest_for_task(image, login).map(drop)?)
    }

    pub fn local_distribution(self, image: &Reference) -> Option<Distribution> {
        self.store.local_distribution(image)
    }

    pub fn stored_variants(self, root: Digest) -> Vec<ImageVariant> {
        self.store.stored_variants(root)
    }

    /// Describes `manifest`, if it is a stored platform of a loaded index.
    pub fn loaded_platform(self, manifest: Digest) -> Option<Distribution> {
        self.store.loaded_platform(manifest)
    }

    pub fn declared_volumes(
        self,
        image: &Reference,
        login: Option<&Credentials>,
        must_wait: &dyn Fn() -> bool,
    ) -> Result<Vec<String>> {
        Ok(self.store.look_up_configuration(image, login, must_wait)?.1.volumes)
    }

    /// The time that the builder has recorded, in RFC 3339. May be empty.
    pub fn created(
        self,
        image: &Reference,
        login: Option<&Credentials>,
        must_wait: &dyn Fn() -> bool,
    ) -> Result<String> {
        Ok(self.store.look_up_configuration(image, login, must_wait)?.0)
    }

    pub fn check_login(self, registry: &str, login: &Credentials) -> Result<()> {
        Ok(self.store.check_login(registry, login)?)
    }

    pub fn cache_credentials(self, image: &Reference, login: Credentials) {
        self.store.cache_credentials(image, login);
    }

    /// Adds the insecure registries and the mirrors. `Mirrors` lists only those of Docker Hub.
    pub fn describe_registries(self, config: &mut RegistryConfig) {
        let settings = self.store.registry_config();
        for name in &settings.insecure {
            if name.contains('/') {
                config.insecure_registry_cidrs.push(name.clone());
                continue;
            }
            let index = IndexConfig { name: name.clone(), ..IndexConfig::default() };
            config.index_configs.insert(name.clone(), index);
        }
        for mirror in &settings.mirrors {
            let (name, url) = (mirror.registry().to_owned(), mirror.url().to_owned());
            if name == "docker.io" {
                config.mirrors.push(url.clone());
            }
            let index = IndexConfig { name: name.clone(), secure: true, ..IndexConfig::default() };
            config.index_configs.entry(name).or_insert(index).mirrors.push(url);
        }
    }

    /// The selected images that the current or previous spec of a service refers to. Empty if no
    /// manager responds.
    fn referenced(self, selects: &dyn Fn(&ImageNames) -> bool) -> BTreeSet<Digest> {
        let images = self.store.local_images().into_iter().map(|it| it.names);
        let selected: Vec<_> = images.filter(selects).collect();
        let node = self.node.filter(|_| !selected.is_empty());
        node.and_then(|it| it.rpc().ok()?.query_image_uses(selected).ok())
            .unwrap_or_default()
            .referenced
    }

    /// Returns the callback that the store calls under its lock to get the images in use. On error,
    /// every image counts as in use.
    fn in_use(self, at_least: TaskUse) -> impl Fn() -> InUse {
        let all = self.list();
        move || {
            let Some(node) = self.node else { return InUse::new() };
            records::images_in_use(&node.shared.host.data, at_least).unwrap_or_else(|error| {
                let error = error_chain::format(&error);
                log::error!(
                    "cannot determine which images are in use, so none is removed: {error}"
                );
                all.iter().map(|image| (image.id, UNKNOWN_CONTAINER.to_owned())).collect()
            })
        }
    }
}
