//! Explains a TOML syntax error in the writer's terms.
//!
//! The parser reports the syntax that it expected, but people need the text to type. A value is shown only
//! for a key that is known and names no secret.

use toml::de::DeTable;

use crate::check::names::is_flag;
use crate::keys::{Key, Value, ValueKind};
use crate::show::masked_text;

/// Names a character that looks like a space but is not one.
fn odd_blank(c: char) -> Option<&'static str> {
    match c {
        '\u{a0}' | '\u{202f}' | '\u{2007}' => Some("a non-breaking space"),
        '\u{200b}'..='\u{200f}' | '\u{2060}' | '\u{feff}' | '\u{ad}' => Some("an invisible character"),
        c if c.is_whitespace() && !matches!(c, ' ' | '\t' | '\n') => Some("an unusual blank"),
        _ => None,
    }
}

/// One sentence about the line in which the parser stopped.
pub fn explain(text: &str, at: usize, parser_error: &str) -> String {
    let mut at = at.min(text.len());
    while !text.is_char_boundary(at) {
        at -= 1;
    }
    let begin = text[..at].rfind('\n').map_or(0, |end| end + 1);
    let line = text[begin..].lines().next().unwrap_or_default();
    if line.trim_start().starts_with("```") {
        return "``` belongs to the page from which this was copied. Delete the line".to_owned();
    }
    let StrippedLine { text: bare, open } = StrippedLine::of(line);
    if let Some(what) = bare.chars().find_map(odd_blank) {
        return format!("this line has {what}. Delete it, and type a normal blank");
    }
    if bare.contains([
        '\u{201c}', '\u{201d}', '\u{201e}', '\u{201f}', '\u{ab}', '\u{bb}', '\u{2018}', '\u{2019}',
        '\u{201a}',
    ]) {
        return "this line has curly quotes. Replace them with \"".to_owned();
    }
    if parser_error.contains("duplicate key") {
        let key = Line::of(&text[..begin], line).and_then(|line| line.key).map(Key::name);
        return format!(
            "{} is set twice in this file. Keep one of the lines",
            key.map_or("this key".into(), |key| format!("`{key}`"))
        );
    }
    if parser_error.contains("escape") {
        return "a backslash in double quotes begins a special character. Write \\\\ for one backslash, or use single quotes".to_owned();
    }
    if let Some(quote) = open {
        return format!("the text has no {quote} at its end");
    }
    if !line.trim().is_empty() && DeTable::parse(line).is_ok() {
        return "this line is valid, but something above it is not closed. Look for a missing ] or \""
            .to_owned();
    }
    Line::of(&text[..begin], line).and_then(|line| line.fault()).unwrap_or_else(|| {
        format!("this is not TOML, or the file is half-written: {}", parser_error.trim().replace('\n', ", "))
    })
}

/// A line without its comment and quoted text, and the quote that is left open.
struct StrippedLine {
    text: String,
    open: Option<char>,
}

impl StrippedLine {
    fn of(line: &str) -> Self {
        let (mut text, mut open, mut escaped) = (String::new(), None, false);
        for c in line.chars() {
            match open {
                Some(quote) => {
                    if c == quote && !escaped {
                        open = None;
                        text.push(c);
                    }
                    escaped = quote == '"' && c == '\\' && !escaped;
                }
                None if c == '#' => break,
                None => {
                    text.push(c);
                    open = matches!(c, '"' | '\'').then_some(c);
                }
            }
        }
        Self { text, open }
    }
}

/// A line that was meant as `key = value`.
struct Line<'a> {
    section: &'a str,
    name: &'a str,
    key: Option<Key>,
    /// The text after `=`, without its comment; none if there is no `=`.
    value: Option<&'a str>,
}

impl<'a> Line<'a> {
    fn of(before: &'a str, line: &'a str) -> Option<Self> {
        let headed = |line: &'a str| line.trim().strip_prefix('[')?.strip_suffix(']').map(str::trim);
        let section = before.lines().rev().find_map(headed).unwrap_or_default();
        let line = line.split(" #").next().unwrap_or_default().trim();
        let (name, value) = match line.split_once('=') {
            Some((name, value)) => (name.trim(), Some(value.trim())),
            None => (line.split(':').next().unwrap_or_default().trim(), None),
        };
        let full = if section.is_empty() { name.to_owned() } else { format!("{section}.{name}") };
        (!name.is_empty()).then(|| Self { section, name, key: Key::named(&full), value })
    }

    /// A suggested line with this value. An unknown key's name is replaced by `KEY`, because it may be a secret.
    fn with(&self, value: &str) -> String {
        match self.key {
            Some(_) => format!("{} = {value}", self.name),
            None => format!("KEY = {value}"),
        }
    }

    /// Describes the probable mistake in this line, and how to correct it.
    fn fault(&self) -> Option<String> {
        let Some(value) = self.value else {
            if self.name.starts_with('[') {
                return Some("the name of a section must be in brackets: [k3s]".to_owned());
            }
            let example = self.key.map_or_else(|| "\"VALUE\"".to_owned(), example);
            return Some(format!("a key and its value have = between them: {}", self.with(&example)));
        };
        let of_key = || self.key.map_or("this key".to_owned(), |key| format!("`{}`", key.name()));
        if value.is_empty() {
            let example = self.key.map_or_else(|| "\"VALUE\"".to_owned(), example);
            return Some(format!("{} has no value. Write one, such as {}", of_key(), self.with(&example)));
        }
        let Some(key) = self.key else { return self.free(value) };
        let shown = |value: &str| !key.names_secret_file() && !value.contains(['"', '\'', '\\']);
        let quoted = |item: &str| format!("\"{}\"", masked_text(key, item.trim()));
        match key.kind() {
            ValueKind::Whole => {
                Some(format!("{} must be a number, such as {}", of_key(), self.with(&example(key))))
            }
            ValueKind::Text if shown(value) => {
                Some(format!("text needs quotes: {}", self.with(&quoted(value))))
            }
            ValueKind::Text => Some(format!("text needs quotes: {}", self.with("\"VALUE\""))),
            ValueKind::List | ValueKind::WholeOrList => {
                let Some(items) = value.strip_prefix('[') else {
                    let items = if shown(value) { quoted(value) } else { "\"ONE\", \"TWO\"".to_owned() };
                    return Some(format!("{} is a list: {}", of_key(), self.with(&format!("[{items}]"))));
                };
                let Some(items) = items.strip_suffix(']') else {
                    return Some(format!("the list of {} has no ] at its end", of_key()));
                };
                let items: Vec<&str> = items.split(',').filter(|item| !item.trim().is_empty()).collect();
                let items = if items.iter().all(|item| shown(item)) {
                    items.into_iter().map(quoted).collect::<Vec<_>>().join(", ")
                } else {
                    "\"ONE\", \"TWO\"".to_owned()
                };
                Some(format!(
                    "text needs quotes, and a comma between two: {}",
                    self.with(&format!("[{items}]"))
                ))
            }
            ValueKind::Table => Some(format!("{} is a section of its own: [{}]", of_key(), key.name())),
        }
    }

    /// Explains a bad value of a key that is not Muster's own, such as a k3s flag. It never quotes the value.
    fn free(&self, value: &str) -> Option<String> {
        if ["true", "false", "yes", "no", "on", "off"].contains(&value.to_ascii_lowercase().as_str()) {
            return Some("write true or false, in lower case and without quotes".to_owned());
        }
        let plain = value.starts_with(|c: char| c.is_ascii_alphanumeric() || c == '/');
        let of_k3s = self.section.starts_with("k3s.") && is_flag(self.name);
        plain.then(|| format!("text needs quotes: {} = \"VALUE\"", if of_k3s { self.name } else { "KEY" }))
    }
}

/// An example value for the key: its default, or a pattern.
pub fn example(key: Key) -> String {
    match (key.default(), key.kind()) {
        (Some(Value::Whole(number)), _) => number.to_string(),
        (Some(Value::Text(text)), _) => format!("\"{text}\""),
        (_, ValueKind::Whole) => "3".to_owned(),
        (_, ValueKind::Text) if key.names_secret_file() => "\"/etc/muster/token\"".to_owned(),
        (_, ValueKind::Text) => "\"VALUE\"".to_owned(),
        (_, ValueKind::List) => "[\"ONE\", \"TWO\"]".to_owned(),
        (_, ValueKind::WholeOrList) => "[\"10.0.0.11\", \"10.0.0.12\", \"10.0.0.13\"]".to_owned(),
        (_, ValueKind::Table) => "{}".to_owned(),
    }
}
