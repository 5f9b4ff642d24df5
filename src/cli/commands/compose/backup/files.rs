//! Unpacks a backup's project folder beside the current directory's files, and merges the two.
//!
//! A file that differs is renamed, never deleted. The files that the backup lacks stay, except in a
//! mounted directory: a program may read every file there, so that is replaced as a whole.
//!
//! The staging directory mirrors the paths of the backup's machine. It also has the env, secret and
//! Compose files from outside the folder, so that the project loads there as it did originally.
//!
//! A file that the project reads through a link becomes a regular file of the folder, because the link
//! may lead nowhere, or to the original's live file.

use std::fs::{self, DirBuilder, File, Metadata};
use std::io::{self, BufRead, BufReader, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, fchown};
use std::path::{Path, PathBuf};

use skep_base::io_error::if_exists;
use skep_compose::load::Need;
use skep_compose::project::Project;
use skep_compose::translate::clean;
use skep_model::engine::project_backup::{Manifest, SavedData};

use super::content::bind_sources;
use super::failed;
use super::folder::BackupFolder;
use crate::commands::compose::stale_files::{implicit_names, set_aside};
use crate::deploy::input_files::relative_path;
use crate::deploy::load::{LoadOptions, load_silently};
use crate::deploy::revision;
use crate::error::{CliError, plain, report};

const STAGING: &str = ".skep-restore";

/// A larger archive is not that of a file which the Compose loader reads, and is not staged.
const OUTSIDE_FILE_BYTES_MAX: u64 = 8 << 20;

/// A file outside the folder that the project reads.
pub(super) struct OutsideFile {
    /// Its path on the backup's machine.
    name: String,
    unpacked: PathBuf,
    /// Its path from the folder, if the project names it so.
    pub relative: Option<String>,
}

impl OutsideFile {
    pub(super) fn equals(&self, path: &Path) -> bool {
        path.canonicalize().and_then(|path| are_equal(&self.unpacked, &path)).unwrap_or(false)
    }
}

/// The unpacked folder. Dropping it deletes what is left of it.
pub(super) struct Staged {
    target: PathBuf,
    /// Has the name of `target`, from which a project may take its own.
    root: PathBuf,
    /// The existing paths that get another name.
    pub replaced: Vec<PathBuf>,
    /// The paths to move into place, relative to `root`.
    added: Vec<PathBuf>,
    /// The sources of the binds in the folder, relative to `root`.
    mounted: Vec<PathBuf>,
    outside: Vec<OutsideFile>,
    /// The names of the linked files that the folder now has.
    linked: Vec<String>,
}

impl Staged {
    pub(super) fn new(
        backup: &BackupFolder,
        manifest: &Manifest,
        target: &Path,
    ) -> Result<Self, CliError> {
        let staging = target.join(STAGING);
        if_exists(fs::remove_dir_all(&staging)).map_err(failed(&staging))?;
        let folder = clean(&Path::new("/").join(&manifest.folder));
        let parent = mirrored(target, folder.parent().unwrap_or(&folder));
        let mut staged = Self {
            target: target.to_owned(),
            root: parent.join(target.file_name().unwrap_or(STAGING.as_ref())),
            replaced: Vec::new(),
            added: Vec::new(),
            mounted: Vec::new(),
            outside: Vec::new(),
            linked: Vec::new(),
        };
        unpack(&backup.path_of(&manifest.files), &staged.root)?;
        for saved @ SavedData { archive, source, is_linked_file, .. } in &manifest.data {
            if *is_linked_file {
                staged.add_linked_file(&archive.name, &folder, &backup.path_of(archive))?;
            } else if source.is_empty()
                && saved.name().is_bind()
                && archive.bytes <= OUTSIDE_FILE_BYTES_MAX
            {
                staged.add_outside_file(&archive.name, &backup.path_of(archive))?;
            }
        }
        staged.find_relative_files(&manifest.options);
        Ok(staged)
    }

    /// Stages the archive if it has a single file.
    fn add_outside_file(&mut self, name: &str, archive: &Path) -> Result<(), CliError> {
        let unpacked = mirrored(&self.target, Path::new(name));
        if unpacked.starts_with(&self.root) || self.root.starts_with(&unpacked) {
            return Ok(());
        }
        if let Some(file) = self.unpack_file(archive)? {
            let parent = unpacked.parent().unwrap_or(&unpacked);
            let moved = fs::create_dir_all(parent).and_then(|()| fs::rename(file, &unpacked));
            moved.map_err(failed(&unpacked))?;
            self.outside.push(OutsideFile { name: name.to_owned(), unpacked, relative: None });
        }
        Ok(())
    }

    /// Unpacks the archive, and returns its file if it has a single one.
    fn unpack_file(&self, archive: &Path) -> Result<Option<PathBuf>, CliError> {
        let scratch = self.target.join(STAGING).join("archive");
        if_exists(fs::remove_dir_all(&scratch)).map_err(failed(&scratch))?;
        let extracted = unpack(archive, &scratch)?;
        let is_single = extracted.entries == 1 && !extracted.has_root;
        let file = entries(&scratch)?.pop().map(|entry| scratch.join(entry));
        Ok(file.filter(|file| is_single && file.is_file() && !file.is_symlink()))
    }

    /// Replaces the links on the way to a file with directories, and the last one with the file.
    /// `folder` is that of the backup.
    fn add_linked_file(
        &mut self,
        name: &str,
        folder: &Path,
        archive: &Path,
    ) -> Result<(), CliError> {
        let original = clean(Path::new(name));
        let inner = original.strip_prefix(folder).ok().filter(|inner| inner.file_name().is_some());
        let (Some(inner), Some(file)) = (inner, self.unpack_file(archive)?) else {
            return Err(plain("the backup has an invalid linked file, so nothing was changed"));
        };
        let path = self.root.join(inner);
        let mut parents = Vec::from_iter(inner.ancestors().skip(1).map(|it| self.root.join(it)));
        parents.reverse();
        let real_root = self.root.canonicalize().map_err(failed(&self.root))?;
        let stays_inside = path.canonicalize().is_ok_and(|real| {
            real.starts_with(&real_root) && are_equal(&real, &file).unwrap_or(false)
        });
        if !stays_inside {
            // A linked directory may lead to the disk with the data. At the original's path it
            // stays, and the file is imported through it.
            if self.target == folder && parents.iter().any(|parent| parent.is_symlink()) {
                return Ok(());
            }
            for parent in &parents {
                if parent.is_symlink() {
                    fs::remove_file(parent).map_err(failed(parent))?;
                }
                fs::create_dir_all(parent).map_err(failed(parent))?;
            }
            fs::rename(file, &path).map_err(failed(&path))?;
        }
        self.linked.push(name.to_owned());
        Ok(())
    }

    /// Whether the folder has the file of this archive, which then needs no import.
    pub(super) fn has_linked_file(&self, saved: &SavedData) -> bool {
        saved.is_linked_file && self.linked.contains(&saved.archive.name)
    }

    /// Only a relative path leads the loader to the staged copy of an outside file.
    fn find_relative_files(&mut self, options: &[String]) {
        let load = self.load_options(options, None);
        let Ok((file, _)) = load_silently(&load) else { return };
        let mut named = Vec::from_iter(load.host.read.borrow().keys().cloned());
        if let Some(file) = &file {
            named.extend(file.unread_files.iter().map(|path| clean(path)));
            let payloads =
                ["secrets", "configs"].into_iter().flat_map(|it| file.root.entries_at(it));
            let payloads = payloads.filter_map(|(_, payload)| payload.str_at("file"));
            let lists = file.inactive.values().flat_map(|service| {
                service.items_at("env_file").iter().chain(service.items_at("label_file"))
            });
            let lists = lists.filter_map(|list| list.str_at("path").or(list.as_str()));
            named.extend(payloads.chain(lists).map(|path| file.resolve(path)));
        }
        for file in &mut self.outside {
            if named.contains(&file.unpacked) && !options.contains(&file.name) {
                file.relative =
                    Some(relative_path(&self.root, &file.unpacked).display().to_string());
            }
        }
    }

    pub(super) fn outside_file(&self, saved: &SavedData) -> Option<&OutsideFile> {
        self.outside.iter().find(|file| saved.source.is_empty() && file.name == saved.archive.name)
    }

    /// Loads the project as `up` will, with the options of the backup.
    pub(super) fn load(&self, options: &[String], name: Option<&str>) -> Option<Project> {
        load_silently(&self.load_options(options, name)).ok()?.0
    }

    /// Why the unpacked files do not load. Empty if they do.
    pub(super) fn load_errors(&self, options: &[String], name: &str) -> Vec<String> {
        match load_silently(&self.load_options(options, Some(name))) {
            Ok((_, diagnostics)) => diagnostics.errors.iter().map(ToString::to_string).collect(),
            Err(error) => vec![error.to_string()],
        }
    }

    fn load_options(&self, options: &[String], name: Option<&str>) -> LoadOptions {
        let values = |flag: &'static str| {
            options
                .as_chunks::<2>()
                .0
                .iter()
                .filter(move |it| it[0] == flag)
                .map(|it| it[1].clone())
        };
        let staged_path = |path: String| {
            let outside = self.outside.iter().find(|file| file.name == path);
            let staged =
                outside.map_or_else(|| self.root.join(&path), |file| file.unpacked.clone());
            staged.display().to_string()
        };
        LoadOptions {
            files: values("-f").map(staged_path).collect(),
            env_files: values("--env-file").map(staged_path).collect(),
            profiles: values("--profile").collect(),
            name: name.map(str::to_owned).or_else(|| values("-p").next()),
            project_directory: Some(self.root.display().to_string()),
            working_directory: Some(self.root.clone()),
            need: Need::Names,
            skip_consistency: true,
            ..LoadOptions::default()
        }
    }

    /// How the restored project names a file that [`Self::load`] has read.
    pub(super) fn final_name(&self, path: &Path) -> String {
        let path = clean(path);
        match self.outside.iter().find(|file| file.unpacked == path) {
            Some(file) => file.relative.as_ref().unwrap_or(&file.name).clone(),
            None => path.strip_prefix(&self.root).unwrap_or(&path).display().to_string(),
        }
    }

    /// Adds a file under a name that the backup does not use, and returns that name.
    pub(super) fn add_file(
        &self,
        stem: &str,
        extension: &str,
        text: &str,
    ) -> Result<String, CliError> {
        let numbered = (2..u32::MAX).map(|number| format!("{stem}-{number}.{extension}"));
        let mut names = [format!("{stem}.{extension}")].into_iter().chain(numbered);
        let name = names.find(|name| self.root.join(name).symlink_metadata().is_err());
        let name = name.unwrap_or_default();
        self.write_new(&name, text.as_bytes(), None).map(|()| name)
    }

    /// Appends a variable to `.env`. A link there becomes a file, because its target may be shared.
    pub(super) fn set_variable(&self, name: &str, value: &str) -> Result<(), CliError> {
        let path = self.root.join(".env");
        let source = if path.is_symlink() { self.resolve_link(".env") } else { path.clone() };
        // It may be a Python environment, which the loader ignores.
        if source.is_dir() {
            return Ok(());
        }
        let mut text = if_exists(fs::read(&source)).map_err(failed(&source))?.unwrap_or_default();
        let value = serde_json::to_string(value).unwrap_or_default().replace('$', "\\$");
        text.extend(format!("\n# Added by 'skep compose restore'.\n{name}={value}\n").bytes());
        let previous = source.metadata().ok();
        if_exists(fs::remove_file(&path)).map_err(failed(&path))?;
        self.write_new(".env", &text, previous)
    }

    /// The file that a link of the folder leads to: the staged one if the backup has it.
    fn resolve_link(&self, name: &str) -> PathBuf {
        let staged = self.root.join(name);
        if staged.exists() { staged } else { self.resolve_after_merge(&self.target.join(name)) }
    }

    /// The file gets the owner and mode of the `previous` one, or else the owner of the folder.
    fn write_new(
        &self,
        name: &str,
        bytes: &[u8],
        previous: Option<Metadata>,
    ) -> Result<(), CliError> {
        let path = self.root.join(name);
        let mode = previous.as_ref().map_or(0o644, |previous| previous.mode() & 0o777);
        let write = || {
            let mut file = File::options().write(true).create_new(true).mode(mode).open(&path)?;
            let owner = previous.map_or_else(|| self.root.metadata(), Ok)?;
            fchown(&file, Some(owner.uid()), Some(owner.gid()))?;
            file.write_all(bytes)
        };
        write().map_err(failed(&path))
    }

    /// An absolute path without the links that it will have after [`Self::merge`].
    pub(super) fn resolve_after_merge(&self, path: &Path) -> PathBuf {
        skep_archive::mounts::resolve_with(path, &|link| self.link_after_merge(link))
    }

    fn link_after_merge(&self, path: &Path) -> Option<PathBuf> {
        match path.strip_prefix(&self.target) {
            Ok(inner) if self.added.iter().any(|added| inner.starts_with(added)) => {
                fs::read_link(self.root.join(inner)).ok()
            }
            _ if self.replaced.iter().any(|replaced| path.starts_with(replaced)) => None,
            _ => fs::read_link(path).ok(),
        }
    }

    /// The paths that [`Self::merge`] renames or creates.
    pub(super) fn changed_paths(&self) -> impl Iterator<Item = PathBuf> {
        self.replaced.iter().cloned().chain(self.added.iter().map(|path| self.target.join(path)))
    }

    /// The unpacked files of a bind source in the folder.
    pub(super) fn mounted_source(&self, path: &Path) -> Option<PathBuf> {
        let inner = path.strip_prefix(&self.target).ok()?;
        let is_mounted = self.mounted.iter().any(|source| source == inner);
        Some(self.root.join(inner)).filter(|unpacked| is_mounted && has_no_links(unpacked))
    }

    /// Finds the changes. If the folder is data, no existing entry stays but the one that holds `backup`.
    pub(super) fn compare(
        &mut self,
        manifest: &Manifest,
        file: Option<&Project>,
        backup: &Path,
    ) -> Result<(), CliError> {
        self.added.clear();
        self.replaced.clear();
        if manifest.is_folder_data {
            let existing = entries(&self.target)?.into_iter().map(|it| self.target.join(it));
            self.replaced =
                existing.filter(|it| !it.ends_with(STAGING) && !backup.starts_with(it)).collect();
        }
        // A revision consists of exactly its own files. Without one, the project may need the user's `.env`.
        if file.and_then(revision::number_of).is_some() {
            self.replaced.extend(self.foreign_files(&manifest.options));
        }
        let inside =
            |path: &Path, folder: &Path| path.strip_prefix(folder).ok().map(Path::to_owned);
        let sources = file.iter().flat_map(|file| bind_sources(file).map(|it| file.resolve(it)));
        self.mounted = Vec::from_iter(sources.filter_map(|it| inside(&it, &self.root)));
        let mut whole = self.mounted.clone();
        let separate = manifest.left_out.iter().map(|it| it.name.as_str());
        let separate = separate.chain(manifest.data.iter().map(|it| it.archive.name.as_str()));
        let separate = separate.filter_map(|it| inside(it.as_ref(), manifest.folder.as_ref()));
        for path in separate.chain(inside(backup, &self.target)) {
            whole.retain(|it| !path.starts_with(it));
        }
        self.compare_directory(Path::new(""), &whole)
    }

    fn compare_directory(&mut self, directory: &Path, whole: &[PathBuf]) -> Result<(), CliError> {
        for path in entries(&self.root.join(directory))?.into_iter().map(|it| directory.join(it)) {
            let (new, old) = (self.root.join(&path), self.target.join(&path));
            if old.symlink_metadata().is_err() || self.replaced.contains(&old) {
                self.added.push(path);
            } else if !whole.contains(&path)
                && [&new, &old].iter().all(|it| it.is_dir() && !it.is_symlink())
            {
                self.compare_directory(&path, whole)?;
            } else if !are_equal(&new, &old).map_err(failed(&old))? {
                self.replaced.push(old);
                self.added.push(path);
            }
        }
        Ok(())
    }

    /// The files of the current directory that the project will read although the backup lacks them.
    pub(super) fn foreign_files(&self, options: &[String]) -> Vec<PathBuf> {
        let variables = fs::read(self.root.join(".env")).unwrap_or_default();
        let names = implicit_names(options, &variables);
        let foreign = names.into_iter().filter(|name| !self.root.join(name).exists());
        let paths = foreign.map(|name| self.target.join(name));
        paths.filter(|path| path.is_file() && !self.replaced.contains(path)).collect()
    }

    pub(super) fn merge(self) -> Result<(), CliError> {
        report(
            super::folder_mode::restrict(&self.target, &self.root).map_err(failed(&self.target)),
        );
        for old in &self.replaced {
            set_aside(old)?;
        }
        for path in &self.added {
            let new = self.target.join(path);
            fs::rename(self.root.join(path), &new).map_err(failed(&new))?;
        }
        File::open(&self.target)
            .and_then(|it| crate::platform::sync_file_system(&it))
            .map_err(failed(&self.target))
    }
}

impl Drop for Staged {
    fn drop(&mut self) {
        let staging = self.target.join(STAGING);
        report(if_exists(fs::remove_dir_all(&staging)).map(drop).map_err(failed(&staging)));
    }
}

/// Where the staging directory in `target` mirrors an absolute path.
fn mirrored(target: &Path, path: &Path) -> PathBuf {
    let path = clean(path);
    target.join(STAGING).join("root").join(path.trim_prefix("/"))
}

fn has_no_links(path: &Path) -> bool {
    path.canonicalize().is_ok_and(|real| real == path)
}

fn unpack(archive: &Path, directory: &Path) -> Result<skep_archive::Extracted, CliError> {
    let created = DirBuilder::new().mode(0o700).recursive(true).create(directory);
    let root = created.and_then(|()| File::open(directory)).map_err(failed(directory))?;
    let mut source = BufReader::new(File::open(archive).map_err(failed(archive))?);
    skep_archive::restore(&mut source, root)
        .map_err(|error| plain(format!("cannot unpack the project's files: {}", error.full_text())))
}

fn entries(directory: &Path) -> Result<Vec<PathBuf>, CliError> {
    let names =
        fs::read_dir(directory).and_then(|all| all.map(|it| Ok(it?.file_name().into())).collect());
    names.map_err(failed(directory))
}

fn are_equal(a: &Path, b: &Path) -> io::Result<bool> {
    let [one, other] = [a.symlink_metadata()?, b.symlink_metadata()?];
    if one.is_dir() && other.is_dir() {
        for entry in fs::read_dir(a)? {
            let name = entry?.file_name();
            if if_exists(are_equal(&a.join(&name), &b.join(&name)))? != Some(true) {
                return Ok(false);
            }
        }
        return Ok(fs::read_dir(a)?.count() == fs::read_dir(b)?.count());
    }
    if (one.file_type(), one.size()) != (other.file_type(), other.size()) {
        return Ok(false);
    }
    if !one.is_file() {
        return Ok(fs::read_link(a).ok() == fs::read_link(b).ok());
    }
    let [mut one, mut other] = [File::open(a)?, File::open(b)?].map(BufReader::new);
    loop {
        let (left, right) = (one.fill_buf()?, other.fill_buf()?);
        let count = left.len().min(right.len());
        if count == 0 || left[..count] != right[..count] {
            return Ok(left.is_empty() && right.is_empty());
        }
        one.consume(count);
        other.consume(count);
    }
}
