//! The images of a backup: which ones it contains, and how a restore loads them.

use std::io::Read;

use super::folder::BackupFolder;
use crate::base::collections::BTreeMap;
use crate::base::escape;
use crate::cli::args::image::Load;
use crate::cli::client::{Client, Payload, encode, nodes};
use crate::cli::commands::image;
use crate::cli::context::{Context, Destination};
use crate::cli::credentials::registry_auth;
use crate::cli::error::CliError;
use crate::cli::images::inspect;
use crate::compose::translate::default_image;
use crate::model::engine::image::ARCHIVE_SIZE_HEADER;
use crate::model::engine::project_backup::{Manifest, SavedService};
use crate::model::image::reference::strip_digest;

/// Writes the archive of the named image to the backup.
type WriteArchive<'a> = &'a mut dyn FnMut(&str, &mut dyn Read) -> Result<(), CliError>;

/// The images that a backup will contain.
#[derive(Default)]
pub(super) struct Images {
    /// Each image, with a node that has it.
    sources: BTreeMap<String, Client>,
    /// The size of all archives.
    pub bytes: u64,
}

impl Images {
    /// Selects the images that were built or loaded, or that their registries have dropped.
    /// `with_pulled` selects the others too.
    pub(super) fn select(
        services: &[SavedService],
        with_pulled: bool,
        ctx: &mut Context,
    ) -> Result<Self, CliError> {
        let nodes = nodes::reachable(&ctx.client)?;
        let mut images = Self::default();
        for SavedService { image, .. } in services.iter().filter(|it| it.image.contains('@')) {
            let found = nodes.iter().find_map(|node| Some((node, inspect(&node.client, image)?)));
            let Some((node, found)) = found.filter(|_| !images.sources.contains_key(image)) else {
                continue;
            };
            let login = registry_auth::header_or_warn(ctx, image)?;
            let look_up = || {
                ctx.client
                    .with_registry_auth(login.as_deref())
                    .get_text(&format!("/distribution/{}/json", encode(image)))
            };
            if with_pulled
                || found.repo_digests.is_empty()
                || look_up().is_err_and(|it| it.is_not_found())
            {
                let response = node.client.stream("GET", &save_path(image), Payload::None)?;
                let size = response
                    .headers
                    .get(ARCHIVE_SIZE_HEADER)
                    .and_then(|it| it.to_str().ok()?.parse::<u64>().ok());
                images.bytes += size.unwrap_or(0);
                images.sources.insert(image.clone(), node.client.clone());
            }
        }
        Ok(images)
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

pub(super) fn renamed(service: &SavedService, old: &str, new: &str) -> SavedService {
    let [old, new] = [old, new].map(|project| default_image(project, &service.key));
    match service.file_image == old {
        true => SavedService {
            image: service.image.replacen(&old, &new, 1),
            file_image: new,
            ..service.clone()
        },
        false => service.clone(),
    }
}

pub(super) fn load(
    manifest: &Manifest,
    restored: &[SavedService],
    backup: &BackupFolder,
    ctx: &mut Context,
) -> Result<(), CliError> {
    for archive in &manifest.images {
        ctx.print_line(&format!("Loading image {}", escape::single_line(&archive.name)))?;
        let input = Some(backup.path_of(archive).display().to_string());
        image::load(&Load { input, quiet: true }, &mut ctx.redirected(Destination::Nowhere))?;
        for (_, new) in
            manifest.services.iter().zip(restored).filter(|it| it.0.image == archive.name)
        {
            let digest =
                new.image.rsplit(':').next().and_then(|it| it.get(..12)).unwrap_or_default();
            ctx.client.post_empty(&format!(
                "/images/{digest}/tag?repo={}",
                encode(strip_digest(&new.image))
            ))?;
        }
    }
    Ok(())
}
