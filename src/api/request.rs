//! An HTTP request as API handlers see it, independent of the parser.

use std::io::Read;

use serde::de::DeserializeOwned;
use skep_model::engine::task::LOCAL_VIEW_HEADER;
use skep_model::migration;

use super::errors::ApiError;
use super::front::{CLUSTER_VIEW_HEADER, FORWARDED_HEADER};
use super::query::{Query, decode_path};
use super::version::{API_VERSION, ApiVersion, split};

/// Maximum size of a JSON body. The HTTP front end enforces the same limit.
const JSON_BYTES_MAX: u64 = 4 << 20;

pub(crate) struct ApiRequest<'a> {
    pub method: String,
    /// API version that the client requested.
    pub version: ApiVersion,
    /// Percent-decoded path, without the version prefix.
    pub path: String,
    pub query: Query,
    /// ID that the HTTP front end assigned to the client's connection.
    pub connection: u64,
    headers: Vec<(String, String)>,
    body: &'a mut dyn Read,
}

impl<'a> ApiRequest<'a> {
    /// Whether the client is skep's own CLI.
    #[must_use]
    pub(crate) fn is_from_skep(&self) -> bool {
        self.header("User-Agent").starts_with("skep/")
    }

    /// The feature level of skep's own CLI. It is 0 for the releases that send none.
    pub(crate) fn client_level(&self) -> u32 {
        self.header("User-Agent")
            .split_once(" level/")
            .and_then(|it| it.1.parse().ok())
            .unwrap_or(0)
    }

    /// Whether the client is the CLI of release 0.10.0, whose JSON has state in labels.
    pub(crate) fn needs_level_13(&self) -> bool {
        self.is_from_skep() && self.client_level() < migration::TYPED_STATE_LEVEL
    }

    /// Whether the client sees the cluster as one host. skep's own CLI asks each node itself.
    #[must_use]
    pub(crate) fn has_cluster_view(&self) -> bool {
        !self.header(CLUSTER_VIEW_HEADER).is_empty() && !self.is_from_skep()
    }

    /// Whether the client accepts this node's tasks in place of the cluster's state.
    pub(crate) fn has_local_view(&self) -> bool {
        !self.header(LOCAL_VIEW_HEADER).is_empty()
    }

    /// Whether a manager has sent the request, which then concerns only this node.
    pub(crate) fn is_forwarded(&self) -> bool {
        !self.header(FORWARDED_HEADER).is_empty()
    }

    /// Creates a request without a target. Call [`set_target`](Self::set_target) next.
    pub(crate) fn new(
        method: String,
        headers: Vec<(String, String)>,
        body: &'a mut dyn Read,
    ) -> Self {
        Self {
            method,
            version: API_VERSION,
            path: String::new(),
            query: Query::default(),
            connection: 0,
            headers,
            body,
        }
    }

    /// Parses path and query.
    ///
    /// # Errors
    /// If the API version is unsupported or the percent-encoding is invalid.
    pub(crate) fn set_target(&mut self, target: &str) -> Result<(), ApiError> {
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let (version, path) = split(path)?;
        self.version = version;
        self.path = decode_path(path)?;
        self.query = Query::parse(query)?;
        Ok(())
    }

    /// A header's value; empty when it is missing.
    #[must_use]
    pub(crate) fn header(&self, name: &str) -> &str {
        let found = self.headers.iter().find(|(n, _)| n.eq_ignore_ascii_case(name));
        found.map_or("", |(_, value)| value)
    }

    /// The body as a stream.
    pub(crate) fn body(&mut self) -> &mut dyn Read {
        self.body
    }

    /// Reads the whole body. Fails with 413 if it is larger than `bytes_max`.
    pub(crate) fn read_body(&mut self, bytes_max: u64) -> Result<Vec<u8>, ApiError> {
        let mut bytes = Vec::new();
        let read = self.body.take(bytes_max + 1).read_to_end(&mut bytes);
        read.map_err(|error| ApiError::invalid(format!("reading the request's body: {error}")))?;
        if bytes.len() as u64 > bytes_max {
            return Err(ApiError::new(413, "the request's body is too large"));
        }
        Ok(bytes)
    }

    /// The body as JSON; the default when there is none.
    ///
    /// # Errors
    /// With Docker's message if the body does not deserialize into `T`.
    pub(crate) fn json<T: DeserializeOwned>(&mut self) -> Result<T, ApiError> {
        decode_json(&self.json_bytes()?)
    }

    /// As [`json`](Self::json), for a body with a secret or a password. The decoder's own errors quote
    /// values, so only their position is reported.
    pub(crate) fn confidential_json<T: DeserializeOwned>(&mut self) -> Result<T, ApiError> {
        serde_json::from_slice(&self.json_bytes()?).map_err(|error| {
            let what = if error.is_data() { "a value of the wrong type" } else { "syntax error" };
            let (line, column) = (error.line(), error.column());
            ApiError::invalid(format!("invalid JSON: {what} at line {line} column {column}"))
        })
    }

    /// The body for [`decode_json`]; an empty object when there is none.
    ///
    /// # Errors
    /// When the body is too large, has another content type or cannot be an object.
    pub(crate) fn json_bytes(&mut self) -> Result<Vec<u8>, ApiError> {
        let bytes = self.read_body(JSON_BYTES_MAX)?;
        let content_type = self.header("Content-Type").split(';').next().unwrap_or("").trim();
        if bytes.is_empty() && content_type.is_empty() {
            return Ok(b"{}".to_vec());
        }
        if !content_type.eq_ignore_ascii_case("application/json") {
            return Err(ApiError::invalid(format!(
                "unsupported Content-Type header ({content_type}): must be 'application/json'"
            )));
        }
        if bytes.iter().all(u8::is_ascii_whitespace) {
            return Err(ApiError::invalid("invalid JSON: got EOF while reading request body"));
        }
        if bytes.trim_ascii_start().starts_with(b"[") {
            return Err(ApiError::invalid("invalid JSON: an object is expected, not an array"));
        }
        if self.needs_level_13() {
            return Ok(migration::upgrade_json(&bytes).unwrap_or(bytes));
        }
        Ok(bytes)
    }
}

/// Decodes a request body.
///
/// # Errors
/// With Docker's message if the body does not deserialize into `T`.
pub(crate) fn decode_json<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, ApiError> {
    let mut values = serde_json::Deserializer::from_slice(bytes);
    let value =
        T::deserialize(&mut values).map_err(|e| ApiError::invalid(format!("invalid JSON: {e}")))?;
    values.end().map_err(|_more| ApiError::invalid("unexpected content after JSON"))?;
    Ok(value)
}

impl_debug!(ApiRequest<'_> { method, path, .. });

#[cfg(test)]
mod tests {
    use skep_model::engine::volume::VolumeCreate;

    use super::*;

    fn parse(content_type: &str, body: &str) -> Result<VolumeCreate, String> {
        let headers = vec![("content-type".to_owned(), content_type.to_owned())];
        let mut bytes = body.as_bytes();
        ApiRequest::new("POST".to_owned(), headers, &mut bytes).json().map_err(|e| e.to_string())
    }

    #[test]
    fn invalid_json_bodies_get_dockers_messages() {
        let json = "application/json";
        assert_eq!(parse(json, r#"{"Name":"x"}"#).unwrap().name, "x");
        assert_eq!(parse("application/json; charset=utf-8", "{}"), Ok(VolumeCreate::default()));
        assert_eq!(
            parse(json, ""),
            Err("invalid JSON: got EOF while reading request body".to_owned())
        );
        assert_eq!(parse(json, "{} {}"), Err("unexpected content after JSON".to_owned()));
        assert_eq!(
            parse("text/plain", "{}"),
            Err("unsupported Content-Type header (text/plain): must be 'application/json'"
                .to_owned())
        );
        let text = parse(json, r#"{"Name": 7}"#).unwrap_err();
        assert!(text.starts_with("invalid JSON: "), "{text}");
        assert!(parse(json, &"[".repeat(100_000)).is_err());
        assert!(parse(json, &"{\"Labels\":".repeat(100_000)).is_err());
        for array in ["[]", " \n[]", r#"["x"]"#] {
            let text = "invalid JSON: an object is expected, not an array";
            assert_eq!(parse(json, array), Err(text.to_owned()));
        }
    }
}
