//! Warns of memory pages above 4 KiB, which the default kernel of the Raspberry Pi 5 has.

use std::fs;

use super::{Finding, Verdict};

/// The page size that most images are built for.
const USUAL_BYTES: nix::libc::c_long = 4096;

pub(super) fn check() -> Option<Finding> {
    // SAFETY: the call takes only an integer.
    let bytes = unsafe { nix::libc::sysconf(nix::libc::_SC_PAGESIZE) };
    finding(bytes, &fs::read_to_string("/proc/device-tree/model").unwrap_or_default())
}

fn finding(bytes: nix::libc::c_long, model: &str) -> Option<Finding> {
    let remedy = if model.starts_with("Raspberry Pi") {
        "add kernel=kernel8.img to /boot/firmware/config.txt, then reboot"
    } else {
        "boot a kernel with 4 KiB pages"
    };
    let detail = format!(
        "{} KiB: images built for 4 KiB pages, such as many with jemalloc, crash; to run them, \
         {remedy}",
        bytes / 1024
    );
    (bytes > USUAL_BYTES).then(|| Finding::new("page size", Verdict::Warning, detail))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_pages_get_a_warning_with_the_remedy_for_the_machine() {
        let pi = "Raspberry Pi 5 Model B Rev 1.0\0";
        assert_eq!(finding(4096, pi), None);
        let detail = finding(16384, pi).unwrap().detail;
        assert!(detail.starts_with("16 KiB") && detail.contains("kernel=kernel8.img"), "{detail}");
        let other = finding(65536, "").unwrap();
        assert_eq!(other.verdict, Verdict::Warning);
        assert!(other.detail.ends_with("boot a kernel with 4 KiB pages"), "{}", other.detail);
    }
}
