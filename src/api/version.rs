//! Supported Engine API versions and parsing of the version prefix in a path.

use std::fmt;

use super::errors::ApiError;

/// The newest supported version, reported to clients.
pub const API_VERSION: ApiVersion = ApiVersion(51);

/// The oldest version accepted.
pub(crate) const API_VERSION_MIN: ApiVersion = ApiVersion(24);

/// A version 1.N of the API.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ApiVersion(pub u16);

impl fmt::Display for ApiVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "1.{}", self.0)
    }
}

/// Splits `/v1.NN/rest` into the version and `/rest`. A path without a prefix gets the newest
/// version.
///
/// # Errors
/// With Docker's message if the version is unsupported.
pub(crate) fn split(path: &str) -> Result<(ApiVersion, &str), ApiError> {
    let newest = Ok((API_VERSION, path));
    let Some((version, _)) = path.strip_prefix("/v").and_then(|rest| rest.split_once('/')) else {
        return newest;
    };
    let Some((major, minor)) = version.split_once('.') else {
        return newest;
    };
    let digits = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    if !digits(major) || !digits(minor) {
        return newest;
    }
    let requested = match (major, minor.parse::<u16>()) {
        ("1", Ok(minor)) => ApiVersion(minor),
        ("0", _) => ApiVersion(0),
        (_, Ok(_) | Err(_)) => ApiVersion(u16::MAX),
    };
    if requested < API_VERSION_MIN {
        return Err(ApiError::invalid(format!(
            "client version {version} is too old. Minimum supported API version is \
             {API_VERSION_MIN}, please upgrade your client to a newer version"
        )));
    }
    if requested > API_VERSION {
        return Err(ApiError::invalid(format!(
            "client version {version} is too new. Maximum supported API version is {API_VERSION}"
        )));
    }
    Ok((requested, &path[version.len() + 2..]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions() {
        assert_eq!(split("/_ping"), Ok((API_VERSION, "/_ping")));
        assert_eq!(split("/v1.24/info"), Ok((ApiVersion(24), "/info")));
        assert_eq!(split("/version"), Ok((API_VERSION, "/version")));
        assert_eq!(split("/volumes/x"), Ok((API_VERSION, "/volumes/x")));
        assert_eq!(
            split("/v1.23/info").unwrap_err().to_string(),
            "client version 1.23 is too old. Minimum supported API version is 1.24, please upgrade \
             your client to a newer version"
        );
        assert_eq!(
            split("/v1.52/info").unwrap_err().to_string(),
            "client version 1.52 is too new. Maximum supported API version is 1.51"
        );
        assert!(split("/v99999999999.1/x").is_err());
    }
}
