//! Reads YAML as k3s does, with version 2 of Go's `yaml` package: only the first document, a key may be
//! repeated, and plain text is a number or a boolean by the rules of YAML 1.1.

use std::collections::BTreeMap;

use serde_json::Value;
use serde_saphyr::granit_parser::{Event, Parser, ScalarStyle, StrInput, StructureStyle, Tag};

/// The largest file. Real ones have a few kilobytes.
pub const MAX_BYTES: usize = 1 << 20;
/// The most bytes that aliases may repeat, where each value counts as at least one. It stops alias bombs.
const MAX_REPEATED: usize = 16_384;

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
    read_entries(text, Dialect::Flags)
}

/// The documents of a manifest, without empty ones. Like Kubernetes, this splits the text at each `---`.
pub fn read_documents(text: &str) -> Result<Vec<Value>, YamlError> {
    check_characters(text)?;
    let lines: Vec<&str> = text.lines().collect();
    let mut documents = Vec::new();
    let mut lines_before = 0;

    for part in lines.split(|line| line.starts_with("---")) {
        let text = part.join("\n");
        let entries = check_tabs(&text).and_then(|()| read_entries(&text, Dialect::Objects));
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
    Flags,
    /// Merge keys count, and aliases may repeat more.
    Objects,
}

fn read_entries(text: &str, dialect: Dialect) -> Result<Vec<(String, Value)>, YamlError> {
    if text.len() > MAX_BYTES {
        return Err(error(1, TOO_LARGE));
    }
    let mut reader = Reader {
        events: Parser::new_from_str(text),
        anchors: BTreeMap::new(),
        repeated: 0,
        line: 1,
        dialect,
    };
    reader.document().map_err(|fault| odd_space(text).unwrap_or(fault))
}

/// Web pages put non-breaking spaces into examples. YAML treats them as text.
fn odd_space(text: &str) -> Option<YamlError> {
    let has_one = |line: &str| line.split('#').next().is_some_and(|line| line.contains('\u{a0}'));
    let line = text.lines().position(has_one)?;
    Some(error(line + 1, "it has a non-breaking space. Type a plain space there"))
}

/// k3s refuses a whole file for one control character or invalid byte, even in a comment.
pub fn check_characters(text: &str) -> Result<(), YamlError> {
    let is_refused = |c: char| {
        c.is_control() && !matches!(c, '\t' | '\r' | '\u{85}') || matches!(c, '\u{fffe}' | '\u{ffff}')
    };
    match text.lines().position(|line| line.contains(is_refused)) {
        Some(line) => Err(error(line + 1, "it has a control character")),
        None => Ok(()),
    }
}

/// k3s refuses a tab in the indentation of a key or a list item, unless it is within brackets.
pub fn check_tabs(text: &str) -> Result<(), YamlError> {
    let (lines, mut styles): (Vec<&str>, _) = (text.lines().collect(), Vec::new());
    for (event, span) in Parser::new_from_str(text).map_while(Result::ok) {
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
    repeated: usize,
    dialect: Dialect,
    /// The line of the last event.
    line: usize,
}

impl<'a> Reader<'a> {
    fn next(&mut self) -> Result<Event<'a>, YamlError> {
        let Some(next) = self.events.next() else { return Ok(Event::StreamEnd) };
        let (event, span) = next.map_err(|fault| error(fault.marker().line(), fault.info()))?;
        self.line = span.start.line();
        Ok(event)
    }

    fn document(&mut self) -> Result<Vec<(String, Value)>, YamlError> {
        let entries = loop {
            match self.next()? {
                Event::StreamEnd => return Ok(Vec::new()),
                Event::MappingStart(..) => break self.mapping()?,
                event if event.is_node() => {
                    let line = self.line;
                    if !self.value(event)?.is_null() {
                        return Err(error(line, "each setting needs the form key: value"));
                    }
                    break Vec::new();
                }
                _ => {}
            }
        };
        // k3s reads nothing after the end of the document.
        self.next().map(|_| entries)
    }

    /// The next value; `None` at the end of a list or mapping.
    fn item(&mut self) -> Result<Option<Value>, YamlError> {
        loop {
            match self.next()? {
                Event::SequenceEnd | Event::MappingEnd | Event::StreamEnd => return Ok(None),
                event if event.is_node() => return self.value(event).map(Some),
                _ => {}
            }
        }
    }

    fn mapping(&mut self) -> Result<Vec<(String, Value)>, YamlError> {
        let mut entries = Vec::new();
        while let Some(key) = self.item()? {
            let value = self.item()?.unwrap_or_default();
            match key {
                Value::String(key) if self.dialect == Dialect::Objects && key.contains('\u{a0}') => {
                    return Err(error(self.line, "a key has a non-breaking space"));
                }
                Value::String(key) if self.dialect == Dialect::Objects && key == "<<" => {
                    let merged = value.as_array().map_or(std::slice::from_ref(&value), Vec::as_slice);
                    entries
                        .splice(..0, merged.iter().rev().filter_map(Value::as_object).flat_map(Clone::clone));
                }
                // k3s drops what a merge key brings.
                Value::String(key) if key == "<<" => {}
                Value::String(key) => entries.push((key, value)),
                other => entries.push((other.to_string(), value)),
            }
        }
        Ok(entries)
    }

    fn value(&mut self, event: Event<'a>) -> Result<Value, YamlError> {
        let anchor = event.anchor_id();
        let value = match event {
            Event::Scalar(text, style, _, tag) => scalar(&text, style, tag.as_deref()),
            Event::SequenceStart(..) => {
                std::iter::from_fn(|| self.item().transpose()).collect::<Result<Value, _>>()?
            }
            Event::MappingStart(..) => Value::Object(self.mapping()?.into_iter().collect()),
            other => {
                let value = other.alias_id().and_then(|id| self.anchors.get(&id));
                let value = value.ok_or_else(|| error(self.line, "this alias has no value"))?;
                self.repeated += value.to_string().len();
                let most = if self.dialect == Dialect::Objects { MAX_BYTES } else { MAX_REPEATED };
                if self.repeated > most {
                    return Err(error(self.line, "the aliases repeat too much"));
                }
                value.clone()
            }
        };
        self.anchors.extend(anchor.map(|id| (id, value.clone())));
        Ok(value)
    }
}

fn scalar(text: &str, style: ScalarStyle, tag: Option<&Tag>) -> Value {
    let is_typed = |tag: &Tag| matches!(tag.core_suffix(), Some("bool" | "int" | "float" | "null"));
    if !tag.map_or(style == ScalarStyle::Plain, is_typed) {
        return text.into();
    }
    match text {
        "" | "~" | "null" | "Null" | "NULL" => Value::Null,
        "y" | "Y" | "yes" | "Yes" | "YES" | "true" | "True" | "TRUE" | "on" | "On" | "ON" => true.into(),
        "n" | "N" | "no" | "No" | "NO" | "false" | "False" | "FALSE" | "off" | "Off" | "OFF" => false.into(),
        _ => number(text).unwrap_or_else(|| text.into()),
    }
}

/// A leading zero makes a number octal, and underscores count for nothing.
fn number(text: &str) -> Option<Value> {
    if !text.starts_with(|c: char| c.is_ascii_digit() || "+-.".contains(c)) {
        return None;
    }
    let plain = text.replace('_', "").to_ascii_lowercase();
    let (sign, digits) = plain.split_at(usize::from(plain.starts_with(['+', '-'])));
    let prefixed = |(prefix, radix)| Some((digits.strip_prefix(prefix)?, radix));
    let (whole, radix) =
        [("0x", 16), ("0b", 2), ("0o", 8), ("0", 8)].into_iter().find_map(prefixed).unwrap_or((digits, 10));
    let whole =
        Some(whole).filter(|whole| !whole.starts_with(['+', '-'])).map(|whole| format!("{sign}{whole}"));
    let integer = whole.and_then(|whole| {
        let signed = i64::from_str_radix(&whole, radix).map(Value::from);
        signed.or_else(|_| u64::from_str_radix(&whole, radix).map(Value::from)).ok()
    });
    integer.or_else(|| {
        let fraction = plain.parse::<f64>().ok().filter(|fraction| fraction.is_finite())?;
        // Go prints 1.0 as 1.
        Some(fraction.to_string().parse::<i64>().map_or_else(|_| fraction.into(), Value::from))
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_value_has_the_type_that_k3s_gives_it() {
        for (text, expected) in [
            ("01", json!(1)),
            ("0644", json!(420)),
            ("'0644'", json!("0644")),
            ("!!str 01", json!("01")),
            ("09", json!(9)),
            ("0", json!(0)),
            ("-0x1F", json!(-31)),
            ("1_000", json!(1000)),
            ("1.0", json!(1)),
            ("1.10", json!(1.1)),
            ("1e3", json!(1000)),
            ("10.0.0.1", json!("10.0.0.1")),
            ("0-1", json!("0-1")),
            ("12:30", json!("12:30")),
            ("2026-01-01", json!("2026-01-01")),
            ("-inf", json!("-inf")),
            ("yes", json!(true)),
            ("Off", json!(false)),
            ("tRUE", json!("tRUE")),
            ("", Value::Null),
            ("[a, 2]", json!(["a", 2])),
        ] {
            assert_eq!(entries(&format!("key: {text}\n")), Ok(vec![("key".to_owned(), expected)]), "{text}");
        }
    }

    #[test]
    fn only_the_first_document_counts() {
        for text in ["a: 1\n---\n", "---\na: 1\n...\n", "a: 1\n---\nb: 2\n", "a: 1\n---\nb: [\n"] {
            assert_eq!(entries(text), Ok(vec![("a".to_owned(), json!(1))]), "{text}");
        }
    }

    #[test]
    fn a_fault_has_its_line() {
        for (text, line) in [
            ("debug: true\nkubelet-arg:\n  - max-pods=200\n - v=2\n", 4),
            ("debug: true\n  node-label: a=b\n", 2),
            ("# a list\n- debug\n", 2),
            ("a: 1\nb: *nowhere\n", 2),
            ("a: &a [*a]\n", 1),
        ] {
            assert_eq!(entries(text).map_err(|fault| fault.line), Err(line), "{text}");
        }
    }
}
