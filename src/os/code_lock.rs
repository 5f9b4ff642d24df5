//! Keeps the code that a process uses in memory.
//!
//! Before the kernel kills a container that leaks memory, it evicts all file pages. A process then
//! reads its own code from the SD card again and again, and stalls for many seconds.
//!
//! Only the executable's file pages are locked, and each only once it is used, so the process does
//! not grow. The executable is static and needs no other file. A child does not inherit the lock.

use std::ffi::{c_int, c_void};

use nix::errno::Errno;
use nix::libc;

/// The flag of `mlock2(2)` that locks pages as they are faulted in.
const MLOCK_ONFAULT: c_int = 1;

/// Locks the pages of the executable that are or become resident. Without `CAP_IPC_LOCK`, as in an
/// unprivileged container, it locks only the segments that fit `RLIMIT_MEMLOCK`.
pub fn lock_used_code() {
    // SAFETY: the callback has the required signature, and does not use its data argument.
    unsafe { libc::dl_iterate_phdr(Some(lock_segments), std::ptr::null_mut()) };
}

/// Locks the loaded segments of the first object, which is the executable, and ends the iteration.
unsafe extern "C" fn lock_segments(
    info: *mut libc::dl_phdr_info,
    _: usize,
    _: *mut c_void,
) -> c_int {
    // SAFETY: the C library passes a pointer that is valid during this call.
    let info = unsafe { &*info };
    // SAFETY: `dlpi_phdr` points to `dlpi_phnum` program headers, which stay mapped.
    let headers = unsafe { std::slice::from_raw_parts(info.dlpi_phdr, info.dlpi_phnum.into()) };
    for segment in headers.iter().filter(|header| header.p_type == libc::PT_LOAD) {
        let start = info.dlpi_addr.wrapping_add(segment.p_vaddr);
        // SAFETY: the call neither reads nor changes the contents of memory.
        let result =
            unsafe { libc::syscall(libc::SYS_mlock2, start, segment.p_filesz, MLOCK_ONFAULT) };
        log_err!(debug, Errno::result(result), "cannot lock the executable in memory");
    }
    1
}
