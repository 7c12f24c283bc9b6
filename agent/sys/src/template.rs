//! Recognises the variables of templates that nobody has replaced.

/// Whether a text is or contains an unreplaced template variable: `${name}`, `$NAME`, `{{ name }}`, `<name>`.
pub fn is_unreplaced(text: &str) -> bool {
    let text = text.trim();
    let has_name_between = |open: &str, close: &str| {
        text.split_once(open)
            .is_some_and(|(_, rest)| rest.split_once(close).is_some_and(|(name, _)| !name.is_empty()))
    };
    let is_shell_name = |name: &str| {
        name.starts_with(|c: char| c.is_ascii_uppercase() || c == '_')
            && name.bytes().all(|byte| byte.is_ascii_uppercase() || byte.is_ascii_digit() || byte == b'_')
    };
    let in_angle_brackets = text.strip_prefix('<').and_then(|text| text.strip_suffix('>'));
    has_name_between("${", "}")
        || has_name_between("{{", "}}")
        || text.strip_prefix('$').is_some_and(is_shell_name)
        || in_angle_brackets.is_some_and(|name| !name.is_empty() && !name.contains(['<', '>']))
}

/// Whether a secret is nothing but such a variable. A real password may look like one, so call this only after the
/// password was refused, or for a kind of secret that never has this form.
pub fn is_variable(secret: &str) -> bool {
    let secret = secret.trim();
    let has_name_between = |open: &str, close: &str| {
        let name = secret.strip_prefix(open).and_then(|text| text.strip_suffix(close));
        name.is_some_and(|name| {
            !name.trim().is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || "_-. ".contains(c))
        })
    };
    // `is_unreplaced` limits the form `$NAME` to upper-case names.
    let is_shell_variable = has_name_between("$", "") && is_unreplaced(secret);
    has_name_between("${", "}")
        || has_name_between("{{", "}}")
        || has_name_between("<", ">")
        || is_shell_variable
}
