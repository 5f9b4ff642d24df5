//! The HTTP/1.1 client with which the CLI and other nodes call a daemon's API. `ureq_proto` does the
//! framing, and this module does the I/O. A read that fails with `WouldBlock` can be repeated.

use std::io::{self, Read, Write};

use ureq_proto::BodyMode;
use ureq_proto::client::state::{RecvBody, RecvResponse};
use ureq_proto::client::{Call, RecvResponseResult, SendRequestResult};
use ureq_proto::http::request::Builder;
use ureq_proto::http::response::Parts;

/// Maximum size of a response head, and of a line between chunks.
const HEAD_BYTES_MAX: usize = 64 << 10;

/// Size of the write buffer. The request line and each header must fit into it.
const WRITE_BYTES: usize = 128 << 10;

/// Why a request was not sent.
#[derive(Debug, thiserror::Error)]
pub enum SendError {
    #[error("{0}")]
    Invalid(String),
    /// The request's body cannot be read.
    #[error(transparent)]
    Source(io::Error),
}

/// Writes the request. A body without a `Content-Length` is chunked. A failed write is returned as
/// the inner error, because a response may still follow it.
pub fn send(
    socket: &mut dyn Write,
    head: Builder,
    body: &mut dyn Read,
) -> Result<(Call<RecvResponse>, io::Result<()>), SendError> {
    let invalid = SendError::Invalid;
    let protocol_error = |error: ureq_proto::Error| invalid(error.to_string());
    let head = head.header("host", "skep").body(()).map_err(|error| invalid(error.to_string()))?;
    let mut call = Call::new(head).map_err(protocol_error)?.proceed();
    let (mut output, mut written) = (vec![0; WRITE_BYTES], Ok(()));
    while !call.can_proceed() {
        let length = call.write(&mut output).map_err(protocol_error)?;
        written = written.and_then(|()| socket.write_all(&output[..length]));
    }
    let call = match call.proceed().map_err(protocol_error)? {
        Some(SendRequestResult::RecvResponse(call)) => Some(call),
        Some(SendRequestResult::SendBody(mut call)) => {
            let mut input = vec![0; WRITE_BYTES / 2];
            while !call.can_proceed() {
                // Empty input ends a chunked body, so a failed upload is not read to its end.
                let aborted = written.is_err() && call.is_chunked();
                let read = match if aborted { Ok(0) } else { body.read(&mut input) } {
                    Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                    read => read.map_err(SendError::Source)?,
                };
                let (_, length) =
                    call.write(&input[..read], &mut output).map_err(protocol_error)?;
                written = written.and_then(|()| socket.write_all(&output[..length]));
            }
            call.proceed()
        }
        Some(SendRequestResult::Await100(_)) | None => None,
    };
    Ok((call.ok_or_else(|| invalid("the request is incomplete".to_owned()))?, written))
}

/// A response body. Each read returns as soon as any data has arrived.
#[derive(Debug)]
pub struct Body<R> {
    reader: R,
    /// Bytes that were received but not yet decoded.
    input: Vec<u8>,
    framing: Framing,
}

#[derive(Debug)]
enum Framing {
    /// The head has not been read yet.
    Head(Box<Call<RecvResponse>>),
    Empty,
    /// By length or by chunks.
    Delimited(Box<Call<RecvBody>>),
    UntilClose,
}

impl<R: Read> Body<R> {
    /// The response to `call`. [`Self::read_head`] must succeed before the body is read.
    pub fn new(reader: R, call: Call<RecvResponse>) -> Self {
        Self { reader, input: Vec::new(), framing: Framing::Head(Box::new(call)) }
    }

    /// Reads the response head. A malformed or missing one is an `InvalidData` error.
    pub fn read_head(&mut self) -> io::Result<Parts> {
        let invalid = |reason: &str| io::Error::new(io::ErrorKind::InvalidData, reason);
        let head = loop {
            let Framing::Head(call) = &mut self.framing else { return Err(invalid("no head")) };
            let (consumed, head) = call.try_response(&self.input, false).map_err(|error| {
                invalid(error.to_string().trim_start_matches("http parse fail: "))
            })?;
            self.input.drain(..consumed);
            match head {
                Some(head) => break head.into_parts().0,
                // Skip an interim response, such as `100 Continue`.
                None if consumed > 0 => {}
                None if self.input.len() > HEAD_BYTES_MAX => {
                    return Err(invalid("the headers are too large"));
                }
                None if self.fill()? == 0 => {
                    return Err(invalid("the connection was closed; see the daemon's log"));
                }
                None => {}
            }
        };
        // After `101 Switching Protocols` the connection carries raw bytes.
        let without_body = if head.status == 101 { Framing::UntilClose } else { Framing::Empty };
        if let Framing::Head(call) = std::mem::replace(&mut self.framing, without_body)
            && let Some(RecvResponseResult::RecvBody(call)) = call.proceed()
        {
            self.framing = match call.body_mode() {
                BodyMode::CloseDelimited => Framing::UntilClose,
                _ => Framing::Delimited(Box::new(call)),
            };
        }
        Ok(head)
    }

    /// The connection.
    pub fn get_ref(&self) -> &R {
        &self.reader
    }

    /// Appends one read to `input` and returns its length.
    fn fill(&mut self) -> io::Result<usize> {
        let mut buffer = [0; 32 << 10];
        let read = self.reader.read(&mut buffer)?;
        self.input.extend_from_slice(&buffer[..read]);
        Ok(read)
    }
}

impl<R: Read> Read for Body<R> {
    fn read(&mut self, output: &mut [u8]) -> io::Result<usize> {
        let invalid_chunk =
            || io::Error::new(io::ErrorKind::InvalidData, "invalid chunk in the response");
        loop {
            let (consumed, produced, ended) = match &mut self.framing {
                Framing::Head(_) | Framing::Empty => return Ok(0),
                Framing::UntilClose if self.input.is_empty() => return self.reader.read(output),
                Framing::UntilClose => self.input.as_slice().read(output).map(|n| (n, n, false))?,
                Framing::Delimited(call) => {
                    let (consumed, produced) =
                        call.read(&self.input, output).map_err(|_error| invalid_chunk())?;
                    (consumed, produced, call.can_proceed() || call.is_ended_chunked())
                }
            };
            self.input.drain(..consumed);
            if produced > 0 || ended || output.is_empty() {
                return Ok(produced);
            } else if self.input.len() > HEAD_BYTES_MAX {
                return Err(invalid_chunk());
            } else if consumed == 0 && self.fill()? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The body of a response of which `first` arrives in one read and `rest` in later ones.
    fn body(first: &str, rest: &str) -> Body<impl Read + use<>> {
        let (call, _) = send(&mut io::sink(), Builder::new(), &mut io::empty()).unwrap();
        let reader = io::Cursor::new(first.to_owned()).chain(io::Cursor::new(rest.to_owned()));
        let mut body = Body::new(reader, call);
        body.read_head().unwrap();
        body
    }

    fn read(
        prefetched: &str,
        unread: &str,
        chunked: bool,
        length: Option<u64>,
    ) -> io::Result<String> {
        let header = match length {
            _ if chunked => "Transfer-Encoding: chunked\r\n".to_owned(),
            Some(length) => format!("Content-Length: {length}\r\n"),
            None => String::new(),
        };
        io::read_to_string(body(&format!("HTTP/1.1 200 OK\r\n{header}\r\n{prefetched}"), unread))
    }

    #[test]
    fn chunk_is_delivered_before_the_next_arrives() {
        let mut body =
            body("HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nhe", "\r\nx\r\n");
        assert_eq!(body.read(&mut [0; 16]).unwrap(), 2);
    }

    #[test]
    fn upgraded_connection_carries_raw_bytes() {
        let body = body("HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 101 UPGRADED\r\n\r\nhe", "llo");
        assert_eq!(io::read_to_string(body).unwrap(), "hello");
    }

    #[test]
    fn each_framing_delimits_the_body() {
        assert_eq!(read("he", "llo, more", false, Some(5)).unwrap(), "hello");
        assert_eq!(read("he", "llo", false, None).unwrap(), "hello");
        assert_eq!(read("3\r\nh", "el\r\n2;x=y\r\nlo\r\n0\r\n\r\n", true, None).unwrap(), "hello");
    }

    #[test]
    fn truncated_body_is_an_error() {
        assert!(read("he", "", false, Some(5)).is_err());
        assert!(read("5\r\nhel", "", true, None).is_err());
        assert!(read("x\r\n", "", true, None).is_err());
        assert!(read("3\r\nhello\r\n", "", true, None).is_err());
    }
}
