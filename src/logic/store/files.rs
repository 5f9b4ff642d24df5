//! Resolves references to secrets, configs and registry credentials.

use std::collections::BTreeSet;

use skep_model::payload::PayloadKind;
use skep_model::problem::Problem;
use skep_model::protocol::delivery::{Key, TASK_FILES_BYTES_MAX};
use skep_model::security::registry_auth;
use skep_model::service::ContainerSpec;

use super::Store;

impl Store {
    /// The data that `key` refers to, and whether it is a template.
    #[must_use]
    pub fn content(&self, key: &Key) -> Option<(&[u8], bool)> {
        match key {
            Key::Secret(id) => self.secret(*id).map(|it| (&it.data[..], it.templating)),
            Key::Config(id) => self.config(*id).map(|it| (&it.data[..], it.templating)),
            Key::Registry(name) => {
                self.resource_named(registry_auth::KIND, name).map(|it| (&it.payload[..], false))
            }
        }
    }

    fn name_of(&self, key: &Key) -> Option<&str> {
        match key {
            Key::Secret(id) => self.secret(*id).map(|it| it.name.as_str()),
            Key::Config(id) => self.config(*id).map(|it| it.name.as_str()),
            Key::Registry(_) => None,
        }
    }

    /// Checks that the container's secrets and configs exist with these IDs and names, and are not
    /// too large together.
    ///
    /// # Errors
    /// With swarmkit's text for those that are missing.
    pub(crate) fn check_files(&self, container: &ContainerSpec) -> Result<(), Problem> {
        for kind in [PayloadKind::Secret, PayloadKind::Config] {
            let files = container.files().filter(|file| file.kind == kind);
            let missing = files.filter(|file| self.name_of(&file.key) != Some(file.name));
            let names = Vec::from_iter(missing.map(|file| file.name).collect::<BTreeSet<_>>());
            if !names.is_empty() {
                let plural = if names.len() > 1 { "s" } else { "" };
                return Err(Problem::new(format!(
                    "{kind}{plural} not found: {}",
                    names.join(", ")
                ))
                .about_all(names));
            }
        }
        let contents = container.files().filter_map(|file| self.content(&file.key));
        let bytes = contents.fold(0, |sum: usize, (data, _)| sum.saturating_add(data.len()));
        if bytes > TASK_FILES_BYTES_MAX {
            return Err(format!(
                "the secrets and configs of one task have {bytes} bytes, and the limit is \
                 {TASK_FILES_BYTES_MAX}; put large files into the image or a volume"
            )
            .into());
        }
        Ok(())
    }
}
