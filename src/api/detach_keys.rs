//! Parses Docker's detach key sequences (`ctrl-p,ctrl-q`) and detects them in terminal input. No
//! I/O.

use super::errors::ApiError;

/// ctrl-p, ctrl-q.
const DEFAULT_KEYS: [u8; 2] = [16, 17];

/// A detach sequence and how many of its keys have matched so far.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct DetachKeys {
    keys: Vec<u8>,
    matched: usize,
}

impl DetachKeys {
    /// Parses a list such as `a,ctrl-b`. An empty string selects the default.
    pub(crate) fn parse(text: &str) -> Result<Self, ApiError> {
        if text.is_empty() {
            return Ok(Self { keys: DEFAULT_KEYS.into(), matched: 0 });
        }
        let key = |name: &str| {
            let control = name.strip_prefix("ctrl-").filter(|rest| rest.len() == 1);
            match (name.as_bytes(), control.map(str::as_bytes)) {
                ([plain], _) => Ok(*plain),
                (_, Some([letter @ (b'a'..=b'z')])) => Ok(letter - b'a' + 1),
                (_, Some(b"@")) => Ok(0),
                (_, Some([sign @ (b'['..=b'_')])) => Ok(sign - b'@'),
                _ => Err(ApiError::invalid(format!(
                    "Invalid escape keys (\"{text}\") provided: Unknown character: '{name}'"
                ))),
            }
        };
        let keys = text.split(',').map(key).collect::<Result<_, _>>()?;
        Ok(Self { keys, matched: 0 })
    }

    /// Scans input. Returns the bytes to forward to the process and whether the sequence was found.
    /// Input after the sequence is discarded, and a partial match is held back.
    pub(crate) fn scan(&mut self, bytes: &[u8]) -> (Vec<u8>, bool) {
        let mut out = Vec::with_capacity(bytes.len());
        for byte in bytes {
            if self.keys.get(self.matched) != Some(byte) {
                out.extend_from_slice(&self.keys[..self.matched]);
                self.matched = 0;
            }
            if self.keys.get(self.matched) == Some(byte) {
                self.matched += 1;
            } else {
                out.push(*byte);
            }
            if self.matched == self.keys.len() {
                self.matched = 0;
                return (out, true);
            }
        }
        (out, false)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_dockers_key_syntax() {
        let keys = |text: &str| DetachKeys::parse(text).map(|keys| keys.keys);
        assert_eq!(keys(""), Ok(vec![16, 17]));
        assert_eq!(keys("ctrl-a,b,ctrl-@,ctrl-["), Ok(vec![1, b'b', 0, 27]));
        assert_eq!(keys("ctrl-_"), Ok(vec![31]));
        for bad in ["ctrl-", "ctrl-aa", "ab", "a,,b", "ctrl-A"] {
            assert!(keys(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn sequence_is_detected_across_chunk_boundaries() {
        let mut keys = DetachKeys::parse("").expect("the default keys are valid");
        assert_eq!(keys.scan(b"ab\x10"), (b"ab".to_vec(), false), "held back");
        assert_eq!(keys.scan(b"c"), (b"\x10c".to_vec(), false), "a partial match is flushed");
        assert_eq!(keys.scan(b"\x10\x10\x11rest"), (b"\x10".to_vec(), true));
        assert_eq!(keys.scan(b"\x11"), (b"\x11".to_vec(), false));
    }
}
