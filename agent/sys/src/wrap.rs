//! Breaks text into lines for a terminal.

use textwrap::{Options, WordSplitter};

/// The beginnings of commands in a text.
const COMMANDS: [&str; 4] = ["muster ", "kubectl ", "systemctl ", "journalctl "];
/// Replaces the spaces of a command while the text is wrapped.
const GLUE: char = '\u{a0}';

/// The text in lines of at most `width` characters, each with its line end. A command stays on one line, so
/// that it can be copied.
pub fn wrap(text: &str, first_indent: &str, later_indent: &str, width: usize) -> String {
    let options = Options::new(width)
        .initial_indent(first_indent)
        .subsequent_indent(later_indent)
        .break_words(false)
        .word_splitter(WordSplitter::NoHyphenation);
    let glued = glue_commands(text, width.saturating_sub(later_indent.len()));
    textwrap::fill(&glued, options).replace(GLUE, " ") + "\n"
}

/// Breaks only the lines that are too long, and indents their rest further.
pub fn fit(text: &str, width: usize) -> String {
    let fit_line = |line: &str| {
        let words = line.trim_start_matches(' ');
        let indent = &line[..line.len() - words.len()];
        match line.trim_end().chars().count() > width {
            true => wrap(words.trim_end(), indent, &format!("{indent}  "), width),
            false => line.to_owned(),
        }
    };
    text.split_inclusive('\n').map(fit_line).collect()
}

/// Replaces the spaces in each command with `GLUE`, so that it is not wrapped. A command reaches to the end of its
/// clause. One that is longer than `room` is left to be wrapped.
fn glue_commands(text: &str, room: usize) -> String {
    let glue_clause = |clause: &str| {
        let starts_word = |at: &usize| clause[..*at].chars().next_back().is_none_or(|before| before == ' ');
        let start = COMMANDS.iter().filter_map(|command| clause.find(command).filter(starts_word)).min();
        match start.map(|at| clause.split_at(at)) {
            Some((before, command)) if command.len() <= room => {
                format!("{before}{}", command.replace(' ', GLUE.encode_utf8(&mut [0; 4])))
            }
            _ => clause.to_owned(),
        }
    };
    let mut glued = String::new();
    let mut from = 0;
    // A clause ends at a space that follows punctuation.
    for (at, _) in text.match_indices(' ').filter(|(at, _)| text[..*at].ends_with(['.', ',', ';', ':'])) {
        glued.push_str(&glue_clause(&text[from..at]));
        from = at;
    }
    glued + &glue_clause(&text[from..])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fitting_keeps_short_lines_and_every_word() {
        let text = "NAME   STATE\n\n  next: an agent is promoted after the pause\n";
        assert_eq!(fit(text, 80), text);
        assert_eq!(fit(text, 30), "NAME   STATE\n\n  next: an agent is promoted\n    after the pause\n");
    }

    #[test]
    fn a_command_is_not_broken() {
        let text = "Only if it is destroyed: muster recover --destroyed node3 --yes. Then wait";
        let lines = "- Only if it is destroyed:\n  muster recover --destroyed node3 --yes.\n  Then wait\n";
        assert_eq!(wrap(text, "- ", "  ", 44), lines);
    }
}
