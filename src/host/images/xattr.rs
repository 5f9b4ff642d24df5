//! An `fsetxattr` wrapper, which nix lacks.

use std::ffi::CString;
use std::os::fd::{AsRawFd, OwnedFd};

use nix::errno::Errno;
use nix::libc;

/// Sets one attribute of an open file or directory.
pub(super) fn set(fd: &OwnedFd, name: &[u8], value: &[u8]) -> nix::Result<()> {
    let name = CString::new(name).map_err(|_nul| Errno::EINVAL)?;
    // SAFETY: the descriptor is open, the name ends with a zero byte, and pointer and length
    // describe `value`; all three live until the call returns, and the kernel only reads them.
    let result = unsafe {
        libc::fsetxattr(fd.as_raw_fd(), name.as_ptr(), value.as_ptr().cast(), value.len(), 0)
    };
    Errno::result(result).map(drop)
}
