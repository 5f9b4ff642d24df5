//! What the Engine API streams: log frames, progress lines, events.

use super::{Labels, engine};
use crate::label::{NODE_ID, SERVICE_ID, TASK_ID};

/// Bytes before the payload of each log frame: the stream, three zeros, the length in big endian.
pub const FRAME_HEADER: usize = 8;

/// `Content-Type` of frames, from API 1.42 on.
pub const MULTIPLEXED_STREAM: &str = "application/vnd.docker.multiplexed-stream";

/// `Content-Type` of a terminal's bytes, and of frames before API 1.42.
pub const RAW_STREAM: &str = "application/vnd.docker.raw-stream";

/// The task that wrote a line of a service's log. The line's details carry these IDs under the names
/// of the container's labels.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LogOrigin {
    pub node_id: String,
    pub service_id: String,
    pub task_id: String,
}

impl LogOrigin {
    /// The details as Docker's client parses them: `k=v,k=v`, sorted by key. IDs need no escaping.
    #[must_use]
    pub fn to_details(&self) -> String {
        let Self { node_id, service_id, task_id } = self;
        format!("{NODE_ID}={node_id},{SERVICE_ID}={service_id},{TASK_ID}={task_id}")
    }

    /// Removes the IDs from the parsed details of a line. A missing ID is empty.
    pub fn take_from(details: &mut Labels) -> Self {
        let mut take = |name: &str| details.remove(name).unwrap_or_default();
        Self {
            node_id: take(NODE_ID.name),
            service_id: take(SERVICE_ID.name),
            task_id: take(TASK_ID.name),
        }
    }
}

/// Where the payload of a log frame came from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StdStream {
    /// Never used by logs.
    Stdin,
    /// Standard output.
    Stdout,
    /// Standard error.
    Stderr,
    /// An error of the daemon; the text is for the user.
    SystemError,
}

/// The first byte of a frame names no stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("unrecognized stream: {0}")]
pub struct UnknownStream(pub u8);

impl StdStream {
    /// The header of a frame with `len` bytes of payload.
    #[must_use]
    pub fn header(self, len: u32) -> [u8; FRAME_HEADER] {
        let stream = match self {
            Self::Stdin => 0,
            Self::Stdout => 1,
            Self::Stderr => 2,
            Self::SystemError => 3,
        };
        let [a, b, c, d] = len.to_be_bytes();
        [stream, 0, 0, 0, a, b, c, d]
    }

    /// The stream and the length that a header announces.
    pub fn parse(header: [u8; FRAME_HEADER]) -> Result<(Self, u32), UnknownStream> {
        let [stream, _, _, _, a, b, c, d] = header;
        let stream = match stream {
            0 => Self::Stdin,
            1 => Self::Stdout,
            2 => Self::Stderr,
            3 => Self::SystemError,
            other => return Err(UnknownStream(other)),
        };
        Ok((stream, u32::from_be_bytes([a, b, c, d])))
    }
}

engine! {
    /// One line of the progress of a pull or load.
    ProgressMessage {
        omit {
            stream: String = "stream",
            status: String = "status",
            progress_detail: Option<ProgressDetail> = "progressDetail",
            progress: String = "progress",
            id: String = "id",
            error_detail: Option<ErrorDetail> = "errorDetail",
            error: String = "error",
        }
    }

    /// Current and total progress.
    ProgressDetail {
        omit { current: i64 = "current", total: i64 = "total" }
    }

    /// Why a stream ended early.
    ErrorDetail {
        omit { code: i64 = "code", message: String = "message", skep_code: String = "skepCode" }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frame_headers_round_trip() {
        for stream in
            [StdStream::Stdin, StdStream::Stdout, StdStream::Stderr, StdStream::SystemError]
        {
            assert_eq!(StdStream::parse(stream.header(70_000)), Ok((stream, 70_000)));
        }
        assert_eq!(StdStream::Stderr.header(0x0102), [2, 0, 0, 0, 0, 0, 1, 2]);
        assert_eq!(StdStream::parse([b'H', 0, 0, 0, 0, 0, 0, 0]), Err(UnknownStream(b'H')));
    }
}
