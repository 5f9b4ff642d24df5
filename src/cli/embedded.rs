//! Text files that the build script compresses and the binary includes.

use std::io;
use std::sync::OnceLock;

use flate2::bufread::DeflateDecoder;

#[derive(Debug)]
pub(crate) struct Embedded {
    deflated: &'static [u8],
    text: OnceLock<String>,
}

impl Embedded {
    pub(crate) const fn new(deflated: &'static [u8]) -> Self {
        Self { deflated, text: OnceLock::new() }
    }

    /// Decompresses the file on first use.
    pub(crate) fn text(&self) -> &str {
        self.text.get_or_init(|| {
            io::read_to_string(DeflateDecoder::new(self.deflated))
                .expect("the build script deflated UTF-8 text")
        })
    }
}

/// Includes a file from the build script's output. The arguments concatenate to its path.
macro_rules! embed {
    ($($path:literal),+) => {
        Embedded::new(include_bytes!(concat!(env!("OUT_DIR"), "/", $($path),+)))
    };
}
pub(crate) use embed;
