//! Links the `skep` binary statically when `crt-static` is not set.
//!
//! The binary runs inside containers that have no C library, as `skep/hello` and for `--init`.
//! `.cargo/config.toml` sets `crt-static`, but `cargo install --git` ignores that file, `RUSTFLAGS`
//! overrides it, and a manifest cannot set target features. rustc then asks the linker for shared
//! libraries. This module puts linker scripts with their names first on the search path, and each
//! one redirects to the static archives.

#![expect(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    clippy::print_stdout,
    reason = "a build script uses the environment, files and stdout to communicate with cargo"
)]

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs, io};

/// The shared libraries that the standard library links on glibc targets.
const SHARED: [&str; 7] = ["gcc_s", "util", "rt", "pthread", "m", "dl", "c"];

/// The archives that it links with `crt-static`.
const LINKER_SCRIPT: &str = "GROUP ( -l:libutil.a -l:librt.a -l:libpthread.a -l:libm.a -l:libdl.a \
                             -l:libc.a -l:libgcc_eh.a -l:libgcc.a )\n";

fn main() -> io::Result<()> {
    // cargo does not know that `cross/linker.sh` reads this list.
    println!("cargo::rerun-if-changed=cross/startup-functions.txt");
    let out = PathBuf::from(env::var_os("OUT_DIR").expect("cargo sets OUT_DIR"));
    let var = |name| env::var(name).unwrap_or_default();
    let is_static = var("CARGO_CFG_TARGET_FEATURE").split(',').any(|name| name == "crt-static");
    if is_static || var("CARGO_CFG_TARGET_ENV") != "gnu" {
        return Ok(());
    }
    if !linker_finds("libc.a")? {
        println!(
            "cargo::error=skep links statically, but libc.a is missing: install libc6-dev (Debian, \
             Ubuntu) or glibc-static (Fedora, RHEL)"
        );
        return Ok(());
    }
    for name in SHARED {
        fs::write(out.join(format!("lib{name}.so")), LINKER_SCRIPT)?;
    }
    println!("cargo::rustc-link-arg-bins=-L{}", out.display());
    // Position independent on x86_64, as with `crt-static`. Not every glibc port supports that.
    let is_pie = var("CARGO_CFG_TARGET_ARCH") == "x86_64";
    let flags: &[&str] = if is_pie { &["-static-pie"] } else { &["-no-pie", "-static"] };
    for flag in flags {
        println!("cargo::rustc-link-arg-bins={flag}");
    }
    Ok(())
}

fn linker_finds(file: &str) -> io::Result<bool> {
    let linker = env::var_os("RUSTC_LINKER").unwrap_or_else(|| "cc".into());
    let output = Command::new(linker).arg(format!("-print-file-name={file}")).output()?;
    // The compiler driver prints the bare name of a file that it does not find.
    Ok(Path::new(String::from_utf8_lossy(&output.stdout).trim()).is_absolute())
}
