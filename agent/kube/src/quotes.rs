//! Reads the messages that k3s's parts pass on in quotes.

/// Removes the quotes around a message, and the escapes that each of k3s's layers has added.
pub fn unquote(message: &str) -> String {
    let inner = message.strip_prefix('"').and_then(|rest| rest.strip_suffix('"'));
    let is_one_text = |inner: &&str| !inner.replace("\\\"", "").contains('"');
    let mut text = inner.filter(is_one_text).unwrap_or(message).to_owned();

    while text.contains(r"\\") {
        text = text.replace(r"\\", r"\");
    }
    text.replace("\\\"", "\"").replace(r"\n", " ").replace(r"\t", " ")
}
