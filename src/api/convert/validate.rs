//! The validation error, and the checks of numbers that all parts of a spec share.

use skep_base::time::Span;

use crate::errors::ApiError;

/// A 400 error formatted like swarmkit's validation errors.
pub(crate) fn invalid(text: impl AsRef<str>) -> ApiError {
    ApiError::invalid(text.as_ref()).with_rpc_status("InvalidArgument")
}

/// Parses a non-negative duration in nanoseconds.
pub(super) fn parse_span(nanos: i64, field: &str) -> Result<Span, ApiError> {
    let nanos =
        u64::try_from(nanos).map_err(|_negative| invalid(format!("{field} cannot be negative")))?;
    Ok(Span::from_nanos(nanos))
}

/// A number that must not be negative.
pub(super) fn parse_non_negative(value: i64, field: &str) -> Result<u64, ApiError> {
    u64::try_from(value)
        .map_err(|_negative| invalid(format!("invalid {field} {value}: must not be negative")))
}
