//! Converts Markdown from the docs to plain text for the terminal.

/// Removes backticks, and reduces links to their text.
pub fn plain(markdown: &str) -> String {
    strip_markdown(markdown, |_| String::new())
}

/// Removes backticks, and puts each link's target after its text. `page` is the page under `docs/` that
/// contains the text.
pub fn plain_with_link_targets(markdown: &str, page: &str) -> String {
    strip_markdown(markdown, |target| match target {
        _ if target.starts_with('#') => format!(" (docs/{page}{target})"),
        _ if target.contains("://") => format!(" ({target})"),
        _ => format!(" (docs/{target})"),
    })
}

fn strip_markdown(markdown: &str, format_target: impl Fn(&str) -> String) -> String {
    let (mut out, mut rest) = (String::new(), markdown);
    while let Some((before, link)) = rest.split_once('[') {
        out.push_str(before);
        match link.split_once("](").and_then(|(label, target)| Some((label, target.split_once(')')?))) {
            Some((label, (target, after))) if !label.contains(']') => {
                out.push_str(label);
                out.push_str(&format_target(target));
                rest = after;
            }
            _ => {
                out.push('[');
                rest = link;
            }
        }
    }
    out.push_str(rest);
    out.replace('`', "")
}

#[cfg(test)]
mod tests {
    #[test]
    fn links_keep_their_words_and_brackets_stay() {
        let text = super::plain("see [the page](a.md#b), `x` or [v6]:port");
        assert_eq!(text, "see the page, x or [v6]:port");
        let text =
            super::plain_with_link_targets("[one](#a), [two](b.md#c), [three](https://x.io/)", "own.md");
        assert_eq!(text, "one (docs/own.md#a), two (docs/b.md#c), three (https://x.io/)");
    }
}
