//! The lines of `GET /events`.

use super::{Labels, engine};

engine! {
    /// One event. `status`, `id` and `from` repeat other fields for clients older than API 1.22.
    EventMessage {
        omit { status: String = "status", id: String = "id", from: String = "from" }
        always {
            kind: String = "Type",
            action: String,
            actor: EventActor,
            scope: String = "scope",
            time: i64 = "time",
            time_nano: i64 = "timeNano",
        }
    }

    /// The object that an event is about.
    EventActor {
        always { id: String = "ID", attributes: Labels }
    }
}
