//! Selects and exports the images of a backup.
//!
//! An archive keeps the image's digest, and is named `NAME:TAG@DIGEST` if a restore should tag it. That
//! of a pulled image is named `NAME@DIGEST`: with the tag, it would take precedence over its registry.
//! A node stores only its own platform of a pulled image, so each platform has an archive of that name.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Read;

use skep_model::engine::image::{ARCHIVE_SIZE_HEADER, ImageInspect};
use skep_model::engine::project_backup::SavedService;
use skep_model::image::reference::Reference;

use crate::client::nodes::{self, NodeClient};
use crate::client::{Client, Payload, encode};
use crate::context::Context;
use crate::error::{CliError, plain};
use crate::images::{has_loaded_tag, inspect, is_loaded, look_up, pull_pinned, stored_variants};

/// Writes the archive of the named image to the backup.
type WriteArchive<'a> = &'a mut dyn FnMut(&str, &mut dyn Read) -> Result<(), CliError>;

/// A node that has an image.
pub(super) struct Holder<'a> {
    pub node: &'a NodeClient,
    pub image: ImageInspect,
}

impl Holder<'_> {
    pub(super) fn platform(&self) -> String {
        format!("{}/{}", self.image.architecture, self.image.variant)
    }

    fn is_loaded(&self) -> bool {
        is_loaded(&self.image)
    }
}

pub(super) fn holders<'a>(nodes: &'a [NodeClient], image: &str) -> Vec<Holder<'a>> {
    let holder = |node: &'a NodeClient| Some(Holder { node, image: inspect(&node.client, image)? });
    nodes.iter().filter_map(holder).collect()
}

/// The images that a backup will contain.
#[derive(Default)]
pub(super) struct Images {
    /// The name of each archive, with the node that exports it.
    sources: Vec<(String, Client)>,
    /// The size of all archives.
    pub bytes: u64,
}

impl Images {
    /// Selects the images that were built or loaded, or that their registries have dropped.
    /// `with_pulled` selects the others too, and pulls those that no node has.
    pub(super) fn select(
        services: &[SavedService],
        with_pulled: bool,
        ctx: &mut Context,
    ) -> Result<Self, CliError> {
        let nodes = nodes::reachable(&ctx.client)?;
        let mut images = Self::default();
        for image in BTreeSet::from_iter(services.iter().map(|service| &service.image)) {
            let reference = Reference::parse(image).map_err(|error| plain(error.to_string()))?;
            if reference.clone().with_default_tag().is_hello() {
                continue;
            }
            let mut found = holders(&nodes, image);
            // A platform of a loaded archive is an image of its own only after its first use.
            let has_platform = |node: &&NodeClient| stored_variants(&node.client, image).is_some();
            if found.is_empty()
                && let Some(node) = nodes.iter().find(has_platform)
            {
                pull_pinned(&node.client, image, &mut ctx.for_progress())?;
                found = holders(&nodes, image);
            }
            if found.is_empty() && with_pulled {
                pull_pinned(&ctx.client.clone(), image, &mut ctx.for_progress()).map_err(
                    |error| {
                        plain(format!(
                            "no backup was written, because no node has the image {image}, and it \
                         cannot be pulled ({error}): load it, or omit --with-images"
                        ))
                    },
                )?;
                found = holders(&nodes, image);
            }
            if found.is_empty() {
                if let Err(error) = look_up(image, ctx)? {
                    ctx.print_error(&format!(
                        "WARNING: the backup lacks the image {image}, which neither a node nor its \
                         registry provides: {error}"
                    ))?;
                }
            } else if reference.digest().is_none() {
                // Each node may have another image under the tag, and a node loads only one.
                if with_pulled || found[0].is_loaded() {
                    images.add(image, &found[..1])?;
                }
            } else if found.iter().any(Holder::is_loaded) {
                let has_tag = has_loaded_tag(nodes.iter().map(|node| &node.client), image);
                let untagged = reference.without_tag().to_string();
                images.add(if has_tag { image } else { &untagged }, &found)?;
            } else if with_pulled || look_up(image, ctx)?.is_err_and(|error| error.is_not_found()) {
                images.add(&reference.without_tag().to_string(), &found)?;
            }
        }
        Ok(images)
    }

    /// Adds one archive for each platform that the nodes have.
    fn add(&mut self, name: &str, holders: &[Holder<'_>]) -> Result<(), CliError> {
        if self.sources.iter().any(|(added, _)| added == name) {
            return Ok(());
        }
        let mut by_platform = BTreeMap::new();
        for holder in holders {
            // The node on which the user has loaded an image has all its platforms.
            let chosen: &mut &Holder<'_> = by_platform.entry(holder.platform()).or_insert(holder);
            if holder.image.repo_digests.is_empty() {
                *chosen = holder;
            }
        }
        for Holder { node, .. } in by_platform.into_values() {
            let response = node.client.stream("GET", &save_path(name), Payload::None)?;
            let size = response.headers.get(ARCHIVE_SIZE_HEADER);
            self.bytes +=
                size.and_then(|size| size.to_str().ok()?.parse::<u64>().ok()).unwrap_or(0);
            self.sources.push((name.to_owned(), node.client.clone()));
        }
        Ok(())
    }

    /// Passes each image's archive to `write`.
    pub(super) fn export(&self, write: WriteArchive<'_>) -> Result<(), CliError> {
        for (image, node) in &self.sources {
            let mut body = node.stream("GET", &save_path(image), Payload::None)?.body;
            write(image, &mut body)?;
        }
        Ok(())
    }
}

fn save_path(image: &str) -> String {
    format!("/images/get?names={}", encode(image))
}
