//! Compresses the text files that `cli::embedded` includes in the binary.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use flate2::Compression;
use flate2::read::DeflateEncoder;

/// Replaces `target` with deflated copies of the regular files in `source`.
pub(crate) fn directory(source: &str, target: &Path) -> io::Result<()> {
    println!("cargo::rerun-if-changed={source}");
    if target.exists() {
        fs::remove_dir_all(target)?;
    }
    fs::create_dir(target)?;
    for entry in fs::read_dir(source)? {
        let entry = entry?;
        if entry.path().is_file() {
            let mut deflated = DeflateEncoder::new(File::open(entry.path())?, Compression::best());
            io::copy(&mut deflated, &mut File::create(target.join(entry.file_name()))?)?;
        }
    }
    Ok(())
}
