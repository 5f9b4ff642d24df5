//! Loads the images of a backup, and reports those that the restored project cannot get.
//!
//! The next deploy starts the backup's digests, whatever their tags mean.
//!
//! **Invariant:** a restore moves no tag that another project uses, and none to an older image.

use std::collections::BTreeSet;

use skep_base::escape;
use skep_compose::translate::default_image;
use skep_model::engine::image::ImageInspect;
use skep_model::engine::project_backup::SavedService;
use skep_model::image::platform::Platform;
use skep_model::image::reference::{Reference, has_tag, strip_digest};
use skep_model::problem::{Problem, argument};

use super::folder::BackupFolder;
use super::images::{Holder, holders};
use super::targets::Targets;
use crate::args::image::Load;
use crate::client::nodes::{self, NodeClient};
use crate::client::{Client, encode};
use crate::commands::image;
use crate::context::{Context, Destination};
use crate::deploy::plan::variants::hosts;
use crate::deploy::spec::image_of;
use crate::error::{CliError, plain};
use crate::images::{look_up, stored_variants};

pub(super) struct RestoredImages<'a> {
    targets: &'a Targets<'a>,
    nodes: Vec<NodeClient>,
    /// The services of the manifest. An image that is named after the project has the new name.
    pub services: Vec<SavedService>,
}

impl<'a> RestoredImages<'a> {
    pub(super) fn new(targets: &'a Targets<'a>) -> Result<Self, CliError> {
        let Targets { manifest, project, client, .. } = targets;
        // A name in the file stays, even if it looks like a generated one.
        let names_image = |key: &str| {
            let services = targets.file.and_then(|file| file.root.get("services"));
            services.and_then(|all| all.get(key)?.str_at("image")).is_some()
        };
        let services = manifest.services.iter().map(|it| {
            if names_image(&it.key) { it.clone() } else { renamed(it, &manifest.project, project) }
        });
        Ok(Self { targets, nodes: nodes::reachable(client)?, services: services.collect() })
    }

    /// The keys of the services whose tags other projects use.
    pub(super) fn shared_tags(&self) -> Vec<String> {
        let shared = self.services.iter().filter(|service| self.is_tag_shared(&service.image));
        shared.map(|service| service.key.clone()).collect()
    }

    fn is_tag_shared(&self, image: &str) -> bool {
        let Targets { manifest, owners, cluster, .. } = self.targets;
        let tag = |image: &str| {
            Reference::parse(strip_digest(image)).ok().map(Reference::with_default_tag)
        };
        let deployed = cluster.services.iter().map(|service| image_of(&service.spec));
        let original = manifest.services.iter().filter(|_| owners.has_original);
        let mut others =
            deployed.filter(|other| *other != image).chain(original.map(|it| it.image.as_str()));
        others.any(|other| tag(other) == tag(image))
    }

    pub(super) fn load(&self, backup: &BackupFolder, ctx: &mut Context) -> Result<(), CliError> {
        let manifest = self.targets.manifest;
        for name in BTreeSet::from_iter(manifest.images.iter().map(|archive| &archive.name)) {
            // An image has one archive for each platform.
            let archives = Vec::from_iter(manifest.images.iter().filter(|it| it.name == *name));
            let wants_tag = name.contains('@') && has_tag(name);
            let mut found = holders(&self.nodes, name);
            found.retain(|holder| !wants_tag || holder.node.id == self.targets.local.id);
            // A load would turn a pulled image, which other projects may use, into a loaded one.
            if BTreeSet::from_iter(found.iter().map(Holder::platform)).len() < archives.len() {
                ctx.print_line(&format!("Loading image {}", escape::single_line(name)))?;
                for archive in archives {
                    let input = Some(backup.path_of(archive).display().to_string());
                    let silent = &mut ctx.redirected(Destination::Nowhere);
                    image::load(&Load { input, quiet: true }, silent)?;
                }
            }
            let users = manifest.services.iter().zip(&self.services);
            let users = users.filter(|(saved, _)| wants_tag && saved.image == *name);
            for image in BTreeSet::from_iter(users.map(|(_, restored)| &restored.image)) {
                self.tag(image, ctx)?;
            }
        }
        Ok(())
    }

    /// Gives a built or loaded image its tag on this node, unless that has to stay.
    fn tag(&self, image: &str, ctx: &mut Context) -> Result<(), CliError> {
        let tag = strip_digest(image);
        let digest = image.rsplit(':').next().and_then(|hex| hex.get(..12)).unwrap_or_default();
        let restored: ImageInspect = ctx.client.get(&format!("/images/{digest}/json"))?;
        let created = |image: &ImageInspect| image.created.parse::<jiff::Timestamp>().ok();
        let mut others = holders(&self.nodes, tag);
        others.retain(|holder| holder.image.id != restored.id);
        // A tag belongs to a multi-platform image, and not to one of its platforms.
        if self.is_tag_shared(image) || is_platform_of(&ctx.client, image, tag) {
            return Ok(());
        }
        if is_platform_of(&ctx.client, tag, image) {
            others.retain(|holder| holder.node.id != self.targets.local.id);
        }
        if others.iter().any(|holder| created(&holder.image) >= created(&restored)) {
            return ctx.print_error(&format!(
                "WARNING: the tag {tag} stays with a newer image. The next 'up' starts that of the \
                 backup, but a later one may not. To move the tag, run 'skep tag {digest} {tag}'"
            ));
        }
        ctx.client.post_empty(&format!("/images/{digest}/tag?repo={}", encode(tag))).map(drop)
    }

    /// Fails if neither a node nor its registry has an image. `command` is `skep compose` with the
    /// options of the project.
    pub(super) fn check_available(&self, command: &str, ctx: &mut Context) -> Result<(), CliError> {
        let platforms = hosts(self.targets.cluster.nodes.iter(), &[]);
        let can_run = |holder: &Holder<'_>| {
            let image = Platform::linux(&holder.image.architecture, &holder.image.variant);
            // An image that names no architecture runs on every node.
            holder.image.architecture.is_empty()
                || platforms.iter().any(|node| node.rank(&image).is_some())
        };
        let pinned = self.services.iter().filter(|service| service.image.contains('@'));
        let mut problems = Vec::new();
        for image in BTreeSet::from_iter(pinned.map(|service| &service.image)) {
            if !holders(&self.nodes, image).iter().any(can_run) {
                problems.extend(self.explain_missing(image, command, ctx)?);
            }
        }
        if problems.is_empty() {
            return Ok(());
        }
        let cause = format!(
            "the files and data of project {} are restored, but it cannot start yet.\n",
            self.targets.project
        );
        let problem = Problem::join(problems, "\n").prefixed(cause).next_remedy("\n");
        Err(plain(
            problem.mention("Then start the project with", format!("{command} up -d")).advise("."),
        ))
    }

    /// For an image that no node has. Returns `None` if its registry has it.
    fn explain_missing(
        &self,
        image: &str,
        command: &str,
        ctx: &mut Context,
    ) -> Result<Option<Problem>, CliError> {
        let users = Vec::from_iter(self.services.iter().filter(|service| service.image == image));
        let keys = Vec::from_iter(users.iter().map(|service| argument(&service.key))).join(" ");
        let create = |flag: &str| format!("{command} up --no-start --no-deps {flag} {keys}");
        let missing =
            format!("Neither the backup nor a node has the image {image} for this cluster");
        if users.iter().any(|it| it.file_image == default_image(self.targets.project, &it.key)) {
            let problem = Problem::new(missing).separated_by(". ");
            return Ok(Some(problem.run("To build it again, run", create("--build")).advise(".")));
        }
        let Err(error) = look_up(image, ctx)? else { return Ok(None) };
        let tag = strip_digest(image);
        if error.is_not_found() && has_tag(tag) && look_up(tag, ctx)?.is_ok() {
            let problem = Problem::new(format!("{missing}, and its registry has dropped it"));
            let words = format!("To use the current {tag}, which may be a newer version, run");
            return Ok(Some(
                problem.separated_by(". ").run(words, create("--pull always")).advise("."),
            ));
        }
        Ok(Some(format!(
            "{missing}, and its registry does not provide it ({}). Repair the registry, or name \
             another image for {keys} in the Compose file.",
            escape::single_line(&error.to_string()) ).into()))
    }
}

/// Whether the node has both images, and `image` is one platform of `index`.
fn is_platform_of(node: &Client, image: &str, index: &str) -> bool {
    let stored = stored_variants(node, image).zip(stored_variants(node, index));
    stored.is_some_and(|(image, index)| {
        image.digest != index.digest && index.manifests.iter().any(|it| it.digest == image.digest)
    })
}

fn renamed(service: &SavedService, old_project: &str, new_project: &str) -> SavedService {
    let old = default_image(old_project, &service.key);
    if service.file_image != old {
        return service.clone();
    }
    let new = default_image(new_project, &service.key);
    SavedService {
        image: service.image.replacen(&old, &new, 1),
        file_image: new,
        ..service.clone()
    }
}
