//! Explains a TOML syntax error in the writer's terms.
//!
//! The parser reports the syntax that it expected, but people need the text to type. A value is shown only
//! for a key that is known and names no secret.

use toml::de::DeTable;

use crate::check::names::is_flag;
use crate::keys::{Key, Value, ValueKind};
use crate::show::masked_text;

const CURLY_QUOTES: [char; 9] =
    ['\u{201c}', '\u{201d}', '\u{201e}', '\u{201f}', '\u{ab}', '\u{bb}', '\u{2018}', '\u{2019}', '\u{201a}'];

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
    if unquoted.contains(CURLY_QUOTES) {
        return "this line has curly quotes. Replace them with \"".to_owned();
    }
    let assignment = Assignment::of(&text[..line_start], line);
    if parser_error.contains("duplicate key") {
        let label = label_of(assignment.and_then(|assignment| assignment.key));
        return format!("{label} is set twice in this file. Keep one of the lines");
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
    assignment.and_then(|assignment| assignment.explain_mistake()).unwrap_or_else(|| {
        format!("this is not TOML, or the file is half-written: {}", parser_error.trim().replace('\n', ", "))
    })
}

fn label_of(key: Option<Key>) -> String {
    key.map_or("this key".to_owned(), |key| format!("`{}`", key.name()))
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
struct Assignment<'a> {
    section: &'a str,
    name: &'a str,
    key: Option<Key>,
    /// The text after `=`, without its comment; none if there is no `=`.
    value: Option<&'a str>,
}

impl<'a> Assignment<'a> {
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
        let label = label_of(self.key);
        let example_line = self.suggest(&self.key.map_or_else(|| "\"VALUE\"".to_owned(), example));
        let Some(value) = self.value else {
            if self.name.starts_with('[') {
                return Some("the name of a section must be in brackets: [k3s]".to_owned());
            }
            return Some(format!("a key and its value have = between them: {example_line}"));
        };
        if value.is_empty() {
            return Some(format!("{label} has no value. Write one, such as {example_line}"));
        }

        let Some(key) = self.key else { return self.explain_foreign_value(value) };
        Some(match key.kind() {
            ValueKind::Whole => format!("{label} must be a number, such as {example_line}"),
            ValueKind::Text => {
                let text = quote_if_safe(key, value).unwrap_or_else(|| "\"VALUE\"".to_owned());
                format!("text needs quotes: {}", self.suggest(&text))
            }
            ValueKind::List | ValueKind::WholeOrList => self.explain_list(key, value),
            ValueKind::Table => format!("{label} is a section of its own: [{}]", key.name()),
        })
    }

    fn explain_list(&self, key: Key, value: &str) -> String {
        let label = label_of(self.key);
        let suggest_list = |items: &[&str]| {
            let quoted: Option<Vec<String>> = items.iter().map(|item| quote_if_safe(key, item)).collect();
            match quoted {
                Some(quoted) => self.suggest(&format!("[{}]", quoted.join(", "))),
                None => self.suggest("[\"ONE\", \"TWO\"]"),
            }
        };

        let Some(items) = value.strip_prefix('[') else {
            return format!("{label} is a list: {}", suggest_list(&[value]));
        };
        let Some(items) = items.strip_suffix(']') else {
            return format!("the list of {label} has no ] at its end");
        };
        let items: Vec<&str> = items.split(',').filter(|item| !item.trim().is_empty()).collect();
        format!("text needs quotes, and a comma between two: {}", suggest_list(&items))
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

/// The text in quotes. `None` if it may be a secret, or has a quote or a backslash of its own.
fn quote_if_safe(key: Key, text: &str) -> Option<String> {
    let may_show = !key.names_secret_file() && !text.contains(['"', '\'', '\\']);
    may_show.then(|| format!("\"{}\"", masked_text(key, text.trim())))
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
