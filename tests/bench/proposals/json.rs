//! Minimal keep-alive HTTP/1.1 client for etcd's JSON gateway.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};

const DIGITS: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";

fn base64(bytes: &[u8]) -> String {
    let mut text = String::new();
    for chunk in bytes.chunks(3) {
        let get = |at: usize| u32::from(chunk.get(at).copied().unwrap_or(0));
        let bits = get(0) << 16 | get(1) << 8 | get(2);
        for position in 0..4 {
            let digit = usize::try_from(bits >> (18 - 6 * position) & 63).unwrap();
            text.push(if position <= chunk.len() { char::from(DIGITS[digit]) } else { '=' });
        }
    }
    text
}

fn post(out: &mut Vec<u8>, path: &str, body: &str) {
    let length = body.len();
    let head =
        format!("POST {path} HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Length: {length}\r\n\r\n");
    out.extend_from_slice(head.as_bytes());
    out.extend_from_slice(body.as_bytes());
}

pub(crate) fn put(out: &mut Vec<u8>, key: &[u8], value: &[u8]) {
    let body = format!(r#"{{"key":"{}","value":"{}"}}"#, base64(key), base64(value));
    post(out, "/v3/kv/put", &body);
}

/// The range of the response body, if it is complete.
fn body(input: &[u8]) -> Result<Option<std::ops::Range<usize>>, String> {
    let mut headers = [httparse::EMPTY_HEADER; 32];
    let mut response = httparse::Response::new(&mut headers);
    let from = match response.parse(input).map_err(|e| e.to_string())? {
        httparse::Status::Complete(from) => from,
        httparse::Status::Partial => return Ok(None),
    };
    if response.code != Some(200) {
        return Err(String::from_utf8_lossy(input).into_owned());
    }
    let length = response.headers.iter().find(|it| it.name.eq_ignore_ascii_case("content-length"));
    let length = length.ok_or("response without Content-Length")?;
    let length = std::str::from_utf8(length.value).ok().and_then(|it| it.parse::<usize>().ok());
    let until = from + length.ok_or("invalid Content-Length")?;
    Ok((until <= input.len()).then_some(from..until))
}

/// Returns the bytes consumed and whether a complete response was received.
pub(crate) fn parse_response(input: &[u8]) -> Result<(usize, bool), String> {
    Ok(body(input)?.map_or((0, false), |range| (range.end, true)))
}

/// Whether this member of etcd is the leader.
pub(crate) fn is_leader(address: SocketAddr) -> Result<bool, String> {
    let mut stream = TcpStream::connect(address).map_err(|e| e.to_string())?;
    let mut out = Vec::new();
    post(&mut out, "/v3/maintenance/status", "{}");
    stream.write_all(&out).map_err(|e| e.to_string())?;
    let (mut input, mut buffer) = (Vec::new(), [0; 4096]);
    let range = loop {
        if let Some(range) = body(&input)? {
            break range;
        }
        let count = stream.read(&mut buffer).map_err(|e| e.to_string())?;
        if count == 0 {
            return Err("the connection was closed".to_owned());
        }
        input.extend_from_slice(&buffer[..count]);
    };
    let status: serde_json::Value =
        serde_json::from_slice(&input[range]).map_err(|e| e.to_string())?;
    let leader = &status["leader"];
    Ok(leader.is_string() && *leader == status["header"]["member_id"])
}
