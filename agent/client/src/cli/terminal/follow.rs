//! Shows the progress of an order, such as a reboot, while a command waits for it.

use std::collections::BTreeMap;
use std::time::Duration;

use console::Term;
use muster_core::order::{Stage, Step};
use muster_core::types::{brief, format_duration};
use muster_sys::wrap::wrap;

use super::screen::{self, Screen, without_counters};
use crate::cli::terminal::Terminal;
use crate::cli::{FAILED, PARKED};

pub const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long a command waits for the machine that it talks to. A physical server may take many minutes to reboot.
pub const REBOOT_TIMEOUT: Duration = Duration::from_secs(15 * 60);
const MAX_SHOWN_STEPS: usize = 12;
const INDENT: &str = "    ";

/// Whether a command stays until its work has ended.
#[derive(Debug, Clone, Copy, Default, clap::Args)]
pub struct Wait {
    /// Show the progress, and exit with the result. This is the default on a terminal. Ctrl-C does not cancel
    /// the operation.
    #[arg(long)]
    wait: bool,
    /// Return as soon as the operation is requested, even on a terminal.
    #[arg(long, conflicts_with = "wait")]
    no_wait: bool,
}

impl Wait {
    pub const ALWAYS: Self = Self { wait: true, no_wait: false };

    pub fn is_wanted(self) -> bool {
        self.wait || (!self.no_wait && Terminal::current().stdout)
    }
}

/// How progress is shown: redrawn in place on a terminal, or else as a line for each change.
pub enum Display {
    Redrawn(Screen),
    Lines(LineLog),
    /// The command prints its own lines.
    Hidden,
}

impl Display {
    #[expect(clippy::new_without_default, reason = "it depends on the terminal")]
    pub fn new() -> Self {
        Screen::of(Term::buffered_stderr()).map_or_else(|| Self::Lines(LineLog::default()), Self::Redrawn)
    }

    /// Shows the current state. `exit_code` is set in the last call, when the command ends.
    pub fn show(&mut self, steps: &[Step], note: Option<&str>, elapsed: Duration, exit_code: Option<u8>) {
        let note = if exit_code.is_none() { note } else { None };
        match self {
            Self::Redrawn(screen) => {
                screen.draw(&render_steps(steps, note, elapsed, exit_code, screen::width()))
            }
            Self::Hidden => {}
            Self::Lines(log) => {
                for line in log.take_new_lines(steps, note) {
                    eprintln!("{:4} s  {line}", elapsed.as_secs());
                }
            }
        }
    }
}

fn render_steps(
    steps: &[Step],
    note: Option<&str>,
    elapsed: Duration,
    exit_code: Option<u8>,
    width: usize,
) -> String {
    let spinner = ["|", "/", "-", "\\"][(elapsed.as_millis() / POLL_INTERVAL.as_millis() % 4) as usize];
    let has_too_many = steps.len() > MAX_SHOWN_STEPS;
    let shown = steps.iter().filter(|step| !has_too_many || step.stage != Stage::Done).take(MAX_SHOWN_STEPS);
    let mut text = String::new();
    for step in shown {
        let sign = match step.stage {
            Stage::Pending => " ",
            Stage::Running if matches!(exit_code, Some(FAILED | PARKED)) => "!",
            Stage::Running if exit_code.is_some() => " ",
            Stage::Running => spinner,
            Stage::Done => "x",
        };
        text.push_str(&wrap(&step_line(step), &format!("[{sign}] "), INDENT, width));
    }
    if has_too_many {
        let done = steps.iter().filter(|step| step.stage == Stage::Done).count();
        text.push_str(&format!("{done} of {} are done\n", steps.len()));
    }
    if exit_code.is_none() {
        if let Some(note) = note {
            text.push_str(&wrap(note, INDENT, INDENT, width));
        }
        text.push_str(&format!("{}. Ctrl-C stops only the watching.\n", format_duration(elapsed.as_secs())));
    }
    text
}

fn step_line(step: &Step) -> String {
    if step.note.is_empty() { step.name.clone() } else { format!("{}: {}", step.name, brief(&step.note)) }
}

/// What was last printed to an output that cannot be redrawn: each step's note by its name, and the order's note.
#[derive(Default)]
pub struct LineLog {
    steps: BTreeMap<String, String>,
    note: Option<String>,
}

impl LineLog {
    /// Returns the lines that were not printed before, and records them as printed.
    fn take_new_lines(&mut self, steps: &[Step], note: Option<&str>) -> Vec<String> {
        let mut lines = Vec::new();
        for step in steps.iter().filter(|step| step.stage != Stage::Pending) {
            let step_note = without_counters(&step.note);
            let previous = self.steps.insert(step.name.clone(), step_note.clone());
            let has_new_note = !step_note.is_empty() && previous.as_ref() != Some(&step_note);
            if previous.is_none() || has_new_note {
                lines.push(step_line(step));
            }
        }

        let order_note = note.map(without_counters);
        if let Some(note) = note
            && order_note != self.note
        {
            lines.push(note.to_owned());
        }
        self.note = order_note;
        lines
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::DONE;

    fn at(current: usize, note: &str) -> Vec<Step> {
        Step::sequence(&["Prepare", "Download", "Start"], current, note)
    }

    #[test]
    fn a_log_has_each_step_once_and_no_line_for_a_counter() {
        let mut log = LineLog::default();
        assert_eq!(log.take_new_lines(&at(1, "3 MiB"), Some("9 s")), ["Prepare", "Download: 3 MiB", "9 s"]);
        assert_eq!(log.take_new_lines(&at(1, "40 MiB"), Some("8 s")), [""; 0]);
        assert_eq!(log.take_new_lines(&at(3, ""), None), ["Start"]);
    }

    #[test]
    fn a_terminal_shows_every_step_and_at_the_end_no_clock() {
        let running = render_steps(&at(1, "3 MiB"), None, Duration::from_secs(2), None, 79);
        assert_eq!(
            running,
            "[x] Prepare\n[|] Download: 3 MiB\n[ ] Start\n2 s. Ctrl-C stops only the watching.\n"
        );
        assert_eq!(
            render_steps(&at(3, ""), None, Duration::ZERO, Some(DONE), 79),
            "[x] Prepare\n[x] Download\n[x] Start\n"
        );
    }

    #[test]
    fn only_a_failure_marks_the_unfinished_steps() {
        let last = |code| render_steps(&at(1, ""), None, Duration::ZERO, Some(code), 79);
        assert_eq!(last(DONE), "[x] Prepare\n[ ] Download\n[ ] Start\n");
        assert_eq!(last(FAILED), "[x] Prepare\n[!] Download\n[ ] Start\n");
    }
}
