//! Finds the entries of an archive that give privileges to whoever can reach them on the host.

use std::fs::File;
use std::io::BufReader;

use super::error::Result;
use super::reader::{Entry, Kind, TarStream};

const SETUID: u32 = 0o4000;
const SETGID: u32 = 0o2000;

/// The device nodes of an archive, and its files that are setuid or setgid root.
#[derive(Debug, Default)]
pub struct Privileged {
    pub count: u64,
    /// The path of the first one.
    pub first: String,
}

impl Privileged {
    /// Reads only the headers of an uncompressed archive.
    pub fn find(archive: File) -> Result<Self> {
        let mut tar = TarStream::new(BufReader::new(archive)).with_sparse_files();
        let mut found = Self::default();
        while let Some(entry) = tar.next_entry()? {
            if is_privileged(&entry) {
                if found.count == 0 {
                    found.first = String::from_utf8_lossy(&entry.path).into_owned();
                }
                found.count += 1;
            }
            tar.seek_past_data()?;
        }
        Ok(found)
    }
}

fn is_privileged(entry: &Entry) -> bool {
    match entry.kind {
        Kind::CharDevice | Kind::BlockDevice => true,
        Kind::Regular => {
            (entry.mode & SETUID != 0 && entry.uid == 0)
                || (entry.mode & SETGID != 0 && entry.gid == 0)
        }
        Kind::HardLink | Kind::Symlink | Kind::Directory | Kind::Fifo => false,
    }
}
