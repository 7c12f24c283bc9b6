//! Reads YAML as k3s does, with version 2 of Go's `yaml` package: only the first document, a key may be
//! repeated, and plain text is a number or a boolean by the rules of YAML 1.1. It also reads manifests, which may
//! have several documents. Limits keep a hostile file from exhausting memory.

use std::collections::BTreeMap;

use muster_core::config::k3s_flags::plain_key;
use serde_json::Value;
use serde_saphyr::granit_parser::{
    ErrorKind, Event, Options, Parser, ScalarStyle, StrInput, StructureStyle, Tag,
};

use crate::sources::k3s_files::items;

/// Real files have a few kilobytes.
pub const MAX_BYTES: usize = 1 << 20;
/// The most bytes, counted as JSON, that aliases may repeat in a file of k3s flags. It also limits the size of a key
/// that is itself a list or mapping.
const MAX_REPEATED: usize = 16_384;
/// The most memory that the copies for one file's anchors and aliases may take. It stops alias bombs.
const MAX_COPIED: usize = 48 << 20;
/// The most mappings in a file. Each takes far more memory than its text.
const MAX_MAPPINGS: usize = 100_000;
/// The most bytes that [`standardise`] may parse for one file, because it starts over after each rewrite.
const MAX_REPARSED: usize = 4 << 20;

/// How much of each limit above all documents of a file have used.
#[derive(Default)]
struct LimitUsage {
    repeated: usize,
    copied: usize,
    mappings: usize,
    reparsed: usize,
}

/// A fault in a file. It never quotes the file, which may hold secrets.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {cause}")]
pub struct YamlError {
    pub line: usize,
    pub cause: String,
}

fn error(line: usize, cause: impl Into<String>) -> YamlError {
    YamlError { line, cause: cause.into() }
}

pub const TOO_LARGE: &str = "the file is larger than 1 MiB";

/// The entries of the top-level mapping, in their order. An empty document has none.
pub fn entries(text: &str) -> Result<Vec<(String, Value)>, YamlError> {
    read_entries(text, Dialect::Flags, &mut LimitUsage::default())
}

/// The normalised keys of a YAML mapping. A repeated key replaces the earlier value, unless it ends in `+`. If
/// a key has two spellings, such as `debug` and `--debug`, their values are joined into one list.
pub fn read_flags(text: &str) -> Result<BTreeMap<String, Value>, YamlError> {
    let mut as_written = BTreeMap::new();
    for (key, value) in entries(text)? {
        if let Some(key) = key.trim().strip_suffix('+') {
            append(&mut as_written, key, value);
        } else {
            as_written.insert(key.trim().to_owned(), value);
        }
    }

    let mut normalised = BTreeMap::new();
    for (key, value) in as_written {
        append(&mut normalised, plain_key(&key), value);
    }
    Ok(normalised)
}

fn append(keys: &mut BTreeMap<String, Value>, key: &str, value: Value) {
    let value = match keys.remove(key) {
        None => value,
        Some(before) => {
            let mut all = if let Value::Array(all) = before { all } else { vec![before] };
            all.extend(items(&value).cloned());
            all.into()
        }
    };
    keys.insert(key.to_owned(), value);
}

/// The documents of a manifest, without empty ones. Like Kubernetes, this splits the text at each `---`.
pub fn read_documents(text: &str) -> Result<Vec<Value>, YamlError> {
    check_characters(text)?;
    let lines: Vec<&str> = text.lines().collect();
    let mut documents = Vec::new();
    let mut lines_before = 0;
    let mut usage = LimitUsage::default();

    for part in lines.split(|line| line.starts_with("---")) {
        let text = part.join("\n");
        let entries = read_entries(&text, Dialect::Objects, &mut usage);
        let entries = entries.map_err(|fault| error(lines_before + fault.line, fault.cause))?;
        if !entries.is_empty() {
            documents.push(entries.into_iter().collect());
        }
        lines_before += part.len() + 1;
    }
    Ok(documents)
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Dialect {
    /// k3s's `config.yaml`: merge keys (`<<`) are ignored.
    Flags,
    /// Kubernetes objects: merge keys (`<<`) work, and aliases may repeat more.
    Objects,
}

fn read_entries(
    text: &str,
    dialect: Dialect,
    usage: &mut LimitUsage,
) -> Result<Vec<(String, Value)>, YamlError> {
    if text.len() > MAX_BYTES {
        return Err(error(1, TOO_LARGE));
    }
    let text = &standardise(text, usage);
    if dialect == Dialect::Objects {
        check_tabs(text)?;
    }

    let mut reader = Reader { events: parse(text), anchors: BTreeMap::new(), usage, line: 1, dialect };
    reader.read_document().map_err(|fault| find_non_breaking_space(text).unwrap_or(fault))
}

fn parse(text: &str) -> Parser<'_, StrInput<'_>> {
    let mut options = Options::default();
    // The parser refuses a long run of comments if it has to keep them.
    options.emit_comments = false;
    Parser::new_from_str_with_options(text, options)
}

/// Rewrites what Go's parser accepts and this one does not: `"a"# comment`, `[-]` and `"\'"`. These may also occur
/// inside a string, so each is rewritten only where the parser fails on it.
fn standardise(text: &str, usage: &mut LimitUsage) -> String {
    let mut text = text.to_owned();
    while usage.reparsed < MAX_REPARSED {
        let Some(fault) = parse(&text).find_map(Result::err) else { break };
        let Some((at, character)) = text.char_indices().nth(fault.marker().index()) else { break };
        match (fault.kind(), character) {
            (ErrorKind::CommentNotSeparated, '#') => text.insert(at, ' '),
            (ErrorKind::PlainScalarStartsWithDashFlowIndicator, '-') => text.replace_range(at..=at, "'-'"),
            (ErrorKind::UnknownQuotedScalarEscape, '"') => {
                let Some(backslash) = find_escaped_apostrophe(&text[at..]) else { break };
                text.remove(at + backslash);
            }
            _ => break,
        }
        usage.reparsed += text.len();
    }
    text
}

/// The position of the first `\'` in the double-quoted string with which `quoted` begins.
fn find_escaped_apostrophe(quoted: &str) -> Option<usize> {
    let mut characters = quoted.char_indices().skip(1);
    loop {
        let (at, character) = characters.next()?;
        if character == '"' {
            return None;
        }
        if character == '\\' && characters.next()?.1 == '\'' {
            return Some(at);
        }
    }
}

fn estimate_memory(value: &Value) -> usize {
    /// A `BTreeMap` allocates a node for eleven entries, even if it has only one.
    const MAPPING: usize = 640;
    const VALUE: usize = 64;

    match value {
        Value::String(text) => VALUE + text.len(),
        Value::Array(items) => VALUE + items.iter().map(estimate_memory).sum::<usize>(),
        Value::Object(map) => {
            MAPPING + map.iter().map(|(key, value)| VALUE + key.len() + estimate_memory(value)).sum::<usize>()
        }
        Value::Null | Value::Bool(_) | Value::Number(_) => VALUE,
    }
}

/// An error for a non-breaking space, as copied from a web page. YAML treats it as text, which causes obscure
/// errors.
fn find_non_breaking_space(text: &str) -> Option<YamlError> {
    let has_one = |line: &str| line.split('#').next().is_some_and(|line| line.contains('\u{a0}'));
    let line = text.lines().position(has_one)?;
    Some(error(line + 1, "it has a non-breaking space. Type a plain space there"))
}

/// k3s refuses a whole file for one control character or invalid byte, even in a comment.
pub fn check_characters(text: &str) -> Result<(), YamlError> {
    let is_refused = |c: char| {
        let is_allowed_control = matches!(c, '\t' | '\r' | '\u{85}');
        let is_noncharacter = matches!(c, '\u{fffe}' | '\u{ffff}');
        (c.is_control() && !is_allowed_control) || is_noncharacter
    };
    match text.lines().position(|line| line.contains(is_refused)) {
        Some(line) => Err(error(line + 1, "it has a control character")),
        None => Ok(()),
    }
}

/// k3s refuses a tab in the indentation of a key or a list item, unless it is within brackets.
pub fn check_tabs(text: &str) -> Result<(), YamlError> {
    let lines: Vec<&str> = text.lines().collect();
    // Block or flow style, for each list or mapping that is open.
    let mut styles = Vec::new();
    for (event, span) in parse(text).map_while(Result::ok) {
        match event {
            Event::DocumentEnd => break,
            Event::SequenceStart(style, ..) | Event::MappingStart(style, ..) => styles.push(style),
            Event::SequenceEnd | Event::MappingEnd => _ = styles.pop(),
            Event::Scalar(_, ScalarStyle::Literal | ScalarStyle::Folded, ..) => {}
            Event::Scalar(..) if styles.last() == Some(&StructureStyle::Block) => {
                let line = lines.get(span.start.line().saturating_sub(1)).unwrap_or(&"");
                if line.chars().take_while(|c| " \t-".contains(*c)).any(|c| c == '\t') {
                    return Err(error(span.start.line(), "it is indented with a tab. Use spaces"));
                }
            }
            _ => {}
        }
    }
    Ok(())
}

struct Reader<'a> {
    events: Parser<'a, StrInput<'a>>,
    anchors: BTreeMap<usize, Value>,
    usage: &'a mut LimitUsage,
    dialect: Dialect,
    /// The line of the last event.
    line: usize,
}

impl<'a> Reader<'a> {
    fn next_event(&mut self) -> Result<Event<'a>, YamlError> {
        let Some(next) = self.events.next() else { return Ok(Event::StreamEnd) };
        let (event, span) = next.map_err(|fault| error(fault.marker().line(), fault.info()))?;
        self.line = span.start.line();
        Ok(event)
    }

    fn count_copy(&mut self, bytes: usize) -> Result<(), YamlError> {
        self.usage.copied += bytes;
        if self.usage.copied > MAX_COPIED || self.usage.repeated > MAX_REPEATED {
            return Err(error(self.line, "the aliases repeat too much"));
        }
        Ok(())
    }

    fn read_document(&mut self) -> Result<Vec<(String, Value)>, YamlError> {
        let entries = loop {
            match self.next_event()? {
                Event::StreamEnd => return Ok(Vec::new()),
                Event::MappingStart(..) => break self.read_mapping()?,
                event if event.is_node() => {
                    let line = self.line;
                    if !self.read_value(event)?.is_null() {
                        return Err(error(line, "each setting needs the form key: value"));
                    }
                    break Vec::new();
                }
                _ => {}
            }
        };
        // Read the end of the document, which may be an error. k3s reads nothing after it.
        self.next_event()?;
        Ok(entries)
    }

    /// The next value; `None` at the end of a list or mapping.
    fn read_item(&mut self) -> Result<Option<Value>, YamlError> {
        loop {
            match self.next_event()? {
                Event::SequenceEnd | Event::MappingEnd | Event::StreamEnd => return Ok(None),
                event if event.is_node() => return self.read_value(event).map(Some),
                _ => {}
            }
        }
    }

    fn read_mapping(&mut self) -> Result<Vec<(String, Value)>, YamlError> {
        self.usage.mappings += 1;
        if self.usage.mappings > MAX_MAPPINGS {
            return Err(error(self.line, "the file has more than 100,000 mappings"));
        }

        let mut entries = Vec::new();
        let mut merged = Vec::new();
        while let Some(key) = self.read_item()? {
            let value = self.read_item()?.unwrap_or_default();
            match key {
                Value::String(key) if self.dialect == Dialect::Objects && key.contains('\u{a0}') => {
                    return Err(error(self.line, "a key has a non-breaking space"));
                }
                Value::String(key) if self.dialect == Dialect::Objects && key == "<<" => match value {
                    Value::Array(mappings) => merged.extend(mappings),
                    mapping => merged.push(mapping),
                },
                // k3s drops what a merge key brings.
                Value::String(key) if key == "<<" => {}
                Value::String(key) => entries.push((key, value)),
                other => {
                    // Any other key becomes its JSON text. That needs a limit, because a mapping can be a key, and
                    // the escapes of nested keys double at each level.
                    let key = other.to_string();
                    if key.len() > MAX_REPEATED {
                        return Err(error(self.line, "a key must be text"));
                    }
                    self.count_copy(key.len())?;
                    entries.push((key, value));
                }
            }
        }

        // The last of equal keys wins. So the merged mappings go in reverse order, and the mapping's own entries last.
        let mut all = Vec::new();
        for value in merged.into_iter().rev() {
            if let Value::Object(mapping) = value {
                all.extend(mapping);
            }
        }
        all.extend(entries);
        Ok(all)
    }

    /// Reads the value that begins with `event`, and remembers it if it has an anchor.
    fn read_value(&mut self, event: Event<'a>) -> Result<Value, YamlError> {
        let anchor = event.anchor_id();
        let value = match event {
            Event::Scalar(text, style, _, tag) => scalar(&text, style, tag.as_deref()),
            Event::SequenceStart(..) => {
                std::iter::from_fn(|| self.read_item().transpose()).collect::<Result<Value, _>>()?
            }
            Event::MappingStart(..) => Value::Object(self.read_mapping()?.into_iter().collect()),
            alias => self.copy_anchored_value(alias.alias_id())?,
        };
        if let Some(id) = anchor {
            self.count_copy(estimate_memory(&value))?;
            self.anchors.insert(id, value.clone());
        }
        Ok(value)
    }

    fn copy_anchored_value(&mut self, anchor: Option<usize>) -> Result<Value, YamlError> {
        let Some(value) = anchor.and_then(|id| self.anchors.get(&id)).cloned() else {
            return Err(error(self.line, "this alias has no value"));
        };
        if self.dialect == Dialect::Flags {
            self.usage.repeated += value.to_string().len();
        }
        self.count_copy(estimate_memory(&value))?;
        Ok(value)
    }
}

fn scalar(text: &str, style: ScalarStyle, tag: Option<&Tag>) -> Value {
    // Quoted text stays text, unless a tag such as `!!int` gives it another type.
    let is_text = match tag {
        Some(tag) => !matches!(tag.core_suffix(), Some("bool" | "int" | "float" | "null")),
        None => style != ScalarStyle::Plain,
    };
    if is_text {
        return text.into();
    }
    match text {
        "" | "~" | "null" | "Null" | "NULL" => Value::Null,
        "y" | "Y" | "yes" | "Yes" | "YES" | "true" | "True" | "TRUE" | "on" | "On" | "ON" => true.into(),
        "n" | "N" | "no" | "No" | "NO" | "false" | "False" | "FALSE" | "off" | "Off" | "OFF" => false.into(),
        _ => number(text).unwrap_or_else(|| text.into()),
    }
}

/// Parses a number as YAML 1.1 does: a leading zero makes it octal, and underscores are ignored.
fn number(text: &str) -> Option<Value> {
    if !text.starts_with(|c: char| c.is_ascii_digit() || "+-.".contains(c)) {
        return None;
    }
    let plain = text.replace('_', "").to_ascii_lowercase();
    if let Some(integer) = parse_integer(&plain) {
        return Some(integer);
    }

    let float = plain.parse::<f64>().ok().filter(|float| float.is_finite())?;
    // Go prints 1.0 as 1.
    Some(float.to_string().parse::<i64>().map_or_else(|_| float.into(), Value::from))
}

fn parse_integer(text: &str) -> Option<Value> {
    const RADIX_PREFIXES: [(&str, u32); 4] = [("0x", 16), ("0b", 2), ("0o", 8), ("0", 8)];
    let (sign, unsigned) = if text.starts_with(['+', '-']) { text.split_at(1) } else { ("", text) };
    let (digits, radix) = match RADIX_PREFIXES.iter().find(|(prefix, _)| unsigned.starts_with(*prefix)) {
        Some((prefix, radix)) => (&unsigned[prefix.len()..], *radix),
        None => (unsigned, 10),
    };
    // `from_str_radix` would accept a sign after the prefix, as in `0-1`.
    if digits.starts_with(['+', '-']) {
        return None;
    }

    let integer = format!("{sign}{digits}");
    let signed = i64::from_str_radix(&integer, radix).map(Value::from);
    signed.or_else(|_| u64::from_str_radix(&integer, radix).map(Value::from)).ok()
}

#[cfg(test)]
mod tests;
