//! Compresses the text files that `embedded` includes in the binary.

#![expect(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "a build script reads its environment and files"
)]

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::{env, io};

use flate2::Compression;
use flate2::read::DeflateEncoder;

fn main() -> io::Result<()> {
    let out = PathBuf::from(env::var_os("OUT_DIR").expect("cargo sets OUT_DIR"));
    compress(Path::new("../docs"), &out.join("manual"))?;
    compress(Path::new("commands/dashboard/page"), &out.join("dashboard"))
}

/// Replaces `target` with deflated copies of the files in `source` and its subdirectories.
fn compress(source: &Path, target: &Path) -> io::Result<()> {
    println!("cargo::rerun-if-changed={}", source.display());
    if target.exists() {
        fs::remove_dir_all(target)?;
    }
    fs::create_dir(target)?;
    for entry in fs::read_dir(source)? {
        let entry = entry?;
        if entry.path().is_dir() {
            compress(&entry.path(), &target.join(entry.file_name()))?;
        } else {
            let mut deflated = DeflateEncoder::new(File::open(entry.path())?, Compression::best());
            io::copy(&mut deflated, &mut File::create(target.join(entry.file_name()))?)?;
        }
    }
    Ok(())
}
