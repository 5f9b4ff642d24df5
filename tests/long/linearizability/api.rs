//! A client for the configs of the Engine API. A config's value is a number in one of its labels.
//!
//! Each request has its own connection and is never retried. An error means a response that no
//! fault explains, such as a missing config.

use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use serde_json::{Value, json};

use crate::Result;
use crate::history::{INITIAL_VALUE, Outcome};

/// Each write logs a config's data again, so that the managers take a snapshot every 1,000 writes.
const DATA_BYTES: usize = 4 << 10;

#[derive(Debug)]
pub(crate) struct Api {
    socket: PathBuf,
    timeout: Duration,
}

enum Exchange {
    NotSent,
    /// The request has timed out or lost its connection, or the manager is unavailable and does not
    /// say that it has changed nothing.
    Indeterminate,
    Response(Response),
}

#[derive(Debug)]
struct Response {
    status: u16,
    /// The header `X-Skep-Error-Code`.
    error_code: String,
    body: String,
}

impl FromStr for Api {
    type Err = Box<dyn std::error::Error + Send + Sync>;

    /// Parses `TIMEOUT_SECONDS:SOCKET`.
    fn from_str(text: &str) -> Result<Self> {
        let (seconds, socket) = text.split_once(':').ok_or("expected TIMEOUT_SECONDS:SOCKET")?;
        Ok(Self { socket: socket.into(), timeout: Duration::from_secs(seconds.parse()?) })
    }
}

impl Api {
    pub(crate) fn create(&self, name: &str) -> Result<()> {
        let mut spec = spec(name, INITIAL_VALUE);
        // This is Base64 for zeros.
        spec["Data"] = "AAAA".repeat(DATA_BYTES / 3).into();
        match self.request("POST", "/configs/create", &spec.to_string())? {
            Exchange::Response(Response { status: 201, .. }) => Ok(()),
            Exchange::Response(response) => Err(format!("creating {name}: {response:?}").into()),
            Exchange::NotSent | Exchange::Indeterminate => {
                Err(format!("creating {name}: the manager is unavailable").into())
            }
        }
    }

    pub(crate) fn inspect(&self, name: &str) -> Result<Outcome> {
        match self.get(&format!("/configs/{name}"))? {
            Some(config) => parse_config(&config),
            None => Ok(Outcome::ReadFailed),
        }
    }

    /// Lists the configs with one request, and returns a read for each of the names.
    pub(crate) fn list(&self, names: &[String]) -> Result<Vec<Outcome>> {
        let Some(list) = self.get("/configs")? else {
            return Ok(vec![Outcome::ReadFailed; names.len()]);
        };
        let list = list.as_array().ok_or("the list of configs is not an array")?;
        let read = |name: &String| {
            let config = list.iter().find(|it| it["Spec"]["Name"] == *name);
            parse_config(config.ok_or_else(|| format!("the list of configs lacks {name}"))?)
        };
        names.iter().map(read).collect()
    }

    pub(crate) fn update(&self, name: &str, version: u64, value: u64) -> Result<Outcome> {
        let path = format!("/configs/{name}/update?version={version}");
        match self.request("POST", &path, &spec(name, value).to_string())? {
            Exchange::NotSent => Ok(Outcome::WriteFailed { version, value }),
            Exchange::Indeterminate => Ok(Outcome::Unknown { version, value }),
            Exchange::Response(response) => match (response.status, &*response.error_code) {
                (200, _) => Ok(Outcome::Written { version, value }),
                (_, "out-of-sequence") => Ok(Outcome::Refused { version, value }),
                (_, "no-leader") => Ok(Outcome::WriteFailed { version, value }),
                _ => Err(format!("POST {path}: {response:?}").into()),
            },
        }
    }

    /// Returns `None` if the manager is unavailable.
    fn get(&self, path: &str) -> Result<Option<Value>> {
        let Exchange::Response(response) = self.request("GET", path, "")? else { return Ok(None) };
        match (response.status, &*response.error_code) {
            (200, _) => Ok(Some(serde_json::from_str(&response.body)?)),
            (_, "no-leader") => Ok(None),
            _ => Err(format!("GET {path}: {response:?}").into()),
        }
    }

    fn request(&self, method: &str, path: &str, body: &str) -> Result<Exchange> {
        let Ok(stream) = UnixStream::connect(&self.socket) else { return Ok(Exchange::NotSent) };
        stream.set_read_timeout(Some(self.timeout))?;
        // With HTTP/1.0, the response is not chunked, and the manager closes the connection.
        let request = format!(
            "{method} {path} HTTP/1.0\r\nHost: localhost\r\nContent-Type: application/json\r\n\
             Content-Length: {}\r\n\r\n{body}",
            body.len()
        );
        let Ok(bytes) = send(stream, request.as_bytes()) else {
            return Ok(Exchange::Indeterminate);
        };
        Ok(match parse_response(&bytes)? {
            Some(response) if response.error_code == "no-leader" => Exchange::Response(response),
            None | Some(Response { status: 503 | 504, .. }) => Exchange::Indeterminate,
            Some(response) => Exchange::Response(response),
        })
    }
}

/// Sends a request, and reads until the server closes the connection.
pub(crate) fn send(mut stream: UnixStream, request: &[u8]) -> io::Result<Vec<u8>> {
    stream.write_all(request)?;
    let mut response = Vec::new();
    stream.read_to_end(&mut response)?;
    Ok(response)
}

/// Returns `None` if the response is truncated.
fn parse_response(bytes: &[u8]) -> Result<Option<Response>> {
    let mut headers = [httparse::EMPTY_HEADER; 32];
    let mut head = httparse::Response::new(&mut headers);
    let httparse::Status::Complete(head_length) = head.parse(bytes)? else { return Ok(None) };
    let header = |name: &str| {
        let header = head.headers.iter().find(|it| it.name.eq_ignore_ascii_case(name))?;
        Some(String::from_utf8_lossy(header.value).into_owned())
    };
    let body = &bytes[head_length..];
    if body.len() < header("Content-Length").ok_or("a response has no length")?.parse()? {
        return Ok(None);
    }
    Ok(Some(Response {
        status: head.code.ok_or("a response has no status")?,
        error_code: header("X-Skep-Error-Code").unwrap_or_default(),
        body: String::from_utf8_lossy(body).into_owned(),
    }))
}

fn spec(name: &str, value: u64) -> Value {
    json!({ "Name": name, "Labels": { "value": value.to_string() } })
}

fn parse_config(config: &Value) -> Result<Outcome> {
    let version = config["Version"]["Index"].as_u64().ok_or("a config has no version")?;
    let value = config["Spec"]["Labels"]["value"].as_str().ok_or("a config has no value")?;
    Ok(Outcome::Read { version, value: value.parse()? })
}
