//! Parses lists of addresses from programs and files: one per line, or JSON.

use std::net::{IpAddr, SocketAddr};

use serde_json::Value;

use super::{Failure, Found, MAX_PER_SOURCE};

/// The longest list that is read, in bytes.
pub const MAX_LIST_BYTES: usize = 1 << 20;
/// How much of an invalid line a message quotes.
const MAX_QUOTED_CHARS: usize = 60;

/// Parses a list. An entry is `address`, `address:port`, `[v6]:port`, the same as a JSON string, or a JSON
/// object with `address` and an optional `port`. A line may have several, separated by commas or spaces. A
/// JSON array may span lines. Empty lines and text after `#` are skipped. `port` is the default port.
///
/// Other lines are counted and ignored. A list with only such lines is an error, because it does not mean "no
/// peers" as an empty list does.
pub fn parse(text: &str, port: u16) -> Result<Found, Failure> {
    let text = text.trim_start_matches('\u{feff}').trim();
    let ParsedList { mut addresses, invalid_lines } = parse_list(text, port);

    let mut notes = Vec::new();
    if let Some(note) = describe_invalid_lines(&invalid_lines) {
        if addresses.is_empty() {
            return Err(Failure::new(note));
        }
        notes.push(note);
    }
    if addresses.len() > MAX_PER_SOURCE {
        let excess = addresses.len() - MAX_PER_SOURCE;
        notes.push(format!("only the first {MAX_PER_SOURCE} addresses are used, {excess} more are left out"));
        addresses.truncate(MAX_PER_SOURCE);
    }

    let note = (!notes.is_empty()).then(|| muster_core::types::brief(&notes.join("; ")));
    Ok(Found { addresses, note, ..Found::default() })
}

#[derive(Default)]
struct ParsedList<'a> {
    addresses: Vec<SocketAddr>,
    invalid_lines: Vec<&'a str>,
}

/// Reads the text as one JSON array if it is one, and otherwise line by line.
fn parse_list(text: &str, port: u16) -> ParsedList<'_> {
    if text.starts_with('[')
        && let Some(addresses) = parse_json(text, port)
    {
        return ParsedList { addresses, invalid_lines: Vec::new() };
    }

    let mut list = ParsedList::default();
    let uncommented = text.lines().map(|line| line.split('#').next().unwrap_or_default().trim());
    for line in uncommented.filter(|line| !line.is_empty()) {
        match parse_line(line, port) {
            Some(addresses) => list.addresses.extend(addresses),
            None => list.invalid_lines.push(line),
        }
    }
    list
}

fn describe_invalid_lines(lines: &[&str]) -> Option<String> {
    let first: String = lines.first()?.chars().take(MAX_QUOTED_CHARS).collect();
    Some(match lines.len() {
        1 => format!("1 line is not an address: {first:?}"),
        count => format!("{count} lines are not addresses, the first: {first:?}"),
    })
}

/// The addresses of one line; none if a part of it is not an address.
fn parse_line(line: &str, port: u16) -> Option<Vec<SocketAddr>> {
    if line.starts_with(['{', '"', '['])
        && let Some(found) = parse_json(line, port)
    {
        return Some(found);
    }
    let parts = line.split([',', ';', ' ', '\t']).filter(|part| !part.is_empty());
    parts.map(|part| parse_address(part, port)).collect()
}

fn parse_json(text: &str, port: u16) -> Option<Vec<SocketAddr>> {
    match serde_json::from_str(text).ok()? {
        Value::Array(items) => items.iter().map(|item| parse_json_entry(item, port)).collect(),
        item => Some(vec![parse_json_entry(&item, port)?]),
    }
}

fn parse_json_entry(value: &Value, port: u16) -> Option<SocketAddr> {
    match value {
        Value::String(text) => parse_address(text.trim(), port),
        Value::Object(object) => {
            let port = match object.get("port") {
                None | Some(Value::Null) => port,
                Some(given) => u16::try_from(given.as_u64()?).ok()?,
            };
            parse_address(object.get("address")?.as_str()?, port)
        }
        _ => None,
    }
}

fn parse_address(text: &str, port: u16) -> Option<SocketAddr> {
    let bare = text.strip_prefix('[').and_then(|text| text.strip_suffix(']')).unwrap_or(text);
    let found = bare.parse::<IpAddr>().map(|ip| SocketAddr::new(ip, port)).or_else(|_| text.parse());
    found.ok().filter(|address: &SocketAddr| address.port() != 0)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn addresses_in_every_form_are_read_and_noise_beside_them_is_told() {
        let text = "# peers\n10.0.0.1\n10.0.0.2:99  # the second\n\n[fd00::1]:5\nfd00::2\n\"10.0.0.3\"\n\
                    {\"address\": \"10.0.0.4\", \"port\": 7, \"zone\": \"a\"}\n{\"address\": \"10.0.0.5\"}\nhello\n{\"port\": 1}\n";
        let found = parse(text, 7846).unwrap();
        let wanted = [
            "10.0.0.1:7846",
            "10.0.0.2:99",
            "[fd00::1]:5",
            "[fd00::2]:7846",
            "10.0.0.3:7846",
            "10.0.0.4:7",
            "10.0.0.5:7846",
        ];
        assert_eq!(found.addresses, wanted.map(|text| text.parse().unwrap()));
        assert_eq!(found.note.as_deref(), Some("2 lines are not addresses, the first: \"hello\""));
    }

    #[test]
    fn several_addresses_in_a_line_or_an_array_are_read() {
        let wanted = ["10.0.0.1:7846", "10.0.0.2:9"].map(|text| text.parse().unwrap());
        for text in [
            "\u{feff}10.0.0.1\n10.0.0.2:9",
            "10.0.0.1, 10.0.0.2:9",
            "10.0.0.1 10.0.0.2:9 # both",
            "[\"10.0.0.1\",\"10.0.0.2:9\"]",
            "[\n  \"10.0.0.1\",\n  {\"address\": \"10.0.0.2\", \"port\": 9}\n]\n",
        ] {
            let found = parse(text, 7846).unwrap();
            assert_eq!((found.addresses.as_slice(), found.note), (wanted.as_slice(), None), "{text}");
        }
        let found = parse("10.0.0.1\n10.0.0.2, node3", 1).unwrap();
        assert_eq!(found.note.unwrap(), "1 line is not an address: \"10.0.0.2, node3\"");
    }

    #[test]
    fn an_empty_list_is_an_answer_and_noise_is_none() {
        assert_eq!(parse("\n# nobody\n", 1).unwrap().addresses, []);
        for noise in [
            "hello\nworld",
            "10.0.0.1:0",
            "{\"address\": 5}",
            "{\"address\":\"10.0.0.1\",\"port\":70000}",
            "\u{0}\u{7}",
        ] {
            assert!(parse(noise, 1).is_err(), "{noise:?}");
        }
    }

    #[test]
    fn ten_thousand_addresses_are_cut_and_it_is_said() {
        let text: String = (0..10_000).map(|n| format!("10.1.{}.{}\n", n / 256, n % 256)).collect();
        let found = parse(&text, 7846).unwrap();
        assert_eq!(found.addresses.len(), MAX_PER_SOURCE);
        assert_eq!(found.note.unwrap(), "only the first 1024 addresses are used, 8976 more are left out");
    }

    proptest! {
        #[test]
        fn no_text_is_a_panic(text in "\\PC*") {
            let _ = parse(&text, 7846);
        }
    }
}
