//! Rebuilds the tar stream of an unpacked layer, and records what that needs while it is unpacked.
//!
//! An entry that replaces an earlier one destroys content of the tar stream. The recipe of such a
//! layer therefore refers to no file, and has the whole stream compressed. Builders rarely make one.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};

use skep_archive::{Symlinks, Tree, descriptor_path};
use skep_layer::recipe::{Recipe, RecipeWriter};
use skep_layer::{ContentHasher, Files, Region, Totals};

use super::error::{ImageError, Result};

/// The names in a layer's directory.
pub(super) const FILES: &str = "fs";
pub(super) const RECIPE: &str = "recipe";

/// The unpacked files of one layer. No path leads out of it.
pub(super) struct LayerFiles(Tree);

impl LayerFiles {
    pub(super) fn open_in(layer_directory: &Path) -> io::Result<Self> {
        Ok(Self(Tree::new(File::open(layer_directory.join(FILES))?, Symlinks::InRoot)))
    }

    /// Opens a file for reading. Opening a device or a FIFO could have side effects.
    pub(super) fn regular_file(&self, path: &[u8]) -> io::Result<File> {
        let file = self.0.open(path)?;
        if !file.metadata()?.is_file() {
            return Err(io::Error::other("it is not a regular file"));
        }
        File::open(descriptor_path(&file))
    }
}

impl Files for LayerFiles {
    fn open(&self, path: &[u8]) -> io::Result<Region> {
        Region::whole(self.regular_file(path)?)
    }
}

pub(super) fn open_recipe(layer_directory: &Path) -> Result<(Recipe, LayerFiles)> {
    let path = layer_directory.join(RECIPE);
    let open = || Ok((Recipe::open(File::open(&path)?)?, LayerFiles::open_in(layer_directory)?));
    open().map_err(|e: io::Error| ImageError::io("read", &path, e))
}

/// The layer's tar stream. Only the digest of the whole stream proves that it is intact.
pub(super) fn rebuild(layer_directory: &Path) -> Result<impl Read + Send + use<>> {
    let (recipe, files) = open_recipe(layer_directory)?;
    recipe.rebuild(files).map_err(|e| ImageError::io("read", &layer_directory.join(RECIPE), e))
}

/// Writes the recipe of the layer that is being unpacked.
pub(super) struct Recorder {
    directory: PathBuf,
    writer: RecipeWriter,
    refers_to_files: bool,
    /// For the current file.
    hasher: ContentHasher,
}

impl Recorder {
    pub(super) fn new(layer_directory: &Path) -> Result<Self> {
        let path = layer_directory.join(RECIPE);
        let writer = create(&path).map_err(|e| ImageError::io("create", &path, e))?;
        let (directory, hasher) = (layer_directory.to_owned(), ContentHasher::default());
        Ok(Self { directory, writer, refers_to_files: true, hasher })
    }

    pub(super) const fn refers_to_files(&self) -> bool {
        self.refers_to_files
    }

    /// Records bytes that no unpacked file has.
    pub(super) fn add_literal(&mut self, bytes: &[u8]) -> Result<()> {
        self.writer.write_all(bytes).map_err(|e| self.failed(e))
    }

    /// Records the next bytes of the current file.
    pub(super) fn add_content(&mut self, bytes: &[u8]) -> Result<()> {
        if self.refers_to_files {
            self.hasher.update(bytes);
            return Ok(());
        }
        self.add_literal(bytes)
    }

    pub(super) fn end_file(&mut self, path: Vec<u8>, bytes: u64) -> Result<()> {
        let hash = std::mem::take(&mut self.hasher).finish();
        self.add_file(path, bytes, hash)
    }

    /// Records a whole file, whose content did not pass through [`Self::add_content`].
    pub(super) fn add_file(&mut self, path: Vec<u8>, bytes: u64, hash: u64) -> Result<()> {
        if !self.refers_to_files {
            return Ok(());
        }
        self.writer.refer(path, bytes, hash).map_err(|e| self.failed(e))
    }

    /// Copies the files into the recipe. Call this before one of them, or a link to one, is replaced.
    pub(super) fn stop_referring(&mut self) -> Result<()> {
        let path = self.directory.join(RECIPE);
        let mut rewrite = || {
            fs::remove_file(&path)?;
            let earlier = std::mem::replace(&mut self.writer, create(&path)?);
            let files = LayerFiles::open_in(&self.directory)?;
            io::copy(&mut earlier.finish(Totals::default())?.rebuild(files)?, &mut self.writer)
        };
        rewrite().map_err(|e| ImageError::io("write", &path, e))?;
        self.refers_to_files = false;
        Ok(())
    }

    /// Does not sync the recipe.
    pub(super) fn finish(self, totals: Totals) -> Result<()> {
        let path = self.directory.join(RECIPE);
        self.writer.finish(totals).map(drop).map_err(|e| ImageError::io("write", &path, e))
    }

    fn failed(&self, error: io::Error) -> ImageError {
        ImageError::io("write", &self.directory.join(RECIPE), error)
    }
}

fn create(path: &Path) -> io::Result<RecipeWriter> {
    RecipeWriter::new(File::options().read(true).write(true).create_new(true).open(path)?)
}
