//! Netlink message encoding and parsing. Integers use native byte order, and every part is aligned
//! to four bytes.

/// Length of `nlmsghdr`.
pub(super) const HEADER_LEN: usize = 16;

/// The upper bits of an attribute's kind are flags (`NLA_TYPE_MASK`).
const ATTRIBUTE_KIND_MASK: u16 = 0x3fff;

/// A netlink request: a fixed part that depends on the message type, followed by attributes.
#[derive(Debug)]
pub(super) struct Request(Vec<u8>);

impl Request {
    /// Starts a request of type `kind` (`RTM_*`).
    pub(super) fn new(kind: u16, fixed: &[u8]) -> Self {
        let mut bytes = vec![0; HEADER_LEN];
        bytes[4..6].copy_from_slice(&kind.to_ne_bytes());
        bytes.extend(fixed);
        Self(bytes)
    }

    /// Adds an attribute.
    pub(super) fn with(mut self, kind: u16, value: &[u8]) -> Self {
        self.0.extend(attribute(kind, value));
        self
    }

    /// Adds a `u32` attribute.
    pub(super) fn with_u32(self, kind: u16, value: u32) -> Self {
        self.with(kind, &value.to_ne_bytes())
    }

    /// Fills in the header with `flags` (`NLM_F_*`) and returns the encoded message.
    pub(super) fn finish(&mut self, flags: u16, sequence: u32) -> &[u8] {
        let length = u32::try_from(self.0.len()).unwrap_or(u32::MAX);
        self.0[..4].copy_from_slice(&length.to_ne_bytes());
        self.0[6..8].copy_from_slice(&flags.to_ne_bytes());
        self.0[8..12].copy_from_slice(&sequence.to_ne_bytes());
        &self.0
    }
}

/// Encodes an attribute. The value may contain nested attributes.
pub(super) fn attribute(kind: u16, value: &[u8]) -> Vec<u8> {
    let length = u16::try_from(4 + value.len()).unwrap_or(u16::MAX);
    let mut bytes = [length.to_ne_bytes(), kind.to_ne_bytes()].concat();
    bytes.extend(value);
    bytes.resize(bytes.len().next_multiple_of(4), 0);
    bytes
}

/// A message from the kernel.
#[derive(Debug)]
pub(super) struct Response {
    /// Message type (`RTM_*`, `NLMSG_*`).
    pub(super) kind: u16,
    /// `NLM_F_*`.
    pub(super) flags: u16,
    /// The request's sequence number.
    pub(super) sequence: u32,
    /// The payload after the header.
    pub(super) body: Vec<u8>,
}

impl Response {
    /// Parses one item from [`messages`].
    pub(super) fn new(message: &[u8]) -> Option<Self> {
        let (header, body) = message.split_first_chunk::<HEADER_LEN>()?;
        Some(Self {
            kind: u16::from_ne_bytes([header[4], header[5]]),
            flags: u16::from_ne_bytes([header[6], header[7]]),
            sequence: u32::from_ne_bytes([header[8], header[9], header[10], header[11]]),
            body: body.to_vec(),
        })
    }
}

/// Splits a datagram into messages, dropping a truncated one.
pub(super) fn messages(mut bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let head = bytes.first_chunk::<4>()?;
        let len = usize::try_from(u32::from_ne_bytes(*head)).unwrap_or(0);
        if len < HEADER_LEN || len > bytes.len() {
            return None;
        }
        let message = &bytes[..len];
        bytes = &bytes[len.next_multiple_of(4).min(bytes.len())..];
        Some(message)
    })
}

/// Iterates over the type and value of each attribute. Stops at a truncated one.
pub(super) fn attributes(mut bytes: &[u8]) -> impl Iterator<Item = (u16, &[u8])> {
    std::iter::from_fn(move || {
        let head = bytes.first_chunk::<4>()?;
        let len = usize::from(u16::from_ne_bytes([head[0], head[1]]));
        let kind = u16::from_ne_bytes([head[2], head[3]]) & ATTRIBUTE_KIND_MASK;
        let value = bytes.get(4..len)?;
        bytes = bytes.get(len.next_multiple_of(4)..).unwrap_or_default();
        Some((kind, value))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn truncated_datagram_ends_the_iteration() {
        let mut bytes = vec![0u8; 16];
        bytes[..4].copy_from_slice(&16u32.to_ne_bytes());
        let complete = bytes.clone();
        bytes.extend_from_slice(&20u32.to_ne_bytes());
        assert_eq!(messages(&bytes).collect::<Vec<_>>(), [&complete[..]]);
        assert_eq!(messages(&[1, 2]).count(), 0);
        assert_eq!(messages(&[0; 64]).count(), 0);
    }

    #[test]
    fn request_round_trips_with_attributes_of_any_length() {
        let inner = [attribute(7, b"abc"), attribute(8, b"")].concat();
        let mut request = Request::new(16, &[1; 8]).with(3, &inner).with_u32(4, 5);
        let bytes = request.finish(0x305, 77);
        assert_eq!(messages(bytes).collect::<Vec<_>>(), [bytes]);
        let response = Response::new(bytes).unwrap();
        assert_eq!((response.kind, response.flags, response.sequence), (16, 0x305, 77));
        let (fixed, rest) = response.body.split_at(8);
        assert_eq!(fixed, [1; 8]);
        let found: Vec<_> = attributes(rest).collect();
        assert_eq!(found, [(3, &inner[..]), (4, &5u32.to_ne_bytes())]);
        let found: Vec<_> = attributes(found[0].1).collect();
        assert_eq!(found, [(7, &b"abc"[..]), (8, b"")]);
    }
}
