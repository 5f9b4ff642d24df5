//! Table layout matching Docker's tabwriter (minimum width 10, padding 3), and natural sorting of
//! names.

use std::cmp::Ordering;

const WIDTH_MIN: usize = 10;
const PADDING: usize = 3;

/// Aligns tab-separated cells in columns. The last cell of a line is not padded.
#[must_use]
pub(crate) fn align(lines: &[String]) -> String {
    let rows: Vec<Vec<&str>> = lines.iter().map(|line| line.split('\t').collect()).collect();
    let columns = rows.iter().map(Vec::len).max().unwrap_or(0);
    let widths: Vec<usize> = (0..columns)
        .map(|column| {
            let padded = rows.iter().filter(|row| column + 1 < row.len());
            padded
                .map(|row| row[column].chars().count() + PADDING)
                .max()
                .unwrap_or(0)
                .max(WIDTH_MIN)
        })
        .collect();
    let mut out = String::new();
    for row in rows {
        for (column, cell) in row.iter().enumerate() {
            out.push_str(cell);
            if column + 1 < row.len() {
                let blanks = widths[column] - cell.chars().count();
                out.extend(std::iter::repeat_n(' ', blanks));
            }
        }
        out.push('\n');
    }
    out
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
    fn names_sort_in_natural_order() {
        let mut names = ["web.10", "web.2", "web.02", "a", "web", "node-3", "node-12"];
        names.sort_by(|a, b| natural_cmp(a, b));
        assert_eq!(names, ["a", "node-3", "node-12", "web", "web.02", "web.2", "web.10"]);
    }
}
