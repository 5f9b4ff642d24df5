//! Rewrites the schedules of other tools, such as ofelia and swarm-cronjob, as five cron fields. The
//! store holds only that form, which every release reads.

use skep_base::duration::parse_positive_duration;

const MINUTE_NANOS: i64 = 60_000_000_000;

/// The lowest and highest value of each field, and the names of its values.
const FIELDS: [(usize, usize, &str); 5] = [
    (0, 59, ""),
    (0, 23, ""),
    (1, 31, ""),
    (1, 12, "jan feb mar apr may jun jul aug sep oct nov dec"),
    (0, 6, "sun mon tue wed thu fri sat"),
];

/// Returns the expression, and the time zone of its prefix or else `zone`. An invalid expression is
/// left to the cron parser.
///
/// # Errors
/// If five fields cannot express the schedule.
pub fn normalise(text: &str, zone: &str) -> Result<(String, String), String> {
    let invalid = |remedy: &str| format!("invalid schedule {text:?}: {remedy}");
    let words: Vec<&str> = text.split_whitespace().collect();
    let prefix =
        words.first().and_then(|it| it.strip_prefix("CRON_TZ=").or(it.strip_prefix("TZ=")));
    if prefix.is_some_and(|it| !zone.is_empty() && it != zone) {
        return Err(invalid("the service has another time zone; remove one of the two"));
    }
    let expression = match &words[usize::from(prefix.is_some())..] {
        ["@midnight"] => "@daily".to_owned(),
        ["@every", interval] => every(interval).ok_or_else(|| {
            invalid("use minutes that divide an hour, hours that divide a day, or 7d")
        })?,
        ["0" | "00", fields @ ..] if fields.len() == FIELDS.len() => expand_ranges(fields),
        [_, _, _, _, _, _] => {
            return Err(invalid("the first of six fields is the second, which must be 0"));
        }
        fields @ [_, _, _, _, _] => expand_ranges(fields),
        other => other.join(" "),
    };
    let expression = if expression == words.join(" ") { text.to_owned() } else { expression };
    Ok((expression, prefix.unwrap_or(zone).to_owned()))
}

/// Warns of a step such as `*/90`, which matches only the first value of its field.
#[must_use]
pub fn warning(expression: &str) -> Option<String> {
    let (expression, _) = normalise(expression, "").ok()?;
    expression.split_whitespace().zip(FIELDS).find_map(|(field, (low, high, _))| {
        field.strip_prefix("*/")?.parse().ok().filter(|step: &usize| *step > high - low + 1)?;
        Some(format!(
            "{field} in the schedule means {low}, because a step starts again after {high}: list \
             the times instead"
        ))
    })
}

fn every(interval: &str) -> Option<String> {
    let nanos = parse_positive_duration(interval).ok().filter(|it| it % MINUTE_NANOS == 0)?;
    match nanos / MINUTE_NANOS {
        minutes @ 1..60 if 60 % minutes == 0 => Some(format!("*/{minutes} * * * *")),
        minutes @ 60..1440 if minutes % 60 == 0 && 1440 % minutes == 0 => {
            Some(format!("0 */{} * * *", minutes / 60))
        }
        1440 => Some("@daily".to_owned()),
        10_080 => Some("@weekly".to_owned()),
        _ => None,
    }
}

/// Lists the values of each range that wraps around, such as `22-6`. Completes `0/15` to `0-59/15`.
fn expand_ranges(fields: &[&str]) -> String {
    let field = |(text, (low, high, names)): (&&str, (usize, usize, &str))| {
        let value = |word: &str| {
            let named = names.split_whitespace().position(|it| it.eq_ignore_ascii_case(word));
            word.parse().ok().or(named.map(|it| it + low)).filter(|it| (low..=high).contains(it))
        };
        let expand = |item: &str| {
            let (range, step) = item.split_once('/').unwrap_or((item, "1"));
            if let Some(first) = value(range).filter(|_| item.contains('/')) {
                return Some(format!("{first}-{high}/{step}"));
            }
            let (first, last) = range.split_once('-')?;
            let (first, last) = (value(first)?, value(last)?);
            let step = step.parse().ok().filter(|step| *step > 0 && first > last)?;
            let values = (first..=high).chain(low..=last).step_by(step);
            Some(values.map(|it| it.to_string()).collect::<Vec<_>>().join(","))
        };
        let items = text.split(',').map(|it| expand(it).unwrap_or_else(|| it.to_owned()));
        items.collect::<Vec<_>>().join(",")
    };
    fields.iter().zip(FIELDS).map(field).collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dialects_become_five_fields() {
        for (text, expression, zone) in [
            ("30  3 * * mon-fri", "30  3 * * mon-fri", ""),
            ("0 0 3 * * *", "0 3 * * *", ""),
            ("CRON_TZ=Asia/Tokyo 0 3 * * *", "0 3 * * *", "Asia/Tokyo"),
            ("TZ=UTC @midnight", "@daily", "UTC"),
            ("0/15 2/6 * feb/3 *", "0-59/15 2-23/6 * 2-12/3 *", ""),
            ("@every 15m", "*/15 * * * *", ""),
            ("@every 6h", "0 */6 * * *", ""),
            ("@every 1d", "@daily", ""),
            ("0 12,22-4/2 * NOV-jan fri-mon", "0 12,22,0,2,4 * 11,12,1 5,6,0,1", ""),
        ] {
            assert_eq!(normalise(text, ""), Ok((expression.to_owned(), zone.to_owned())));
        }
    }

    #[test]
    fn a_schedule_without_an_equivalent_is_reported() {
        for text in ["@every 90m", "@every 30s", "@every 0", "*/5 * * * * *", "TZ=UTC @daily"] {
            assert!(normalise(text, "Asia/Tokyo").is_err(), "{text}");
        }
        assert!(warning("*/90 * * * *").unwrap().contains("means 0"));
        assert_eq!(warning("*/60 */24 1-7 * */7"), None);
    }
}
