//! Shortens and escapes text for HTML. Names, zones and reasons are untrusted, because any machine can choose them.

use maud::{Markup, PreEscaped, Render};

const MAX_NAME_CHARS: usize = 64;
const MAX_TITLE_CHARS: usize = 180;
const MAX_SENTENCE_CHARS: usize = 400;

/// A name, a zone or a rule.
pub(super) fn name(text: &str) -> Markup {
    shortened(text, MAX_NAME_CHARS)
}

/// The headline. If it is cut, the findings have the rest.
pub(super) fn title(text: &str) -> Markup {
    shortened(text, MAX_TITLE_CHARS)
}

pub(super) fn sentence(text: &str) -> Markup {
    shortened(text, MAX_SENTENCE_CHARS)
}

/// The text on one line, cut after `max_chars`, and escaped. maud does not escape apostrophes, so that is done here.
fn shortened(text: &str, max_chars: usize) -> Markup {
    let blank_control = |c: char| if c.is_control() || is_bidi_control(c) { ' ' } else { c };
    let mut line: String = text.chars().take(max_chars).map(blank_control).collect();
    if text.chars().nth(max_chars).is_some() {
        line.push('…');
    }
    PreEscaped(line.render().into_string().replace('\'', "&#39;"))
}

/// Whether a character changes the direction of the following text, which could disguise a line.
fn is_bidi_control(c: char) -> bool {
    matches!(c, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_that_others_write_is_markup() {
        let evil = "<script>alert('1')</script>&\"\n\u{202e}x";
        assert_eq!(name(evil).into_string(), "&lt;script&gt;alert(&#39;1&#39;)&lt;/script&gt;&amp;&quot;  x");
    }

    #[test]
    fn it_is_cut_by_characters() {
        assert_eq!(name(&"ö".repeat(64)).into_string(), "ö".repeat(64));
        assert_eq!(name(&"ö".repeat(65)).into_string(), format!("{}…", "ö".repeat(64)));
        assert_eq!(sentence(&"<".repeat(9_000)).into_string(), format!("{}…", "&lt;".repeat(400)));
    }
}
