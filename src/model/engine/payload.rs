//! Secrets and configs in the Engine API. Both have the same fields.

use super::{Driver, Labels, Version, engine};

engine! {
    /// A secret or config.
    Payload {
        always {
            id: String = "ID",
            version: Version,
            created_at: String as time,
            updated_at: String as time,
            spec: PayloadSpec,
        }
    }

    /// The body of a create or update request.
    PayloadSpec {
        always { name: String, labels: Labels }
        omit {
            /// Base64. A response never contains a secret's data.
            data: String as bytes,
            driver: Option<Driver>,
            templating: Option<Driver>,
            /// skep's extension: on a later version that a deploy has created, the name of the first.
            version_of: String,
        }
    }

    /// The response to `POST /skep/secrets/ID/compare`, whose request is a [`PayloadSpec`].
    PayloadComparison {
        always {
            /// The secret has the same data and templating as the request.
            equal: bool,
        }
    }
}
