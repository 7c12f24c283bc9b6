//! Recognises the variables of templates that nobody has replaced.

/// Whether a text is or contains an unreplaced template variable: `${name}`, `$NAME`, `{{ name }}`, `<name>`.
pub fn is_unreplaced(text: &str) -> bool {
    let text = text.trim();
    let within = |open: &str, close: &str| {
        text.split_once(open)
            .is_some_and(|(_, rest)| rest.split_once(close).is_some_and(|(name, _)| !name.is_empty()))
    };
    let shell = |name: &str| {
        name.starts_with(|c: char| c.is_ascii_uppercase() || c == '_')
            && name.bytes().all(|byte| byte.is_ascii_uppercase() || byte.is_ascii_digit() || byte == b'_')
    };
    let named = text.strip_prefix('<').and_then(|text| text.strip_suffix('>'));
    within("${", "}")
        || within("{{", "}}")
        || text.strip_prefix('$').is_some_and(shell)
        || named.is_some_and(|name| !name.is_empty() && !name.contains(['<', '>']))
}

/// Whether a secret is nothing but such a variable. A password may have any characters: this counts only
/// where one was refused, or where no secret can look like that.
pub fn is_variable(secret: &str) -> bool {
    let secret = secret.trim();
    let within = |open: &str, close: &str| {
        let name = secret.strip_prefix(open).and_then(|text| text.strip_suffix(close));
        name.is_some_and(|name| {
            !name.trim().is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || "_-. ".contains(c))
        })
    };
    within("${", "}") || within("{{", "}}") || within("<", ">") || within("$", "") && is_unreplaced(secret)
}
