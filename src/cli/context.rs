//! The context shared by all commands: the API client, stdout, stderr and the terminal.
//!
//! **Invariant:** control characters in text are escaped here. Only [`Rendered`] text and
//! [`Context::write_bytes`] bypass that.

use std::borrow::Cow;
use std::io::{self, BufWriter, IsTerminal, Stdout, Write};

use skep_base::escape;
use skep_model::problem::Problem;

use super::client::Client;
use super::error::{CliError, error_line, written};
use super::json_progress::{self, Event, Resource};
use super::live_view::{self, Mark};
use super::message::with_own_names;

/// Default width when there is no terminal.
const DEFAULT_COLUMNS: usize = 80;

/// Text that [`Context::print`] accepts.
pub(crate) trait Printable {
    /// The text to write.
    fn safe_text(&self) -> Cow<'_, str>;
}

impl Printable for str {
    fn safe_text(&self) -> Cow<'_, str> {
        escape::multi_line(self)
    }
}

impl Printable for String {
    fn safe_text(&self) -> Cow<'_, str> {
        escape::multi_line(self)
    }
}

/// Output whose values are already escaped where necessary, such as a filled `--format` template.
/// It is printed unchanged.
#[derive(Debug)]
pub(crate) struct Rendered(pub String);

impl Printable for Rendered {
    fn safe_text(&self) -> Cow<'_, str> {
        Cow::Borrowed(&self.0)
    }
}

/// Where text goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Destination {
    Stdout,
    Stderr,
    /// The JSON events of `compose --progress json`.
    Events,
    Nowhere,
}

/// The state of one command invocation.
#[derive(Debug)]
pub(crate) struct Context {
    pub client: Client,
    out: BufWriter<Stdout>,
    destination: Destination,
    /// The destination of [`Self::for_progress`].
    pub(crate) progress: Destination,
    /// Whether the output is a terminal.
    pub is_terminal: bool,
    /// The rows of the live view that show the progress of a pull.
    pub(crate) pull_rows: Vec<String>,
    /// The image under which JSON events list the layers of a pull.
    pub(crate) pulled_image: Option<Resource>,
}

impl Context {
    /// For the daemon at `host`.
    pub(crate) fn new(host: &str) -> Result<Self, CliError> {
        Client::new(host).map(Self::with_client)
    }

    /// A further context for the same daemon, as for another thread.
    pub(crate) fn with_client(client: Client) -> Self {
        let out = io::stdout();
        Self {
            client,
            is_terminal: out.is_terminal(),
            out: BufWriter::new(out),
            destination: Destination::Stdout,
            progress: Destination::Stderr,
            pull_rows: Vec::new(),
            pulled_image: None,
        }
    }

    /// A context for progress, which must not mix with a program's output.
    pub(crate) fn for_progress(&self) -> Self {
        self.redirected(self.progress)
    }

    pub(crate) fn redirected(&self, destination: Destination) -> Self {
        let is_terminal = destination == Destination::Stderr && live_view::is_live();
        let context = Self::with_client(self.client.clone());
        Self { destination, progress: destination, is_terminal, ..context }
    }

    /// A context for a pull. With a live view, the pull shows only in the rows of these services.
    pub(crate) fn for_pull(&self, rows: Vec<String>) -> Self {
        rows.iter().for_each(|name| self.show(name, Mark::Working, "Pulling"));
        match self.has_live_view() {
            true => Self { pull_rows: rows, ..self.redirected(Destination::Nowhere) },
            false => self.for_progress(),
        }
    }

    pub(crate) fn has_live_view(&self) -> bool {
        self.destination == Destination::Stderr && live_view::is_open()
    }

    /// Shows the state of a service, if this context has a live view.
    pub(crate) fn show(&self, name: &str, mark: Mark, state: &str) {
        if self.has_live_view() {
            live_view::set(name, mark, state);
        }
    }

    pub(crate) fn has_events(&self) -> bool {
        self.destination == Destination::Events
    }

    /// Writes events about resources, if this context has JSON events.
    pub(crate) fn emit(&self, events: impl IntoIterator<Item = Event>) -> Result<(), CliError> {
        if !self.has_events() {
            return Ok(());
        }
        written(events.into_iter().try_for_each(Event::write))
    }

    /// Writes a line of progress that a live view or JSON events make needless.
    pub(crate) fn print_step(&mut self, text: &str) -> Result<(), CliError> {
        if self.has_live_view() || self.has_events() { Ok(()) } else { self.print_line(text) }
    }

    /// Writes text to standard output.
    pub(crate) fn print(&mut self, text: &(impl Printable + ?Sized)) -> Result<(), CliError> {
        self.write_bytes(text.safe_text().as_bytes())
    }

    /// Writes a line to standard output.
    pub(crate) fn print_line(&mut self, text: &str) -> Result<(), CliError> {
        self.print(&format!("{text}\n"))
    }

    /// Writes a line to standard output. Above a live view, it has the names of the view's rows.
    pub(crate) fn print_note(&mut self, note: &Problem) -> Result<(), CliError> {
        let is_above_view = self.is_terminal && live_view::is_open();
        self.print_line(&if is_above_view { with_own_names(note) } else { note.to_string() })
    }

    /// Writes bytes to standard output unchanged: container output, or cursor movements.
    pub(crate) fn write_bytes(&mut self, bytes: &[u8]) -> Result<(), CliError> {
        let out: &mut dyn Write = match self.destination {
            Destination::Stdout => &mut self.out,
            Destination::Stderr => &mut io::stderr(),
            Destination::Events if bytes.trim_ascii().is_empty() => return Ok(()),
            Destination::Events => {
                return written(json_progress::write_message(&String::from_utf8_lossy(bytes)));
            }
            Destination::Nowhere => return Ok(()),
        };
        if !live_view::is_open() {
            return written(out.write_all(bytes));
        }
        written(live_view::above(bytes, &mut || out.write_all(bytes).and_then(|()| out.flush())))
    }

    pub(crate) fn flush(&mut self) -> Result<(), CliError> {
        written(self.out.flush())
    }

    /// Flushes standard output, then writes a line to standard error.
    pub(crate) fn print_error(&mut self, text: &str) -> Result<(), CliError> {
        self.flush()?;
        error_line(text)
    }

    /// Writes a warning to standard error, with the names in the Compose file.
    pub(crate) fn warn(&mut self, warning: &Problem) -> Result<(), CliError> {
        self.print_error(&format!("WARNING: {}", with_own_names(warning)))
    }
}

/// The width of the terminal, where there is one.
#[must_use]
pub(crate) fn columns() -> usize {
    let size = rustix::termios::tcgetwinsize(io::stdout());
    size.map_or(DEFAULT_COLUMNS, |size| {
        if size.ws_col == 0 { DEFAULT_COLUMNS } else { usize::from(size.ws_col) }
    })
}

/// Prompts for confirmation of a removal. Only `y` confirms.
pub(crate) fn confirm(ctx: &mut Context, warning: &str) -> Result<bool, CliError> {
    ctx.print(&format!("{warning}\nAre you sure you want to continue? [y/N] "))?;
    ctx.flush()?;
    let mut answer = String::new();
    io::stdin().read_line(&mut answer).map_err(CliError::Input)?;
    Ok(answer.trim().eq_ignore_ascii_case("y"))
}
