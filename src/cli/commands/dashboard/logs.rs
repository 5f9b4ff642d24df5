//! Converts the log stream of a service or a task to JSON lines.
//!
//! The last line is `{"end":true}` or `{"error":"…"}`. A slow browser slows down the reading of the
//! log, so nothing queues up.

use std::cell::RefCell;
use std::io::{self, BufRead, BufWriter, Read, Write};
use std::net::TcpStream;

use serde_json::{Value, json};
use skep_model::engine::stream::{FRAME_HEADER, StdStream};
use skep_model::label;

use super::follow::{open, read_line};
use super::summary::millis;
use crate::client::Client;
use crate::error::CliError;

/// Maximum size of a line, including its time and details. The rest is dropped.
const LINE_BYTES_MAX: u64 = 8 << 10;

/// Earlier lines that are shown, per task.
const TAIL_LINES: usize = 200;

/// The API path for `services/ID` or `tasks/ID`; `None` for any other target.
pub(super) fn api_path(target: &str) -> Option<String> {
    let (kind, id) = target.split_once('/')?;
    let is_id = (1..=64).contains(&id.len()) && id.bytes().all(|it| it.is_ascii_alphanumeric());
    (is_id && matches!(kind, "services" | "tasks")).then(|| {
        format!(
            "/{kind}/{id}/logs?stdout=1&stderr=1&follow=1&timestamps=1&details=1&tail={TAIL_LINES}"
        )
    })
}

/// Returns when the log ends or the browser disconnects.
pub(super) fn stream(client: &Client, path: &str, socket: &TcpStream) -> io::Result<()> {
    let out = RefCell::new(BufWriter::new(socket));
    let keep_alive = || {
        let mut out = out.borrow_mut();
        if out.buffer().is_empty() {
            out.write_all(b"\n")?;
        }
        out.flush()
    };
    let send = |message: &Value| writeln!(out.borrow_mut(), "{message}");
    let last = match open(client, path, keep_alive) {
        Ok(mut reader) => loop {
            match read_message(&mut reader) {
                Ok(Some(message)) => send(&message)?,
                Ok(None) => break json!({ "end": true }),
                Err(error) => break json!({ "error": error.to_string() }),
            }
        },
        Err(CliError::Daemon { problem, .. }) => json!({ "error": problem.to_string() }),
        Err(error) => json!({ "error": error.to_string() }),
    };
    send(&last)?;
    out.borrow_mut().flush()
}

/// Returns `None` at the end of the log.
fn read_message(reader: &mut impl BufRead) -> io::Result<Option<Value>> {
    let Some(first) = reader.fill_buf()?.first() else { return Ok(None) };
    // The log of a task with a terminal has no frames, so each line starts with its time.
    if first.is_ascii_graphic() {
        return Ok(Some(parse_line(&read_line(reader, LINE_BYTES_MAX)?, false)));
    }
    let mut header = [0; FRAME_HEADER];
    reader.read_exact(&mut header)?;
    let (stream, length) = StdStream::parse(header).map_err(io::Error::other)?;
    let (mut frame, mut line) = (reader.take(length.into()), Vec::new());
    frame.by_ref().take(LINE_BYTES_MAX).read_to_end(&mut line)?;
    io::copy(&mut frame, &mut io::sink())?;
    if stream == StdStream::SystemError {
        return Err(io::Error::other(String::from_utf8_lossy(&line).trim_end()));
    }
    Ok(Some(parse_line(&line, stream == StdStream::Stderr)))
}

/// Parses `TIME DETAILS TEXT`. Only the task ID is taken from the details.
fn parse_line(line: &[u8], is_stderr: bool) -> Value {
    let is_truncated = line.len() as u64 == LINE_BYTES_MAX && !line.ends_with(b"\n");
    let line = String::from_utf8_lossy(line);
    let line = line.trim_end_matches(['\r', '\n']);
    let mut parts = line.splitn(3, ' ');
    let (time, details, text) = match (parts.next().and_then(millis), parts.next(), parts.next()) {
        (Some(time), Some(details), text) => (Some(time), details, text.unwrap_or("")),
        _ => (None, "", line),
    };
    let mut fields = details.split(',').filter_map(|field| field.split_once('='));
    let task = fields.find_map(|(key, value)| label::TASK_ID.has_name(key).then_some(value));
    let text = if is_truncated { format!("{text}…") } else { text.to_owned() };
    json!({ "time": time, "task": task.unwrap_or(""), "stderr": is_stderr, "text": text })
}
