//! Tests which registry errors are retried, and what the user reads about the others.

use std::sync::atomic::{AtomicU32, Ordering};

use super::archive::Tar;
use super::mock_registry::{MockRegistry, MockResponse};
use super::pull::{image_paths, pull};
use super::redirect::{authorization, challenge, redirect_to};
use super::{TempDir, open};

#[test]
fn errors_name_the_host_and_repeat_its_message() {
    let dir = TempDir::new();
    let store = open(&dir.path("store"));
    let expired = br#"{"errors":[{"code":"DENIED","message":"Your token has expired.\u001b"}]}"#;
    let page = format!("<html><style>p{{}}</style><h1>Blocked</h1>\n{}", "<br>".repeat(9000));
    let limited = || MockResponse::new(429, br#"{"errors":[{"message":"pull rate limit"}]}"#);
    let cases = [
        (MockResponse::new(403, expired), r"answered 403: Your token has expired.\u001b"),
        (MockResponse::new(403, page.as_bytes()), "answered 403: Blocked"),
        (MockResponse::new(400, b"<Error><Code>Late</Code></Error>"), "answered 400: Late"),
        (limited().header("Retry-After", "21600"), "429: pull rate limit (retry after 6h0m0s)"),
        (
            limited()
                .header("Date", "Thu, 01 Jan 2015 00:00:00 GMT")
                .header("Retry-After", "Thu, 01 Jan 2015 00:05:00 GMT"),
            "429: pull rate limit (retry after 5m0s)",
        ),
    ];
    for (response, expected) in cases {
        let failing = MockRegistry::start(move |_, _| response.clone());
        let to = failing.address;
        let redirecting = MockRegistry::start(move |_, _| {
            redirect_to(&format!("http://{to}/x?signature=secret"))
        });
        let delegating = MockRegistry::start(move |_, _| {
            let realm = format!("Bearer realm=\"http://{to}/token\"");
            MockResponse::new(401, b"").header("WWW-Authenticate", &realm)
        });
        for registry in [&failing, &redirecting, &delegating] {
            let before = failing.requests().len();
            let error = pull(&store, &format!("{}/a:1", registry.address)).0.unwrap_err();
            assert!(error.ends_with(expected) && error.contains(&to.to_string()), "{error}");
            assert!(!error.contains("secret"), "{error}");
            let requests = failing.requests().split_off(before);
            let count = requests.iter().filter(|it| it.path != "/v2/" && it.line.contains("HTTP/"));
            assert_eq!(count.count(), 2, "one HEAD and one GET: {requests:?}");
        }
    }
    let looping = MockRegistry::start(|_, _| redirect_to("/again"));
    let error = pull(&store, &format!("{}/a:1", looping.address)).0.unwrap_err();
    assert!(error.starts_with("cannot get manifest"), "{error}");
    assert!(looping.requests().len() < 20);
}

#[test]
fn pull_survives_token_failures_and_answers_the_challenge_of_a_redirect() {
    let paths = image_paths("a", &[Tar::default().file("f", b"x").finish()]);
    let blobs = paths.clone();
    let storage = MockRegistry::start(move |request, _| match authorization(request) {
        "" if request.path.starts_with("/token") => MockResponse::new(200, br#"{"token":"own"}"#),
        "" => challenge(request),
        "Bearer own" => MockResponse::new(200, &blobs[&request.path]),
        _ => MockResponse::new(400, b"a foreign token"),
    });
    let storage_address = storage.address;
    let valid_token = AtomicU32::new(0);
    let registry = MockRegistry::start(move |request, before| {
        let token = valid_token.load(Ordering::SeqCst);
        if request.path.starts_with("/token") {
            // Two of three requests fail.
            let status = if before % 3 == 2 { 200 } else { 503 };
            return MockResponse::new(status, format!(r#"{{"token":"{token}"}}"#).as_bytes());
        }
        if authorization(request) != format!("Bearer {token}") {
            return challenge(request);
        }
        if request.path.contains("/blobs/") {
            return redirect_to(&format!("http://{storage_address}{}", request.path));
        }
        if token == 0 && request.line.starts_with("GET") {
            // The token expires while the client waits.
            valid_token.store(1, Ordering::SeqCst);
            return MockResponse::new(429, b"").header("Retry-After", "0");
        }
        MockResponse::new(200, &paths[&request.path])
    });
    let dir = TempDir::new();
    pull(&open(&dir.path("store")), &format!("{}/a:1", registry.address)).0.unwrap();
    let token_requests = |mock: &MockRegistry| {
        mock.requests().iter().filter(|request| request.path.starts_with("/token")).count()
    };
    assert_eq!((token_requests(&registry), token_requests(&storage)), (6, 1));
}
