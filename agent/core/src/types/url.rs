//! Parts of URLs.

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

/// Everything but the unreserved characters of RFC 3986.
const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~');

/// Percent-encodes a text for use in a path or a query.
pub fn url_encoded(text: &str) -> String {
    utf8_percent_encode(text, RESERVED).to_string()
}

/// The host in `https://10.0.0.1:6443/path`, exactly as written, but an IPv6 address without its brackets. A
/// URL library would normalise it (`EXAMPLE.org`, `0x7f000001`), and values for k3s's configuration must keep
/// their spelling.
pub fn url_host(url: &str) -> &str {
    let rest = url.split_once("://").map_or(url, |(_, rest)| rest);
    let authority = rest.split('/').next().unwrap_or_default();
    match authority.strip_prefix('[') {
        Some(v6) => v6.split(']').next().unwrap_or_default(),
        None => authority.split(':').next().unwrap_or_default(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_is_found_in_every_form_of_a_url() {
        for (url, host) in [
            ("https://10.0.0.1:6443", "10.0.0.1"),
            ("https://10.0.0.1:6443/", "10.0.0.1"),
            ("https://api.example.org", "api.example.org"),
            ("https://API.example.org/k3s", "API.example.org"),
            ("https://[fd00::1]:2380", "fd00::1"),
            ("https://[fd00::1]", "fd00::1"),
            ("10.0.0.1:6443", "10.0.0.1"),
            ("https://", ""),
        ] {
            assert_eq!(url_host(url), host, "{url}");
        }
    }

    #[test]
    fn only_unreserved_characters_stay_as_they_are() {
        assert_eq!(url_encoded("aZ0-_.~"), "aZ0-_.~");
        assert_eq!(url_encoded("a b/c=d+é%"), "a%20b%2Fc%3Dd%2B%C3%A9%25");
    }
}
