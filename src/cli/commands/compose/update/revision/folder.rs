//! Reads the folder of a revision, checks that it is complete, and loads its images.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, BufRead as _, BufReader, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::Duration;

use skep_compose::diagnostic::Diagnostics;
use skep_compose::project::Project;
use skep_compose::stack::{ResolveImage, Stack};
use skep_compose::translate::clean;
use skep_model::engine::image::ImageVariants;
use skep_model::engine::project::ProjectFiles;
use skep_model::engine::service::Service;
use skep_model::engine::stream::ProgressMessage;
use skep_model::engine::task::{Platform, TaskSpec};
use skep_model::image::digest::Digest;
use skep_model::image::reference::{Reference, strip_digest};
use skep_model::label;
use skep_model::problem::{Problem, argument};
use skep_model::revision::Revision;

use super::result;
use crate::client::{Client, encode, nodes};
use crate::context::Context;
use crate::deploy::apply::project_files;
use crate::deploy::input_files;
use crate::deploy::load::{self, LoadOptions};
use crate::deploy::revision::{self, ImageFiles, image_files, is_archive};
use crate::deploy::select::load_stack;
use crate::deploy::spec::image_of;
use crate::error::{CliError, plain, report};
use crate::image_archive::Upload;
use crate::images::{has_loaded_tag, inspect, with_tag};
use crate::input::text_file;
use crate::json;

const CHECKSUMS_NAME: &str = "SHA256SUMS";

/// A larger file of checksums is refused.
const CHECKSUMS_BYTES_MAX: u64 = 1 << 20;

/// A folder must stay unchanged for this long.
const SETTLE_TIME: Duration = Duration::from_secs(1);

pub(super) struct Folder {
    pub stack: Stack,
    pub files: ProjectFiles,
    pub revision: Revision,
    pub directory: PathBuf,
    project: Project,
    options: LoadOptions,
    /// The content of the files that `stack` was loaded from.
    contents: BTreeMap<PathBuf, Vec<u8>>,
    image_files: ImageFiles,
}

impl Folder {
    pub(super) fn read(
        path: &str,
        options: LoadOptions,
        client: &Client,
        is_dry_run: bool,
    ) -> Result<Self, CliError> {
        let directory = std::path::absolute(path).and_then(|it| it.read_dir().map(|_| clean(&it)));
        let directory =
            directory.map_err(|source| CliError::File { path: path.to_owned(), source })?;
        let working_directory = Some(directory.clone());
        // A timer and a login shell must get the same result.
        let options = LoadOptions {
            working_directory,
            skip_shell_variables: true,
            needs_all_variables: true,
            env_files: env_files(&directory, &options.env_files)?,
            ..options
        };
        let loaded = Self::load(directory.clone(), &options);
        input_files::explain(loaded, &options, client).inspect_err(|_| {
            if !is_dry_run {
                result::record_invalid(client, &directory);
            }
        })
    }

    fn load(directory: PathBuf, options: &LoadOptions) -> Result<Self, CliError> {
        let (project, stack) = load_stack(options)?;
        let image_files = image_files(&directory)?;
        let refuse = |cause: &str, remedy: &str| {
            let cause = format!("{} {cause}", directory.display());
            plain(Problem::new(cause).advise(format!("{remedy}, or finish copying the folder")))
        };
        if !project.files.iter().all(|file| file.starts_with(&directory)) {
            return Err(refuse("has no Compose file", "name another"));
        }
        if project.is_named_after_directory {
            return Err(refuse("has no project name", "add 'name: NAME' to its Compose file"));
        }
        let files = project_files::collect(&project, options);
        let revision = revision::of_folder(&stack, &files)?.ok_or_else(|| {
            refuse("has no revision", "add 'x-skep: {revision: 1}' to its Compose file")
        })?;
        let contents = options.host.read.take();
        Ok(Self {
            stack,
            files,
            revision,
            directory,
            project,
            options: options.clone(),
            contents,
            image_files,
        })
    }

    /// The options with which `up` or `update` reads the same variables, each after a space.
    pub(super) fn env_options(&self) -> String {
        self.options
            .env_files
            .iter()
            .map(|path| format!(" --env-file {}", argument(path)))
            .collect()
    }

    pub(super) fn archives(&self) -> impl Iterator<Item = &PathBuf> {
        self.image_files.keys().filter(|path| is_archive(path))
    }

    /// Refuses a folder whose copy is not complete. Writes nothing.
    pub(super) fn verify(&self) -> Result<(), CliError> {
        self.verify_checksums()?;
        std::thread::sleep(SETTLE_TIME);
        self.check_unchanged()
    }

    /// Refuses a folder that lacks a file which the running version has read, and still needs it.
    pub(super) fn check_input_files(
        &self,
        is_trusted: bool,
        ctx: &mut Context,
    ) -> Result<(), CliError> {
        let last_deploy = project_files::fetch(&self.stack.name, &ctx.client)?;
        input_files::check(&self.project, &self.options, last_deploy.as_ref(), is_trusted, ctx)
    }

    fn check_mounts(&self) -> Result<(), CliError> {
        let mut diagnostics = Diagnostics::default();
        for service in self.stack.services.iter().filter(|it| !it.local_paths.is_empty()) {
            let message = "a revision cannot mount a path of its folder, which has no rollback: use \
                           a volume for data, and configs or secrets for files";
            service.origin.error(&mut diagnostics, message);
        }
        load::report(diagnostics)
    }

    fn check_unchanged(&self) -> Result<(), CliError> {
        let is_same =
            |(path, old): (&PathBuf, &Vec<u8>)| fs::read(path).is_ok_and(|new| new == *old);
        if self.contents.iter().all(is_same) && image_files(&self.directory)? == self.image_files {
            return Ok(());
        }
        let cause = format!("{} is still changing", self.directory.display());
        Err(plain(Problem::new(cause).advise("try again when its copy is complete")))
    }

    fn verify_checksums(&self) -> Result<(), CliError> {
        let path = self.directory.join(CHECKSUMS_NAME);
        let text = match text_file::read(&path.to_string_lossy(), CHECKSUMS_BYTES_MAX) {
            Err(CliError::File { source, .. }) if source.kind() == ErrorKind::NotFound => {
                return Ok(());
            }
            text => text?,
        };
        let refuse = |cause: String| {
            let problem = Problem::new(format!("{}: {cause}", path.display())).single_line();
            plain(problem.advise("copy the folder again, or renew that file with sha256sum"))
        };
        let listed = parse_checksums(&text).map_err(refuse)?;
        let listed =
            BTreeMap::from_iter(listed.map(|(name, sum)| (clean(&self.directory.join(name)), sum)));
        if let Some(file) =
            self.archives().chain(&self.project.files).find(|it| !listed.contains_key(*it))
        {
            return Err(refuse(format!("{} is not listed", file.display())));
        }
        for (file, expected) in listed.iter().filter(|(file, _)| **file != path) {
            match sha256(file) {
                Ok(actual) if actual == *expected => {}
                Ok(_) => return Err(refuse(format!("{} has another checksum", file.display()))),
                Err(error) => {
                    return Err(refuse(format!("cannot read {}: {error}", file.display())));
                }
            }
        }
        Ok(())
    }

    /// Loads the archives on this node. Returns the canonical names of their tags.
    pub(super) fn load_images(&self, ctx: &mut Context) -> Result<BTreeSet<String>, CliError> {
        let mut tags = BTreeSet::new();
        for path in self.archives() {
            let name = path.display().to_string();
            ctx.print_note(&Problem::new(format!("Loading {name}")).single_line())?;
            tags.extend(load_archive(&ctx.client, &name).map_err(|error| {
                let problem = error.problem().prefixed(format!("cannot load {name}: "));
                // A conflict names the image that a patch archive needs.
                if matches!(error, CliError::Daemon { status: 409, .. }) {
                    return plain(problem);
                }
                plain(problem.suffixed("\nCopy the archive again, or make room for it."))
            })?);
        }
        let used = self.stack.services.iter().filter_map(|it| canonical(image_of(&it.spec)));
        for tag in tags.difference(&used.collect()) {
            ctx.print_error(&format!("WARNING: an archive has {tag}, which no service uses"))?;
        }
        self.check_unchanged().map(|()| tags)
    }

    /// The stack to plan. A service gets the image of an archive with its tag, or else the image that it
    /// or another service has under that name. Other tags on the nodes may be left from a failed revision.
    pub(super) fn stack_for(
        &self,
        loaded_tags: &BTreeSet<String>,
        deployed: &[Service],
        client: &Client,
    ) -> Result<Stack, CliError> {
        self.check_mounts()?;
        let mut stack = self.stack.clone();
        for service in &mut stack.services {
            let name = with_tag(image_of(&service.spec));
            let current =
                deployed.iter().map(|it| &it.spec).find(|it| it.name == service.spec.name);
            // The same revision may be in another folder on each node.
            current.inspect(|it| label::CONFIG_FILES.copy(&it.labels, &mut service.spec.labels));
            let mut candidates = current.into_iter().chain(deployed.iter().map(|it| &it.spec));
            let kept = candidates.find(|it| strip_digest(image_of(it)) == name);
            service.pin = if has_tag_of(loaded_tags, &name) {
                let (image, pin) = loaded_pin(client, &name)?;
                Some(
                    kept.filter(|it| image_of(it) == image)
                        .map_or(pin, |it| it.task_template.clone()),
                )
            } else {
                let follows_registry = service.resolve_image == Some(ResolveImage::Always);
                kept.filter(|_| !follows_registry).map(|it| it.task_template.clone())
            };
        }
        Ok(stack)
    }
}

/// The folder's `.env`, and then the file with the values of this site, which take precedence.
fn env_files(directory: &Path, given: &[String]) -> Result<Vec<String>, CliError> {
    let (own, mut outside) = (directory.join(".env"), Vec::new());
    for name in given {
        let path = std::path::absolute(name).map(|path| clean(&path));
        outside.push(path.map_err(|source| CliError::File { path: name.clone(), source })?);
    }
    outside.retain(|path| *path != own);
    if outside.len() > 1 || outside.iter().any(|path| path.starts_with(directory)) {
        let problem = Problem::new("--from takes one --env-file, from outside its folder");
        return Err(plain(
            problem.advise("put the values that all sites share in the folder's .env"),
        ));
    }
    if !outside.is_empty() && own.exists() {
        outside.insert(0, own);
    }
    Ok(outside.iter().map(|path| path.to_string_lossy().into_owned()).collect())
}

fn canonical(image: &str) -> Option<String> {
    Some(Reference::parse(image).ok()?.with_default_tag().canonical())
}

/// The names and checksums in the output of `sha256sum`.
fn parse_checksums(text: &str) -> Result<impl Iterator<Item = (String, Digest)>, String> {
    let mut entries = Vec::new();
    for (line, number) in text.lines().zip(1..) {
        if line.trim().is_empty() || line.starts_with('#') {
            continue;
        }
        let entry = line.trim().split_once([' ', '\t']).and_then(|(sum, name)| {
            let name = name.trim_start().trim_start_matches('*');
            Some((name.to_owned(), Digest::from_hex(&sum.to_lowercase())?))
        });
        entries.push(entry.ok_or_else(|| format!("line {number} is not a checksum and a name"))?);
    }
    Ok(entries.into_iter())
}

fn sha256(path: &Path) -> io::Result<Digest> {
    if !path.metadata()?.is_file() {
        return Err(io::Error::other("it is not a regular file"));
    }
    let mut reader = BufReader::with_capacity(1 << 16, File::open(path)?);
    let mut context = aws_lc_rs::digest::Context::new(&aws_lc_rs::digest::SHA256);
    while let chunk @ [_, ..] = reader.fill_buf()? {
        context.update(chunk);
        let length = chunk.len();
        reader.consume(length);
    }
    context.finish().as_ref().try_into().map(Digest).map_err(io::Error::other)
}

/// Returns the canonical names of the archive's tags.
fn load_archive(client: &Client, path: &str) -> Result<Vec<String>, CliError> {
    let file =
        File::open(path).map_err(|source| CliError::File { path: path.to_owned(), source })?;
    let upload = Upload { client, source_name: path, is_quiet: true, lists_layers: false };
    let mut tags = Vec::new();
    for line in upload.archive(file)?.text()?.lines() {
        let message: ProgressMessage = json::decode(line)?;
        if !message.error.is_empty() {
            return Err(plain(message.error));
        }
        tags.extend(message.stream.trim().strip_prefix("Loaded image: ").and_then(canonical));
    }
    Ok(tags)
}

/// The pinned name of the image that this node has loaded under `tag`, and a template with it.
fn loaded_pin(client: &Client, tag: &str) -> Result<(String, TaskSpec), CliError> {
    let path = format!("/skep/image-variants?stored=1&anyOrigin=1&image={}", encode(tag));
    let variants: ImageVariants = client.get(&path)?;
    let (image, mut pin) = (format!("{tag}@{}", variants.digest), TaskSpec::default());
    pin.container_spec.get_or_insert_default().image.clone_from(&image);
    let platforms = variants.manifests.iter().filter_map(|manifest| {
        let mut parts = manifest.platform.split('/').map(str::to_owned);
        Some(Platform::for_placement(parts.next()?, parts.next()?))
    });
    pin.placement.get_or_insert_default().platforms = platforms.collect();
    Ok((image, pin))
}

/// Whether one of these canonical tags is that of `image`.
pub(super) fn has_tag_of(tags: &BTreeSet<String>, image: &str) -> bool {
    canonical(strip_digest(image)).is_some_and(|tag| tags.contains(&tag))
}

/// Has each node drop the tag of these pinned images, if another revision has loaded it there. `up` would
/// take that for the user's choice. A failure is only reported.
pub(super) fn drop_outdated_tags(client: &Client, images: &BTreeSet<&str>) {
    for image in images {
        let path = format!("/skep/pinned-tag?loaded=1&image={}", encode(image));
        for node in nodes::reachable(client).unwrap_or_default() {
            report(node.client.post_empty(&path).map(drop));
        }
    }
}

/// Gives these tags of this node back to the images of the services. A failure is only reported, because
/// the services name their digests.
pub(super) fn restore_tags(client: &Client, services: &[Service]) {
    for image in services.iter().map(|service| image_of(&service.spec)) {
        let tag = strip_digest(image);
        let [pinned, tagged] = [image, tag].map(|name| inspect(client, name));
        if let Some((pinned, tagged)) = pinned.zip(tagged)
            && pinned.id != tagged.id
            && has_loaded_tag([client].into_iter(), image)
        {
            let path = format!("/images/{}/tag?repo={}", encode(image), encode(tag));
            report(client.post_empty(&path).map(drop));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checksums_parse_as_each_system_writes_them() {
        let (sum, digest) = ("AB".repeat(32), Digest([0xab; 32]));
        let text = format!("{sum}  a b.yaml\r\n\n# note\n{sum} *./images/c.tar");
        let expected = ["a b.yaml", "./images/c.tar"].map(|name| (name.to_owned(), digest));
        assert_eq!(Vec::from_iter(parse_checksums(&text).unwrap()), expected);
        for text in [&sum[..40], &sum, &format!("{}  a", &sum[..62])] {
            assert_eq!(parse_checksums(text).err().unwrap(), "line 1 is not a checksum and a name");
        }
    }
}
