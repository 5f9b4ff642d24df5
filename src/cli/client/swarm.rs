//! Changes the cluster's settings.

use skep_model::engine::swarm::Swarm;

use super::{Client, retry_on_conflict};
use crate::error::CliError;

/// Reads the settings, lets `change` edit them, and writes them back. `flags` are further query
/// parameters, each with its `&`. Returns the settings as they were sent, and the response's body.
pub(crate) fn edit(
    client: &Client,
    flags: &str,
    change: &mut dyn FnMut(&mut Swarm) -> Result<(), CliError>,
) -> Result<(Swarm, String), CliError> {
    retry_on_conflict(|| {
        let mut swarm: Swarm = client.get("/swarm")?;
        change(&mut swarm)?;
        let path = format!("/swarm/update?version={}{flags}", swarm.version.index);
        let response = client.post(&path, &swarm.spec)?;
        Ok((swarm, response))
    })
}
