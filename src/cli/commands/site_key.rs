//! `site-key`: prints a new site file. It needs neither a daemon nor a network.

use skep_model::site::file::{ADDRESSES_MAX, SiteFile, SiteKey};
use skep_os::entropy;

use crate::args::swarm;
use crate::context::Context;
use crate::error::{CliError, plain};
use crate::output::private_stdout;

pub(crate) fn run(args: swarm::SiteKey, ctx: &mut Context) -> Result<(), CliError> {
    if args.address.len() > ADDRESSES_MAX {
        return Err(plain(format!("a site has at most {ADDRESSES_MAX} addresses: give fewer")));
    }
    let key = entropy::bytes32().map_err(|err| plain(format!("cannot generate a key: {err}")))?;
    private_stdout::restrict()?;
    let (managers, addresses) = (args.managers, args.address);
    ctx.print(&SiteFile { managers, addresses, keys: vec![SiteKey(key)] }.to_string())
}
