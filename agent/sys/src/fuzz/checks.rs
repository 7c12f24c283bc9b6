//! Properties of messages that several fuzz targets check.

/// Checks that a message is a single line of limited length.
pub fn check_line(line: &str, longest: usize) {
    assert!(!line.chars().any(char::is_control), "not one line: {line:?}");
    assert!(line.chars().count() <= longest, "{} characters: {line:?}", line.chars().count());
}

/// Checks that a message quotes no word of the input that is long enough to be a secret.
pub fn check_quotes_nothing(said: &str, input: &str) {
    let is_part = |c: char| c.is_ascii_alphanumeric() || "+/=_-".contains(c);
    for word in input.split(|c| !is_part(c)).filter(|word| word.len() >= 16) {
        assert!(!said.contains(word), "{said:?} quotes {word:?}");
    }
}
