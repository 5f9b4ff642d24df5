//! The live lines of a `compose` command on a terminal: one for each service, with its state and time.
//!
//! The process has one live view, on standard error. All other output passes through [`above`], which
//! keeps it from mixing with the lines.

use std::io::{self, IsTerminal, Write};
use std::time::{Duration, Instant};

use nix::sys::signal::SigSet;
use skep_base::escape;
use skep_base::sync::Mutex;

use super::text::ellipsis;

const FRAME_INTERVAL: Duration = Duration::from_millis(100);
const SPINNER: [char; 10] = ['⠋', '⠙', '⠹', '⠸', '⠼', '⠴', '⠦', '⠧', '⠇', '⠏'];

/// The rows and columns of a terminal that reports no size.
const DEFAULT_SIZE: (usize, usize) = (24, 80);

/// The times stay aligned while no state is longer than this.
const STATE_CHARS_MIN: usize = 10;

static VIEW: Mutex<LiveView> = Mutex::new(LiveView::new());

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mark {
    Working,
    Done,
    Failed,
}

/// What the user's flags and variables ask for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Style {
    /// Whether progress moves the cursor. `None` leaves that to the kind of standard error.
    pub is_live: Option<bool>,
    pub has_colour: bool,
}

struct Row {
    name: String,
    mark: Mark,
    state: String,
    started: Instant,
    elapsed: Duration,
}

struct LiveView {
    style: Style,
    is_open: bool,
    rows: Vec<Row>,
    /// The number of lines above the cursor that the next frame replaces.
    drawn: usize,
    /// Other output has not ended its line, or another program has the terminal.
    is_covered: bool,
}

impl LiveView {
    const fn new() -> Self {
        let style = Style { is_live: None, has_colour: true };
        Self { style, is_open: false, rows: Vec::new(), drawn: 0, is_covered: false }
    }

    fn replace(&mut self, lines: &[String]) {
        let mut text =
            if self.drawn > 0 { format!("\r\x1b[{}A", self.drawn) } else { String::new() };
        lines.iter().for_each(|line| text += &format!("{line}\x1b[K\n"));
        if lines.len() < self.drawn {
            text += "\x1b[J";
        }
        self.drawn = lines.len();
        // The command's result does not depend on its progress.
        io::stderr().write_all(text.as_bytes()).unwrap_or_default();
    }

    fn draw(&mut self) {
        let (height, width) = size();
        let working = self.rows.iter_mut().filter(|row| row.mark == Mark::Working);
        working.for_each(|row| row.elapsed = row.started.elapsed());
        let lines = render(&self.rows, height - 1, width - 1, self.style.has_colour, true);
        self.replace(&lines);
    }

    /// Leaves all rows on the screen for good.
    fn settle(&mut self) {
        let rows = std::mem::take(&mut self.rows);
        self.replace(&render(&rows, usize::MAX, size().1 - 1, self.style.has_colour, false));
        self.drawn = 0;
    }

    /// Makes room for other output, which follows the rows if they are all final.
    fn make_way(&mut self) {
        if self.rows.iter().all(|row| row.mark != Mark::Working) {
            self.settle();
        } else {
            self.replace(&[]);
        }
    }
}

fn size() -> (usize, usize) {
    let size = rustix::termios::tcgetwinsize(io::stderr()).ok();
    let size = size.map(|it| (usize::from(it.ws_row), usize::from(it.ws_col)));
    size.filter(|(height, width)| *height > 2 && *width > 2).unwrap_or(DEFAULT_SIZE)
}

/// If the rows exceed `height`, the finished ones make way first.
fn render(rows: &[Row], height: usize, width: usize, has_colour: bool, spins: bool) -> Vec<String> {
    let mut shown = Vec::from_iter(rows);
    if rows.len() > height {
        shown.sort_by_key(|row| row.mark == Mark::Done);
        shown.truncate(height - 1);
    }
    let widest = |text: fn(&Row) -> &str| shown.iter().map(|row| text(row).chars().count()).max();
    let rest = " x   9999.9s".len();
    let name_width = widest(|row| &row.name)
        .unwrap_or(0)
        .min(width.saturating_sub(rest + STATE_CHARS_MIN).max(1));
    let room = width.saturating_sub(name_width + rest).max(STATE_CHARS_MIN);
    let state_width = widest(|row| &row.state).unwrap_or(0).clamp(STATE_CHARS_MIN, room);
    let line = |Row { name, mark, state, elapsed, .. }: &Row| {
        let frame = (elapsed.as_millis() / FRAME_INTERVAL.as_millis()) as usize % SPINNER.len();
        let (sign, colour) = match mark {
            Mark::Working => (if spins { SPINNER[frame] } else { '-' }, 33),
            Mark::Done => ('✔', 32),
            Mark::Failed => ('✘', 31),
        };
        let (state, seconds) = (ellipsis(state, state_width), elapsed.as_secs_f32());
        let name = ellipsis(name, name_width.max(1));
        let text = format!("{name:name_width$}  {state:state_width$} {seconds:4.1}s");
        let text = ellipsis(&text, width.saturating_sub(3).max(1));
        if has_colour {
            format!(" \x1b[{colour}m{sign}\x1b[0m {text}")
        } else {
            format!(" {sign} {text}")
        }
    };
    let more = (rows.len() > height).then(|| format!("   and {} more", rows.len() - shown.len()));
    shown.iter().map(|row| line(row)).chain(more).collect()
}

pub(crate) fn set_style(style: Style) {
    VIEW.lock().style = style;
}

/// Whether progress on standard error may move the cursor.
pub(crate) fn is_live() -> bool {
    VIEW.lock().style.is_live.unwrap_or_else(|| io::stderr().is_terminal())
}

pub(crate) fn is_open() -> bool {
    VIEW.lock().is_open
}

/// Runs `work` with an open live view, if progress may move the cursor.
pub(crate) fn open_for<T>(work: impl FnOnce() -> T) -> T {
    let animate = || {
        // The command's own threads wait for the signals.
        SigSet::all().thread_block().unwrap_or_default();
        loop {
            std::thread::sleep(FRAME_INTERVAL);
            let mut view = VIEW.lock();
            if !view.is_covered && !view.rows.is_empty() {
                view.draw();
            }
        }
    };
    let is_open = is_live() && std::thread::Builder::new().spawn(animate).is_ok();
    VIEW.lock().is_open = is_open;
    let result = work();
    let mut view = VIEW.lock();
    view.settle();
    view.is_open = false;
    result
}

/// Changes or adds the row of a service. Its time counts while it is working.
pub(crate) fn set(name: &str, mark: Mark, state: &str) {
    let (mut view, name) = (VIEW.lock(), escape::single_line(name).into_owned());
    let state = escape::single_line(state).into_owned();
    let mut new = Row { name, mark, state, started: Instant::now(), elapsed: Duration::ZERO };
    match view.rows.iter().position(|row| row.name == new.name) {
        Some(at) => {
            let old = &view.rows[at];
            new.started = old.started;
            new.elapsed =
                if old.mark == Mark::Working { old.started.elapsed() } else { old.elapsed };
            view.rows[at] = new;
        }
        None if view.is_open => view.rows.push(new),
        None => {}
    }
}

/// As [`set`], but only for a row that is working.
pub(crate) fn advance(name: &str, mark: Mark, state: &str) {
    let is_working = VIEW.lock().rows.iter().any(|it| it.name == name && it.mark == Mark::Working);
    if is_working {
        set(name, mark, state);
    }
}

/// Lets `write` print `bytes` and flush them.
pub(crate) fn above(bytes: &[u8], write: &mut dyn FnMut() -> io::Result<()>) -> io::Result<()> {
    let mut view = VIEW.lock();
    if !view.is_open {
        drop(view);
        return write();
    }
    view.make_way();
    view.is_covered = bytes.last().map_or(view.is_covered, |last| *last != b'\n');
    write()
}

/// Leaves the terminal to `work`, which may write to it directly.
pub(crate) fn hidden<T>(work: impl FnOnce() -> T) -> T {
    let rows = {
        let mut view = VIEW.lock();
        view.make_way();
        std::mem::take(&mut view.rows)
    };
    let result = work();
    let mut view = VIEW.lock();
    if view.is_open {
        // A line of spaces wraps only if `work` has not ended its last line.
        write!(io::stderr(), "{:1$}\r", "", size().1).unwrap_or_default();
    }
    view.rows.extend(rows);
    result
}

#[cfg(test)]
mod tests {
    use expect_test::expect;

    use super::*;

    fn rows() -> Vec<Row> {
        let row = |name: &str, mark, state: &str, millis| Row {
            name: name.to_owned(),
            mark,
            state: state.to_owned(),
            started: Instant::now(),
            elapsed: Duration::from_millis(millis),
        };
        vec![
            row("db", Mark::Done, "Started", 600),
            row("cache", Mark::Done, "Up to date", 0),
            row("worker", Mark::Failed, "Failed", 15_200),
            row("web", Mark::Working, "Waiting for db to be healthy", 1_300),
        ]
    }

    #[test]
    fn rows_are_aligned_and_fit_the_terminal() {
        let screen = |height, width| render(&rows(), height, width, false, true).join("\n");
        expect![[r#"
             ✔ db      Started                       0.6s
             ✔ cache   Up to date                    0.0s
             ✘ worker  Failed                       15.2s
             ⠸ web     Waiting for db to be healthy  1.3s"#]]
        .assert_eq(&screen(23, 79).lines().map(|it| &it[1..]).collect::<Vec<_>>().join("\n"));
        assert_eq!(
            screen(3, 34),
            " ✘ worker  Failed           15.2s\n ⠸ web     Waiting for db …  1.3s\n   and 2 more"
        );
        assert!(screen(9, 25).ends_with(" ⠸ web  Waiting f…  1.3s"), "a long name leaves room");
        for width in 4..60 {
            assert!(screen(9, width).lines().all(|it| it.chars().count() <= width), "{width}");
        }
    }

    #[test]
    fn only_the_mark_has_a_colour() {
        let lines = render(&rows()[..1], 9, 79, true, false);
        assert_eq!(lines, [" \x1b[32m✔\x1b[0m db  Started     0.6s"]);
    }
}
