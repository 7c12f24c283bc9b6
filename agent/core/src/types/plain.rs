//! Converts texts of the docs for the terminal.

/// Removes backticks, and reduces links to their text.
pub fn plain(markdown: &str) -> String {
    without_marks(markdown, |_| String::new())
}

/// Removes backticks, and puts each link's target after its text. `page` is the page under `docs/` that
/// contains the text.
pub fn plain_with_places(markdown: &str, page: &str) -> String {
    without_marks(markdown, |to| match to {
        _ if to.starts_with('#') => format!(" (docs/{page}{to})"),
        _ if to.contains("://") => format!(" ({to})"),
        _ => format!(" (docs/{to})"),
    })
}

fn without_marks(markdown: &str, place: impl Fn(&str) -> String) -> String {
    let (mut out, mut rest) = (String::new(), markdown);
    while let Some((before, link)) = rest.split_once('[') {
        out.push_str(before);
        match link.split_once("](").and_then(|(words, to)| Some((words, to.split_once(')')?))) {
            Some((words, (to, after))) if !words.contains(']') => {
                out.push_str(words);
                out.push_str(&place(to));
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
        let text = super::plain_with_places("[one](#a), [two](b.md#c), [three](https://x.io/)", "own.md");
        assert_eq!(text, "one (docs/own.md#a), two (docs/b.md#c), three (https://x.io/)");
    }
}
