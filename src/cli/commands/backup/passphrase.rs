//! Reads the passphrase of a backup from a file, the environment or the terminal.
//!
//! White space around it is ignored, so that all three give the same passphrase.

use std::env::VarError;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Write};

use rustix::termios::{LocalModes, OptionalActions, tcgetattr, tcsetattr};
use skep_model::engine::restore::PASSPHRASE_VARIABLE as VARIABLE;

use crate::error::{CliError, plain};
use crate::input::text_file;

/// Size limit of a passphrase file, and of a typed line.
const BYTES_MAX: u64 = 4 << 10;

/// Reads the passphrase. With `confirm`, a typed one must be typed twice.
pub(super) fn read(file: Option<&str>, confirm: bool) -> Result<String, CliError> {
    let (source, text) = match (file, std::env::var(VARIABLE)) {
        (Some(path), _) => (path, text_file::read(path, BYTES_MAX)?),
        (None, Ok(text)) => (VARIABLE, text),
        (None, Err(VarError::NotUnicode(_))) => {
            return Err(plain(format!("{VARIABLE} is not UTF-8 text")));
        }
        (None, Err(VarError::NotPresent)) => return read_typed(confirm),
    };
    normalize(&text).map_err(|cause| plain(format!("{source}: {cause}")))
}

fn normalize(text: &str) -> Result<String, &'static str> {
    match text.trim_matches(text_file::is_blank) {
        "" => Err("the passphrase is empty"),
        text if text.contains(['\n', '\r']) => Err("the passphrase must be a single line"),
        text => Ok(text.to_owned()),
    }
}

/// Uses the controlling terminal, because the standard streams may carry the backup.
fn read_typed(confirm: bool) -> Result<String, CliError> {
    let terminal = File::options().read(true).write(true).open("/dev/tty").map_err(|_none| {
        plain(format!(
            "there is no terminal to ask for the passphrase: use --passphrase-file or {VARIABLE}"
        ))
    })?;
    let ask = |text| {
        let line = prompt(&terminal, text);
        normalize(&line.map_err(|err| plain(format!("cannot read the passphrase: {err}")))?)
            .map_err(plain)
    };
    let passphrase = ask("Passphrase: ")?;
    if confirm && ask("Repeat the passphrase: ")? != passphrase {
        return Err(plain("the passphrases differ"));
    }
    Ok(passphrase)
}

fn prompt(mut terminal: &File, text: &str) -> io::Result<String> {
    let original = tcgetattr(terminal)?;
    let mut hidden = original.clone();
    hidden.local_modes.remove(LocalModes::ECHO);
    hidden.local_modes.insert(LocalModes::ECHONL);
    tcsetattr(terminal, OptionalActions::Now, &hidden)?;
    let mut line = String::new();
    let read = terminal
        .write_all(text.as_bytes())
        .and_then(|()| BufReader::new(terminal.take(BYTES_MAX)).read_line(&mut line));
    tcsetattr(terminal, OptionalActions::Now, &original)?;
    read.map(|_bytes| line)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_passphrase_is_one_line_without_surrounding_space() {
        assert_eq!(normalize("\u{feff} a  #b \n\n").as_deref(), Ok("a  #b"));
        assert_eq!(normalize(" \n"), Err("the passphrase is empty"));
        assert_eq!(normalize("a\nb"), Err("the passphrase must be a single line"));
    }
}
