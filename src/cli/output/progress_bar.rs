//! A progress bar for byte counts: one line on standard error that is redrawn in place and erased
//! at the end. `pull_progress` renders the progress messages of the daemon instead.

use std::io::{self, IsTerminal, Read, Write};
use std::time::{Duration, Instant};

use skep_base::units::human_size_3;

/// A transfer that ends within this interval draws nothing.
const REDRAW_INTERVAL: Duration = Duration::from_millis(200);

/// The width of the bar. A narrow terminal gets a shorter bar, or only the numbers.
const CELLS_MAX: usize = 30;
const CELLS_MIN: usize = 10;

/// Columns reserved for the numbers, so that the bar keeps its width while they change.
const NUMBERS_COLUMNS: usize = 30;

const ERASE_LINE: &str = "\r\x1b[2K";

/// The progress of one transfer. Draws only if standard error is a terminal. Erases its line when
/// it is dropped.
#[derive(Debug)]
pub(crate) struct ProgressBar {
    label: String,
    done: u64,
    total: Option<u64>,
    is_enabled: bool,
    is_drawn: bool,
    started: Instant,
    last_draw: Instant,
}

/// A reader that advances a [`ProgressBar`], and erases it at the end of the stream.
pub(crate) struct ProgressReader<R> {
    reader: R,
    bar: ProgressBar,
}

impl ProgressBar {
    /// `label` must not contain control characters.
    pub(crate) fn new(label: &str, total: Option<u64>) -> Self {
        let now = Instant::now();
        Self {
            label: label.to_owned(),
            done: 0,
            total,
            is_enabled: io::stderr().is_terminal() && !crate::json_progress::is_enabled(),
            is_drawn: false,
            started: now,
            last_draw: now,
        }
    }

    /// Disables drawing if `is_quiet`.
    pub(crate) fn quiet(mut self, is_quiet: bool) -> Self {
        self.is_enabled &= !is_quiet;
        self
    }

    pub(crate) const fn reader<R: Read>(self, reader: R) -> ProgressReader<R> {
        ProgressReader { reader, bar: self }
    }

    /// Sets the bytes transferred and the total, and redraws the line if that is due.
    pub(crate) fn set(&mut self, done: u64, total: Option<u64>) {
        (self.done, self.total) = (done, total);
        if self.is_enabled && self.last_draw.elapsed() >= REDRAW_INTERVAL {
            let size = rustix::termios::tcgetwinsize(io::stderr());
            let columns = size.ok().map(|size| size.ws_col).filter(|columns| *columns > 0);
            let line = self.line(self.started.elapsed(), columns.unwrap_or(80).into());
            (self.last_draw, self.is_drawn) = (Instant::now(), true);
            self.write(&line);
        }
    }

    /// Erases the line, so that the caller can print. A later [`set`](Self::set) draws it again.
    pub(crate) fn clear(&mut self) {
        if std::mem::take(&mut self.is_drawn) {
            self.write("");
        }
    }

    /// A failed write disables the bar and does not fail the transfer.
    fn write(&mut self, line: &str) {
        self.is_enabled = io::stderr().write_all(format!("{ERASE_LINE}{line}").as_bytes()).is_ok();
    }

    /// The line is shorter than `columns`, because a wrapped line cannot be erased.
    fn line(&self, elapsed: Duration, columns: usize) -> String {
        let (label, done) = (&self.label, human_size_3(self.done));
        let rate = u128::from(self.done) * 1_000 / elapsed.as_millis().max(1);
        let rate = human_size_3(u64::try_from(rate).unwrap_or(u64::MAX));
        let line = match self.total.filter(|total| *total >= self.done.max(1)) {
            None => format!("{label} {done} {rate}/s"),
            Some(total) => {
                let share = |whole: usize| {
                    let part = u128::from(self.done) * whole as u128 / u128::from(total);
                    usize::try_from(part).unwrap_or(whole)
                };
                let used = label.chars().count() + " [] ".len() + NUMBERS_COLUMNS;
                let bar = match columns.saturating_sub(used).min(CELLS_MAX) {
                    cells if cells < CELLS_MIN => String::new(),
                    cells => format!(" [{:cells$}]", "=".repeat(share(cells))),
                };
                format!("{label}{bar} {:3}% {done}/{} {rate}/s", share(100), human_size_3(total))
            }
        };
        line.chars().take(columns.saturating_sub(1)).collect()
    }
}

impl Drop for ProgressBar {
    fn drop(&mut self) {
        self.clear();
    }
}

impl<R> ProgressReader<R> {
    /// The bytes read so far.
    pub(crate) const fn transferred(&self) -> u64 {
        self.bar.done
    }
}

impl<R: Read> Read for ProgressReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let result = self.reader.read(buffer);
        match result {
            Ok(0) | Err(_) => self.bar.clear(),
            Ok(count) => self.bar.set(self.bar.done + count as u64, self.bar.total),
        }
        result
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_line_adapts_to_the_total_and_the_terminal() {
        for (done, total, columns, expected) in [
            (3_000, Some(4_000), 53, "Sending [=========   ]  75% 3kB/4kB 1.5kB/s"),
            (3_000, Some(4_000), 50, "Sending  75% 3kB/4kB 1.5kB/s"),
            (3_000, Some(4_000), 13, "Sending  75%"),
            (3_000, None, 80, "Sending 3kB 1.5kB/s"),
            (3_000, Some(2_000), 80, "Sending 3kB 1.5kB/s"),
            (0, Some(0), 80, "Sending 0B 0B/s"),
        ] {
            let mut bar = ProgressBar::new("Sending", None).quiet(true);
            bar.set(done, total);
            assert_eq!(bar.line(Duration::from_secs(2), columns), expected);
        }
    }
}
