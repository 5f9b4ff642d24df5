//! Parses YAML into a tree in which aliases and merge keys are resolved.

use std::collections::BTreeMap;
use std::rc::Rc;

use granit_parser::{ErrorKind, Event, Parser, ScanError, StrInput};
use skep_model::problem::Problem;

use super::limits;
use super::reader::Source;
use super::session::{Session, Size};

/// A value and the line of its key or list item. Aliases share their target.
#[derive(Clone, Debug)]
pub(super) struct Yaml {
    pub(super) content: Rc<Content>,
    pub(super) line: usize,
    pub(super) tag: Option<MergeTag>,
    /// The size with all aliases expanded.
    size: Size,
    /// The levels of mappings and lists in the value.
    height: usize,
}

#[derive(Debug)]
pub(super) enum Content {
    /// An unquoted scalar, which may stand for null, a number or a boolean.
    Plain(String),
    Quoted(String),
    List(Vec<Yaml>),
    Map(BTreeMap<String, Yaml>),
}

/// A tag that changes how a value is merged with that of an earlier file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MergeTag {
    Reset,
    Override,
}

/// Returns the documents of `source`, or `None` after reporting an error.
pub(super) fn parse(source: &Source, session: &mut Session) -> Option<Vec<Yaml>> {
    session.charge(Size::text(source.text.len()), &source.line(0))?;
    // The parser's default indentation rules are as lenient as Compose's: they accept a closing
    // bracket in the column of its key, which YAML 1.2 forbids.
    let options = granit_parser::options! { block_scalar_eof_without_line_feed: true };
    let events = Parser::new_from_str_with_options(&source.text, options);
    let mut builder = Builder { events, source, session, anchors: BTreeMap::new() };
    let mut documents = Vec::new();
    loop {
        match builder.next()? {
            (Event::StreamEnd { .. }, _) => return Some(documents),
            (
                Event::StreamStart { .. } | Event::DocumentStart { .. } | Event::DocumentEnd { .. },
                _,
            ) => {}
            (event, line) => documents.push(builder.value(event, line, 0)?),
        }
    }
}

struct Builder<'a> {
    events: Parser<'a, StrInput<'a>>,
    source: &'a Source,
    session: &'a mut Session,
    anchors: BTreeMap<usize, Yaml>,
}

impl<'a> Builder<'a> {
    fn fail<T>(&mut self, line: usize, message: impl Into<Problem>) -> Option<T> {
        self.session.fail(&self.source.line(line), "", message);
        None
    }

    fn next(&mut self) -> Option<(Event<'a>, usize)> {
        match self.events.next_event()? {
            Ok((event, span)) => Some((event, span.start.line())),
            Err(error) => self.fail(error.marker().line(), syntax_error(&error, &self.source.text)),
        }
    }

    /// Builds the value that starts with `event` inside `depth` mappings and lists.
    fn value(&mut self, event: Event<'a>, line: usize, depth: usize) -> Option<Yaml> {
        let (content, anchor, tag) = match event {
            Event::Alias { anchor_id, .. } => return self.alias(anchor_id, line, depth),
            Event::Scalar { value, style, anchor_id, tag, .. } => {
                let is_string = tag.as_ref().is_some_and(|tag| tag.suffix() == "str");
                let is_plain = style.is_plain() && !is_string;
                let scalar = if is_plain { Content::Plain } else { Content::Quoted };
                (scalar(value.into_owned()), anchor_id, tag)
            }
            _ if depth >= limits::NESTING_MAX => return self.fail(line, too_deep()),
            Event::SequenceStart { anchor_id, tag, .. } => (self.list(depth + 1)?, anchor_id, tag),
            Event::MappingStart { anchor_id, tag, .. } => (self.map(depth + 1)?, anchor_id, tag),
            _ => return self.fail(line, "invalid YAML: expected a value"),
        };
        let tag = match tag.as_deref() {
            None => None,
            Some(tag) if tag.is_yaml_core_schema() && tag.suffix() != "binary" => None,
            Some(tag) if tag.suffix() == "reset" => Some(MergeTag::Reset),
            Some(tag) if tag.suffix() == "override" => Some(MergeTag::Override),
            Some(_) => {
                let message = "unsupported YAML tag; use !reset or !override, or quote a value that \
                               starts with \"!\"";
                return self.fail(line, message);
            }
        };
        let (shallow_size, size, height) = measure(&content);
        self.session.charge(shallow_size, &self.source.line(line))?;
        let value = Yaml { content: Rc::new(content), line, tag, size, height };
        if anchor != 0 {
            self.anchors.insert(anchor, value.clone());
        }
        Some(value)
    }

    fn alias(&mut self, anchor: usize, line: usize, depth: usize) -> Option<Yaml> {
        let Some(target) = self.anchors.get(&anchor).cloned() else {
            return self.fail(line, "the alias is inside the value that it refers to; move it");
        };
        if depth + target.height > limits::NESTING_MAX {
            return self.fail(line, too_deep());
        }
        self.session.charge(target.size, &self.source.line(line))?;
        Some(Yaml { line, ..target })
    }

    fn list(&mut self, depth: usize) -> Option<Content> {
        let mut items = Vec::new();
        loop {
            match self.next()? {
                (Event::SequenceEnd { .. }, _) => return Some(Content::List(items)),
                (event, line) => items.push(self.value(event, line, depth)?),
            }
        }
    }

    fn map(&mut self, depth: usize) -> Option<Content> {
        let mut entries = BTreeMap::<String, Yaml>::new();
        let mut merged = None;
        loop {
            let (key, line) = match self.next()? {
                (Event::MappingEnd { .. }, _) => break,
                (event, line) => (self.value(event, line, depth)?, line),
            };
            let (event, value_line) = self.next()?;
            let value = Yaml { line, ..self.value(event, value_line, depth)? };
            match &*key.content {
                Content::Plain(key) if key == "<<" => {
                    if merged.replace(value).is_some() {
                        return self.fail(line, "duplicate merge key; write <<: [*first, *second]");
                    }
                }
                Content::Plain(key) | Content::Quoted(key) => {
                    if let Some(first) = entries.insert(key.clone(), value) {
                        let message =
                            format!("duplicate key, also on line {}; remove one", first.line);
                        self.session.error(&self.source.line(line), key, message);
                    }
                }
                Content::List(_) | Content::Map(_) => {
                    let message = "a key must be a string; quote a value that starts with \"{\"";
                    return self.fail(line, message);
                }
            }
        }
        if let Some(merged) = merged {
            self.apply_merge_key(&mut entries, &merged)?;
        }
        Some(Content::Map(entries))
    }

    /// Adds the entries of `<<`. The mapping's own keys take precedence, then earlier aliases.
    fn apply_merge_key(
        &mut self,
        entries: &mut BTreeMap<String, Yaml>,
        merged: &Yaml,
    ) -> Option<()> {
        let maps = match &*merged.content {
            Content::List(items) => items,
            _ => std::slice::from_ref(merged),
        };
        for map in maps {
            let Content::Map(map) = &*map.content else {
                return self.fail(merged.line, "<< needs a mapping or a list of mappings");
            };
            for (key, value) in map {
                entries.entry(key.clone()).or_insert_with(|| value.clone());
            }
        }
        Some(())
    }
}

/// Returns the size of `content` without its children, its total size, and its height.
fn measure(content: &Content) -> (Size, Size, usize) {
    let (key_bytes, children): (usize, Vec<&Yaml>) = match content {
        Content::Plain(text) | Content::Quoted(text) => {
            return (Size::value(text.len()), Size::value(text.len()), 0);
        }
        Content::List(items) => (0, items.iter().collect()),
        Content::Map(map) => (map.keys().map(String::len).sum(), map.values().collect()),
    };
    let mut size = Size::value(key_bytes);
    children.iter().for_each(|child| size.add(child.size));
    (Size::value(0), size, 1 + children.iter().map(|child| child.height).max().unwrap_or(0))
}

fn too_deep() -> String {
    format!("mappings and lists exceed the limit of {} levels of nesting", limits::NESTING_MAX)
}

fn syntax_error(error: &ScanError, text: &str) -> String {
    if matches!(error.kind(), ErrorKind::RecursionLimitExceeded) {
        return too_deep();
    }
    let line = text.lines().nth(error.marker().line().saturating_sub(1)).unwrap_or("");
    // The parser often notices a wrong character only on the next line.
    let previous = error.marker().line().checked_sub(2).and_then(|index| text.lines().nth(index));
    let remedy = if line.trim_start_matches(' ').starts_with('\t') {
        "indent with spaces, not tabs"
    } else if line.contains('\u{a0}') || previous.is_some_and(|line| line.contains('\u{a0}')) {
        "replace the non-breaking spaces in this or the previous line by plain spaces"
    } else if line.starts_with("```") {
        "remove the Markdown fence"
    } else if matches!(error.kind(), ErrorKind::UnknownAnchor) {
        "define the anchor first, or quote a value that starts with \"*\""
    } else {
        "check the indentation and the quotes"
    };
    format!("invalid YAML in column {}: {}; {remedy}", error.marker().col() + 1, error.info())
}
