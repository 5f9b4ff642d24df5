//! `image patch`.

use std::io::BufWriter;

use skep_base::units::human_size_3;

use crate::args::image::Patch;
use crate::context::Context;
use crate::error::CliError;
use crate::image_archive::write_patch_archive;
use crate::output::atomic_file::AtomicFile;

pub(crate) fn run(args: &Patch, ctx: &mut Context) -> Result<(), CliError> {
    let output = AtomicFile::create(&args.output)?;
    let whole = write_patch_archive(&args.old, &args.new, &mut BufWriter::new(output.file()))?;
    let bytes = output.file().metadata().map_or(0, |it| it.len());
    output.commit()?;
    let [bytes, whole] = [bytes, whole].map(human_size_3);
    ctx.print_error(&format!("Wrote {bytes} instead of {whole}"))
}
