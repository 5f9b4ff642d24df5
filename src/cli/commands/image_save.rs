//! `image save`.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::AsFd;

use skep_model::engine::image::ARCHIVE_SIZE_HEADER;

use super::image::platform_parameter;
use crate::args::image::Save;
use crate::client::{Payload, encode};
use crate::context::Context;
use crate::error::{CliError, plain};
use crate::output::atomic_file::AtomicFile;
use crate::output::private_stdout;
use crate::output::progress_bar::ProgressBar;

const BUFFER_BYTES: usize = 64 << 10;

/// Writes an archive of images to a file or to standard output.
pub(crate) fn run(args: &Save, ctx: &Context) -> Result<(), CliError> {
    let path = args.output.as_deref().filter(|path| !matches!(*path, "" | "-"));
    if path.is_none() && ctx.is_terminal {
        return Err(plain("refusing to write an archive to a terminal: use -o FILE or a pipe"));
    }
    let mut query: Vec<_> = args.images.iter().map(|it| format!("names={}", encode(it))).collect();
    for platform in args.platform.iter().flat_map(|list| list.split(',')) {
        query.push(platform_parameter(platform)?);
    }
    let file = path.map(AtomicFile::create).transpose()?;
    if file.is_none() {
        private_stdout::restrict()?;
    }
    // `Stdout` would search the archive for line ends.
    let stdout = File::from(io::stdout().as_fd().try_clone_to_owned().map_err(CliError::Output)?);
    let request = format!("/images/get?{}", query.join("&"));
    let response = ctx.client.stream("GET", &request, Payload::None)?;
    let total = response.headers.get(ARCHIVE_SIZE_HEADER);
    let total = total.and_then(|total| total.to_str().ok()?.parse().ok());
    let mut body = ProgressBar::new("Saving", total).reader(response.body);
    copy(&mut body, file.as_ref().map_or(&stdout, AtomicFile::file), path)?;
    file.map_or(Ok(()), AtomicFile::commit)
}

/// `path` is the name of `output`, or `None` for standard output.
fn copy(body: &mut dyn Read, mut output: &File, path: Option<&str>) -> Result<(), CliError> {
    let mut buffer = vec![0; BUFFER_BYTES];
    loop {
        let count = match body.read(&mut buffer) {
            Ok(0) => return Ok(()),
            Ok(count) => count,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            Err(error) => {
                return Err(plain(format!(
                    "the archive is incomplete ({error}): the connection was lost, or the image is \
                     damaged on the node. See the daemon's log."
                )));
            }
        };
        output.write_all(&buffer[..count]).map_err(|error| match path {
            Some(path) => plain(format!("write {path}: {error}")),
            None => CliError::Output(error),
        })?;
    }
}
