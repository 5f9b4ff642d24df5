//! A minimal Rust scanner for finding names. Handles comments, literals, paths and derives.

/// Blanks out comments and literals while preserving line numbers.
pub(crate) fn strip_comments_and_literals(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(first) = rest.chars().next() {
        let (kept, skipped) = match first {
            '/' if rest.starts_with("//") => (0, rest.find('\n').unwrap_or(rest.len())),
            '/' if rest.starts_with("/*") => (0, block_comment_len(rest)),
            '"' => (0, string_len(rest)),
            'r' | 'b' if !out.ends_with(is_ident_char) => match raw_or_byte_string_len(rest) {
                Some(len) => (0, len),
                None => (1, 1),
            },
            '\'' => (0, char_literal_len(rest).unwrap_or(1)),
            _ => (first.len_utf8(), first.len_utf8()),
        };
        let (taken, after) = rest.split_at(skipped);
        out.push_str(&taken[..kept]);
        if kept == 0 {
            out.push(' ');
            out.extend(taken.chars().filter(|c| *c == '\n'));
        }
        rest = after;
    }
    out
}

fn is_ident_char(c: char) -> bool {
    c.is_alphanumeric() || c == '_'
}

fn block_comment_len(text: &str) -> usize {
    let (mut depth, mut offset) = (0, 0);
    while offset < text.len() {
        let rest = &text[offset..];
        if rest.starts_with("/*") {
            (depth, offset) = (depth + 1, offset + 2);
        } else if rest.starts_with("*/") {
            (depth, offset) = (depth - 1, offset + 2);
            if depth == 0 {
                return offset;
            }
        } else {
            offset += rest.chars().next().map_or(1, char::len_utf8);
        }
    }
    text.len()
}

fn string_len(text: &str) -> usize {
    let mut escaped = false;
    for (offset, c) in text.char_indices().skip(1) {
        match c {
            _ if escaped => escaped = false,
            '\\' => escaped = true,
            '"' => return offset + 1,
            _ => {}
        }
    }
    text.len()
}

fn raw_or_byte_string_len(text: &str) -> Option<usize> {
    let start = text.trim_start_matches('b').trim_start_matches('r');
    let prefix = text.len() - start.len();
    let quoted = start.trim_start_matches('#');
    let hashes = start.len() - quoted.len();
    if prefix > 2 || !quoted.starts_with('"') || (hashes > 0 && !text[..prefix].contains('r')) {
        return None;
    }
    if !text[..prefix].contains('r') {
        return Some(prefix + string_len(quoted));
    }
    let end = format!("\"{}", "#".repeat(hashes));
    let body = prefix + hashes + 1;
    Some(text[body..].find(&end).map_or(text.len(), |offset| body + offset + end.len()))
}

/// The length of a character literal, or `None` for a lifetime.
fn char_literal_len(text: &str) -> Option<usize> {
    let inner = &text[1..];
    if inner.starts_with('\\') {
        let end = inner[2..].find('\'')?;
        return Some(end + 4);
    }
    let c = inner.chars().next()?;
    inner[c.len_utf8()..].starts_with('\'').then(|| c.len_utf8() + 2)
}

/// Returns every word with its line number.
pub(crate) fn words(text: &str) -> Vec<(usize, &str)> {
    let lines = text.lines().enumerate();
    lines
        .flat_map(|(number, line)| {
            line.split(|c| !is_ident_char(c))
                .filter(|w| !w.is_empty())
                .map(move |w| (number + 1, w))
        })
        .collect()
}

/// Returns the paths that follow `root::` with their line numbers, expanding brace groups.
pub(crate) fn names_after(code: &str, root: &str) -> Vec<(usize, String)> {
    let mut names = Vec::new();
    let needle = format!("{root}::");
    for (offset, _) in code.match_indices(&needle) {
        let before = code[..offset].chars().next_back();
        // `::std` is the same root, `x::std` is not.
        let is_nested =
            code[..offset].strip_suffix("::").is_some_and(|head| head.ends_with(is_ident_char));
        if before.is_some_and(is_ident_char) || is_nested {
            continue;
        }
        let line = code[..offset].matches('\n').count() + 1;
        let mut found = Vec::new();
        use_tree(&code[offset + needle.len()..], "", &mut found);
        names.extend(found.into_iter().map(|name| (line, name)));
    }
    names
}

/// Parses one use tree at the start of `text` and returns its length.
fn use_tree(text: &str, prefix: &str, out: &mut Vec<String>) -> usize {
    let mut offset = text.len() - text.trim_start().len();
    let mut path = prefix.to_owned();
    loop {
        let rest = &text[offset..];
        if rest.starts_with('{') {
            offset += 1;
            loop {
                offset += text[offset..].len() - text[offset..].trim_start().len();
                match text[offset..].chars().next() {
                    Some('}') | None => return offset + 1,
                    Some(',') => offset += 1,
                    Some(_) => {
                        let taken = use_tree(&text[offset..], &path, out);
                        let to_next = text[offset + taken..].find([',', '}']);
                        match to_next {
                            Some(skip) => offset += taken + skip,
                            None => return text.len(),
                        }
                    }
                }
            }
        }
        let word = rest.split(|c| !is_ident_char(c)).next().unwrap_or("");
        path.push_str(word);
        offset += word.len();
        if !text[offset..].starts_with("::") || word.is_empty() {
            out.push(path);
            return offset;
        }
        path.push_str("::");
        offset += 2;
    }
}

/// The items whose derive list names `trait_name`: the line of the derive and the item's text.
pub(crate) fn items_deriving<'a>(code: &'a str, trait_name: &str) -> Vec<(usize, &'a str)> {
    let mut items = Vec::new();
    for (offset, _) in code.match_indices("#[derive(") {
        let rest = &code[offset..];
        let list = rest.split(']').next().unwrap_or("");
        if !words(list).iter().any(|(_, word)| *word == trait_name) {
            continue;
        }
        let mut depth = 0;
        let body = &rest[list.len()..];
        let end = body.char_indices().find_map(|(offset, c)| {
            match c {
                '{' | '(' => depth += 1,
                '}' | ')' => depth -= 1,
                _ => {}
            }
            (depth == 0 && (c == '}' || c == ';')).then_some(offset)
        });
        let line = code[..offset].matches('\n').count() + 1;
        items.push((line, &body[..end.unwrap_or(body.len())]));
    }
    items
}

#[test]
fn comments_and_literals_are_stripped() {
    let text = r##"a /* b /* c */ d */ e // f
"g \" h" 'i' '\'' 'j r#"k " l"# b"m" b'n' o"##;
    let code = strip_comments_and_literals(text);
    let kept: Vec<&str> = words(&code).into_iter().map(|(_, word)| word).collect();
    // A lifetime's name is kept. Of a byte literal, only the `b` is kept.
    assert_eq!(kept, ["a", "e", "j", "b", "o"]);
    assert_eq!(code.lines().count(), text.lines().count());
}

#[test]
fn use_trees_are_expanded() {
    let code =
        "use crate::{model::{a, b::c}, host};\nlet x = crate::logic::y(); mycrate::z; a::crate::q";
    let names: Vec<_> = names_after(code, "crate").into_iter().collect();
    let expected = [(1, "model::a"), (1, "model::b::c"), (1, "host"), (2, "logic::y")];
    assert_eq!(names, expected.map(|(line, name)| (line, name.to_owned())));
}
