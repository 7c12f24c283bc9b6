//! Finds the parts of a text that look like secrets, whichever program wrote them. All results are byte ranges.

use std::ops::Range;

use muster_core::types::Rule;
use muster_host::image::secrets::token_in;

const SECRET_SUFFIXES: [&str; 15] = [
    "token",
    "password",
    "passwd",
    "passphrase",
    "-pass",
    "-pwd",
    "secret",
    "key",
    "key-data",
    "signature",
    "credential",
    "credentials",
    "auth",
    "authorization",
    "cookie",
];
/// Literals and YAML block markers, which are not masked even after a secret's name.
const KEYWORDS: [&str; 7] = ["true", "false", "null", "nil", "<nil>", "|", ">"];
/// How Go's dump of a container spec begins. It is masked whole, because any variable or argument may be secret.
const CONTAINER_PREFIXES: [&str; 3] = ["&Container{", "&EphemeralContainer{", "v1.Container{"];
/// What follows the container that a kubelet before 1.34 logs when it cannot start it.
const AFTER_CONTAINER: &str = "} start failed in pod";

/// The places of everything that may be a secret. They may overlap.
pub(super) fn find(text: &str) -> Vec<Range<usize>> {
    [private_keys(text), containers(text), find_values(text)].concat()
}

/// The places of single secrets: the values of secret names, passwords in URLs, and tokens.
pub(super) fn find_values(text: &str) -> Vec<Range<usize>> {
    let mut found = Vec::new();
    let mut start = 0;
    let mut pair = NameAndValue::default();
    for line in text.split_inclusive('\n') {
        let in_line = named_values(line.trim_end(), &mut pair).into_iter().chain(secret_words(line));
        found.extend(in_line.filter(|at| !at.is_empty()).map(|at| start + at.start..start + at.end));
        start += line.len();
    }
    found
}

pub(super) fn is_secret_name(name: &str) -> bool {
    let plain = name.to_ascii_lowercase().replace('_', "-");
    // A bare `key` is how Kubernetes logs an object's name. The names of Muster's own rules are no secrets either.
    plain != "key" && SECRET_SUFFIXES.iter().any(|end| plain.ends_with(end)) && Rule::named(name).is_none()
}

/// The bodies of PEM private keys. A journal excerpt may cut a key off, so either marker may be missing.
fn private_keys(text: &str) -> Vec<Range<usize>> {
    const LABEL: &str = "PRIVATE KEY-----";
    let mut found = Vec::new();
    // Where the body of a key begins whose END marker is still to come.
    let mut body_start = None;
    let mut scanned_to = 0;
    for (at, _) in text.match_indices(LABEL) {
        let Some(dashes) = text[scanned_to..at].rfind("-----").map(|dashes| scanned_to + dashes) else {
            continue;
        };
        if text[dashes..].starts_with("-----END ") {
            found.push(body_start.take().unwrap_or(scanned_to)..dashes);
        } else if text[dashes..].starts_with("-----BEGIN ") {
            body_start = body_start.or(Some(at + LABEL.len()));
        }
        scanned_to = at + LABEL.len();
    }
    found.extend(body_start.map(|body_start| body_start..text.len()));
    found
}

/// The dumps of container specs. A dump may span several lines, so a journal excerpt may begin inside one.
fn containers(text: &str) -> Vec<Range<usize>> {
    let offsets_after = |start: &'static str| text.match_indices(start).map(|(at, start)| at + start.len());
    let mut starts: Vec<usize> = CONTAINER_PREFIXES.into_iter().flat_map(offsets_after).collect();
    starts.sort_unstable();

    let mut found = Vec::new();
    let before_first_dump = &text[..starts.first().copied().unwrap_or(text.len())];
    if let Some(end_of_cut_dump) = before_first_dump.find(AFTER_CONTAINER) {
        found.push(0..end_of_cut_dump);
    }
    for (index, &start) in starts.iter().enumerate() {
        // A dump ends at `AFTER_CONTAINER` if that comes before the next dump, and otherwise with its line.
        let next_start = starts.get(index + 1).copied().unwrap_or(text.len());
        let length = text[start..next_start].find(AFTER_CONTAINER).or_else(|| text[start..].find('\n'));
        found.push(start..length.map_or(text.len(), |length| start + length));
    }
    found
}

/// Splits a line into runs of characters that satisfy `is_part`, each with its offset.
fn words(line: &str, is_part: fn(char) -> bool) -> impl Iterator<Item = (usize, &str)> {
    let mut next = 0;
    line.split_inclusive(move |c| !is_part(c)).filter_map(move |piece| {
        let (at, word) = (next, piece.trim_end_matches(|c| !is_part(c)));
        next += piece.len();
        (!word.is_empty()).then_some((at, word))
    })
}

/// Tracks pairs such as `name: DB_PASSWORD` and `value: …`, which may be on separate lines.
#[derive(Default)]
struct NameAndValue {
    /// The previous word was `name`, so the next word is the variable's name.
    name_follows: bool,
    /// The last variable name was that of a secret, and its `value` has not been seen yet.
    is_secret: bool,
}

impl NameAndValue {
    /// Consumes the next word, and returns whether it is the `value` key of a secret variable.
    fn advance(&mut self, word: &str) -> bool {
        if self.name_follows {
            self.is_secret = is_secret_name(word);
        }
        self.name_follows = word.eq_ignore_ascii_case("name");

        let is_secret_value = self.is_secret && word.eq_ignore_ascii_case("value");
        if is_secret_value {
            self.is_secret = false;
        }
        is_secret_value
    }
}

/// The values in a line that follow a secret's name, `Bearer` or `Basic`.
fn named_values(line: &str, pair: &mut NameAndValue) -> Vec<Range<usize>> {
    let mut found = Vec::new();
    for (at, word) in words(line, |c| c.is_ascii_alphanumeric() || "-_".contains(c)) {
        let is_value_of_secret_variable = pair.advance(word);
        if is_value_of_secret_variable || is_secret_name(word) || ["Bearer", "Basic"].contains(&word) {
            found.extend(value_of(line, at, word));
        }
    }
    found
}

/// The range of the value that follows `name`, which begins at offset `at` of the line.
fn value_of(line: &str, at: usize, name: &str) -> Option<Range<usize>> {
    let before = &line[..at];
    let after = &line[at + name.len()..];
    let AfterSeparator { rest, unquoted_length } = skip_separator(before, name, after)?;

    // In `Token: Name:x` and in `token= name=x`, the secret is empty, and what follows is the next field.
    let is_next_field = rest.starts_with(' ') && (after.starts_with('=') || starts_go_field(&rest[1..]));
    let value = rest.trim_start();
    let start = line.len() - value.len();
    // A log may have escaped the opening quote.
    let backslashes = value.len() - value.trim_start_matches('\\').len();
    match value[backslashes..].chars().next()? {
        '"' | '\'' => {
            let (quote, inside) = value.split_at(backslashes + 1);
            Some(start + quote.len()..start + quote.len() + quoted_length(inside, quote))
        }
        // A nested structure is not masked whole, because its fields are judged by their own names.
        '{' => None,
        '[' => Some(start + 1..start + value.find(']').unwrap_or(value.len())),
        _ if is_next_field && !begins_message(before) => None,
        _ => {
            let value = &value[..unquoted_length(value)];
            let first_word = value.split([',', '}', ' ']).next().unwrap_or(value);
            // A YAML block marker may end in a sign, as in `|-`.
            let is_keyword = KEYWORDS.contains(&first_word.trim_end_matches(['-', '+']));
            (!is_keyword).then_some(start..start + value.len())
        }
    }
}

struct AfterSeparator<'a> {
    rest: &'a str,
    /// Measures a value that has no quotes. How far it reaches depends on the separator.
    unquoted_length: fn(&str) -> usize,
}

/// Skips what separates `name` from its value. `before` and `after` are the line's text on either side of the name.
/// `None` if no value follows.
fn skip_separator<'a>(before: &str, name: &str, after: &'a str) -> Option<AfterSeparator<'a>> {
    // Skip the closing quote of a quoted name.
    let after_quote = after.trim_start_matches(['\\', '"', '\'']);
    let is_name_quoted = after_quote != after;
    match after_quote.trim_start().split_at_checked(1)? {
        // A field of a Go struct: `{Token:value`.
        (":", rest) if !is_name_quoted && before.contains('{') => {
            Some(AfterSeparator { rest, unquoted_length: go_field_length })
        }
        // A line of YAML, or an HTTP header.
        (":", rest) if begins_message(before) || name.eq_ignore_ascii_case("authorization") => {
            Some(AfterSeparator { rest, unquoted_length: str::len })
        }
        (":" | "=", rest) => Some(AfterSeparator { rest, unquoted_length: word_length }),
        // A list of arguments: `"--token", "value"`.
        (",", rest) if name.starts_with("--") => Some(AfterSeparator { rest, unquoted_length: word_length }),
        // `--token value`, or `Bearer value` (`Bearer` is no secret's name), but not prose such as `token expired`.
        _ if after_quote.starts_with(' ') && (name.starts_with('-') || !is_secret_name(name)) => {
            Some(AfterSeparator { rest: after_quote, unquoted_length: word_length })
        }
        _ => None,
    }
}

/// Whether only a journal's own fields and YAML's indentation come before a name.
fn begins_message(before: &str) -> bool {
    let before = before.trim_end_matches([' ', '\t', '-', '"', '\'']);
    before.is_empty() || before.ends_with("]:")
}

fn word_length(value: &str) -> usize {
    let end = value.find(|c: char| c.is_whitespace() || c == '"').unwrap_or(value.len());
    value[..end].trim_end_matches('\\').len()
}

fn starts_go_field(text: &str) -> bool {
    let rest = text.trim_start_matches(|c: char| c.is_ascii_alphanumeric());
    text.starts_with(|c: char| c.is_ascii_uppercase()) && rest.starts_with(':')
}

/// The length of a field's value in a Go struct. Go prints strings unquoted, so the value ends only at the next
/// field or at the closing brace.
fn go_field_length(value: &str) -> usize {
    let is_end = |&(at, sign): &(usize, &str)| match sign {
        "}" => !value[at + 1..].starts_with(char::is_alphanumeric),
        _ => starts_go_field(&value[at + 1..]),
    };
    value.match_indices([' ', ',', '}']).find(is_end).map_or(value.len(), |(at, _)| at)
}

/// The length up to the closing `quote`, which is `\"` instead of `"` if a log has escaped the whole text. Escaped
/// quotes are skipped: `''` in single quotes, and those after a backslash in double quotes.
fn quoted_length(inside: &str, quote: &str) -> usize {
    let mut from = 0;
    while let Some(at) = inside[from..].find(quote).map(|at| from + at) {
        from = at + quote.len();
        let backslashes = at - inside[..at].trim_end_matches('\\').len();
        if quote == "'" && inside[from..].starts_with('\'') {
            from += 1;
        } else if quote == "'" || backslashes.is_multiple_of(2 * quote.len()) {
            // Any backslashes before this quote only escape each other. A log that escapes the text doubles them.
            return at;
        }
    }
    inside.len()
}

/// Tokens with a known prefix (k3s, JWT, Tailscale, Muster), and the credentials in a URL or a MySQL address.
fn secret_words(line: &str) -> impl Iterator<Item = Range<usize>> {
    words(line, |c| !c.is_whitespace() && !"\"\\".contains(c)).flat_map(|(start, word)| {
        // k3s's tokens look like `K10…::…`, and a JWT like `eyJ….….…`.
        let tokens = [
            word.find("K10").filter(|at| word[*at..].contains("::")),
            word.find("eyJ").filter(|at| word[*at..].matches('.').count() >= 2),
            word.find("tskey-"),
            word.find("muster-").filter(|_| token_in(word.as_bytes()).is_some()),
        ];
        let token = tokens.into_iter().flatten().min().map(|at| at..word.len());
        let in_url = word.find("://").zip(word.rfind('@')).map(|(scheme, host)| scheme + 3..host);
        let in_mysql_address = word.rfind("@tcp(").or_else(|| word.rfind("@unix(")).map(|host| 0..host);
        let credentials = in_url.or(in_mysql_address);
        [token, credentials].into_iter().flatten().map(move |at| start + at.start..start + at.end)
    })
}
