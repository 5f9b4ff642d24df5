//! Builds one image for all its platforms, and loads it into the cluster unless that already has it.

use skep_compose::stack::{Build, Service};
use skep_model::engine::image::ImageInspect;
use skep_model::image::platform::Platform;
use skep_model::label;
use skep_model::service::Labels;

use super::bases::Base;
use super::builder::Builder;
use super::layout::{Exported, Layout};
use super::{check, tag};
use crate::client::{Client, encode};
use crate::context::Context;
use crate::deploy::spec::image_of;
use crate::error::CliError;
use crate::image_archive::Upload;
use crate::output::age::{now_micros, parse_micros};
use crate::output::pull_progress;

/// The build of one service's image.
pub(super) struct ImageBuild<'a> {
    pub(super) builder: Builder,
    pub(super) service: &'a Service,
    pub(super) build: &'a Build,
    pub(super) bases: &'a [Base<'a>],
}

/// The result of the build for one platform.
struct Variant<'a> {
    platform: &'a Platform,
    /// The builder's image ID.
    id: String,
    /// `None` while the cluster's image has this ID for the platform.
    exported: Option<Exported>,
}

impl ImageBuild<'_> {
    pub(super) fn run(&self, ctx: &mut Context, platforms: &[Platform]) -> Result<(), CliError> {
        let (image, mut layout) = (tag(self.service), Layout::create()?);
        let loaded_ids = self.loaded_ids(&ctx.client)?;
        let mut variants = Vec::new();
        for (index, platform) in platforms.iter().enumerate() {
            let id = self.build_with_bases(platform, &layout)?;
            let mut exported = None;
            if loaded_ids.get(index) != Some(&id) {
                exported = Some(self.export(&id, platform, &layout)?);
            }
            variants.push(Variant { platform, id, exported });
        }
        if variants.iter().map(|variant| &variant.id).eq(&loaded_ids) {
            return ctx.print_line(&format!("Image {image} is up to date"));
        }

        // The new image needs its unchanged platforms too. The builder has them in its cache.
        for variant in variants.iter_mut().filter(|variant| variant.exported.is_none()) {
            variant.id = self.build_with_bases(variant.platform, &layout)?;
            variant.exported = Some(self.export(&variant.id, variant.platform, &layout)?);
        }
        let mut labels = Labels::new();
        label::BUILD_IDS.set(&mut labels, variants.iter().map(|it| it.id.clone()).collect());
        // A deploy never goes back to an older image, but a build from the cache has its old date.
        let previous = parse_micros(&inspect(&ctx.client, &image)?.created).unwrap_or(0);
        let created = now_micros().max(previous + 1_000_000);
        for Variant { platform, exported, .. } in variants {
            if let Some(mut exported) = exported {
                exported.set_metadata(created, labels.clone());
                layout.add(exported, &image, platform)?;
            }
        }
        load(ctx, &layout)
    }

    /// The builder's IDs of the image that the cluster has under the tag, one for each platform.
    fn loaded_ids(&self, client: &Client) -> Result<Vec<String>, CliError> {
        // Another manager may have a newer image under the tag than this one.
        let resolved = check(client, self.service)?.spec;
        let labels = inspect(client, image_of(&resolved))?.config.labels;
        Ok(label::BUILD_IDS.get(&labels).unwrap_or_default())
    }

    /// Returns the builder's ID of the image.
    fn build_with_bases(&self, platform: &Platform, layout: &Layout) -> Result<String, CliError> {
        for base in self.bases {
            let platform = base.platform.as_ref().unwrap_or(platform);
            let is_allowed =
                base.build.platforms.is_empty() || base.build.platforms.contains(platform);
            if is_allowed
                && (base.is_context || self.builder.may_have_other_platform(&base.image, platform))
            {
                let id =
                    self.builder.build(base.build, &base.image, platform, layout.directory())?;
                self.correct_architecture(&id, base.build, &base.image, platform, layout)?;
            }
        }
        self.builder.build(self.build, &tag(self.service), platform, layout.directory())
    }

    fn export(&self, id: &str, platform: &Platform, layout: &Layout) -> Result<Exported, CliError> {
        let id = self.correct_architecture(id, self.build, &tag(self.service), platform, layout)?;
        self.builder.export(&id, &mut |archive| layout.read(archive))
    }

    /// Builds again without the cache if that has supplied an image for another architecture. Returns
    /// the ID of the correct image.
    fn correct_architecture(
        &self,
        id: &str,
        build: &Build,
        image: &str,
        platform: &Platform,
        layout: &Layout,
    ) -> Result<String, CliError> {
        if !self.builder.has_other_architecture(id, platform) {
            return Ok(id.to_owned());
        }
        let mut uncached = build.clone();
        uncached.flags.push("--no-cache".to_owned());
        self.builder.build(&uncached, image, platform, layout.directory())
    }
}

/// An image that the node lacks has empty fields.
fn inspect(client: &Client, image: &str) -> Result<ImageInspect, CliError> {
    match client.get(&format!("/images/{}/json", encode(image))) {
        Err(error) if error.is_not_found() => Ok(ImageInspect::default()),
        found => found,
    }
}

fn load(ctx: &mut Context, layout: &Layout) -> Result<(), CliError> {
    let (client, source_name) = (&ctx.client, "the built image");
    let upload = Upload { client, source_name, is_quiet: ctx.has_events(), lists_layers: false };
    let response = match upload.patched(&layout.members()?)? {
        Some(response) => response,
        None => upload.unchanged(&mut layout.archive()?, None)?,
    };
    pull_progress::render(response.body, ctx, false)
}
