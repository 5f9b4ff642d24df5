//! Compresses the text files that `cli::embedded` includes in the binary.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use flate2::Compression;
use flate2::read::DeflateEncoder;

/// Replaces `target` with deflated copies of the files in `source` and its subdirectories.
pub(crate) fn directory(source: &Path, target: &Path) -> io::Result<()> {
    println!("cargo::rerun-if-changed={}", source.display());
    if target.exists() {
        fs::remove_dir_all(target)?;
    }
    fs::create_dir(target)?;
    for entry in fs::read_dir(source)? {
        let entry = entry?;
        if entry.path().is_dir() {
            directory(&entry.path(), &target.join(entry.file_name()))?;
        } else {
            let mut deflated = DeflateEncoder::new(File::open(entry.path())?, Compression::best());
            io::copy(&mut deflated, &mut File::create(target.join(entry.file_name()))?)?;
        }
    }
    Ok(())
}
