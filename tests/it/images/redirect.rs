//! Tests how credentials are handled across registry redirects.

use skep_host::images::Credentials;
use skep_model::host_error::ErrorKind;
use skep_model::image::reference::Reference;

use super::archive::Tar;
use super::mock_registry::{MockRegistry, MockResponse, Request};
use super::pull::image_paths;
use super::{TempDir, open};

/// The `Authorization` header for `user:secret`.
const BASIC_AUTH: &str = "Basic dXNlcjpzZWNyZXQ=";

pub(super) fn credentials() -> Credentials {
    Credentials::Basic { username: "user".to_owned(), password: "secret".to_owned() }
}

pub(super) fn authorization(request: &Request) -> &str {
    request.headers.get("authorization").map_or("", String::as_str)
}

/// Returns a bearer challenge for the token service on the same host.
pub(super) fn challenge(request: &Request) -> MockResponse {
    let realm = format!("Bearer realm=\"http://{}/token\"", request.headers["host"]);
    MockResponse::new(401, b"{}").header("WWW-Authenticate", &realm)
}

pub(super) fn redirect_to(to: &str) -> MockResponse {
    MockResponse::new(307, b"").header("Location", to)
}

#[test]
fn credentials_are_not_sent_to_another_host() {
    let other = MockRegistry::start(|request, _| {
        let is_token = request.path.starts_with("/token");
        if is_token { MockResponse::new(200, br#"{"token":"tok"}"#) } else { challenge(request) }
    });
    let to = other.address;
    let registry =
        MockRegistry::start(move |request, _| redirect_to(&format!("http://{to}{}", request.path)));
    let dir = TempDir::new();
    let reference = Reference::parse(&format!("{}/a:1", registry.address)).unwrap();
    let pulled = open(&dir.path("store")).pull(&reference, Some(&credentials()), &mut |_| {});
    let error = pulled.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Denied, "{error}");
    let requests = other.requests();
    assert!(requests.iter().any(|request| request.path == "/v2/a/manifests/1"), "{requests:?}");
    let is_anonymous = |request| matches!(authorization(request), "" | "Bearer tok");
    assert!(requests.iter().all(is_anonymous), "{requests:?}");
    assert!(error.to_string().contains(&format!("{to} answered 401")), "{error}");
}

#[test]
fn credentials_follow_same_host_redirects_but_not_to_blob_storage() {
    let paths = image_paths("new", &[Tar::default().file("f", b"x").finish()]);
    let blobs = paths.clone();
    // Behaves like storage that uses signed URLs.
    let storage = MockRegistry::start(move |request, _| match authorization(request) {
        "" => MockResponse::new(200, &blobs[&request.path]),
        _ => MockResponse::new(400, b"only one way to log in is allowed"),
    });
    let storage_address = storage.address;
    let registry = MockRegistry::start(move |request, _| {
        let login = authorization(request);
        if request.path.starts_with("/token?") {
            return redirect_to("/service/token");
        }
        if request.path == "/service/token" {
            let response = MockResponse::new(200, br#"{"token":"tok"}"#);
            return if login == BASIC_AUTH { response } else { MockResponse::new(401, b"{}") };
        }
        if login != "Bearer tok" {
            return challenge(request);
        }
        if let Some(rest) = request.path.strip_prefix("/v2/old/") {
            return redirect_to(&format!("/v2/new/{rest}"));
        }
        if request.path.contains("/blobs/") {
            return redirect_to(&format!("http://{storage_address}{}", request.path));
        }
        paths
            .get(&request.path)
            .map_or(MockResponse::new(404, b""), |bytes| MockResponse::new(200, bytes))
    });
    let dir = TempDir::new();
    let reference = Reference::parse(&format!("{}/old:1", registry.address)).unwrap();
    open(&dir.path("store")).pull(&reference, Some(&credentials()), &mut |_| {}).unwrap();
    assert_eq!(storage.requests().len(), 2, "the configuration and the layer come from storage");
}
