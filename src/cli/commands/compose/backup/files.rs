//! Unpacks a backup's project folder beside the current directory's files, and merges the two.
//!
//! A file that differs is renamed, never deleted. The files that the backup lacks stay, except in a
//! mounted directory: a program may read every file there, so that is replaced as a whole.

use std::fs::{self, DirBuilder, File};
use std::io::{self, BufRead, BufReader};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use super::content::bind_sources;
use super::failed;
use crate::archive;
use crate::base::io_error::if_exists;
use crate::cli::deploy::load::{LoadOptions, load};
use crate::cli::error::{CliError, plain, report};
use crate::compose::load::Need;
use crate::compose::project::Project;
use crate::model::engine::project_backup::Manifest;

const STAGING: &str = ".skep-restore";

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
}

impl Staged {
    pub(super) fn new(archive: &Path, target: &Path) -> Result<Self, CliError> {
        let staging = target.join(STAGING);
        let root = staging.join(target.file_name().unwrap_or(STAGING.as_ref()));
        if_exists(fs::remove_dir_all(&staging)).map_err(failed(&staging))?;
        let (replaced, added, mounted) = <_>::default();
        let staged = Self { target: target.to_owned(), root, replaced, added, mounted };
        let created = DirBuilder::new().mode(0o700).recursive(true).create(&staged.root);
        let root = created.and_then(|()| File::open(&staged.root)).map_err(failed(&staging))?;
        let mut source = BufReader::new(File::open(archive).map_err(failed(archive))?);
        archive::restore(&mut source, root).map_err(|it| {
            plain(format!("cannot unpack the project's files: {}", it.full_text()))
        })?;
        Ok(staged)
    }

    /// Loads the project as `up` will, with the options of the backup.
    pub(super) fn load(
        &self,
        options: &[String],
        name: Option<String>,
    ) -> Result<Project, CliError> {
        let values = |flag: &'static str| {
            options.chunks_exact(2).filter(move |it| it[0] == flag).map(|it| it[1].clone())
        };
        let paths =
            |flag| values(flag).map(|it| self.root.join(it).display().to_string()).collect();
        load(&LoadOptions {
            files: paths("-f"),
            env_files: paths("--env-file"),
            profiles: values("--profile").collect(),
            name: name.or_else(|| values("-p").next()),
            project_directory: Some(self.root.display().to_string()),
            need: Need::Names,
            skip_consistency: true,
            ..LoadOptions::default()
        })
    }

    /// Finds the changes. If the folder is data, no existing entry stays but the one that holds `backup`.
    pub(super) fn compare(
        &mut self,
        manifest: &Manifest,
        file: Option<&Project>,
        backup: &Path,
    ) -> Result<(), CliError> {
        if manifest.is_folder_data {
            let existing = entries(&self.target)?.into_iter().map(|it| self.target.join(it));
            self.replaced =
                existing.filter(|it| !it.ends_with(STAGING) && !backup.starts_with(it)).collect();
        }
        let inside =
            |path: &Path, folder: &Path| path.strip_prefix(folder).ok().map(Path::to_owned);
        let sources = file.iter().flat_map(|file| bind_sources(file).map(|it| file.resolve(it)));
        self.mounted = Vec::from_iter(sources.filter_map(|it| inside(&it, &self.root)));
        let mut whole = self.mounted.clone();
        let separate = manifest.left_out.iter().map(|it| &it.name);
        let separate = separate.chain(manifest.data.iter().map(|it| &it.archive.name));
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

    /// Makes restored configuration the newest. A move keeps a node's own files if they are newer.
    fn touch_mounted(&self, added: &Path) -> Result<(), CliError> {
        for source in &self.mounted {
            let inner = if source.starts_with(added) { source } else { added };
            let path = self.root.join(inner);
            let is_plain = path.symlink_metadata().is_ok_and(|it| it.is_dir() || it.is_file());
            if is_plain && inner.starts_with(source) {
                let touched = File::open(&path).and_then(|it| it.set_modified(SystemTime::now()));
                touched.map_err(failed(&path))?;
            }
        }
        Ok(())
    }

    pub(super) fn merge(&self) -> Result<(), CliError> {
        let date = jiff::Timestamp::now().strftime("%Y%m%d");
        for old in &self.replaced {
            let mut names = (1..u32::MAX)
                .map(|it| PathBuf::from(format!("{}.replaced-{date}-{it}", old.display())));
            let aside = names.find(|it| it.symlink_metadata().is_err()).unwrap_or_default();
            fs::rename(old, aside).map_err(failed(old))?;
        }
        for path in &self.added {
            let new = self.target.join(path);
            self.touch_mounted(path)?;
            fs::rename(self.root.join(path), &new).map_err(failed(&new))?;
        }
        File::open(&self.target)
            .and_then(|it| Ok(rustix::fs::syncfs(it)?))
            .map_err(failed(&self.target))
    }
}

impl Drop for Staged {
    fn drop(&mut self) {
        let staging = self.target.join(STAGING);
        report(if_exists(fs::remove_dir_all(&staging)).map(drop).map_err(failed(&staging)));
    }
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
