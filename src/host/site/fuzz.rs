//! The fuzz target of a site. It feeds each layer directly, since no mutation passes the encryption.

use skep_model::site::Message;
use skep_model::site::file::{SiteFile, SiteKey};

use super::seal::Sealer;

/// Treats the bytes as a datagram, as a decrypted message, and as a site file.
pub fn site(bytes: &[u8]) {
    let key = Sealer::new(&SiteKey([2; 32]));
    assert_eq!(key.open(bytes), None, "an unauthenticated message was accepted");
    if let Some(message) = Message::decode(bytes)
        && let Ok(datagram) = key.seal(&message)
    {
        assert_eq!(key.open(&datagram), Some(message));
    }
    match SiteFile::parse(bytes) {
        Ok(file) => assert_eq!(SiteFile::parse(file.to_string().as_bytes()), Ok(file)),
        Err(error) => assert!(error.line.is_none_or(|line| line <= bytes.len() + 1), "{error:?}"),
    }
}
