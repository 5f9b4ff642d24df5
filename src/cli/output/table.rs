//! Table layout matching Docker's tabwriter (minimum width 10, padding 3), and natural sorting of
//! names.

use std::cmp::Ordering;
use std::io::Write;

use tabwriter::TabWriter;

const WIDTH_MIN: usize = 10;
const PADDING: usize = 3;

/// Aligns tab-separated cells in columns. The last cell of a line is not padded.
#[must_use]
pub(crate) fn align(lines: &[String]) -> String {
    let mut writer = TabWriter::new(Vec::new()).minwidth(WIDTH_MIN - PADDING).padding(PADDING);
    // Writing to memory does not fail.
    let written = lines.iter().try_for_each(|line| writeln!(writer, "{line}"));
    let bytes = written.ok().and_then(|()| writer.into_inner().ok()).unwrap_or_default();
    String::from_utf8(bytes).unwrap_or_default()
}

/// Compares names so that numbers inside them count as numbers: `web.2` before `web.10`.
#[must_use]
pub(crate) fn natural_cmp(a: &str, b: &str) -> Ordering {
    let (mut left, mut right) = (a, b);
    loop {
        match (left.chars().next(), right.chars().next()) {
            (None, None) => return a.cmp(b),
            (None, Some(_)) => return Ordering::Less,
            (Some(_), None) => return Ordering::Greater,
            (Some(x), Some(y)) if x.is_ascii_digit() && y.is_ascii_digit() => {
                let (x, after_x) = split_number(left);
                let (y, after_y) = split_number(right);
                let order = x.len().cmp(&y.len()).then_with(|| x.cmp(y));
                if order != Ordering::Equal {
                    return order;
                }
                (left, right) = (after_x, after_y);
            }
            (Some(x), Some(y)) if x == y => {
                (left, right) = (&left[x.len_utf8()..], &right[y.len_utf8()..]);
            }
            (Some(x), Some(y)) => return x.cmp(&y),
        }
    }
}

/// Splits off the leading digits and strips their leading zeros.
fn split_number(text: &str) -> (&str, &str) {
    let end = text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
    (text[..end].trim_start_matches('0'), &text[end..])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_match_docker() {
        let lines = ["ID\tNAME\tPORTS", "hdro64vhln4e\tcons\t"].map(str::to_owned);
        assert_eq!(align(&lines), "ID             NAME      PORTS\nhdro64vhln4e   cons      \n");
        let header = ["ID\tNAME\tMODE\tREPLICAS\tIMAGE\tPORTS".to_owned()];
        assert_eq!(align(&header), "ID        NAME      MODE      REPLICAS   IMAGE     PORTS\n");
    }

    #[test]
    fn a_wide_character_takes_two_columns() {
        let lines = ["NAME\tMODE", "数据库服务\tglobal"].map(str::to_owned);
        assert_eq!(align(&lines), "NAME         MODE\n数据库服务   global\n");
    }

    #[test]
    fn names_sort_in_natural_order() {
        let mut names = ["web.10", "web.2", "web.02", "a", "web", "node-3", "node-12"];
        names.sort_by(|a, b| natural_cmp(a, b));
        assert_eq!(names, ["a", "node-3", "node-12", "web", "web.02", "web.2", "web.10"]);
    }
}
