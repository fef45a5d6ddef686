//! Builds a document's tree from parser events, within limits. An alias shares its anchor's nodes and is charged at its
//! expanded size, so an alias bomb is refused before anything is expanded.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt::Display;
use std::rc::Rc;

use serde_saphyr::granit_parser::{
    self, ErrorKind, Event, Parser, ScalarStyle, ScanError, StructureStyle, Tag,
};

use super::dialect::{self, Rewrite};
use super::error::{invalid, invalid_line};
use super::scalar::Resolved;
use crate::decode::{DecodeError, MAX_BYTES, MAX_DEPTH, MAX_FINDINGS};
use crate::field::go_quote;

/// Nodes in the text, including keys.
const MAX_NODES: usize = 500_000;
const MAX_ANCHORS: usize = 1_000;
/// Nodes that aliases and merge keys add.
const MAX_COPIED_NODES: usize = 20_000;
/// Bytes of scalars that aliases add.
const MAX_COPIED_BYTES: usize = MAX_BYTES;
/// The size of the text times the number of rewrites.
const MAX_REPARSED_BYTES: usize = 2 * MAX_BYTES;

#[derive(Clone, Debug)]
pub(super) struct Node<'a> {
    pub line: usize,
    pub content: Content<'a>,
}

#[derive(Clone, Debug)]
pub(super) enum Content<'a> {
    Scalar(Cow<'a, str>, Resolved),
    Sequence(Rc<[Node<'a>]>),
    /// Sorted by key, with merge keys applied.
    Mapping(Rc<[(Cow<'a, str>, Node<'a>)]>),
}

/// A key that was set twice. The last value counts.
pub(super) struct Duplicate<'a> {
    pub key: Cow<'a, str>,
    /// The earlier value.
    pub replaced: Node<'a>,
    pub line: usize,
    pub message: String,
    /// One of the two values came from a merge key, whose values are meant to be overridden.
    pub by_merge: bool,
}

pub(super) struct Document<'a> {
    pub root: Node<'a>,
    pub duplicates: Vec<Duplicate<'a>>,
    /// Something other than empty documents follows.
    pub has_more: bool,
}

pub(super) fn with_document<T>(
    text: &str,
    read: impl FnOnce(Document<'_>) -> Result<T, DecodeError>,
) -> Result<T, DecodeError> {
    with_joined_maps(text, &[], read)
}

/// As [`with_document`], but a key that is repeated at one of `joined_depths` gets the entries of both its maps.
pub(super) fn with_joined_maps<T>(
    text: &str,
    joined_depths: &'static [usize],
    read: impl FnOnce(Document<'_>) -> Result<T, DecodeError>,
) -> Result<T, DecodeError> {
    if text.bytes().any(|byte| byte < b' ' && !matches!(byte, b'\t' | b'\n' | b'\r')) {
        return Err(invalid("control characters are not allowed"));
    }

    let mut text = Cow::Borrowed(text);
    let mut tab_lines = Vec::new();
    let mut reparsed = 0;
    loop {
        let builder = Builder { tab_lines: tab_lines.clone(), joined_depths, ..Builder::default() };
        let failure = match builder.parse(&text) {
            Ok(document) => return read(document),
            Err(failure) => failure,
        };

        let rewrite = match failure {
            Failure::Dialect(rewrite) => rewrite,
            Failure::Syntax(error) => {
                dialect::for_error(&text, &error).ok_or_else(|| syntax_error(&error))?
            }
            Failure::Invalid(error) => return Err(error),
        };

        reparsed += text.len();
        if reparsed > MAX_REPARSED_BYTES {
            return Err(invalid("too much syntax that YAML 1.2 does not allow"));
        }
        tab_lines.extend(rewrite.flow_line);
        text.to_mut().replace_range(rewrite.range, &rewrite.text);
    }
}

enum Failure {
    Syntax(ScanError),
    Dialect(Rewrite),
    Invalid(DecodeError),
}

fn invalid_at_line(line: usize, message: impl Display) -> Failure {
    Failure::Invalid(invalid_line(line, message))
}

fn syntax_error(error: &ScanError) -> DecodeError {
    // The usual mistakes are reported with go-yaml's messages.
    let message = match error.kind() {
        ErrorKind::RecursionLimitExceeded => return DecodeError::TooDeep,
        ErrorKind::MappingValueNotAllowed => "mapping values are not allowed in this context".to_owned(),
        ErrorKind::ExpectedBlockMappingKey => "did not find expected key".to_owned(),
        ErrorKind::ExpectedBlockSequenceEntry => "did not find expected '-' indicator".to_owned(),
        ErrorKind::ExpectedFlowSequenceSeparator => "did not find expected ',' or ']'".to_owned(),
        ErrorKind::ExpectedFlowMappingSeparator => "did not find expected ',' or '}'".to_owned(),
        ErrorKind::ExpectedNodeContent => "did not find expected node content".to_owned(),
        ErrorKind::SimpleKeyExpected => "could not find expected ':'".to_owned(),
        ErrorKind::UnknownQuotedScalarEscape => "found unknown escape character".to_owned(),
        _ => error.info(),
    };
    invalid_line(error.marker().line(), message)
}

/// The size of a node with its aliases expanded.
#[derive(Clone, Copy, Default)]
struct Size {
    nodes: usize,
    bytes: usize,
    depth: usize,
}

enum Key<'a> {
    Merge,
    Name { name: Cow<'a, str>, is_string: bool, line: usize },
}

enum Children<'a> {
    Items(Vec<Node<'a>>),
    Entries { entries: BTreeMap<Cow<'a, str>, Node<'a>>, key: Option<Key<'a>>, merged: Vec<Cow<'a, str>> },
}

/// A collection whose end has not been read yet.
struct OpenCollection<'a> {
    children: Children<'a>,
    line: usize,
    anchor: usize,
    size: Size,
    style: StructureStyle,
}

#[derive(Default)]
struct Builder<'a> {
    /// Lines whose tab indentation was rewritten, and that no flow collection has covered yet.
    tab_lines: Vec<usize>,
    joined_depths: &'static [usize],
    open: Vec<OpenCollection<'a>>,
    anchors: BTreeMap<usize, (Node<'a>, Size)>,
    duplicates: Vec<Duplicate<'a>>,
    nodes: usize,
    copied: Size,
    root: Option<Node<'a>>,
}

impl<'a> Builder<'a> {
    fn parse(mut self, text: &'a str) -> Result<Document<'a>, Failure> {
        let options = granit_parser::options! {
            emit_comments: false,
            block_scalar_eof_without_line_feed: true,
            flow_nesting_limit: MAX_DEPTH,
        };
        let mut parser = Parser::new_from_str_with_options(text, options);

        while let Some(event) = parser.next_event() {
            let in_flow = self.open.last().is_some_and(|open| open.style == StructureStyle::Flow);
            let (event, span) = match event {
                Ok(event) => event,
                // The tab is the mistake, not what its rewrite led to.
                Err(error)
                    if !in_flow
                        && !self.tab_lines.is_empty()
                        && dialect::for_error(text, &error).is_none() =>
                {
                    break;
                }
                Err(error) => return Err(Failure::Syntax(error)),
            };

            if matches!(event, Event::DocumentEnd | Event::StreamEnd) {
                break;
            }
            if let Event::Scalar(scalar, ScalarStyle::Plain, ..) = &event
                && let Some(rewrite) = dialect::for_plain_scalar(text, scalar, span)
            {
                return Err(Failure::Dialect(rewrite));
            }
            self.handle_event(event, span.start.line())?;
        }

        if let Some(line) = self.tab_lines.first() {
            return Err(invalid_at_line(
                *line,
                "found a tab character where an indentation space is expected",
            ));
        }

        let has_more = std::iter::from_fn(|| parser.next_event()).any(|event| match event {
            Ok((Event::Scalar(text, ScalarStyle::Plain, ..), _)) => Resolved::plain(&text) != Resolved::Null,
            Ok((event, _)) => event.is_node(),
            Err(_) => true,
        });
        let root = self.root.unwrap_or(Node { line: 1, content: Content::Scalar("".into(), Resolved::Null) });
        Ok(Document { root, duplicates: self.duplicates, has_more })
    }

    fn handle_event(&mut self, event: Event<'a>, line: usize) -> Result<(), Failure> {
        self.nodes += usize::from(event.is_node());
        if self.nodes > MAX_NODES {
            return Err(invalid_at_line(line, format!("document has more than {MAX_NODES} nodes")));
        }

        match event {
            Event::Scalar(text, style, anchor, tag) => {
                self.add_scalar(text, style, tag.as_deref(), anchor, line)
            }
            Event::SequenceStart(style, anchor, _) => {
                self.open_collection(Children::Items(Vec::new()), style, anchor, line)
            }
            Event::MappingStart(style, anchor, _) => {
                let children = Children::Entries { entries: BTreeMap::new(), key: None, merged: Vec::new() };
                self.open_collection(children, style, anchor, line)
            }
            Event::SequenceEnd | Event::MappingEnd => self.close_collection(line),
            Event::Alias(anchor) => {
                let found = self.anchors.get(&anchor).cloned();
                let (node, size) =
                    found.ok_or_else(|| invalid_at_line(line, "anchor value contains itself"))?;
                self.charge_copy(size, line)?;
                self.add_node(Node { line, ..node }, size, 0)
            }
            _ => Ok(()),
        }
    }

    fn charge_copy(&mut self, size: Size, line: usize) -> Result<(), Failure> {
        self.copied.nodes += size.nodes;
        self.copied.bytes += size.bytes;
        if self.copied.nodes > MAX_COPIED_NODES || self.copied.bytes > MAX_COPIED_BYTES {
            return Err(invalid_at_line(line, "document contains excessive aliasing"));
        }
        Ok(())
    }

    fn open_collection(
        &mut self,
        children: Children<'a>,
        style: StructureStyle,
        anchor: usize,
        line: usize,
    ) -> Result<(), Failure> {
        if self.open.len() >= MAX_DEPTH {
            return Err(Failure::Invalid(DecodeError::TooDeep));
        }

        self.open.push(OpenCollection {
            children,
            line,
            anchor,
            style,
            size: Size { nodes: 1, bytes: 0, depth: 1 },
        });
        Ok(())
    }

    fn close_collection(&mut self, end_line: usize) -> Result<(), Failure> {
        let Some(OpenCollection { children, line, anchor, size, style }) = self.open.pop() else {
            return Ok(());
        };
        if style == StructureStyle::Flow {
            self.tab_lines.retain(|tab| !(line + 1..=end_line).contains(tab));
        }

        let content = match children {
            Children::Items(items) => Content::Sequence(items.into()),
            Children::Entries { entries, .. } => Content::Mapping(entries.into_iter().collect()),
        };
        self.add_node(Node { line, content }, size, anchor)
    }

    fn add_scalar(
        &mut self,
        mut text: Cow<'a, str>,
        style: ScalarStyle,
        tag: Option<&Tag>,
        anchor: usize,
        line: usize,
    ) -> Result<(), Failure> {
        let is_plain = style == ScalarStyle::Plain && tag.is_none();
        let tag = tag.and_then(|tag| tag.suffix_in_namespace("tag:yaml.org,2002:"));

        if text == "<<"
            && (is_plain || tag.as_deref() == Some("merge"))
            && let Some(OpenCollection { children: Children::Entries { key: key @ None, .. }, .. }) =
                self.open.last_mut()
        {
            *key = Some(Key::Merge);
            return Ok(());
        }

        let resolved = match tag {
            Some(tag) => {
                Resolved::tagged(&tag, &mut text).map_err(|message| invalid_at_line(line, message))?
            }
            None if is_plain => Resolved::plain(&text),
            None => Resolved::String,
        };
        let size = Size { nodes: 1, bytes: text.len(), depth: 0 };
        self.add_node(Node { line, content: Content::Scalar(text, resolved) }, size, anchor)
    }

    /// Adds a complete node to its parent. `anchor` is 0 if the node has none.
    fn add_node(&mut self, node: Node<'a>, size: Size, anchor: usize) -> Result<(), Failure> {
        if self.open.len() + size.depth > MAX_DEPTH {
            return Err(Failure::Invalid(DecodeError::TooDeep));
        }

        if anchor != 0 {
            if self.anchors.len() >= MAX_ANCHORS {
                return Err(invalid_at_line(
                    node.line,
                    format!("document has more than {MAX_ANCHORS} anchors"),
                ));
            }
            self.anchors.insert(anchor, (node.clone(), size));
        }

        let Some(parent) = self.open.last_mut() else {
            self.root = Some(node);
            return Ok(());
        };
        parent.size.nodes += size.nodes;
        parent.size.bytes += size.bytes;
        parent.size.depth = parent.size.depth.max(size.depth + 1);

        match &mut parent.children {
            Children::Items(items) => items.push(node),
            Children::Entries { key, .. } => match key.take() {
                None => *key = Some(key_of(node)?),
                Some(Key::Merge) => self.merge(&node)?,
                Some(Key::Name { name, is_string, line }) => {
                    // Upstream reports the line on which the value begins; for a scalar that is its key's.
                    let line = if matches!(node.content, Content::Scalar(..)) { line } else { node.line };
                    let content = self.join_with_earlier(&name, node.content)?;
                    self.set_entry(name, Node { line, content }, is_string, false);
                }
            },
        }
        Ok(())
    }

    /// The value of the key `name`, with the entries of its earlier map if maps are joined at this depth.
    fn join_with_earlier(&mut self, name: &str, content: Content<'a>) -> Result<Content<'a>, Failure> {
        if self.joined_depths.contains(&self.open.len())
            && let Some(OpenCollection { children: Children::Entries { entries, .. }, .. }) = self.open.last()
            && let Some(Node { line, content: Content::Mapping(earlier) }) = entries.get(name).cloned()
            && let Content::Mapping(later) = &content
        {
            self.charge_copy(Size { nodes: earlier.len(), ..Size::default() }, line)?;
            let mut joined = BTreeMap::new();
            joined.extend(earlier.iter().chain(later.iter()).cloned());
            return Ok(Content::Mapping(joined.into_iter().collect()));
        }
        Ok(content)
    }

    /// As in go-yaml v2, merged values replace the keys before them, and the first mapping of a list wins.
    fn merge(&mut self, value: &Node<'a>) -> Result<(), Failure> {
        let sources = match &value.content {
            Content::Sequence(items) => &items[..],
            _ => std::slice::from_ref(value),
        };

        for source in sources.iter().rev() {
            let Content::Mapping(entries) = &source.content else {
                return Err(invalid_at_line(
                    source.line,
                    "map merge requires map or sequence of maps as the value",
                ));
            };
            self.charge_copy(Size { nodes: entries.len(), ..Size::default() }, source.line)?;
            for (name, node) in entries.iter() {
                self.set_entry(name.clone(), node.clone(), true, true);
            }
        }
        Ok(())
    }

    fn set_entry(&mut self, name: Cow<'a, str>, node: Node<'a>, is_string: bool, is_merged: bool) {
        let Some(OpenCollection { children: Children::Entries { entries, merged, .. }, .. }) =
            self.open.last_mut()
        else {
            return;
        };

        if let Some(replaced) = entries.get(&name)
            && self.duplicates.len() < MAX_FINDINGS
        {
            let key = if is_string { go_quote(&name) } else { name.to_string() };
            let message = format!("key {key} already set in map");
            let by_merge = is_merged || merged.contains(&name);
            let replaced = replaced.clone();
            self.duplicates.push(Duplicate {
                key: name.clone(),
                replaced,
                line: node.line,
                message,
                by_merge,
            });
        }

        if is_merged {
            merged.push(name.clone());
        }
        entries.insert(name, node);
    }
}

fn key_of(node: Node<'_>) -> Result<Key<'_>, Failure> {
    let Content::Scalar(text, resolved) = node.content else {
        return Err(invalid_at_line(node.line, "invalid map key: a map or a sequence"));
    };
    let name = resolved.key(text).ok_or_else(|| invalid_at_line(node.line, "unsupported map key: null"))?;
    Ok(Key::Name { name, is_string: resolved == Resolved::String, line: node.line })
}
