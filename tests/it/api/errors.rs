//! Tests that an error response has Docker's message, and the fields of skep's own remedies.

use serde_json::{Value, json};

use super::Server;

fn error_body(request_line: &str) -> Value {
    let request = format!("{request_line} HTTP/1.1\r\nConnection: close\r\n\r\n");
    let response = Server::new().send_raw(request.as_bytes());
    serde_json::from_str(response.split_once("\r\n\r\n").unwrap().1).unwrap()
}

#[test]
fn an_error_has_its_cause_remedy_and_names_beside_the_message() {
    let expected = json!({
        "message": "volume \"db\" is not moving: see 'skep volume move --list'",
        "Details": [{
            "Cause": "volume \"db\" is not moving",
            "Separator": ": ",
            "Remedy": [{"Text": "see", "Command": "skep volume move --list", "IsPasteable": true}],
            "Names": ["db"],
            "Field": "message",
        }],
    });
    assert_eq!(error_body("DELETE /skep/volume-moves/db"), expected);
    assert_eq!(error_body("GET /nowhere"), json!({"message": "page not found"}));
}
