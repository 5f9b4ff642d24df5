//! Runs Docker's credential helpers, the `docker-credential-NAME` programs.
//!
//! There is no timeout, because a helper may prompt for a passphrase.

use std::fmt;
use std::io::{self, Read, Write};
use std::process::{Command, Stdio};

use serde_json::{Value, json};
use skep_model::engine::image::AuthConfig;

use crate::error::{CliError, plain};
use crate::json_progress;

/// A helper that prints more is stopped.
const OUTPUT_BYTES_MAX: u64 = 1 << 20;

/// The user name that marks the secret as an identity token.
const TOKEN_USER: &str = "<token>";

/// What a helper prints if it has no entry.
const NOT_FOUND: &str = "credentials not found in native keychain";

/// One credential helper.
#[derive(Debug)]
pub(crate) struct Helper {
    /// The program, which is searched in `PATH`.
    program: String,
    /// The file that names it, for errors.
    configured_in: String,
}

impl Helper {
    pub(crate) fn new(name: &str, configured_in: String) -> Self {
        Self { program: format!("docker-credential-{name}"), configured_in }
    }

    pub(crate) fn get(&self, server: &str) -> Result<Option<AuthConfig>, CliError> {
        let Some(output) = self.run("get", server)? else { return Ok(None) };
        let entry: Value = serde_json::from_slice(&output).unwrap_or_default();
        let (Some(user), Some(secret)) = (entry["Username"].as_str(), entry["Secret"].as_str())
        else {
            return Err(self.error("did not print JSON with Username and Secret"));
        };
        let mut login = AuthConfig { serveraddress: server.to_owned(), ..AuthConfig::default() };
        match user {
            "" => return Ok(None),
            TOKEN_USER => login.identitytoken = secret.to_owned(),
            user => (login.username, login.password) = (user.to_owned(), secret.to_owned()),
        }
        Ok(Some(login))
    }

    pub(crate) fn store(&self, server: &str, login: &AuthConfig) -> Result<(), CliError> {
        let entry =
            json!({"ServerURL": server, "Username": login.username, "Secret": login.password});
        let stored = self.run("store", &entry.to_string())?;
        stored.map(drop).ok_or_else(|| self.error(&format!("failed: {NOT_FOUND}")))
    }

    /// Returns whether there was an entry. Some helpers fail to erase one that does not exist.
    pub(crate) fn erase(&self, server: &str) -> Result<bool, CliError> {
        Ok(self.get(server)?.is_some() && self.run("erase", server)?.is_some())
    }

    /// Returns the program's output, or `None` if it has no entry.
    fn run(&self, action: &str, input: &str) -> Result<Option<Vec<u8>>, CliError> {
        if self.program.contains('/') {
            return Err(self.error("is not a program name"));
        }
        match self.output(action, input) {
            Ok((true, output)) => Ok(Some(output)),
            Ok((false, output)) => match String::from_utf8_lossy(&output).trim() {
                NOT_FOUND => Ok(None),
                text => Err(self.error(&format!("failed: {text:.300}"))),
            },
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                Err(self.error("is not in PATH; install it or remove it from that file"))
            }
            Err(error) => Err(self.error(&format!("failed: {error}"))),
        }
    }

    /// Whether the program succeeded, and what it printed.
    fn output(&self, action: &str, input: &str) -> io::Result<(bool, Vec<u8>)> {
        let mut command = Command::new(&self.program);
        command.arg(action).stdin(Stdio::piped()).stdout(Stdio::piped());
        let (mut child, _relay) = json_progress::spawn(&mut command)?;
        // A program that exits without reading reports its own error.
        drop(child.stdin.take().map(|mut stdin| stdin.write_all(input.as_bytes())));
        let mut output = Vec::new();
        if let Some(stdout) = child.stdout.take() {
            stdout.take(OUTPUT_BYTES_MAX).read_to_end(&mut output)?;
        }
        if output.len() as u64 == OUTPUT_BYTES_MAX {
            child.kill()?;
            output = b"its output is too long".to_vec();
        }
        Ok((child.wait()?.success(), output))
    }

    fn error(&self, problem: &str) -> CliError {
        plain(format!("{self} {problem}"))
    }
}

impl fmt::Display for Helper {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the credential helper {} (named in {})", self.program, self.configured_in)
    }
}
