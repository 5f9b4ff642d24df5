//! Reads one line from standard input, with a prompt if that is a terminal.

use std::io::{self, BufRead, IsTerminal, Read};

use rustix::termios::{LocalModes, OptionalActions, tcgetattr, tcsetattr};

use super::context::Context;
use super::error::CliError;

/// The longest line that is read. A terminal accepts no more.
const LINE_BYTES_MAX: u64 = 4 << 10;

/// Reads a line, without surrounding white space.
pub(super) fn line(ctx: &mut Context, prompt: &str) -> Result<String, CliError> {
    if io::stdin().is_terminal() {
        ctx.print(prompt)?;
        ctx.flush()?;
    }
    let mut line = String::new();
    io::stdin().lock().take(LINE_BYTES_MAX).read_line(&mut line).map_err(CliError::Input)?;
    Ok(line.trim().to_owned())
}

/// As [`line`], but a terminal does not echo the input.
pub(super) fn hidden_line(ctx: &mut Context, prompt: &str) -> Result<String, CliError> {
    let stdin = io::stdin();
    if !stdin.is_terminal() {
        return line(ctx, prompt);
    }
    let failed = |errno: rustix::io::Errno| CliError::Input(errno.into());
    let before = tcgetattr(&stdin).map_err(failed)?;
    let mut silent = before.clone();
    silent.local_modes.remove(LocalModes::ECHO);
    tcsetattr(&stdin, OptionalActions::Flush, &silent).map_err(failed)?;
    let line = line(ctx, prompt);
    tcsetattr(&stdin, OptionalActions::Now, &before).map_err(failed)?;
    ctx.line("")?;
    line
}
