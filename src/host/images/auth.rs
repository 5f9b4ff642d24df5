//! Registry authentication: the credential cache and `WWW-Authenticate` challenges.

use std::collections::VecDeque;

use skep_base::base64;
pub use skep_model::security::registry_auth::RegistryAuth as Credentials;

/// Maximum repositories with cached credentials; the oldest entry is evicted.
const CACHE_ENTRIES_MAX: usize = 256;

/// Credentials submitted with a service, for this node's task pulls. Held in memory only: never
/// persisted or sent to another node.
#[derive(Debug, Default)]
pub(super) struct CredentialCache(VecDeque<(String, Credentials)>);

impl CredentialCache {
    /// Stores or replaces the credentials of a repository (`registry/path`).
    pub(super) fn put(&mut self, repository: &str, credentials: Credentials) {
        self.0.retain(|(name, _)| name != repository);
        if self.0.len() >= CACHE_ENTRIES_MAX {
            self.0.pop_front();
        }
        self.0.push_back((repository.to_owned(), credentials));
    }

    pub(super) fn get(&self, repository: &str) -> Option<&Credentials> {
        self.0.iter().find(|(name, _)| name == repository).map(|(_, credentials)| credentials)
    }
}

/// A registry's authentication challenge.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Challenge {
    Basic,
    Bearer { realm: String, service: Option<String>, scope: Option<String> },
}

/// Parses the first challenge of a `WWW-Authenticate` header, if its scheme is supported.
pub(super) fn parse_challenge(header: &str) -> Option<Challenge> {
    let (scheme, rest) = header.trim().split_once(' ').unwrap_or((header.trim(), ""));
    if scheme.eq_ignore_ascii_case("basic") {
        return Some(Challenge::Basic);
    }
    if !scheme.eq_ignore_ascii_case("bearer") {
        return None;
    }
    let (mut realm, mut service, mut scope) = (None, None, None);
    for (key, value) in Parameters(rest) {
        match key.to_ascii_lowercase().as_str() {
            "realm" => realm = Some(value),
            "service" => service = Some(value),
            "scope" => scope = Some(value),
            _ => {}
        }
    }
    Some(Challenge::Bearer { realm: realm?, service, scope })
}

/// `key="value", key=value`.
struct Parameters<'a>(&'a str);

impl<'a> Iterator for Parameters<'a> {
    type Item = (&'a str, String);

    fn next(&mut self) -> Option<Self::Item> {
        let rest = self.0.trim_start_matches([' ', ',', '\t']);
        let (key, rest) = rest.split_once('=')?;
        let Some(quoted) = rest.strip_prefix('"') else {
            let end = rest.find(',').unwrap_or(rest.len());
            self.0 = &rest[end..];
            return Some((key.trim(), rest[..end].trim().to_owned()));
        };
        let mut value = String::new();
        let mut chars = quoted.char_indices();
        while let Some((at, c)) = chars.next() {
            match c {
                '"' => {
                    self.0 = &quoted[at + 1..];
                    return Some((key.trim(), value));
                }
                '\\' => value.extend(chars.next().map(|(_, c)| c)),
                c => value.push(c),
            }
        }
        None
    }
}

/// The value of an `Authorization` header for a name and a password.
pub(super) fn basic_auth_header(username: &str, password: &str) -> String {
    format!("Basic {}", base64::encode(format!("{username}:{password}").as_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn challenges_are_read() {
        let header = r#"Bearer realm="https://auth.docker.io/token",service="registry.docker.io",scope="repository:library/nginx:pull,push""#;
        assert_eq!(
            parse_challenge(header),
            Some(Challenge::Bearer {
                realm: "https://auth.docker.io/token".to_owned(),
                service: Some("registry.docker.io".to_owned()),
                scope: Some("repository:library/nginx:pull,push".to_owned()),
            })
        );
        let odd = parse_challenge("bearer  realm=http://x/token , service=\"a \\\"b\\\"\"");
        let Some(Challenge::Bearer { realm, service, scope: None }) = odd else {
            panic!("{odd:?}")
        };
        assert_eq!((realm.as_str(), service.as_deref()), ("http://x/token", Some("a \"b\"")));
        assert_eq!(parse_challenge("Basic realm=\"x\""), Some(Challenge::Basic));
        assert_eq!(parse_challenge("Basic"), Some(Challenge::Basic));
        for text in ["", "Digest x=y", "Bearer", "Bearer service=\"x\"", "Bearer realm=\"x"] {
            assert_eq!(parse_challenge(text), None, "{text}");
        }
    }

    #[test]
    fn credential_cache_replaces_and_evicts() {
        let mut cache = CredentialCache::default();
        let credentials = |n: usize| Credentials::IdentityToken(n.to_string());
        cache.put("r/a", credentials(1));
        cache.put("r/b", credentials(2));
        cache.put("r/a", credentials(3));
        assert_eq!(
            (cache.get("r/a"), cache.get("r/b")),
            (Some(&credentials(3)), Some(&credentials(2)))
        );
        assert_eq!(cache.get("r"), None);
        for n in 0..CACHE_ENTRIES_MAX - 1 {
            cache.put(&format!("other/{n}"), credentials(n));
        }
        assert_eq!(
            (cache.get("r/a"), cache.get("r/b")),
            (Some(&credentials(3)), None),
            "the oldest is evicted"
        );
    }

    #[test]
    fn headers_and_queries_are_encoded() {
        assert_eq!(
            basic_auth_header("Aladdin", "open sesame"),
            "Basic QWxhZGRpbjpvcGVuIHNlc2FtZQ=="
        );
    }
}
