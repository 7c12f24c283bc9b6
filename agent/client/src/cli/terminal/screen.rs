//! Terminal handling: how much is printed, how wide, and whether it is redrawn. Also asks for confirmation.

use std::io;
use std::sync::OnceLock;

use console::{Term, TermTarget};

use super::Terminal;

/// The widest text in columns, because longer lines are hard to read even on a wide screen.
const MAX_WIDTH: usize = 100;

/// The sentence that names the host and the cluster on which this process acts.
static TARGET: OnceLock<String> = OnceLock::new();

/// How much a command prints. Without a flag a terminal gets the short form, and a script the long one.
#[derive(Debug, Clone, Copy, Default, clap::Args)]
pub struct Detail {
    /// Print all details. This is the default when the output is not a terminal.
    #[arg(short, long)]
    verbose: bool,
    /// Print a summary, even when the output is not a terminal.
    #[arg(long, conflicts_with = "verbose")]
    brief: bool,
}

impl Detail {
    pub const BRIEF: Self = Self { verbose: false, brief: true };

    pub fn is_verbose(self) -> bool {
        self.verbose || (!self.brief && !Terminal::current().stdout)
    }
}

/// The width at which text is wrapped.
pub fn width() -> usize {
    Terminal::current().size.map_or(80, |(_, columns)| usize::from(columns)).clamp(20, MAX_WIDTH) - 1
}

/// Prints a paragraph. It is wrapped only on a terminal.
pub fn paragraph(text: &str) {
    if Terminal::current().stdout {
        print!("{}", muster_sys::wrap::wrap(text, "", "", width()));
    } else {
        println!("{text}");
    }
}

/// The text for standard output. On a terminal, long lines are broken between words.
pub fn fit_to_terminal(text: &str) -> String {
    if Terminal::current().stdout { muster_sys::wrap::fit(text, width()) } else { text.to_owned() }
}

/// Prints an error. It is wrapped only on a terminal.
pub fn error(text: &str) {
    let text = format!("muster: {text}");
    if Terminal::current().stderr {
        eprintln!("{}", muster_sys::wrap::wrap(&text, "", "", width()).trim_end());
    } else {
        eprintln!("{text}");
    }
}

/// Prints where a command acts, before its plan. The question of [`is_confirmed`] repeats it.
pub(crate) fn announce_target(sentence: String) {
    eprintln!("{}", TARGET.get_or_init(|| sentence));
}

/// Whether the action just described is confirmed, by `--yes` or by an answer at the terminal.
pub fn is_confirmed(yes: bool) -> bool {
    if yes {
        return true;
    }
    if !Terminal::current().stdin || !Terminal::current().stdout {
        println!("Nothing was done. To do it, add --yes.");
        return false;
    }
    if let Some(target) = TARGET.get() {
        print!("{target} ");
    }
    print!("Continue? [y/N] ");
    // Called only to flush the prompt.
    crate::cli::output::flush_and_find_error();
    let mut answer = String::new();
    let agreed = io::stdin().read_line(&mut answer).is_ok() && matches!(answer.trim(), "y" | "Y" | "yes");
    if !agreed {
        println!("Nothing was done.");
    }
    agreed
}

/// The last lines of a terminal, which are redrawn in place.
pub struct Screen {
    term: Term,
    drawn_lines: usize,
}

impl Screen {
    /// None if the stream is not a terminal.
    pub fn of(term: Term) -> Option<Self> {
        let terminal = Terminal::current();
        let is_terminal =
            if matches!(term.target(), TermTarget::Stdout) { terminal.stdout } else { terminal.stderr };
        is_terminal.then_some(Self { term, drawn_lines: 0 })
    }

    /// Replaces the text that was drawn last. Text that does not fit is cut off, because a line that has
    /// scrolled cannot be erased.
    pub fn draw(&mut self, text: &str) {
        let (rows, columns) = Terminal::current().size.unwrap_or((24, 80));
        let text = crate::cli::output::without_escapes(text);
        let lines = text.lines().take(usize::from(rows).saturating_sub(1));
        let cut = |line: &str| line.chars().take(usize::from(columns).saturating_sub(1)).collect();
        let lines: Vec<String> = lines.map(cut).collect();
        // Ignore write errors, because a closed terminal must not abort the command.
        let _ = self.term.clear_last_lines(self.drawn_lines);
        let _ = lines.iter().try_for_each(|line| self.term.write_line(line));
        let _ = self.term.flush();
        self.drawn_lines = lines.len();
    }
}

/// Removes the digits from a text, so that output that is not redrawn does not repeat a line just because a
/// counter changed.
pub fn without_counters(text: &str) -> String {
    text.chars().filter(|c| !c.is_ascii_digit()).collect()
}
