//! The entry point that libFuzzer calls. `FUZZ_TARGET` names one of [`TARGETS`].

#![no_main]
#![allow(
    unsafe_code,
    clippy::disallowed_methods,
    reason = "libFuzzer passes a raw pointer, and has no argument for the target"
)]

mod targets;

use std::sync::LazyLock;

use targets::{TARGETS, Target};

static TARGET: LazyLock<Target> = LazyLock::new(|| {
    let name = std::env::var("FUZZ_TARGET").expect("FUZZ_TARGET is set");
    TARGETS.iter().find(|(it, _)| *it == name).expect("FUZZ_TARGET names a target").1
});

/// A panic cannot unwind out of this function, so it aborts, which libFuzzer reports.
///
/// # Safety
/// `data` must point to `size` bytes.
#[unsafe(export_name = "LLVMFuzzerTestOneInput")]
unsafe extern "C" fn test_one_input(data: *const u8, size: usize) -> i32 {
    // SAFETY: libFuzzer passes an allocation of this size, also if it is empty.
    TARGET(unsafe { std::slice::from_raw_parts(data, size) });
    0
}
