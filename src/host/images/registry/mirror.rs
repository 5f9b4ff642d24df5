//! Parses the value of `--registry-mirror`.

use skep_model::image::reference::{DEFAULT_DOMAIN, Reference};
use ureq::http::Uri;

/// A server that provides the images of a registry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mirror {
    registry: String,
    url: String,
}

impl Mirror {
    /// Parses `URL` for Docker Hub, or `REGISTRY=URL`.
    ///
    /// # Errors
    /// Returns a user-facing reason, which does not repeat `text` because it may hold a password.
    pub fn parse(text: &str) -> Result<Self, &'static str> {
        let (registry, url) = match text.split_once('=') {
            Some((registry, url)) if !registry.contains('/') => (registry, url),
            _ => (DEFAULT_DOMAIN, text),
        };
        // A first component that is not a host name becomes part of the path.
        let reference = Reference::parse(&format!("{registry}/a/b")).ok();
        let reference = reference.filter(|reference| reference.path() == "a/b").ok_or(
            "write the registry before \"=\" as in an image name, such as ghcr.io or hub.lan:5000",
        )?;
        let syntax = "write a URL that starts with https:// or http://, such as https://mirror.lan";
        let uri = url.parse::<Uri>().ok().ok_or(syntax)?;
        let (Some(scheme @ ("https" | "http")), Some(authority), Some(host)) =
            (uri.scheme_str(), uri.authority(), uri.host().filter(|host| !host.is_empty()))
        else {
            return Err(syntax);
        };
        if authority.as_str().contains('@') {
            return Err("the URL must not have a user name or password");
        }
        if url.contains(['?', '#']) {
            return Err("the URL must not have a query or fragment");
        }
        if authority.as_str() != host && uri.port_u16().is_none_or(|port| port == 0) {
            return Err("the port must be a number from 1 to 65535");
        }
        let url = format!("{scheme}://{authority}{}/", uri.path().trim_end_matches('/'));
        Ok(Self { registry: reference.domain().to_owned(), url })
    }

    /// The mirrored registry, as image names have it.
    #[must_use]
    pub fn registry(&self) -> &str {
        &self.registry
    }

    /// The URL with a trailing slash, as Docker shows it.
    #[must_use]
    pub fn url(&self) -> &str {
        &self.url
    }

    /// The mirror's `HOST[:PORT]`.
    pub(super) fn host(&self) -> &str {
        self.url.split('/').nth(2).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mirrors_are_normalised_or_rejected() {
        for (text, registry, url) in [
            ("https://m.lan", "docker.io", "https://m.lan/"),
            ("http://[fd00::1]:5000/a=b/", "docker.io", "http://[fd00::1]:5000/a=b/"),
            ("index.docker.io=https://m.lan", "docker.io", "https://m.lan/"),
            ("hub.lan:5000=https://m.lan/hub", "hub.lan:5000", "https://m.lan/hub/"),
        ] {
            let mirror = Mirror::parse(text).expect(text);
            assert_eq!((mirror.registry(), mirror.url()), (registry, url));
        }
        for (text, reason) in [
            ("", "starts with https://"),
            ("m.lan:5000", "starts with https://"),
            ("ftp://m.lan", "starts with https://"),
            ("ghcr.io=", "starts with https://"),
            ("https://user:secret@m.lan", "user name"),
            ("https://m.lan/?a=b", "query"),
            ("https://m.lan:99999", "port"),
            ("ghcr=https://m.lan", "before \"=\""),
            ("=https://m.lan", "before \"=\""),
        ] {
            assert!(Mirror::parse(text).expect_err(text).contains(reason), "{text}");
        }
    }
}
