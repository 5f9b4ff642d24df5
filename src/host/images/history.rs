//! The build steps of an image, from its configuration.

use skep_model::engine::reflect::json_keys;
use skep_model::image::digest::Digest;
use skep_model::image::platform::Platform;
use skep_model::image::record::ImageRecord;
use skep_model::image::report::BuildStep;

use super::error::{ImageError, Result};
use super::store::ImageStore;

#[derive(Default)]
struct RawConfiguration {
    history: Option<Vec<BuildStep>>,
}
json_keys!(RawConfiguration { history: "history" });

impl ImageStore {
    /// The ID and the build steps, oldest first, of `image` or of another `platform` of it. `name`
    /// is what resolved to `image`.
    ///
    /// # Errors
    /// The platform is not stored, or the configuration is damaged.
    pub fn history(
        &self,
        name: &str,
        image: &ImageRecord,
        platform: Option<&Platform>,
    ) -> Result<(Digest, Vec<BuildStep>)> {
        let (id, sizes) = match platform.filter(|it| it.rank(&image.platform) != Some(0)) {
            None => (image.id, image.layers.iter().map(|layer| layer.bytes).collect()),
            Some(platform) => self.other_platform(name, image, platform)?,
        };
        let raw: RawConfiguration = serde_json::from_slice(&self.inner.read_blob(&id)?)
            .map_err(|e| ImageError::manifest(format!("history of {name}"), e))?;
        Ok((id, assign_sizes(raw.history.unwrap_or_default(), sizes)))
    }

    /// The ID and the layer sizes.
    fn other_platform(
        &self,
        name: &str,
        image: &ImageRecord,
        platform: &Platform,
    ) -> Result<(Digest, Vec<u64>)> {
        let root = self.inner.state.lock().root_of(name, image.id);
        let mut variants = root.map(|root| self.inner.read_variants(root)).unwrap_or_default();
        variants.retain(|variant| self.inner.is_complete(variant));
        let found = variants.iter().find(|variant| platform.rank(&variant.platform) == Some(0));
        let Some((id, variant)) = found.and_then(|variant| Some((variant.id()?, variant))) else {
            return Err(ImageError::PlatformMismatch {
                name: name.to_owned(),
                requested: platform.to_string(),
                actual: image.platform.to_string(),
            });
        };
        let size = |(blob, diff_id)| Ok(self.inner.ensure_layer(diff_id, Some(blob))?.bytes);
        Ok((id, variant.layers().map(size).collect::<Result<_>>()?))
    }
}

/// Gives each step that made a layer the next size. A layer without a step gets an empty one.
fn assign_sizes(mut steps: Vec<BuildStep>, sizes: Vec<u64>) -> Vec<BuildStep> {
    let mut sizes = sizes.into_iter();
    for step in steps.iter_mut().filter(|step| !step.empty_layer) {
        step.bytes = sizes.next().unwrap_or(0);
    }
    steps.extend(sizes.map(|bytes| BuildStep { bytes, ..BuildStep::default() }));
    steps
}
