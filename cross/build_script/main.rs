//! Cargo's build script for the `skep` package.

#![expect(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    clippy::print_stdout,
    reason = "a build script uses the environment, files and stdout to communicate with cargo"
)]

mod compress;
mod static_link;

use std::path::{Path, PathBuf};
use std::{env, io};

fn main() -> io::Result<()> {
    let out = PathBuf::from(env::var_os("OUT_DIR").expect("cargo sets OUT_DIR"));
    compress::directory(Path::new("src/docs"), &out.join("manual"))?;
    compress::directory(Path::new("src/cli/commands/dashboard/page"), &out.join("dashboard"))?;
    // cargo does not know that `cross/linker.sh` reads this list.
    println!("cargo::rerun-if-changed=cross/startup-functions.txt");
    static_link::configure(&out)
}
