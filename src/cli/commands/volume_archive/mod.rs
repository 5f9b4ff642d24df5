//! `volume export` and `volume import`.

mod node;

use std::fs::File;
use std::io::{self, BufWriter, IsTerminal, Read, Write};
use std::os::fd::AsFd;

use skep_archive::{ArchiveError, copy_backup};
use skep_base::units::human_size;
use skep_model::engine::volume::EXPORT_SIZE_HEADER;

pub(super) use self::node::wait_until_listed;
use super::standby::normalize;
use crate::args::volume::{Export, Import};
use crate::client::{Payload, encode};
use crate::context::Context;
use crate::error::{CliError, error_line, plain};
use crate::export_stream::ExportStream;
use crate::output::atomic_file::AtomicFile;
use crate::output::private_stdout;
use crate::output::progress_bar::ProgressBar;

const BUFFER_BYTES: usize = 64 << 10;

pub(super) fn export(args: &Export, ctx: &Context) -> Result<(), CliError> {
    let (name, path) =
        (&normalize(&args.volume), args.output.as_deref().filter(|path| *path != "-"));
    if path.is_none() && ctx.is_terminal {
        return Err(plain("refusing to write an archive to a terminal: use -o FILE or a pipe"));
    }
    if path.is_some_and(|path| [".gz", ".tgz", ".zst"].iter().any(|end| path.ends_with(end))) {
        return Err(plain("an export is not compressed: omit -o, and pipe it to gzip or zstd"));
    }
    let target = node::choose(&ctx.client, name, args.node.as_deref(), false)?;
    if !target.problem.is_empty() {
        error_line(&format!("WARNING: {}", target.problem))?;
    }
    let file = path.map(AtomicFile::create).transpose()?;
    if file.is_none() {
        private_stdout::restrict()?;
    }
    // `Stdout` would search the archive for line ends.
    let stdout = File::from(io::stdout().as_fd().try_clone_to_owned().map_err(CliError::Output)?);
    let request = format!(
        "/skep/volumes/{}/archive?noPause={}&noCopy={}",
        encode(name.as_str()),
        args.no_pause,
        args.no_copy
    );
    let response = target.client.stream("GET", &request, Payload::None);
    let response = response.map_err(|error| target.explain(error))?;
    let size = response.headers.get(EXPORT_SIZE_HEADER);
    let estimate = size.and_then(|size| size.to_str().ok()?.parse().ok());
    let bar = ProgressBar::new("Exporting", None).quiet(args.quiet);
    let mut stream = ExportStream::new(response.body, estimate, bar);
    let output = file.as_ref().map_or(&stdout, AtomicFile::file);
    let copied = copy(&mut stream, output);
    stream.bar.clear();
    copied
        .map_err(|reason| plain(format!("the export of {} failed: {reason}", name.describe())))?;
    file.map(AtomicFile::commit).transpose()?;
    if args.quiet || !io::stderr().is_terminal() {
        return Ok(());
    }
    let size = human_size(stream.received);
    error_line(&format!("Exported {size} from volume {name} on {}", target.hostname))
}

fn copy(stream: &mut dyn Read, output: &File) -> Result<(), String> {
    let mut output = BufWriter::with_capacity(BUFFER_BYTES, output);
    let copied = copy_backup(stream, &mut output).map_err(|error| match error {
        ArchiveError::Read(cause) => cause.to_string(),
        error => error.full_text(),
    });
    copied.and(output.flush().map_err(|error| format!("cannot write the archive: {error}")))
}

pub(super) fn import(args: &Import, ctx: &mut Context) -> Result<(), CliError> {
    let (name, path) =
        (&normalize(&args.volume), args.input.as_deref().filter(|path| *path != "-"));
    let source_name = path.unwrap_or("standard input");
    let file = match path {
        Some(path) => File::open(path),
        None if io::stdin().is_terminal() => {
            return Err(plain(
                "refusing to read an archive from a terminal: use -i FILE or a pipe",
            ));
        }
        None => io::stdin().as_fd().try_clone_to_owned().map(File::from),
    };
    let file = file.map_err(|source| CliError::File { path: source_name.to_owned(), source })?;
    let total = file.metadata().ok().filter(|it| it.is_file()).map(|it| it.len());
    let target = node::choose(&ctx.client, name, args.node.as_deref(), true)?;
    if let Some(warning) = target.import_warning(name) {
        error_line(&warning)?;
    }
    let mut reader = ProgressBar::new("Importing", total).quiet(args.quiet).reader(file);
    let request =
        format!("/skep/volumes/{}/archive?replace={}", encode(name.as_str()), args.replace);
    let payload = Payload::Tar { reader: &mut reader, source_name };
    let response = target.client.stream("PUT", &request, payload);
    drop(reader);
    let is_new = response.map_err(|error| target.explain(error))?.status == 201;
    if is_new && !target.wait_until_listed(&ctx.client, name) {
        error_line(&format!(
            "WARNING: created volume {name:?} on {}. A service uses it only once the leader knows \
             of it, and not if it has claimed this name on another node: check with 'skep volume \
             ls --cluster' on a manager",
            target.hostname
        ))?;
    }
    ctx.print_line(name.as_str())
}
