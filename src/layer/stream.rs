//! One layer as a node sends it to another: a zstd frame with a [`Header`] and a patch.

use std::io::{self, Read, Write};

use serde::{Deserialize, Serialize};
use skep_model::image::digest::Digest;

use crate::encode::Encoder;
use crate::recipe::Recipe;
use crate::{Base, Effort, Files, Totals, records};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Header {
    /// The diff ID of the patch's base.
    pub base: Option<Digest>,
    /// Those of the whole layer, even if the patch starts at an offset.
    pub totals: Totals,
}

/// Writes the layer with this recipe and these files, from `offset` of its tar stream on.
pub fn send(
    (recipe, files): (Recipe, &dyn Files),
    base: Option<(Digest, Base<'_>)>,
    offset: u64,
    output: &mut dyn Write,
) -> io::Result<()> {
    let effort = if base.is_some() { Effort::Interactive } else { Effort::Bulk };
    let mut output = records::compressor(output, effort)?;
    let header = Header { base: base.as_ref().map(|(diff_id, _)| *diff_id), totals: recipe.totals };
    records::write(&mut output, &header)?;
    output.flush()?;
    let base = base.map_or_default(|(_, base)| base);
    Encoder::new(&mut output, &base, effort, offset).encode_recipe(recipe, files)?;
    output.finish()?.flush()
}

/// Returns the header, and the operations for a [`PatchReader`](crate::PatchReader).
pub fn receive<R: Read>(input: R) -> io::Result<(Header, impl Read + use<R>)> {
    let mut input = records::decompressor(input)?;
    Ok((records::read(&mut input)?, input))
}
