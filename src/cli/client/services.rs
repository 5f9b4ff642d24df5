//! Changes the spec of a service.

use skep_model::engine::service::{Service, ServiceSpec, ServiceUpdateResponse};
use skep_model::problem::Problem;

use super::{Client, encode, retry_on_conflict};
use crate::error::CliError;
use crate::json;

pub(crate) fn path(name: &str) -> String {
    format!("/services/{}", encode(name))
}

/// Sends a spec and returns the daemon's warnings. `options` is appended to the query.
pub(crate) fn send(
    client: &Client,
    id: &str,
    version: u64,
    spec: &ServiceSpec,
    options: &str,
) -> Result<Vec<Problem>, CliError> {
    let target = format!("{}/update?version={version}&registryAuthFrom=spec{options}", path(id));
    let response = client.post(&target, spec)?;
    if response.trim().is_empty() {
        return Ok(Vec::new());
    }
    let response: ServiceUpdateResponse = json::decode(&response)?;
    Ok(response.warnings)
}

/// Applies `modify` to the newest spec, and writes it if `modify` returns true. Starts again if the
/// service has changed meanwhile.
pub(crate) fn edit(
    client: &Client,
    name: &str,
    modify: &mut dyn FnMut(&mut Service) -> Result<bool, CliError>,
) -> Result<(), CliError> {
    retry_on_conflict(|| {
        let mut service: Service = client.get(&path(name))?;
        if modify(&mut service)? {
            send(client, &service.id, service.version.index, &service.spec, "")?;
        }
        Ok(())
    })
}
