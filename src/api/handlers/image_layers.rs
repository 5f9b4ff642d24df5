//! Reports which layers of a client's archive this node has, and a base for each of the others.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use skep_daemon::engine::Engine;
use skep_model::engine::image::{BaseLayer, LAYER_SAMPLES_MAX, LayerQuery, LayerReport};
use skep_model::image::digest::Digest;

use crate::errors::ApiError;
use crate::request::ApiRequest;
use crate::respond::Reply;

/// `POST /skep/layers`. Changes nothing.
pub(super) fn query(engine: &dyn Engine, request: &mut ApiRequest<'_>) -> Result<Reply, ApiError> {
    let (LayerQuery { digests, samples }, images) = (request.json()?, engine.images());
    if samples.len() > LAYER_SAMPLES_MAX {
        let text = format!("a query may have the samples of at most {LAYER_SAMPLES_MAX} layers");
        return Err(ApiError::invalid(text));
    }
    let mut report = LayerReport { accepts_patches: images.accepts_patches(), ..<_>::default() };
    if !report.accepts_patches {
        return Ok(Reply::json(&report));
    }
    let digests = digests.iter().map(|text| parse(text)).collect::<Result<_, _>>()?;
    let known = images.known_layers(&digests).into_iter();
    report.known = known.map(|(digest, layer)| (digest.to_string(), layer.to_string())).collect();
    for (layer, sample) in samples.into_iter().filter(|(it, _)| !report.known.contains_key(it)) {
        let sample = sample.into_iter().map(|file| (file.path.into_bytes(), file.size));
        if let Some((base, keys)) = images.describe_base(parse(&layer)?, sample.collect()) {
            let file_keys =
                STANDARD.encode(Vec::from_iter(keys.into_iter().flat_map(u64::to_le_bytes)));
            report.bases.insert(layer, BaseLayer { diff_id: base.to_string(), file_keys });
        }
    }
    Ok(Reply::json(&report))
}

fn parse(text: &str) -> Result<Digest, ApiError> {
    text.parse().map_err(|error| ApiError::invalid(format!("invalid digest {text:?}: {error}")))
}
