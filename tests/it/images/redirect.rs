//! Tests how credentials are handled across registry redirects.

use skep::host::images::{Credentials, ErrorKind};
use skep::model::image_ref::Reference;

use super::archive::Tar;
use super::fake::{Answer, Fake, Request};
use super::pull::image_paths;
use super::{Dir, open};

/// The `Authorization` header for `user:secret`.
const LOGIN: &str = "Basic dXNlcjpzZWNyZXQ=";

fn credentials() -> Credentials {
    Credentials::Basic { username: "user".to_owned(), password: "secret".to_owned() }
}

fn login_of(request: &Request) -> &str {
    request.headers.get("authorization").map_or("", String::as_str)
}

/// Returns a bearer challenge for the token service on the same host.
fn challenge(request: &Request) -> Answer {
    let realm = format!("Bearer realm=\"http://{}/token\"", request.headers["host"]);
    Answer::new(401, b"{}").header("WWW-Authenticate", &realm)
}

fn moved(to: &str) -> Answer {
    Answer::new(307, b"").header("Location", to)
}

#[test]
fn credentials_are_not_sent_to_another_host() {
    let other = Fake::start(|request, _| {
        let is_token = request.path.starts_with("/token");
        if is_token { Answer::new(200, br#"{"token":"tok"}"#) } else { challenge(request) }
    });
    let to = other.address;
    let fake = Fake::start(move |request, _| moved(&format!("http://{to}{}", request.path)));
    let dir = Dir::new();
    let reference = Reference::parse(&format!("{}/a:1", fake.address)).unwrap();
    let pulled = open(&dir.path("store")).pull(&reference, Some(&credentials()), &mut |_| {});
    let error = pulled.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Denied, "{error}");
    let asked = other.requests();
    assert!(asked.iter().any(|request| request.path == "/v2/a/manifests/1"), "{asked:?}");
    assert!(asked.iter().all(|request| login_of(request).is_empty()), "{asked:?}");
}

#[test]
fn credentials_follow_same_host_redirects_but_not_to_blob_storage() {
    let paths = image_paths("new", &[Tar::default().file("f", b"x").end()]);
    let blobs = paths.clone();
    // Behaves like storage that uses signed URLs.
    let storage = Fake::start(move |request, _| match login_of(request) {
        "" => Answer::new(200, &blobs[&request.path]),
        _ => Answer::new(400, b"only one way to log in is allowed"),
    });
    let beside = storage.address;
    let fake = Fake::start(move |request, _| {
        let login = login_of(request);
        if request.path.starts_with("/token?") {
            return moved("/service/token");
        }
        if request.path == "/service/token" {
            let answer = Answer::new(200, br#"{"token":"tok"}"#);
            return if login == LOGIN { answer } else { Answer::new(401, b"{}") };
        }
        if login != "Bearer tok" {
            return challenge(request);
        }
        if let Some(rest) = request.path.strip_prefix("/v2/old/") {
            return moved(&format!("/v2/new/{rest}"));
        }
        if request.path.contains("/blobs/") {
            return moved(&format!("http://{beside}{}", request.path));
        }
        paths.get(&request.path).map_or(Answer::new(404, b""), |bytes| Answer::new(200, bytes))
    });
    let dir = Dir::new();
    let reference = Reference::parse(&format!("{}/old:1", fake.address)).unwrap();
    open(&dir.path("store")).pull(&reference, Some(&credentials()), &mut |_| {}).unwrap();
    assert_eq!(storage.requests().len(), 2, "the configuration and the layer come from storage");
}
