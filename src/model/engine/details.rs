//! Sends the fields of problems through the API.
//!
//! Docker's clients expect a message to be a string, so a [`Problem`] is written as its text. If it has
//! a remedy or names, its object also gets an entry in `Details`, which says where that text is. The
//! decoder puts the entry back in the place of the text.

use super::engine;
use crate::problem::{Fields, Phrase, Problem};

/// The most entries in one object. A further problem is sent only as text.
const DETAILS_MAX: usize = 256;

engine! {
    /// The fields of one problem.
    Detail {
        always {
            cause: String,
            separator: String,
            remedy: Vec<Phrase>,
            names: Vec<String>,
            /// The name of the field with its text, in snake case.
            field: String,
        }
        omit {
            /// Its position, if that field is a list.
            index: u64,
        }
    }
}

/// The key `Details` of an object. It has entries only while the object is encoded or decoded.
pub type Details = Vec<Detail>;

/// A field with one problem, or with a list of them.
pub trait Problems {
    fn problems(&self) -> &[Problem];
    fn problems_mut(&mut self) -> &mut [Problem];
}

impl Problems for Problem {
    fn problems(&self) -> &[Problem] {
        std::slice::from_ref(self)
    }

    fn problems_mut(&mut self) -> &mut [Problem] {
        std::slice::from_mut(self)
    }
}

impl Problems for Vec<Problem> {
    fn problems(&self) -> &[Problem] {
        self
    }

    fn problems_mut(&mut self) -> &mut [Problem] {
        self
    }
}

/// The entries for an object, given the name and the content of each of its fields with problems.
pub(super) fn collect(fields: &[(&str, &[Problem])]) -> Details {
    let mut details = Details::new();
    for (field, problems) in fields {
        for (index, problem) in (0..).zip(*problems).filter(|(_, it)| it.has_fields()) {
            let Fields { cause, separator, remedy, names } = Fields::clone(problem);
            let field = (*field).to_owned();
            details.push(Detail { cause, separator, remedy, names, field, index });
        }
    }
    details.truncate(DETAILS_MAX);
    details
}

/// Replaces the texts in `fields` with the entries that name them. Other entries are ignored.
pub(super) fn attach(details: Details, fields: &mut [(&str, &mut [Problem])]) {
    for Detail { cause, separator, remedy, names, field, index } in details {
        if let Some((_, problems)) = fields.iter_mut().find(|(name, _)| *name == field)
            && let Some(problem) = usize::try_from(index).ok().and_then(|at| problems.get_mut(at))
        {
            *problem = Fields { cause, separator, remedy, names }.into();
        }
    }
}

/// Implements the `problems` section of [`engine!`].
macro_rules! with_details {
    ($name:ident { $($field:ident),* $(,)? }) => {
        const _: () = {
            use $crate::engine::details::{self, Problems};

            impl $name {
                fn attach_details(&mut self) {
                    let received = std::mem::take(&mut self.details);
                    let fields = &mut [$((stringify!($field), self.$field.problems_mut())),*];
                    details::attach(received, fields);
                }
            }

            impl serde::Serialize for $name {
                fn serialize<S: serde::Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
                    let details = details::collect(&[$((stringify!($field), self.$field.problems())),*]);
                    if details.is_empty() {
                        return Self::serialize(self, to);
                    }
                    Self::serialize(&Self { details, ..self.clone() }, to)
                }
            }
        };
    };
}
pub(crate) use with_details;

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::engine::{ErrorBody, Warnings};
    use crate::problem::Problem;

    fn missing() -> Problem {
        Problem::new("no node has a").about("a").run("create it with", "skep volume create a")
    }

    #[test]
    fn the_fields_cross_the_api_beside_the_text() {
        let sent = Warnings::new(vec![Problem::new(missing().to_string()), missing()]);
        let json = serde_json::to_value(&sent).unwrap();
        assert_eq!(json["Warnings"], json!([missing().to_string(), missing().to_string()]));
        assert_eq!(json["Details"][0]["Remedy"][0]["Command"], "skep volume create a");
        assert_eq!(serde_json::from_value::<Warnings>(json).unwrap(), sent);
    }

    #[test]
    fn a_message_without_fields_has_the_body_of_docker() {
        let body = ErrorBody { message: "it failed: run 'skep a'".into(), ..ErrorBody::default() };
        let text = serde_json::to_string(&body).unwrap();
        assert_eq!(text, r#"{"message":"it failed: run 'skep a'"}"#);
    }

    #[test]
    fn an_entry_without_a_place_is_ignored() {
        for entry in [json!({"Cause": "b"}), json!({"Cause": "b", "Field": "warnings", "Index": 1})]
        {
            let json = json!({"Warnings": ["a"], "Details": [entry]});
            let received: Warnings = serde_json::from_value(json).unwrap();
            assert_eq!(received, Warnings::new(vec!["a".into()]));
        }
    }
}
