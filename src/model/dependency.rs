//! An entry of a service's `depends_on`.

use crate::label::Value;

/// An entry of `depends_on`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Dependency {
    /// The full name of the service.
    pub service: String,
    pub condition: Condition,
    /// If false, the dependent is deployed even if the dependency fails.
    pub required: bool,
    /// The dependent restarts when a deploy replaces the dependency's tasks.
    pub restart: bool,
}

/// What a dependent waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Condition {
    Started,
    Healthy,
    Completed,
}

impl Condition {
    /// The names in a file, in the order of the variants.
    pub const NAMES: [&str; 3] =
        ["service_started", "service_healthy", "service_completed_successfully"];

    /// An unknown name means the default.
    pub fn from_name(name: &str) -> Self {
        let mut others = [Self::Healthy, Self::Completed].into_iter();
        others.find(|it| Self::NAMES[*it as usize] == name).unwrap_or(Self::Started)
    }
}

/// `SERVICE:CONDITION:RESTART`, as in Compose, which ignores the fourth field `optional`.
impl Value for Dependency {
    fn decode(text: &str) -> Option<Self> {
        let mut fields = text.split(':');
        Some(Self {
            service: fields.next()?.to_owned(),
            condition: Condition::from_name(fields.next()?),
            restart: fields.next()? == "true",
            required: fields.next() != Some("optional"),
        })
    }

    fn encode(&self) -> String {
        let condition = Condition::NAMES[self.condition as usize];
        let optional = if self.required { "" } else { ":optional" };
        format!("{}:{condition}:{}{optional}", self.service, self.restart)
    }
}
