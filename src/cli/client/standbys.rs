//! Lists the standbys.

use skep_model::engine::standby::Standby;

use super::Client;
use crate::error::CliError;

pub(crate) const PATH: &str = "/skep/standbys";

pub(crate) fn fetch(client: &Client) -> Result<Vec<Standby>, CliError> {
    client.get(PATH)
}
