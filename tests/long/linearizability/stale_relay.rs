//! Plants one stale read: relays one client's requests to a manager, but once responds to an
//! inspect with the config's previous version.
//!
//! The client has already received the newer version, so no timing makes that read valid.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;

use crate::{Result, api};

/// The stale read comes after this many requests, so that it is in the middle of the history.
const REQUESTS_BEFORE_STALE_READ: usize = 50;

/// The last two different responses to an inspect.
#[derive(Default)]
struct Responses {
    previous: Option<Vec<u8>>,
    latest: Option<Vec<u8>>,
}

/// Runs until it is killed. Prints a line when it has served the stale read.
pub(crate) fn run(socket: &Path, manager: &Path) -> Result<()> {
    let mut cache: BTreeMap<Vec<u8>, Responses> = BTreeMap::new();
    let mut is_planted = false;
    for (count, client) in UnixListener::bind(socket)?.incoming().enumerate() {
        let mut client = client?;
        let request = read_request(&client)?;
        let is_due = !is_planted && count >= REQUESTS_BEFORE_STALE_READ;
        if is_due && let Some(stale) = cache.get(&request).and_then(|it| it.previous.as_ref()) {
            client.write_all(stale)?;
            is_planted = true;
            println!("served a stale read");
            continue;
        }
        let response = api::send(UnixStream::connect(manager)?, &request)?;
        client.write_all(&response)?;
        let is_success = response.split(|byte| *byte == b' ').nth(1) == Some(b"200");
        if is_success && request.starts_with(b"GET /configs/") {
            let responses = cache.entry(request).or_default();
            if responses.latest.as_deref().map(body) != Some(body(&response)) {
                responses.previous = responses.latest.replace(response);
            }
        }
    }
    Ok(())
}

/// Leaves out the headers, whose date changes even if the config does not.
fn body(response: &[u8]) -> &[u8] {
    let head_end = response.windows(4).position(|bytes| bytes == b"\r\n\r\n");
    &response[head_end.unwrap_or(0)..]
}

fn read_request(client: &UnixStream) -> Result<Vec<u8>> {
    let mut reader = BufReader::new(client);
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        if reader.read_line(&mut head)? == 0 {
            return Err("the client has closed its connection".into());
        }
    }
    let length = head.lines().find_map(|line| line.strip_prefix("Content-Length: "));
    let mut body = vec![0; length.ok_or("a request has no length")?.parse()?];
    reader.read_exact(&mut body)?;
    Ok([head.into_bytes(), body].concat())
}
