//! The entries of an image archive, each of which can be read any number of times.

use std::fs::{self, File};
use std::io::{self, BufWriter, Read, Seek, Write};
use std::path::{Path, PathBuf};

use skep_archive::{ArchiveError, Kind, TarStream, decompress};
use skep_layer::archive::{Item, Layer};
use skep_layer::{Compression, HashingReader, Listing, Region};
use skep_model::image::digest::Digest;

use crate::error::{CliError, plain};

const BLOBS: &str = "blobs/sha256/";

/// As the daemon's limit.
const ENTRIES_MAX: usize = 100_000;

#[derive(Default)]
pub(crate) struct Members {
    pub(super) files: Vec<Member>,
    pub(super) links: Vec<Item>,
}

/// A regular file of an archive.
pub(super) struct Member {
    pub name: Vec<u8>,
    pub content: Region,
    /// `None` for a document.
    pub compression: Option<Compression>,
}

/// A member that is a valid layer.
pub(super) struct ScannedLayer {
    pub layer: Layer,
    pub listing: Listing,
}

/// `/tmp` may be in memory.
pub(crate) fn temporary_directory() -> PathBuf {
    PathBuf::from(std::env::var_os("TMPDIR").unwrap_or_else(|| "/var/tmp".into()))
}

/// Decompresses `source` into a temporary file that has no name.
pub(super) fn spool(source: &mut dyn Read, source_name: &str) -> Result<Region, CliError> {
    let directory = temporary_directory();
    let unwritable = |error: io::Error| {
        let directory = directory.display();
        plain(format!("cannot use {directory}: {error}; TMPDIR selects another directory"))
    };
    let unreadable = |source| CliError::Source { source_name: source_name.to_owned(), source };
    let create = || -> io::Result<File> {
        let (file, path) = nix::unistd::mkstemp(&directory.join("skep-image-XXXXXX"))?;
        fs::remove_file(path).map(|()| file.into())
    };
    let mut file = BufWriter::new(create().map_err(unwritable)?);
    let (mut source, mut buffer) = (decompress(source).map_err(unreadable)?, vec![0; 256 << 10]);
    while let count @ 1.. = source.read(&mut buffer).map_err(unreadable)? {
        file.write_all(&buffer[..count]).map_err(unwritable)?;
    }
    file.into_inner().map_err(io::Error::from).and_then(Region::whole).map_err(unwritable)
}

impl Members {
    /// Reads only the headers of a tar file that is not compressed.
    pub(super) fn of_tar(file: &Region) -> Result<Self, ArchiveError> {
        let (mut tar, mut members) = (TarStream::new(file.clone()), Self::default());
        while let Some(entry) = tar.next_entry()? {
            let (name, target) = (entry.path, entry.link);
            match entry.kind {
                _ if members.files.len() + members.links.len() >= ENTRIES_MAX => {
                    return Err(ArchiveError::Read(io::Error::other("it has too many entries")));
                }
                Kind::Regular => {
                    let offset = tar.get_mut().stream_position();
                    let content = offset.and_then(|offset| file.part(offset, entry.size));
                    content.and_then(|it| members.add(name, it)).map_err(ArchiveError::Read)?;
                    tar.seek_past_data()?;
                }
                Kind::Symlink => members.links.push(Item::Symlink { name, target }),
                Kind::HardLink => members.links.push(Item::HardLink { name, target }),
                Kind::Directory => {}
                Kind::CharDevice | Kind::BlockDevice | Kind::Fifo => {
                    return Err(ArchiveError::Read(io::Error::other("it has a device")));
                }
            }
        }
        Ok(members)
    }

    /// The files of an OCI layout.
    pub(crate) fn of_layout(root: &Path) -> io::Result<Self> {
        let (mut members, mut names) = (Self::default(), vec!["index.json".to_owned()]);
        for entry in fs::read_dir(root.join(BLOBS))? {
            names.push(format!("{BLOBS}{}", entry?.file_name().display()));
        }
        for name in names {
            let content = Region::whole(File::open(root.join(&name))?)?;
            members.add(name.into_bytes(), content)?;
        }
        Ok(members)
    }

    fn add(&mut self, name: Vec<u8>, content: Region) -> io::Result<()> {
        let start = content.part(0, content.size().min(Compression::START_BYTES))?.to_vec()?;
        self.files.push(Member { name, content, compression: Compression::of_layer(&start) });
        Ok(())
    }

    pub(super) fn bytes(&self) -> u64 {
        self.files.iter().map(|file| file.content.size()).sum()
    }
}

impl Member {
    pub(super) fn is_named(&self, name: &str) -> bool {
        self.name.trim_prefix(b"./") == name.as_bytes()
    }

    /// The digest that its name states. The receiver verifies the diff ID that matters.
    pub(super) fn named_digest(&self) -> Option<Digest> {
        let hex = self.name.trim_prefix(b"./").strip_prefix(BLOBS.as_bytes())?;
        Digest::from_hex(str::from_utf8(hex).ok()?)
    }

    pub(super) fn digest(&self) -> io::Result<Digest> {
        self.named_digest().map_or_else(|| self.computed_digest(), Ok)
    }

    pub(super) fn computed_digest(&self) -> io::Result<Digest> {
        Ok(HashingReader::new(self.content.clone()).drain()?.0)
    }

    /// `None` for a document.
    pub(super) fn describe(&self, blob: Digest, diff_id: Digest) -> Option<Layer> {
        Some(Layer {
            blob,
            blob_bytes: self.content.size(),
            compression: self.compression?,
            diff_id,
        })
    }

    /// `None` unless it is a valid layer. The receiver says what is wrong, if an image needs it.
    pub(super) fn scan(&self, digest: Digest) -> Option<ScannedLayer> {
        let (compression, tar) = (self.compression?, decompress(self.content.clone()).ok()?);
        let mut tar = io::BufReader::with_capacity(256 << 10, tar);
        let (listing, diff_id) = if compression == Compression::None {
            (Listing::scan(&mut tar).ok()?, digest)
        } else {
            let mut tar = HashingReader::new(tar);
            (Listing::scan(&mut tar).ok()?, tar.finish().0)
        };
        Some(ScannedLayer { layer: self.describe(digest, diff_id)?, listing })
    }
}
