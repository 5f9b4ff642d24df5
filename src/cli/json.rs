//! Decodes the daemon's responses.

use skep_model::engine::decode::read;
use skep_model::engine::reflect::Reflect;

use super::error::CliError;

/// Decodes one JSON document. Unlike `serde_json::from_slice`, it adds almost no code for each `T`.
pub(crate) fn decode<T: Reflect + Default>(
    json: &(impl AsRef<[u8]> + ?Sized),
) -> Result<T, CliError> {
    let mut value = T::default();
    decode_into(&mut value, json.as_ref())?;
    Ok(value)
}

fn decode_into(value: &mut dyn Reflect, json: &[u8]) -> Result<(), CliError> {
    let mut from = serde_json::Deserializer::from_slice(json);
    read(value, &mut from).and_then(|()| from.end()).map_err(CliError::BadJson)
}
