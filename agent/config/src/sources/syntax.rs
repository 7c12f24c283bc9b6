//! Explains a TOML syntax error in the writer's terms.
//!
//! The parser reports the syntax that it expected, but people need the text to type. A value is shown only
//! for a key that is known and names no secret.

use toml::de::DeTable;

use crate::check::names::is_flag;
use crate::keys::{Key, Value, ValueKind};
use crate::show::masked_text;

/// Names a character that looks like a space but is not one.
fn describe_odd_blank(c: char) -> Option<&'static str> {
    match c {
        '\u{a0}' | '\u{202f}' | '\u{2007}' => Some("a non-breaking space"),
        '\u{200b}'..='\u{200f}' | '\u{2060}' | '\u{feff}' | '\u{ad}' => Some("an invisible character"),
        c if c.is_whitespace() && !matches!(c, ' ' | '\t' | '\n') => Some("an unusual blank"),
        _ => None,
    }
}

/// One sentence about the line in which the parser stopped. `at` is the byte offset of the error.
pub fn explain(text: &str, at: usize, parser_error: &str) -> String {
    let mut at = at.min(text.len());
    while !text.is_char_boundary(at) {
        at -= 1;
    }
    let line_start = text[..at].rfind('\n').map_or(0, |end| end + 1);
    let line = text[line_start..].lines().next().unwrap_or_default();
    if line.trim_start().starts_with("```") {
        return "``` belongs to the page from which this was copied. Delete the line".to_owned();
    }
    let StrippedLine { text: unquoted, open_quote } = StrippedLine::of(line);
    if let Some(what) = unquoted.chars().find_map(describe_odd_blank) {
        return format!("this line has {what}. Delete it, and type a normal blank");
    }
    if unquoted.contains([
        '\u{201c}', '\u{201d}', '\u{201e}', '\u{201f}', '\u{ab}', '\u{bb}', '\u{2018}', '\u{2019}',
        '\u{201a}',
    ]) {
        return "this line has curly quotes. Replace them with \"".to_owned();
    }
    if parser_error.contains("duplicate key") {
        let key = Line::of(&text[..line_start], line).and_then(|line| line.key).map(Key::name);
        return format!(
            "{} is set twice in this file. Keep one of the lines",
            key.map_or("this key".into(), |key| format!("`{key}`"))
        );
    }
    if parser_error.contains("escape") {
        return "a backslash in double quotes begins a special character. Write \\\\ for one backslash, or use single quotes".to_owned();
    }
    if let Some(quote) = open_quote {
        return format!("the text has no {quote} at its end");
    }
    if !line.trim().is_empty() && DeTable::parse(line).is_ok() {
        return "this line is valid, but something above it is not closed. Look for a missing ] or \""
            .to_owned();
    }
    Line::of(&text[..line_start], line).and_then(|line| line.explain_mistake()).unwrap_or_else(|| {
        format!("this is not TOML, or the file is half-written: {}", parser_error.trim().replace('\n', ", "))
    })
}

/// A line without its comment and quoted text, and the quote that is left open.
struct StrippedLine {
    text: String,
    open_quote: Option<char>,
}

impl StrippedLine {
    fn of(line: &str) -> Self {
        let (mut text, mut open_quote, mut escaped) = (String::new(), None, false);
        for c in line.chars() {
            match open_quote {
                Some(quote) => {
                    if c == quote && !escaped {
                        open_quote = None;
                        text.push(c);
                    }
                    escaped = quote == '"' && c == '\\' && !escaped;
                }
                None if c == '#' => break,
                None => {
                    text.push(c);
                    open_quote = matches!(c, '"' | '\'').then_some(c);
                }
            }
        }
        Self { text, open_quote }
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
        let section_name = |line: &'a str| line.trim().strip_prefix('[')?.strip_suffix(']').map(str::trim);
        let section = before.lines().rev().find_map(section_name).unwrap_or_default();
        let line = line.split(" #").next().unwrap_or_default().trim();
        let (name, value) = match line.split_once('=') {
            Some((name, value)) => (name.trim(), Some(value.trim())),
            None => (line.split(':').next().unwrap_or_default().trim(), None),
        };
        let full = if section.is_empty() { name.to_owned() } else { format!("{section}.{name}") };
        (!name.is_empty()).then(|| Self { section, name, key: Key::named(&full), value })
    }

    /// A suggested line with this value. An unknown key's name is replaced by `KEY`, because it may be a secret.
    fn suggest(&self, value: &str) -> String {
        match self.key {
            Some(_) => format!("{} = {value}", self.name),
            None => format!("KEY = {value}"),
        }
    }

    /// Describes the probable mistake in this line, and how to correct it.
    fn explain_mistake(&self) -> Option<String> {
        let Some(value) = self.value else {
            if self.name.starts_with('[') {
                return Some("the name of a section must be in brackets: [k3s]".to_owned());
            }
            let example = self.key.map_or_else(|| "\"VALUE\"".to_owned(), example);
            return Some(format!("a key and its value have = between them: {}", self.suggest(&example)));
        };
        let key_label = || self.key.map_or("this key".to_owned(), |key| format!("`{}`", key.name()));
        if value.is_empty() {
            let example = self.key.map_or_else(|| "\"VALUE\"".to_owned(), example);
            return Some(format!(
                "{} has no value. Write one, such as {}",
                key_label(),
                self.suggest(&example)
            ));
        }
        let Some(key) = self.key else { return self.explain_foreign_value(value) };
        let may_show = |value: &str| !key.names_secret_file() && !value.contains(['"', '\'', '\\']);
        let quoted = |item: &str| format!("\"{}\"", masked_text(key, item.trim()));
        match key.kind() {
            ValueKind::Whole => {
                Some(format!("{} must be a number, such as {}", key_label(), self.suggest(&example(key))))
            }
            ValueKind::Text if may_show(value) => {
                Some(format!("text needs quotes: {}", self.suggest(&quoted(value))))
            }
            ValueKind::Text => Some(format!("text needs quotes: {}", self.suggest("\"VALUE\""))),
            ValueKind::List | ValueKind::WholeOrList => {
                let Some(items) = value.strip_prefix('[') else {
                    let items = if may_show(value) { quoted(value) } else { "\"ONE\", \"TWO\"".to_owned() };
                    return Some(format!(
                        "{} is a list: {}",
                        key_label(),
                        self.suggest(&format!("[{items}]"))
                    ));
                };
                let Some(items) = items.strip_suffix(']') else {
                    return Some(format!("the list of {} has no ] at its end", key_label()));
                };
                let items: Vec<&str> = items.split(',').filter(|item| !item.trim().is_empty()).collect();
                let items = if items.iter().all(|item| may_show(item)) {
                    items.into_iter().map(quoted).collect::<Vec<_>>().join(", ")
                } else {
                    "\"ONE\", \"TWO\"".to_owned()
                };
                Some(format!(
                    "text needs quotes, and a comma between two: {}",
                    self.suggest(&format!("[{items}]"))
                ))
            }
            ValueKind::Table => Some(format!("{} is a section of its own: [{}]", key_label(), key.name())),
        }
    }

    /// Explains a bad value of a key that is not Muster's own, such as a k3s flag. It never quotes the value.
    fn explain_foreign_value(&self, value: &str) -> Option<String> {
        if ["true", "false", "yes", "no", "on", "off"].contains(&value.to_ascii_lowercase().as_str()) {
            return Some("write true or false, in lower case and without quotes".to_owned());
        }
        let is_bare_word = value.starts_with(|c: char| c.is_ascii_alphanumeric() || c == '/');
        let is_k3s_flag = self.section.starts_with("k3s.") && is_flag(self.name);
        is_bare_word.then(|| {
            format!("text needs quotes: {} = \"VALUE\"", if is_k3s_flag { self.name } else { "KEY" })
        })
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
