//! Lists the files of an archive.

use std::ffi::OsStr;
use std::fs::File;
use std::io::BufReader;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use super::error::Result;
use super::reader::{Entry, Kind, TarStream};

/// Visits each entry that is no directory, with its path without `./`. Reads only the headers of an
/// uncompressed archive.
pub fn for_each_file(archive: File, visit: &mut dyn FnMut(&Path, &Entry)) -> Result<()> {
    let mut tar = TarStream::new(BufReader::new(archive)).with_sparse_files();
    while let Some(entry) = tar.next_entry()? {
        if entry.kind != Kind::Directory {
            let path = Path::new(OsStr::from_bytes(&entry.path));
            visit(path.trim_prefix("."), &entry);
        }
        tar.seek_past_data()?;
    }
    Ok(())
}
