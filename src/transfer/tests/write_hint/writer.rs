//! Changes a file in every way that Linux offers, and keeps its expected content in memory.

use std::fs::File;
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

use nix::libc;
use rustix::fs::{Advice, FallocateFlags, fadvise, fallocate};
use skep_base::rng::Rng;

pub(super) const SIZE: usize = 12 << 20;
pub(super) const PAGE: usize = 4_096;
const WRITE_PAGES_MAX: usize = 12;

#[repr(align(4096))]
struct Aligned([u8; WRITE_PAGES_MAX * PAGE]);

pub(super) struct Writer {
    pub(super) file: File,
    pub(super) expected: Vec<u8>,
    direct: File,
    /// The address of a shared mapping, which stays for the whole test.
    mapping: usize,
    aio_context: usize,
    /// The asynchronous writes that may be in flight. They read from `buffer`.
    in_flight: usize,
    buffer: Box<Aligned>,
    rng: Rng,
}

impl Writer {
    pub(super) fn create(path: &Path, seed: u8) -> Self {
        let (file, expected) = (File::create_new(path).unwrap(), vec![1; SIZE]);
        file.write_all_at(&expected, 0).and_then(|()| file.sync_all()).unwrap();
        // A store into one of the large folios of that write would dirty megabytes.
        fadvise(&file, 0, None, Advice::DontNeed).unwrap();
        let direct = File::options().write(true).custom_flags(libc::O_DIRECT).open(path).unwrap();
        // SAFETY: the kernel chooses an unused address.
        let mapping = unsafe {
            libc::mmap(
                std::ptr::null_mut(),
                SIZE,
                libc::PROT_WRITE,
                libc::MAP_SHARED,
                file.as_raw_fd(),
                0,
            )
        };
        // SAFETY: the advice changes no memory. The call fails if the mapping has failed.
        assert_eq!(unsafe { libc::madvise(mapping, SIZE, libc::MADV_RANDOM) }, 0);
        let mut aio_context = 0;
        // SAFETY: the kernel writes one word to the pointer.
        let result = unsafe { libc::syscall(libc::SYS_io_setup, 1_024usize, &raw mut aio_context) };
        assert_eq!(result, 0);
        let (buffer, rng) = (Box::new(Aligned([0; _])), Rng::from_entropy([seed; 32]));
        Self {
            file,
            expected,
            direct,
            mapping: mapping as usize,
            aio_context,
            in_flight: 0,
            buffer,
            rng,
        }
    }

    pub(super) fn draw(&mut self, limit: usize) -> usize {
        usize::try_from(self.rng.below(limit as u64)).unwrap()
    }

    pub(super) fn write(&mut self, range: Range<usize>, value: u8) {
        self.expected.resize(self.expected.len().max(range.end), 0);
        self.expected[range.clone()].fill(value);
        self.file.write_all_at(&self.expected[range.clone()], range.start as u64).unwrap();
    }

    pub(super) fn clear(&mut self, range: Range<usize>, mode: FallocateFlags) {
        let mode = mode | FallocateFlags::KEEP_SIZE;
        fallocate(&self.file, mode, range.start as u64, range.len() as u64).unwrap();
        self.expected[range].fill(0);
    }

    /// Makes one random change. Half of them are near the end, so that they meet each other.
    pub(super) fn change(&mut self) {
        let (size, length) = (self.expected.len(), 1 + self.draw(WRITE_PAGES_MAX * PAGE));
        let reach = if self.draw(2) == 0 { 256 << 10 } else { size - length - PAGE };
        let start = size - length - self.draw(reach);
        let (range, value) = (start..start + length, u8::try_from(self.draw(256)).unwrap());
        let pages = start / PAGE * PAGE..(start / PAGE + length / PAGE) * PAGE;
        match self.draw(16) {
            0..=2 => self.write(range, value),
            3..=5 => {
                // SAFETY: the range is within the file and the mapping.
                unsafe { ((self.mapping + start) as *mut u8).write_bytes(value, length) };
                self.expected[range].fill(value);
            }
            6 | 7 => {
                self.buffer.0.fill(value);
                self.direct
                    .write_all_at(&self.buffer.0[..pages.len()], pages.start as u64)
                    .unwrap();
                self.expected[pages].fill(value);
            }
            8 => {
                self.submit(3);
                self.wait();
            }
            9 => self.clear(range, FallocateFlags::PUNCH_HOLE),
            10 => self.clear(range, FallocateFlags::ZERO_RANGE),
            11 => {
                let size = SIZE - self.draw(200_000);
                self.file.set_len(size as u64).unwrap();
                self.expected.resize(size, 0);
            }
            12 => self.write(size..SIZE.min(size + length), value),
            13 => {
                fallocate(&self.file, FallocateFlags::empty(), start as u64, length as u64).unwrap()
            }
            // A commit lets ext4 discard and reuse the freed blocks.
            14 => self.file.sync_all().unwrap(),
            _ => fadvise(&self.file, 0, None, Advice::DontNeed).unwrap(),
        }
    }

    /// Starts asynchronous direct writes to random pages.
    pub(super) fn submit(&mut self, count: usize) {
        const IOCB_CMD_PWRITE: u64 = 1;
        let value = u8::try_from(self.draw(256)).unwrap();
        self.buffer.0.fill(value);
        for _ in 0..count {
            let start = self.draw(self.expected.len() / PAGE) * PAGE;
            let command = IOCB_CMD_PWRITE | u64::try_from(self.direct.as_raw_fd()).unwrap() << 32;
            let iocb =
                [0, 0, command, self.buffer.0.as_ptr() as u64, PAGE as u64, start as u64, 0, 0];
            // SAFETY: the array is a little-endian `iocb`, and the buffer stays until `wait`.
            let submitted = unsafe {
                libc::syscall(libc::SYS_io_submit, self.aio_context, 1usize, [&iocb].as_ptr())
            };
            assert_eq!(submitted, 1);
            self.expected[start..start + PAGE].fill(value);
        }
        self.in_flight = count;
    }

    pub(super) fn wait(&mut self) {
        while self.in_flight > 0 {
            let mut event = [0u64; 4];
            // SAFETY: the array has the size of one `io_event`.
            let count = unsafe {
                libc::syscall(
                    libc::SYS_io_getevents,
                    self.aio_context,
                    1usize,
                    1usize,
                    &raw mut event,
                    0usize,
                )
            };
            if count != -1 || nix::errno::Errno::last() != nix::errno::Errno::EINTR {
                assert_eq!((count, event[2]), (1, PAGE as u64));
                self.in_flight -= 1;
            }
        }
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        // SAFETY: nothing uses the mapping any more.
        unsafe { libc::munmap(self.mapping as *mut _, SIZE) };
    }
}
