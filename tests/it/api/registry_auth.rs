//! `X-Registry-Auth`.

use super::Server;
use super::http_server::status;

#[test]
fn credentials_are_stored_and_removed_by_registry() {
    let server = Server::new();
    let send = |request: &str, auth: &str| {
        let headers = format!("Connection: close\r\nContent-Length: 0\r\nX-Registry-Auth: {auth}");
        server.send_raw(format!("{request} HTTP/1.1\r\n{headers}\r\n\r\n").as_bytes())
    };
    let store = "POST /skep/registry-auth?image=r.lan/app:1";
    let login = skep_base::base64::encode_url(br#"{"username": "ann", "password": "pw"}"#);
    for (request, auth, code, part) in [
        (store, "!", "400", "invalid X-Registry-Auth header"),
        (store, "e30=", "200", r#""Repositories":[]"#),
        (store, &login, "200", r#""Repositories":["r.lan/app"]"#),
        ("DELETE /skep/registry-auth?registry=r.lan", "", "200", r#""Repositories":["r.lan/app"]"#),
        ("DELETE /skep/registry-auth", "", "400", "'registry' is missing"),
    ] {
        let response = send(request, auth);
        assert!(status(&response) == code && response.contains(part), "{request}: {response}");
    }
}
