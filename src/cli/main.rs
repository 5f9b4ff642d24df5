//! The client-only build: the CLI without a daemon, for a laptop. It is released for macOS.

use std::path::Path;
use std::process::ExitCode;

fn main() -> ExitCode {
    let mut args = std::env::args_os();
    let is_docker = args.next().is_some_and(|name| Path::new(&name).ends_with("docker"));
    match args.map(std::ffi::OsString::into_string).collect() {
        Ok(args) => skep_cli::run(args, is_docker, None),
        Err(arg) => skep_cli::reject_non_utf8_argument(&arg),
    }
}
