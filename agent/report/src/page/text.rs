//! Text for HTML. Any machine of the group can choose names, zones and reasons.

use maud::{Markup, PreEscaped, Render};

/// Most characters of a name, a zone or a rule.
const NAME: usize = 64;
/// Most characters of the headline.
const TITLE: usize = 180;
/// Most characters of a sentence.
const SENTENCE: usize = 400;

/// A name, a zone or a rule.
pub(super) fn name(text: &str) -> Markup {
    shortened(text, NAME)
}

/// The headline. If it is cut, the findings have the rest.
pub(super) fn title(text: &str) -> Markup {
    shortened(text, TITLE)
}

pub(super) fn sentence(text: &str) -> Markup {
    shortened(text, SENTENCE)
}

/// A text from another machine: on one line, no longer than `most`, and escaped. maud leaves apostrophes alone.
fn shortened(text: &str, most: usize) -> Markup {
    let mut line: String =
        text.chars().take(most).map(|c| if c.is_control() || turns(c) { ' ' } else { c }).collect();
    line.extend(text.chars().nth(most).map(|_| '…'));
    PreEscaped(line.render().into_string().replace('\'', "&#39;"))
}

/// Whether a character changes the direction of the following text, which could disguise a line.
fn turns(c: char) -> bool {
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
