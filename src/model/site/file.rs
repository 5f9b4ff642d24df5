//! The site file: lines of `NAME = VALUE`, and comments that start with `#`.
//!
//! ```text
//! managers = 3
//! address = 10.0.0.2                      optional, and may be repeated
//! key = SKEPSITE-1-<64 digits>-<8 digits> a second one while the key changes
//! ```
//! The digits are hexadecimal, and the last eight are a CRC-32 of the key. Without that, a damaged
//! key would silently make a site of its own. The key is printed last, so that a file whose end is
//! missing is always refused.

use std::fmt;
use std::net::Ipv4Addr;

use skep_base::hex;
use skep_base::text_file;

use crate::cluster::KEPT_MANAGERS_MAX;

/// A larger file is refused.
pub const FILE_BYTES_MAX: usize = 16 << 10;

/// A file with more keys or addresses is refused.
const KEYS_MAX: usize = 2;
pub const ADDRESSES_MAX: usize = 32;

/// The longest name in DNS.
const NAME_BYTES_MAX: usize = 253;

const KEY_PREFIX: &str = "SKEPSITE-1-";

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SiteFile {
    pub managers: u8,
    /// IPv4 addresses or host names, for machines that a broadcast does not reach.
    pub addresses: Vec<String>,
    /// At least one.
    pub keys: Vec<SiteKey>,
}

/// Only `Display` reveals the key.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct SiteKey(pub [u8; 32]);

impl_debug!(SiteKey);

/// Why a site file is refused. The reason never quotes a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SiteFileError {
    /// Counted from 1. `None` if something is missing.
    pub line: Option<usize>,
    pub reason: String,
}

impl fmt::Display for SiteKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(KEY_PREFIX)?;
        write!(f, "{}-{:08x}", hex::encode(self.0), crc32fast::hash(&self.0))
    }
}

impl SiteKey {
    fn parse(text: &str) -> Option<Self> {
        let (digits, _checksum) = text.strip_prefix(KEY_PREFIX)?.split_once('-')?;
        let key = Self(hex::decode(digits)?.try_into().ok()?);
        (key.to_string() == text).then_some(key)
    }
}

impl fmt::Display for SiteFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("# A skep site file. Keep it secret: see 'skep help sites'.\n")?;
        writeln!(f, "managers = {}", self.managers)?;
        self.addresses.iter().try_for_each(|address| writeln!(f, "address = {address}"))?;
        self.keys.iter().try_for_each(|key| writeln!(f, "key = {key}"))
    }
}

impl SiteFile {
    /// Parses a file as any editor may have saved it.
    pub fn parse(bytes: &[u8]) -> Result<Self, SiteFileError> {
        let missing = |reason: &str| SiteFileError { line: None, reason: reason.to_owned() };
        if bytes.len() > FILE_BYTES_MAX {
            return Err(missing(&format!("it is larger than {FILE_BYTES_MAX} bytes")));
        }
        let text = text_file::decode(bytes)
            .map_err(|it| SiteFileError { line: Some(it.line), reason: it.to_string() })?;
        let mut file = Self { managers: 0, addresses: Vec::new(), keys: Vec::new() };
        for (index, line) in text.lines().enumerate() {
            let setting = line.split('#').next().unwrap_or_default().trim();
            if !setting.is_empty() {
                file.add(setting)
                    .map_err(|reason| SiteFileError { line: Some(index + 1), reason })?;
            }
        }
        if file.keys.is_empty() {
            return Err(missing("it has no line 'key = …'"));
        }
        if file.managers == 0 {
            return Err(missing("it has no line 'managers = …'"));
        }
        Ok(file)
    }

    fn add(&mut self, setting: &str) -> Result<(), String> {
        let (name, value) = setting.split_once('=').unwrap_or((setting, ""));
        let value = value.trim().trim_matches('"');
        match name.trim() {
            "managers" if self.managers != 0 => return Err("'managers' is repeated".to_owned()),
            "managers" => self.managers = parse_managers(value)?,
            "address" if self.addresses.len() == ADDRESSES_MAX => {
                return Err(format!("a site has at most {ADDRESSES_MAX} addresses"));
            }
            "address" => self.addresses.push(parse_address(value)?),
            "key" if self.keys.len() == KEYS_MAX => {
                return Err(format!("a site has at most {KEYS_MAX} keys"));
            }
            "key" => self.keys.push(SiteKey::parse(value).ok_or("the key is damaged")?),
            _ => return Err("a line must start with 'managers =', 'address =' or 'key ='".into()),
        }
        Ok(())
    }
}

/// Parses the number of a site's managers.
pub fn parse_managers(text: &str) -> Result<u8, String> {
    let count = text.parse().ok().filter(|count| (1..=KEPT_MANAGERS_MAX).contains(count));
    count.ok_or_else(|| format!("the number of managers must be from 1 to {KEPT_MANAGERS_MAX}"))
}

/// Checks the address of a site's machine.
pub fn parse_address(text: &str) -> Result<String, String> {
    let is_label = |label: &str| {
        !label.is_empty() && label.chars().all(|it| it.is_ascii_alphanumeric() || "-_".contains(it))
    };
    let is_name = text.len() <= NAME_BYTES_MAX
        && text.split('.').all(is_label)
        && text.contains(|it: char| it.is_ascii_alphabetic());
    let is_unicast =
        |ip: Ipv4Addr| !(ip.is_unspecified() || ip.is_multicast() || ip.is_broadcast());
    if is_name || text.parse().is_ok_and(is_unicast) {
        return Ok(text.to_owned());
    }
    Err("an address must be one machine's IPv4 address or host name, without a port".to_owned())
}

#[cfg(test)]
mod tests {
    use expect_test::{expect, expect_file};

    use super::*;

    fn sample() -> SiteFile {
        let addresses = vec!["10.0.0.2".to_owned(), "vm-3.internal".to_owned()];
        SiteFile { managers: 3, addresses, keys: vec![SiteKey([0xa7; 32])] }
    }

    #[test]
    fn the_format_is_stable_and_survives_windows() {
        let text = sample().to_string();
        expect_file!["../../../tests/data/wire/site-file-level-13.txt"].assert_eq(&text);
        let windows = format!("\u{feff}{}", text.replace('\n', " \r\n"));
        let utf16 = Vec::from_iter(windows.encode_utf16().flat_map(u16::to_le_bytes));
        let quoted = text.replace("= 3", "= \"3\"");
        for bytes in [text.trim().as_bytes(), quoted.as_bytes(), windows.as_bytes(), &utf16] {
            assert_eq!(SiteFile::parse(bytes), Ok(sample()));
        }
    }

    #[test]
    fn a_missing_end_or_a_changed_key_is_refused() {
        let text = sample().to_string().trim().to_owned();
        for length in 0..text.len() {
            assert!(SiteFile::parse(&text.as_bytes()[..length]).is_err(), "{length} bytes");
        }
        for at in text.find(KEY_PREFIX).unwrap()..text.len() {
            let mut damaged = text.clone().into_bytes();
            damaged[at] = if damaged[at] == b'0' { b'1' } else { b'0' };
            assert!(SiteFile::parse(&damaged).is_err(), "byte {at}");
        }
    }

    #[test]
    fn an_error_names_its_line_and_quotes_no_key() {
        let key = sample().keys[0];
        let mut errors = String::new();
        for text in [
            String::new(),
            format!("key = {key}"),
            format!("managers = 3\n{key}"),
            format!("managers = 3\nkey = {key}0"),
            format!("managers = 3\n{}", format!("key = {key}\n").repeat(3)),
            "managers = 0".to_owned(),
            "managers = three".to_owned(),
            "managers = 3\nmanagers = 3".to_owned(),
            "address = 10.0.0.300".to_owned(),
            "address = 10.0.0.2:2377".to_owned(),
            "address = 10.0.0.2, 10.0.0.3".to_owned(),
            "address = a\n".repeat(ADDRESSES_MAX + 1),
            "#".repeat(FILE_BYTES_MAX + 1),
        ] {
            let SiteFileError { line, reason } = SiteFile::parse(text.as_bytes()).unwrap_err();
            errors += &format!("{line:?}: {reason}\n");
        }
        expect![[r#"
            None: it has no line 'key = …'
            None: it has no line 'managers = …'
            Some(2): a line must start with 'managers =', 'address =' or 'key ='
            Some(2): the key is damaged
            Some(4): a site has at most 2 keys
            Some(1): the number of managers must be from 1 to 9
            Some(1): the number of managers must be from 1 to 9
            Some(2): 'managers' is repeated
            Some(1): an address must be one machine's IPv4 address or host name, without a port
            Some(1): an address must be one machine's IPv4 address or host name, without a port
            Some(1): an address must be one machine's IPv4 address or host name, without a port
            Some(33): a site has at most 32 addresses
            None: it is larger than 16384 bytes
        "#]]
        .assert_eq(&errors);
    }
}
