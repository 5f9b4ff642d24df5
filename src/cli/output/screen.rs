//! Progress lines that a terminal redraws in place.

use crate::context::Context;
use crate::error::CliError;

/// The lines currently on screen.
#[derive(Debug, Default)]
pub(crate) struct Screen {
    pub drawn: Vec<String>,
}

impl Screen {
    /// Redraws in place on a terminal; otherwise prints only new lines.
    pub(crate) fn draw(&mut self, ctx: &mut Context, lines: &[String]) -> Result<(), CliError> {
        if lines == self.drawn {
            return Ok(());
        }
        if ctx.is_terminal {
            if !self.drawn.is_empty() {
                ctx.write_bytes(format!("\x1b[{}A", self.drawn.len()).as_bytes())?;
            }
            for line in lines {
                ctx.write_bytes(b"\x1b[2K")?;
                ctx.print_line(line)?;
            }
            for _ in lines.len()..self.drawn.len() {
                ctx.write_bytes(b"\x1b[2K\n")?;
            }
            if lines.len() < self.drawn.len() {
                ctx.write_bytes(format!("\x1b[{}A", self.drawn.len() - lines.len()).as_bytes())?;
            }
        } else {
            for line in lines.iter().filter(|line| !self.drawn.contains(line)) {
                ctx.print_line(line)?;
            }
        }
        self.drawn = lines.to_vec();
        ctx.flush()
    }
}
