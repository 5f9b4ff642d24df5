//! The wire protocol between a container's shim and the daemon, and the shim's on-disk exit record:
//! version 1, frozen. Encoding only; sockets and files are handled elsewhere.
//!
//! Each message is one seqpacket packet: an 8-byte header (`S K`, version, kind, body length, two
//! zero bytes) and a fixed-layout, little-endian body. There are five requests and two replies. A
//! shim outlives daemon restarts and upgrades, so every later daemon must support this version.
//! Golden bytes are in `tests/data/wire/shim-v1.txt`.
//!
//! This module also encodes the node's lease file, which all lease-holding shims share and the
//! daemon overwrites in place.

/// The version this file describes.
pub const VERSION: u8 = 1;

/// The file in a task's exec directory to which runc writes the ID of the first process.
pub const PID_FILE: &str = "pid";

/// The FIFOs in a task's exec directory that carry its standard output and error.
pub const OUTPUT_FIFOS: [&str; 2] = ["stdout", "stderr"];

/// The longest packet.
pub const PACKET_BYTES_MAX: usize = HEAD_BYTES + STATE_BYTES;

/// Maximum length of the error text in a packet. Longer text is truncated.
pub(crate) const TEXT_BYTES_MAX: usize = 384;

/// The length of an exit record on disk.
pub const RECORD_BYTES: usize = 64;

/// A container's lifecycle phase.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Phase {
    /// `runc create` is running.
    Creating = 1,
    /// The container exists but has not been started.
    Created = 2,
    /// `runc start` is running.
    Starting = 3,
    /// The container's first process runs.
    Running = 4,
    /// The container exited; see `State::exit`.
    Exited = 5,
    /// Creating or starting the container failed; see `State::text`.
    Failed = 6,
}

/// How a container's first process ended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Exit {
    /// What a shell would report: the exit status, or 128 + the signal.
    pub code: u8,
    /// The signal that ended it, 0 for none.
    pub signal: u8,
    /// The kernel killed a process of the container at its memory limit, not always the first.
    pub oom_killed: bool,
    /// The shim stopped the container because the node's lease expired. Always false for shims
    /// without a lease.
    pub lease_expired: bool,
    /// When it started: microseconds since 1970, 0 when it never did.
    pub started_us: u64,
    /// When it ended: microseconds since 1970.
    pub finished_us: u64,
}

/// A fixed-capacity string that needs no heap allocation.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Text {
    len: u16,
    bytes: [u8; TEXT_BYTES_MAX],
}

/// A shim's full container state. Sent in reply to [`Request::Hello`], and to that subscriber again
/// on every phase change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct State {
    pub phase: Phase,
    /// The exit record is on disk and durable.
    pub record_saved: bool,
    /// The container's first process as the host sees it, 0 before it exists.
    pub pid: u32,
    /// When it started: microseconds since 1970, 0 when it did not yet.
    pub started_us: u64,
    /// Meaningful in [`Phase::Exited`] only.
    pub exit: Exit,
    /// Log entries written.
    pub log_written: u64,
    /// Log entries dropped because they could not be written.
    pub log_dropped: u64,
    /// Why it failed, in [`Phase::Failed`].
    pub text: Text,
}

/// A request from the daemon to a shim.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Request {
    /// The first message, with the newest version that the daemon supports. Subscribes to
    /// [`Reply::State`].
    Hello { version: u8 },
    /// Runs `runc start` and replies when it finishes. Idempotent.
    Start,
    /// Send a signal to the container's first process.
    Signal { number: i32 },
    /// The terminal's new size.
    Resize { rows: u16, cols: u16 },
    /// Acknowledges the exit, so that the shim of an exited container may exit too.
    Bye,
}

/// A message from a shim to the daemon.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reply {
    /// See [`State`].
    State(State),
    /// The reply to start, signal and resize: 0, or an errno with a message.
    Done { request: u8, errno: u16, text: Text },
}

/// The bytes are not a message or record of this version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// Too short, wrong magic, inconsistent length or unknown kind.
    #[error("malformed shim protocol message")]
    Packet,
    /// A version this program does not know.
    #[error("unknown shim protocol version {0}")]
    Version(u8),
    /// A record with a wrong magic, length or checksum.
    #[error("damaged exit record")]
    Record,
    /// A record that belongs to another task.
    #[error("exit record of another task")]
    OtherTask,
}

/// A packet's bytes, ready to send.
#[derive(Clone, Debug)]
pub struct Packet {
    len: usize,
    bytes: [u8; PACKET_BYTES_MAX],
}

const HEAD_BYTES: usize = 8;
const STATE_BYTES: usize = 56 + 2 + TEXT_BYTES_MAX;
const DONE_BYTES: usize = 4 + 2 + TEXT_BYTES_MAX;

const KIND_HELLO: u8 = 1;
/// The kind of [`Request::Start`], as [`Reply::Done`] repeats it.
pub const KIND_START: u8 = 2;
/// The kind of [`Request::Signal`], as [`Reply::Done`] repeats it.
pub const KIND_SIGNAL: u8 = 3;
/// The kind of [`Request::Resize`], as [`Reply::Done`] repeats it.
pub const KIND_RESIZE: u8 = 4;
const KIND_BYE: u8 = 5;
const KIND_STATE: u8 = 16;
const KIND_DONE: u8 = 17;

/// The length of the lease's file.
pub const LEASE_BYTES: usize = 16;

/// A lease that never expires.
pub const LEASE_ENDLESS: u64 = u64::MAX;

const RECORD_MAGIC: &[u8; 8] = b"SKEPEXIT";

impl Text {
    /// No text.
    pub const EMPTY: Self = Self { len: 0, bytes: [0; TEXT_BYTES_MAX] };

    /// Copies `text`, truncating it at a character boundary if it does not fit.
    #[must_use]
    pub fn new(text: &str) -> Self {
        let mut end = text.len().min(TEXT_BYTES_MAX);
        while !text.is_char_boundary(end) {
            end -= 1;
        }
        let mut out = Self::EMPTY;
        out.bytes[..end].copy_from_slice(&text.as_bytes()[..end]);
        out.len = u16::try_from(end).unwrap_or(0);
        out
    }

    #[must_use]
    pub fn as_str(&self) -> &str {
        std::str::from_utf8(&self.bytes[..usize::from(self.len)]).unwrap_or("")
    }
}

impl std::fmt::Debug for Text {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        std::fmt::Debug::fmt(self.as_str(), f)
    }
}

impl Phase {
    fn from_byte(byte: u8) -> Option<Self> {
        use Phase::{Created, Creating, Exited, Failed, Running, Starting};
        [Creating, Created, Starting, Running, Exited, Failed]
            .into_iter()
            .find(|phase| *phase as u8 == byte)
    }
}

impl Packet {
    /// The bytes to send.
    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        &self.bytes[..self.len]
    }

    fn new(kind: u8, body: usize) -> (Self, usize) {
        let mut bytes = [0; PACKET_BYTES_MAX];
        bytes[..4].copy_from_slice(&[b'S', b'K', VERSION, kind]);
        bytes[4..6].copy_from_slice(&u16::try_from(body).unwrap_or(0).to_le_bytes());
        (Self { len: HEAD_BYTES + body, bytes }, HEAD_BYTES)
    }

    fn put(&mut self, offset: &mut usize, bytes: &[u8]) {
        self.bytes[*offset..*offset + bytes.len()].copy_from_slice(bytes);
        *offset += bytes.len();
    }
}

/// Reads fixed-size fields in sequence. Missing bytes read as zero, since callers check lengths
/// first.
struct FieldReader<'a>(&'a [u8]);

impl<'a> FieldReader<'a> {
    fn take<const N: usize>(&mut self) -> [u8; N] {
        let mut out = [0; N];
        let n = N.min(self.0.len());
        out[..n].copy_from_slice(&self.0[..n]);
        self.0 = &self.0[n..];
        out
    }

    fn u8(&mut self) -> u8 {
        self.take::<1>()[0]
    }

    fn u16(&mut self) -> u16 {
        u16::from_le_bytes(self.take())
    }

    fn u32(&mut self) -> u32 {
        u32::from_le_bytes(self.take())
    }

    fn u64(&mut self) -> u64 {
        u64::from_le_bytes(self.take())
    }

    fn text(&mut self) -> Result<Text, DecodeError> {
        let len = self.u16();
        let bytes = self.take::<TEXT_BYTES_MAX>();
        let used = bytes.get(..usize::from(len)).ok_or(DecodeError::Packet)?;
        std::str::from_utf8(used).map(Text::new).or(Err(DecodeError::Packet))
    }
}

/// Splits a packet into its kind and body after checking the head.
fn split_packet(packet: &[u8]) -> Result<(u8, FieldReader<'_>), DecodeError> {
    let (head, body) = packet.split_at_checked(HEAD_BYTES).ok_or(DecodeError::Packet)?;
    if head[..2] != *b"SK" || usize::from(u16::from_le_bytes([head[4], head[5]])) != body.len() {
        return Err(DecodeError::Packet);
    }
    if head[2] != VERSION {
        return Err(DecodeError::Version(head[2]));
    }
    Ok((head[3], FieldReader(body)))
}

impl Request {
    #[must_use]
    pub fn encode(self) -> Packet {
        let (kind, body) = match self {
            Self::Hello { version } => (KIND_HELLO, [version, 0, 0, 0]),
            Self::Start => (KIND_START, [0; 4]),
            Self::Signal { number } => (KIND_SIGNAL, number.to_le_bytes()),
            Self::Resize { rows, cols } => {
                let ([a, b], [c, d]) = (rows.to_le_bytes(), cols.to_le_bytes());
                (KIND_RESIZE, [a, b, c, d])
            }
            Self::Bye => (KIND_BYE, [0; 4]),
        };
        let (mut packet, mut offset) = Packet::new(kind, body.len());
        packet.put(&mut offset, &body);
        packet
    }

    pub fn decode(packet: &[u8]) -> Result<Self, DecodeError> {
        let (kind, mut body) = split_packet(packet)?;
        if body.0.len() != 4 {
            return Err(DecodeError::Packet);
        }
        Ok(match kind {
            KIND_HELLO => Self::Hello { version: body.u8() },
            KIND_START => Self::Start,
            KIND_SIGNAL => Self::Signal { number: i32::from_le_bytes(body.take()) },
            KIND_RESIZE => Self::Resize { rows: body.u16(), cols: body.u16() },
            KIND_BYE => Self::Bye,
            _ => return Err(DecodeError::Packet),
        })
    }
}

impl Reply {
    #[must_use]
    pub fn encode(&self) -> Packet {
        match self {
            Self::State(state) => {
                let (mut packet, mut offset) = Packet::new(KIND_STATE, STATE_BYTES);
                let exit = &state.exit;
                packet.put(&mut offset, &[state.phase as u8, u8::from(state.record_saved)]);
                packet.put(&mut offset, &exit.flags());
                packet.put(&mut offset, &[0; 2]);
                packet.put(&mut offset, &state.pid.to_le_bytes());
                packet.put(&mut offset, &[0; 4]);
                packet.put(&mut offset, &state.started_us.to_le_bytes());
                packet.put(&mut offset, &exit.started_us.to_le_bytes());
                packet.put(&mut offset, &exit.finished_us.to_le_bytes());
                packet.put(&mut offset, &state.log_written.to_le_bytes());
                packet.put(&mut offset, &state.log_dropped.to_le_bytes());
                packet.put(&mut offset, &state.text.len.to_le_bytes());
                packet.put(&mut offset, &state.text.bytes);
                packet
            }
            Self::Done { request, errno, text } => {
                let (mut packet, mut offset) = Packet::new(KIND_DONE, DONE_BYTES);
                packet.put(&mut offset, &[*request, 0]);
                packet.put(&mut offset, &errno.to_le_bytes());
                packet.put(&mut offset, &text.len.to_le_bytes());
                packet.put(&mut offset, &text.bytes);
                packet
            }
        }
    }

    pub fn decode(packet: &[u8]) -> Result<Self, DecodeError> {
        let (kind, mut body) = split_packet(packet)?;
        match kind {
            KIND_STATE if body.0.len() == STATE_BYTES => {
                let phase = Phase::from_byte(body.u8()).ok_or(DecodeError::Packet)?;
                let record_saved = body.u8() != 0;
                let [code, signal, oom, lease_expired, ..] = body.take::<6>();
                let pid = body.u32();
                body.u32();
                let started_us = body.u64();
                let (exit_started_us, finished_us) = (body.u64(), body.u64());
                Ok(Self::State(State {
                    phase,
                    record_saved,
                    pid,
                    started_us,
                    exit: Exit {
                        code,
                        signal,
                        oom_killed: oom != 0,
                        lease_expired: lease_expired != 0,
                        started_us: exit_started_us,
                        finished_us,
                    },
                    log_written: body.u64(),
                    log_dropped: body.u64(),
                    text: body.text()?,
                }))
            }
            KIND_DONE if body.0.len() == DONE_BYTES => {
                let [request, _] = body.take();
                Ok(Self::Done { request, errno: body.u16(), text: body.text()? })
            }
            _ => Err(DecodeError::Packet),
        }
    }
}

impl Exit {
    fn flags(&self) -> [u8; 4] {
        [self.code, self.signal, u8::from(self.oom_killed), u8::from(self.lease_expired)]
    }

    /// Encodes the on-disk exit record. `task` is the task ID's 128 bits.
    #[must_use]
    pub fn encode_record(&self, task: u128) -> [u8; RECORD_BYTES] {
        let mut out = [0; RECORD_BYTES];
        out[..8].copy_from_slice(RECORD_MAGIC);
        out[8..12].copy_from_slice(&[VERSION, 0, 0, 0]);
        out[12..16].copy_from_slice(&self.flags());
        out[16..32].copy_from_slice(&task.to_le_bytes());
        out[32..40].copy_from_slice(&self.started_us.to_le_bytes());
        out[40..48].copy_from_slice(&self.finished_us.to_le_bytes());
        let checksum = crc32fast::hash(&out[..RECORD_BYTES - 4]);
        out[RECORD_BYTES - 4..].copy_from_slice(&checksum.to_le_bytes());
        out
    }

    /// Decodes an on-disk exit record.
    ///
    /// # Errors
    /// If the record is corrupt, has an unknown version, or belongs to another task.
    pub fn decode_record(bytes: &[u8], task: u128) -> Result<Self, DecodeError> {
        let record: &[u8; RECORD_BYTES] = bytes.try_into().or(Err(DecodeError::Record))?;
        let (body, checksum) = record.split_at(RECORD_BYTES - 4);
        if body[..8] != *RECORD_MAGIC || crc32fast::hash(body).to_le_bytes() != *checksum {
            return Err(DecodeError::Record);
        }
        if body[8] != VERSION {
            return Err(DecodeError::Version(body[8]));
        }
        let mut fields = FieldReader(&body[12..]);
        let [code, signal, oom, lease_expired] = fields.take();
        if u128::from_le_bytes(fields.take()) != task {
            return Err(DecodeError::OtherTask);
        }
        let (started_us, finished_us) = (fields.u64(), fields.u64());
        let (oom_killed, lease_expired) = (oom != 0, lease_expired != 0);
        Ok(Self { code, signal, oom_killed, lease_expired, started_us, finished_us })
    }
}

/// Encodes the lease file. The lease expires when `CLOCK_BOOTTIME` reaches `until_us`. The value is
/// stored twice (once inverted) so that concurrent readers can detect a torn write.
#[must_use]
pub fn encode_lease(until_us: u64) -> [u8; LEASE_BYTES] {
    let mut out = [0; LEASE_BYTES];
    out[..8].copy_from_slice(&until_us.to_le_bytes());
    out[8..].copy_from_slice(&(!until_us).to_le_bytes());
    out
}

/// Decodes the lease file; `None` if the write is torn or never happened.
#[must_use]
pub fn decode_lease(bytes: &[u8; LEASE_BYTES]) -> Option<u64> {
    let mut fields = FieldReader(bytes);
    let (until, inverse) = (fields.u64(), fields.u64());
    (until == !inverse).then_some(until)
}

#[cfg(test)]
mod tests;
