//! Reads one line from standard input, with a prompt if that is a terminal.

use std::io::{self, BufRead, IsTerminal, Read};

use rustix::termios::{LocalModes, OptionalActions, tcgetattr, tcsetattr};

use crate::context::Context;
use crate::error::CliError;

/// The longest line that is read. A terminal accepts no more.
const LINE_BYTES_MAX: u64 = 4 << 10;

/// Reads a line, without surrounding white space.
pub(crate) fn read_line(ctx: &mut Context, prompt: &str) -> Result<String, CliError> {
    if io::stdin().is_terminal() {
        ctx.print(prompt)?;
        ctx.flush()?;
    }
    let mut input = String::new();
    io::stdin().lock().take(LINE_BYTES_MAX).read_line(&mut input).map_err(CliError::Input)?;
    Ok(input.trim().to_owned())
}

/// As [`line`], but a terminal does not echo the input.
pub(crate) fn read_hidden_line(ctx: &mut Context, prompt: &str) -> Result<String, CliError> {
    let stdin = io::stdin();
    if !stdin.is_terminal() {
        return read_line(ctx, prompt);
    }
    let input_error = |errno: rustix::io::Errno| CliError::Input(errno.into());
    let original = tcgetattr(&stdin).map_err(input_error)?;
    let mut no_echo = original.clone();
    no_echo.local_modes.remove(LocalModes::ECHO);
    tcsetattr(&stdin, OptionalActions::Flush, &no_echo).map_err(input_error)?;
    let input = read_line(ctx, prompt);
    tcsetattr(&stdin, OptionalActions::Now, &original).map_err(input_error)?;
    ctx.print_line("")?;
    input
}
