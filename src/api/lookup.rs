//! Resolves user input to an object by ID, name or ID prefix.

use super::errors::ApiError;

/// An object that the input may match.
#[derive(Clone, Debug)]
pub struct Candidate<'a, T> {
    /// The full ID.
    pub id: String,
    pub name: String,
    pub object: &'a T,
}

/// Resolves `typed` by full ID, then by exact name, then by unique ID prefix. `kind` is used in
/// error messages.
///
/// # Errors
/// With Docker's message if nothing matches or the input is ambiguous. The latter lists the
/// matches.
pub fn find<'a, T>(
    kind: &str,
    typed: &str,
    candidates: impl Iterator<Item = Candidate<'a, T>>,
) -> Result<&'a T, ApiError> {
    find_described(kind, typed, candidates, |candidate| candidate.name.clone())
}

/// Like [`find`], but `describe` distinguishes the candidates of an ambiguous name.
///
/// # Errors
/// As [`find`].
pub fn find_described<'a, T>(
    kind: &str,
    typed: &str,
    candidates: impl Iterator<Item = Candidate<'a, T>>,
    describe: impl Fn(&Candidate<'a, T>) -> String,
) -> Result<&'a T, ApiError> {
    let (mut named, mut begun) = (Vec::new(), Vec::new());
    for candidate in candidates {
        if candidate.id == typed {
            return Ok(candidate.object);
        }
        if candidate.name == typed {
            named.push(candidate);
        } else if !typed.is_empty() && candidate.id.starts_with(typed) {
            begun.push(candidate);
        }
    }
    let found = if named.is_empty() { begun } else { named };
    match found.as_slice() {
        [] => Err(ApiError::not_found(format!("{kind} {typed} not found"))),
        [one] => Ok(one.object),
        several => {
            let which: Vec<_> =
                several.iter().map(|one| format!("{} ({})", one.id, describe(one))).collect();
            Err(ApiError::invalid(format!(
                "{kind} {typed} is ambiguous ({} matches found): {}",
                several.len(),
                which.join(", ")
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
        let id = |typed: &str| find("service", typed, candidates()).map(|object| object.0);
        assert_eq!(id("abc1"), Ok("abc1"));
        assert_eq!(id("abc"), Ok("abd2"), "an exact name wins over an ID prefix");
        assert_eq!(id("abd"), Ok("abd2"));
        assert_eq!(id("we"), Err(ApiError::not_found("service we not found")));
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
