//! Decompresses streams. The compression is detected from magic bytes, never from a media type.

use std::io::{self, BufRead, BufReader, Cursor, Read};

use flate2::bufread::MultiGzDecoder;
use zstd_safe::{DCtx, DParameter, InBuffer, OutBuffer};

/// The largest window a zstd stream may ask for: 32 MiB.
const ZSTD_WINDOW_LOG_MAX: u32 = 25;

const MAGIC_BYTES: usize = 6;
const BUFFER_BYTES: usize = 128 * 1024;

/// Decompresses a gzip or zstd stream; passes an uncompressed one through.
pub fn decompress<'a>(mut stream: impl Read + 'a) -> io::Result<Box<dyn Read + 'a>> {
    let mut magic = Vec::with_capacity(MAGIC_BYTES);
    stream.by_ref().take(MAGIC_BYTES as u64).read_to_end(&mut magic)?;
    let unsupported = |name: &str| {
        let text = format!(
            "{name} compression is not supported: use gzip or zstd, or pipe the archive through \
             '{name} -dc'"
        );
        Err(io::Error::new(io::ErrorKind::InvalidData, text))
    };
    if magic.starts_with(b"\xfd7zXZ\0") {
        return unsupported("xz");
    }
    if magic.starts_with(b"BZh") {
        return unsupported("bzip2");
    }
    let is_gzip = magic.starts_with(b"\x1f\x8b");
    // A zstd stream may begin with a skippable frame.
    let is_zstd =
        matches!(magic[..], [0x28, 0xb5, 0x2f, 0xfd, ..] | [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..]);
    let rewound = Cursor::new(magic).chain(stream);
    if is_gzip {
        let buffered = BufReader::with_capacity(BUFFER_BYTES, rewound);
        return Ok(Box::new(MultiGzDecoder::new(buffered)));
    }
    if is_zstd {
        return Ok(Box::new(Zstd::new(BufReader::with_capacity(BUFFER_BYTES, rewound))?));
    }
    Ok(Box::new(rewound))
}

/// A zstd decoder that handles concatenated frames (RFC 8878).
struct Zstd<R> {
    source: R,
    context: DCtx<'static>,
    /// The decoder is at a frame boundary.
    at_frame_boundary: bool,
}

impl<R: BufRead> Zstd<R> {
    fn new(source: R) -> io::Result<Self> {
        let mut context = DCtx::create();
        context.set_parameter(DParameter::WindowLogMax(ZSTD_WINDOW_LOG_MAX)).map_err(zstd_error)?;
        Ok(Self { source, context, at_frame_boundary: true })
    }
}

impl<R: BufRead> Read for Zstd<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut output = OutBuffer::around(buffer);
        while output.pos() < output.capacity() {
            let bytes = self.source.fill_buf()?;
            if bytes.is_empty() && self.at_frame_boundary {
                break;
            }
            let mut input = InBuffer::around(bytes);
            let remaining =
                self.context.decompress_stream(&mut output, &mut input).map_err(zstd_error)?;
            let (consumed, at_eof) = (input.pos(), bytes.is_empty());
            self.source.consume(consumed);
            self.at_frame_boundary = remaining == 0;
            if output.pos() > 0 {
                break;
            }
            if at_eof {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        Ok(output.pos())
    }
}

fn zstd_error(code: usize) -> io::Error {
    let text = match zstd_safe::get_error_name(code) {
        name if name.contains("too much memory") => format!(
            "the zstd stream needs a window above the limit of {} MiB: compress it without \
             --long or --ultra, or pipe it through 'zstd -dc --long=31'",
            1 << (ZSTD_WINDOW_LOG_MAX - 20)
        ),
        name => format!("the zstd stream cannot be read: {name}"),
    };
    io::Error::new(io::ErrorKind::InvalidData, text)
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    fn read(bytes: &[u8]) -> io::Result<Vec<u8>> {
        let mut out = Vec::new();
        decompress(bytes)?.read_to_end(&mut out)?;
        Ok(out)
    }

    fn gzip(bytes: &[u8]) -> Vec<u8> {
        let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        encoder.write_all(bytes).unwrap();
        encoder.finish().unwrap()
    }

    #[test]
    fn zstd_window_above_the_limit_is_refused_with_a_remedy() {
        // A header without a content size, the window's exponent, and one empty last block.
        let frame = |window_log: u8| [0x28, 0xb5, 0x2f, 0xfd, 0, (window_log - 10) << 3, 1, 0, 0];
        assert_eq!(read(&frame(25)).unwrap(), b"");
        let error = read(&frame(26)).unwrap_err().to_string();
        assert!(error.contains("32 MiB") && error.contains("zstd -dc"), "{error}");
    }

    #[test]
    fn compression_is_detected_from_magic_bytes() {
        let text = b"the quick brown fox".repeat(1_000);
        assert_eq!(read(&text).unwrap(), text);
        assert_eq!(read(&gzip(&text)).unwrap(), text);
        let twice = [gzip(&text), gzip(b"more")].concat();
        assert_eq!(read(&twice).unwrap(), [&text[..], b"more"].concat());
        let mut compressed = Vec::with_capacity(zstd_safe::compress_bound(text.len()));
        zstd_safe::compress(&mut compressed, &text, 3).unwrap();
        assert_eq!(read(&compressed).unwrap(), text);
        assert_eq!(read(&compressed.repeat(3)).unwrap(), text.repeat(3), "concatenated frames");
        assert_eq!(
            read(&[b"\x53\x2a\x4d\x18\x02\0\0\0ab", &compressed[..]].concat()).unwrap(),
            text
        );
        assert!(
            read(&compressed[..compressed.len() - 1]).is_err(),
            "a truncated zstd stream is an error"
        );
        assert_eq!(read(b"").unwrap(), b"");
        assert!(read(b"\xfd7zXZ\0rest").unwrap_err().to_string().contains("'xz -dc'"));
        assert!(read(&gzip(&text)[..50]).is_err(), "a truncated gzip stream is an error");
    }
}
