//! `site-key`: prints a new site file. It needs neither a daemon nor a network.

use std::fs::{File, Permissions};
use std::io;
use std::os::fd::AsFd as _;
use std::os::unix::fs::PermissionsExt as _;

use skep_model::site::file::{ADDRESSES_MAX, SiteFile, SiteKey};
use skep_os::entropy;

use crate::args::swarm;
use crate::context::Context;
use crate::error::{CliError, plain};

pub(crate) fn run(args: swarm::SiteKey, ctx: &mut Context) -> Result<(), CliError> {
    if args.address.len() > ADDRESSES_MAX {
        return Err(plain(format!("a site has at most {ADDRESSES_MAX} addresses: give fewer")));
    }
    let key = entropy::bytes32().map_err(|err| plain(format!("cannot generate a key: {err}")))?;
    if let Err(err) = restrict_output() {
        ctx.print_error(&format!("WARNING: other users may be able to read the file: {err}"))?;
    }
    let (managers, addresses) = (args.managers, args.address);
    ctx.print(&SiteFile { managers, addresses, keys: vec![SiteKey(key)] }.to_string())
}

/// If the shell has redirected the output to a file, only that file's owner may read it.
fn restrict_output() -> io::Result<()> {
    let output = File::from(io::stdout().as_fd().try_clone_to_owned()?);
    if output.metadata()?.is_file() {
        output.set_permissions(Permissions::from_mode(0o600))?;
    }
    Ok(())
}
