//! Lists the standbys.

use skep_model::engine::standby::Standby;

use super::Client;
use crate::error::{CliError, plain};

pub(crate) const PATH: &str = "/skep/standbys";

pub(crate) fn fetch(client: &Client) -> Result<Vec<Standby>, CliError> {
    client.get(PATH).map_err(|error| match error.is_not_found() {
        true => plain("this daemon has no standby copies: upgrade skep on its node"),
        false => error,
    })
}
