//! How each file of an image archive goes into a patch archive.

use std::io::{self, Read, Write};
use std::sync::atomic::{AtomicU64, Ordering};

use skep_archive::decompress;
use skep_layer::archive::{Header, Item, Layer, Writer};
use skep_layer::{Base, Effort, Totals};
use skep_model::image::digest::Digest;

use super::members::{Members, ScannedLayer};

pub(super) enum Treatment<'a> {
    /// The totals are zero for a document.
    Whole(Totals),
    Known(Layer),
    Patch {
        scanned: Box<ScannedLayer>,
        base_id: Digest,
        base: Base<'a>,
    },
}

pub(super) struct Plan<'a> {
    pub members: &'a Members,
    /// One for each of the files.
    pub treatments: Vec<Treatment<'a>>,
    pub base_images: Vec<String>,
}

struct Counted<'a, R>(R, &'a AtomicU64);

impl<R: Read> Read for Counted<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.0.read(buffer)?;
        self.1.fetch_add(count as u64, Ordering::Relaxed);
        Ok(count)
    }
}

impl Plan<'_> {
    /// Whether the receiver must have a layer for the archive to load.
    pub(super) fn has_bases(&self) -> bool {
        self.treatments.iter().any(|it| !matches!(it, Treatment::Whole(_)))
    }

    /// How many bytes [`Self::write`] reads.
    pub(super) fn input_bytes(&self) -> u64 {
        let files = self.members.files.iter().zip(&self.treatments);
        let read = files.filter(|(_, treatment)| !matches!(treatment, Treatment::Known(_)));
        read.map(|(file, _)| file.content.size()).sum()
    }

    /// Adds the bytes that it reads to `progress`.
    pub(super) fn write(
        &self,
        output: &mut dyn Write,
        effort: Effort,
        progress: &AtomicU64,
    ) -> io::Result<()> {
        let whole_layers = self.treatments.iter().fold(Totals::default(), |sum, it| match it {
            Treatment::Whole(totals) => sum.plus(*totals),
            _ => sum,
        });
        let header = Header { base_images: self.base_images.clone(), whole_layers };
        let mut writer = Writer::new(output, &header, effort)?;
        self.members.links.iter().try_for_each(|link| writer.add(link))?;
        // A missing layer should fail the load before the large files are read.
        let mut files = Vec::from_iter(self.members.files.iter().zip(&self.treatments));
        files.sort_by_key(|(_, it)| {
            (matches!(it, Treatment::Whole(_)), !matches!(it, Treatment::Known(_)))
        });
        for (file, treatment) in files {
            let (name, mut content) = (&file.name, Counted(file.content.clone(), progress));
            match treatment {
                Treatment::Whole(_) => writer.add_file(name, file.content.size(), &mut content)?,
                Treatment::Known(layer) => {
                    writer.add(&Item::Known { name: name.clone(), layer: *layer })?;
                }
                Treatment::Patch { scanned, base_id, base } => {
                    let ScannedLayer { layer, listing } = &**scanned;
                    let tar = &mut io::BufReader::with_capacity(256 << 10, decompress(content)?);
                    writer.add_patch((name, *layer), (tar, &listing.files), (*base_id, base))?;
                }
            }
        }
        writer.finish()?.flush()
    }
}
