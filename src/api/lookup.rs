//! Resolves user input to an object by ID, name or ID prefix.

use std::fmt::Display;

use super::errors::ApiError;

/// An object that the input may match.
#[derive(Clone, Debug)]
pub(crate) struct Candidate<'a, T> {
    /// The full ID.
    pub id: String,
    pub name: String,
    pub object: &'a T,
}

impl<'a, T> Candidate<'a, T> {
    pub(crate) fn new(id: &dyn Display, name: &dyn Display, object: &'a T) -> Self {
        Self { id: id.to_string(), name: name.to_string(), object }
    }
}

/// Resolves `name_or_id` by full ID, then by exact name, then by unique ID prefix. `kind` is used in
/// error messages.
///
/// # Errors
/// With Docker's message if nothing matches or the input is ambiguous. The latter lists the
/// matches.
pub(crate) fn find<'a, T>(
    kind: &str,
    name_or_id: &str,
    candidates: impl Iterator<Item = Candidate<'a, T>>,
) -> Result<&'a T, ApiError> {
    find_described(kind, name_or_id, candidates, |candidate| candidate.name.clone())
}

/// Like [`find`], but `describe` distinguishes the candidates of an ambiguous name.
///
/// # Errors
/// As [`find`].
pub(crate) fn find_described<'a, T>(
    kind: &str,
    name_or_id: &str,
    candidates: impl Iterator<Item = Candidate<'a, T>>,
    describe: impl Fn(&Candidate<'a, T>) -> String,
) -> Result<&'a T, ApiError> {
    let (mut by_name, mut by_prefix) = (Vec::new(), Vec::new());
    for candidate in candidates {
        if candidate.id == name_or_id {
            return Ok(candidate.object);
        }
        if candidate.name == name_or_id {
            by_name.push(candidate);
        } else if !name_or_id.is_empty() && candidate.id.starts_with(name_or_id) {
            by_prefix.push(candidate);
        }
    }
    let found = if by_name.is_empty() { by_prefix } else { by_name };
    match found.as_slice() {
        [] => Err(ApiError::not_found(format!("{kind} {name_or_id} not found")).about(name_or_id)),
        [one] => Ok(one.object),
        several => {
            let descriptions: Vec<_> =
                several.iter().map(|one| format!("{} ({})", one.id, describe(one))).collect();
            Err(ApiError::invalid(format!(
                "{kind} {name_or_id} is ambiguous ({} matches found): {}",
                several.len(),
                descriptions.join(", ")
            )))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resolves_by_id_then_name_then_id_prefix() {
        let objects = [("abc1", "web"), ("abd2", "abc"), ("x", "dup"), ("y", "dup")];
        let candidates = || {
            objects.iter().map(|object| Candidate {
                id: object.0.to_owned(),
                name: object.1.to_owned(),
                object,
            })
        };
        let id =
            |name_or_id: &str| find("service", name_or_id, candidates()).map(|object| object.0);
        assert_eq!(id("abc1"), Ok("abc1"));
        assert_eq!(id("abc"), Ok("abd2"), "an exact name wins over an ID prefix");
        assert_eq!(id("abd"), Ok("abd2"));
        assert_eq!(id("we"), Err(ApiError::not_found("service we not found").about("we")));
        assert_eq!(id(""), Err(ApiError::not_found("service  not found")));
        assert_eq!(
            id("ab"),
            Err(ApiError::invalid(
                "service ab is ambiguous (2 matches found): abc1 (web), abd2 (abc)"
            ))
        );
        assert_eq!(id("dup").unwrap_err().status, 400);
    }
}
