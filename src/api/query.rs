//! Parses URL paths and queries: percent-encoding, parameters, and Docker's booleans and filters.
//! No I/O.

use std::collections::BTreeMap;

use skep_base::percent;

use super::errors::ApiError;

/// Maximum number of query parameters.
const PARAMETERS_MAX: usize = 64;

/// A parsed query. If a name is repeated, the first value wins.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Query {
    pairs: Vec<(String, String)>,
}

impl Query {
    /// Parses what follows the `?`.
    ///
    /// # Errors
    /// If the percent-encoding is invalid or not UTF-8, or there are too many parameters.
    pub(crate) fn parse(text: &str) -> Result<Self, ApiError> {
        let mut pairs = Vec::new();
        for part in text.split('&').filter(|part| !part.is_empty()) {
            if pairs.len() == PARAMETERS_MAX {
                return Err(ApiError::invalid("too many parameters in the query"));
            }
            let (name, value) = part.split_once('=').unwrap_or((part, ""));
            let decode = |text| percent::decode_query(text).ok_or_else(|| invalid_escape(text));
            pairs.push((decode(name)?, decode(value)?));
        }
        Ok(Self { pairs })
    }

    /// The parameter's text; empty when it is missing.
    #[must_use]
    pub(crate) fn text(&self, name: &str) -> &str {
        self.pairs.iter().find(|(n, _)| n == name).map_or("", |(_, value)| value)
    }

    /// Every value of a repeated parameter.
    pub(crate) fn all<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a str> {
        self.pairs.iter().filter(move |(n, _)| n == name).map(|(_, value)| value.as_str())
    }

    /// Docker's booleans: every value except empty, `0`, `no`, `false` and `none` is true.
    #[must_use]
    pub(crate) fn flag(&self, name: &str) -> bool {
        let value = self.text(name).trim().to_ascii_lowercase();
        !matches!(value.as_str(), "" | "0" | "no" | "false" | "none")
    }

    /// As [`flag`](Self::flag), but `default` if the parameter is missing.
    #[must_use]
    pub(crate) fn flag_or(&self, name: &str, default: bool) -> bool {
        if self.pairs.iter().any(|(n, _)| n == name) { self.flag(name) } else { default }
    }

    /// Parses the `filters` parameter, accepting only the names in `allowed`.
    ///
    /// # Errors
    /// If the JSON is invalid or a filter is unknown.
    pub(crate) fn filters(&self, allowed: &[&str]) -> Result<Filters, ApiError> {
        Filters::parse(self.text("filters"), allowed)
    }
}

/// Percent-decodes a path.
///
/// # Errors
/// When a `%` is not followed by two hexadecimal digits, or the result is not UTF-8.
pub(crate) fn decode_path(text: &str) -> Result<String, ApiError> {
    percent::decode(text).ok_or_else(|| invalid_escape(text))
}

fn invalid_escape(text: &str) -> ApiError {
    ApiError::invalid(format!("invalid URL escape in {text:?}"))
}

/// Parses Unix seconds with an optional fraction, or RFC 3339.
#[must_use]
pub(crate) fn parse_timestamp(text: &str) -> Option<jiff::Timestamp> {
    let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
    let nanos = format!("{fraction:0<9}");
    match (whole.parse::<i64>(), nanos.get(..9).map(str::parse::<i32>)) {
        (Ok(whole), Some(Ok(nanos))) => jiff::Timestamp::new(whole, nanos).ok(),
        _ => text.parse().ok(),
    }
}

/// List filters. Values of one filter are ORed; different filters are ANDed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Filters {
    values: BTreeMap<String, Vec<String>>,
}

#[derive(serde::Deserialize)]
#[serde(untagged)]
enum FiltersJson {
    Sets(BTreeMap<String, BTreeMap<String, bool>>),
    Lists(BTreeMap<String, Vec<String>>),
}

impl Filters {
    fn parse(text: &str, allowed: &[&str]) -> Result<Self, ApiError> {
        if text.is_empty() {
            return Ok(Self::default());
        }
        let wire = serde_json::from_slice(text.as_bytes()).map_err(|_no_filters| {
            ApiError::invalid("invalid filter: not a JSON map of filters")
        })?;
        let values: BTreeMap<String, Vec<String>> = match wire {
            FiltersJson::Lists(lists) => lists,
            FiltersJson::Sets(sets) => sets
                .into_iter()
                .map(|(name, set)| {
                    (name, set.into_iter().filter(|(_, on)| *on).map(|(value, _)| value).collect())
                })
                .collect(),
        };
        if let Some(name) = values.keys().find(|name| !allowed.contains(&name.as_str())) {
            return Err(ApiError::invalid(format!("invalid filter '{name}'")));
        }
        Ok(Self { values })
    }

    /// The values given for a name.
    #[must_use]
    pub(crate) fn values(&self, name: &str) -> &[String] {
        self.values.get(name).map_or(&[], Vec::as_slice)
    }

    /// True when nothing is given for the name, or `matches` holds for one of its values.
    pub(crate) fn any(&self, name: &str, matches: impl FnMut(&str) -> bool) -> bool {
        let values = self.values(name);
        values.is_empty() || values.iter().map(String::as_str).any(matches)
    }

    /// Like [`any`](Self::any), with an exact match.
    #[must_use]
    pub(crate) fn exact(&self, name: &str, value: &str) -> bool {
        self.any(name, |filter| filter == value)
    }

    /// Like [`any`](Self::any), with a prefix match.
    #[must_use]
    pub(crate) fn prefix(&self, name: &str, value: &str) -> bool {
        self.any(name, |filter| value.starts_with(filter))
    }

    /// Like [`any`](Self::any), with a substring match. Docker accepts regular expressions; only a
    /// leading `^` and a trailing `$` are supported here.
    #[must_use]
    pub(crate) fn pattern(&self, name: &str, value: &str) -> bool {
        self.any(name, |filter| {
            let start = filter.strip_prefix('^');
            let part = start.unwrap_or(filter);
            match (start, part.strip_suffix('$')) {
                (Some(_), Some(whole)) => value == whole,
                (Some(start), None) => value.starts_with(start),
                (None, Some(end)) => value.ends_with(end),
                (None, None) => value.contains(part),
            }
        })
    }

    /// True when all of `label=KEY` and `label=KEY=VALUE` hold.
    #[must_use]
    pub(crate) fn labels(&self, name: &str, labels: &BTreeMap<String, String>) -> bool {
        self.values(name).iter().all(|filter| match filter.split_once('=') {
            Some((key, value)) => labels.get(key).is_some_and(|actual| actual == value),
            None => labels.contains_key(filter),
        })
    }

    /// Docker's boolean filters: `None` when it is not given.
    ///
    /// # Errors
    /// With Docker's message if the value is not a boolean.
    pub(crate) fn boolean(&self, name: &str) -> Result<Option<bool>, ApiError> {
        let mut found = None;
        for value in self.values(name) {
            found = Some(match value.as_str() {
                "1" | "true" | "True" | "TRUE" => true,
                "0" | "false" | "False" | "FALSE" => false,
                _ => return Err(ApiError::invalid(format!("invalid filter '{name}=[{value}]'"))),
            });
        }
        Ok(found)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn both_forms_of_filters() {
        for text in [
            "filters=%7B%22name%22%3A%7B%22web%22%3Atrue%2C%22off%22%3Afalse%7D%7D",
            "filters={\"name\":[\"web\"]}",
        ] {
            let filters = Query::parse(text).unwrap().filters(&["name"]).unwrap();
            assert_eq!(filters.values("name"), ["web"]);
            assert!(filters.exact("name", "web") && filters.prefix("name", "website"));
            assert!(!filters.exact("name", "website") && filters.exact("id", "any"));
        }
        let error = Query::parse("filters={\"x\":[\"y\"]}").unwrap().filters(&[]).unwrap_err();
        assert_eq!(error, ApiError::invalid("invalid filter 'x'"));
        assert!(Query::parse("filters=[1]").unwrap().filters(&[]).is_err());
    }

    #[test]
    fn pattern_supports_start_and_end_anchors() {
        for (pattern, matching) in [
            ("front", &["front", "front2", "my-front"][..]),
            ("^front", &["front", "front2"]),
            ("front$", &["front", "my-front"]),
            ("^front$", &["front"]),
            ("^", &["front", "front2", "my-front"]),
        ] {
            let values = BTreeMap::from([("name".to_owned(), vec![pattern.to_owned()])]);
            let filters = Filters { values };
            let names = ["front", "front2", "my-front"].into_iter();
            let found: Vec<_> = names.filter(|name| filters.pattern("name", name)).collect();
            assert_eq!(found, matching, "{pattern}");
        }
    }

    #[test]
    fn labels_and_flags() {
        let query = Query::parse("a=True&b=0&c=None&d&e=x&f=a%20b+c&label=1").unwrap();
        assert!(query.flag("a") && query.flag("e"));
        assert!(!query.flag("b") && !query.flag("c") && !query.flag("d") && !query.flag("zz"));
        assert_eq!(query.text("f"), "a b c");
        let labels = BTreeMap::from([("k".to_owned(), "v".to_owned())]);
        let filters = Filters::parse("{\"label\":[\"k\",\"k=v\"]}", &["label"]).unwrap();
        assert!(filters.labels("label", &labels));
        let filters = Filters::parse("{\"label\":[\"k=w\"]}", &["label"]).unwrap();
        assert!(!filters.labels("label", &labels));
        assert!(Query::parse("a=%4").is_err() && Query::parse("a=%FF").is_err());
    }

    proptest! {
        #[test]
        fn arbitrary_input_does_not_panic(text in ".{0,200}") {
            if let Ok(query) = Query::parse(&text) {
                prop_assert!(query.filters(&[]).is_err() || query.text("filters").len() < 3);
            }
            prop_assert_eq!(Filters::parse(&text, &["name"]), Filters::parse(&text, &["name"]));
        }
    }
}
