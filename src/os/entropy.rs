//! Random bytes from the kernel, for ids, seeds and secrets. The first call after boot may block
//! until the kernel has enough entropy.

use std::io;

/// 128 random bits, for an id.
pub fn u128() -> io::Result<u128> {
    bytes().map(u128::from_ne_bytes)
}

/// 32 random bytes, for a seed or a key.
pub fn bytes32() -> io::Result<[u8; 32]> {
    bytes()
}

/// `N` random bytes.
pub fn bytes<const N: usize>() -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    getrandom::fill(&mut bytes).map_err(io::Error::from)?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn successive_values_differ() {
        assert_ne!(u128().unwrap(), u128().unwrap());
        assert_ne!(bytes32().unwrap(), bytes32().unwrap());
    }
}
