//! Follows long work to its end. The agent does the work and this only reads the status, so Ctrl-C stops
//! nothing else.
//!
//! Each command computes its progress from the status. The display, the waiting and the exit code are the
//! same for all.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::io::{self, IsTerminal};
use std::time::Duration;

use anyhow::bail;
use console::Term;

use super::screen::{self, Screen, without_counters};
use crate::cli::status::{self, explain};
use crate::cli::{DONE, FAILED, Invocation, PARKED, runtime};
use crate::edge::clock;
use crate::report::{Status, span, wrap};
use crate::types::{Phase, Rule, Why, brief};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long Muster may be without a fresh status. It restarts during some kinds of work.
const SILENCE_LIMIT: Duration = Duration::from_secs(60);
/// A refusal or a parked machine ends the watching only after this time. A shorter one is often left over
/// from an earlier request.
pub(crate) const REFUSAL_PATIENCE: Duration = Duration::from_secs(15);
/// The most steps that are shown at once.
const MOST_STEPS: usize = 12;

/// Whether a command stays until its work has ended.
#[derive(Debug, Clone, Copy, Default, clap::Args)]
pub(crate) struct Wait {
    /// Show the progress, and exit with the result. This is the default on a terminal. Ctrl-C stops only the watching.
    #[arg(long)]
    wait: bool,
    /// Return as soon as the work is requested, also on a terminal.
    #[arg(long, conflicts_with = "wait")]
    no_wait: bool,
}

impl Wait {
    pub(crate) const ALWAYS: Self = Self { wait: true, no_wait: false };

    pub(crate) fn is_wanted(self) -> bool {
        self.wait || !self.no_wait && io::stdout().is_terminal()
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stage {
    Pending,
    Running,
    Done,
}

/// A part of the work, or one machine's share of it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Step {
    pub(crate) stage: Stage,
    pub(crate) name: String,
    pub(crate) note: String,
}

impl Step {
    pub(crate) fn new(done: bool, name: &str, note: impl Into<String>) -> Self {
        let stage = if done { Stage::Done } else { Stage::Running };
        Self { stage, name: name.to_owned(), note: note.into() }
    }

    /// Builds consecutive steps. The one at `current` is running, and has the note.
    pub(crate) fn sequence(names: &[&str], current: usize, note: &str) -> Vec<Self> {
        let step = |(at, name): (usize, &&str)| match at.cmp(&current) {
            Ordering::Less => Self::new(true, name, ""),
            Ordering::Equal => Self::new(false, name, note),
            Ordering::Greater => Self { stage: Stage::Pending, ..Self::new(false, name, "") },
        };
        names.iter().enumerate().map(step).collect()
    }
}

/// How the work has ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Ending {
    pub(crate) code: u8,
    pub(crate) text: String,
    /// How long this must stay true before it counts.
    pub(crate) after: Duration,
}

impl Ending {
    pub(crate) fn new(code: u8, text: impl Into<String>) -> Self {
        Self { code, text: text.into(), after: Duration::ZERO }
    }

    pub(crate) fn after(self, after: Duration) -> Self {
        Self { after, ..self }
    }

    /// An ending for a reason of this machine, which counts only if it lasts.
    pub(crate) fn because(code: u8, why: &Why) -> Self {
        Self::new(code, reason(why)).after(REFUSAL_PATIENCE)
    }

    /// The ending of any work on a machine that needs a person.
    pub(crate) fn if_parked(status: &Status) -> Option<Self> {
        status.why.first().filter(|_| status.phase == Phase::Parked).map(|why| Self::because(PARKED, why))
    }

    /// The ending if any live machine refuses work under one of these rules. With `about`, only work on that
    /// machine counts.
    pub(crate) fn if_refused(status: &Status, rules: &[Rule], about: Option<&str>) -> Option<Self> {
        let others = status.peers.iter().filter(|peer| peer.live).map(|peer| (&peer.name, &peer.refusal));
        std::iter::once((&status.node.name, &status.refusal)).chain(others).find_map(|(name, refusal)| {
            let refusal = refusal.as_ref().filter(|refusal| rules.iter().any(|rule| refusal.rule == *rule))?;
            about.is_none_or(|about| about == refusal.about).then(|| {
                let text = format!(
                    "{name} reports {}: {}. The request stays in force. For the next step, on {name}: muster why",
                    refusal.rule,
                    brief(&refusal.detail)
                );
                Self::new(FAILED, text).after(REFUSAL_PATIENCE)
            })
        })
    }
}

/// The progress of the work.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Progress {
    pub(crate) steps: Vec<Step>,
    /// The reasons why the work is waiting.
    pub(crate) notes: Vec<String>,
    pub(crate) ending: Option<Ending>,
}

/// A reason with its advice, as one paragraph.
pub(crate) fn reason(why: &Why) -> String {
    let next = if why.next.is_empty() { String::new() } else { format!(". Next: {}", why.next) };
    explain::on_this_machine(&format!("{}: {}{next}", why.rule, why.detail))
}

/// Shows the progress on standard error until the work ends, prints the ending, and returns its exit code.
pub(crate) fn follow(ctx: &Invocation, mut progress: impl FnMut(&Status) -> Progress) -> anyhow::Result<u8> {
    let (runtime, began, path) = (runtime()?, clock::since_boot(), ctx.status_path());
    let (mut display, mut timer) = (Display::new(), EndingTimer::default());
    let mut heard = began;
    loop {
        let now = clock::since_boot();
        if let Some(status) = status::read_at(&path).ok().filter(|status| !status::is_old(status)) {
            heard = now;
            let mut progress = progress(&status);
            let ending = timer.confirm(progress.ending.as_ref(), now);
            // A failure is shown at once, although it may still pass.
            let looming = progress.ending.take().filter(|looming| ending.is_none() && looming.code != DONE);
            progress.notes.extend(looming.map(|looming| looming.text));
            display.show(&progress, now.saturating_sub(began), ending.is_some());
            if let Some(ending) = ending {
                print_ending(&ending);
                return Ok(ending.code);
            }
        } else if now.saturating_sub(heard) > SILENCE_LIMIT {
            bail!("Muster has reported nothing for a minute on this machine. See: systemctl status muster");
        }
        runtime.block_on(async { tokio::time::sleep(POLL_INTERVAL).await });
    }
}

fn print_ending(ending: &Ending) {
    match ending.code {
        _ if ending.text.is_empty() => {}
        DONE => screen::paragraph(&ending.text),
        _ => screen::error(&ending.text),
    }
}

/// Measures how long the same kind of ending has been true.
#[derive(Default)]
struct EndingTimer(Option<(u8, Duration)>);

impl EndingTimer {
    fn confirm(&mut self, ending: Option<&Ending>, now: Duration) -> Option<Ending> {
        let before = self.0.take();
        let ending = ending?;
        let since = before.filter(|(code, _)| *code == ending.code).map_or(now, |(_, since)| since);
        self.0 = Some((ending.code, since));
        (now.saturating_sub(since) >= ending.after).then(|| ending.clone())
    }
}

enum Display {
    Redrawn(Screen),
    Lines(LineLog),
}

impl Display {
    fn new() -> Self {
        Screen::of(Term::buffered_stderr()).map_or_else(|| Self::Lines(LineLog::default()), Self::Redrawn)
    }

    fn show(&mut self, progress: &Progress, elapsed: Duration, is_last: bool) {
        match self {
            Self::Redrawn(screen) => screen.draw(&picture(progress, elapsed, is_last, screen::width())),
            Self::Lines(log) => {
                for line in log.news(progress) {
                    eprintln!("{:4} s  {line}", elapsed.as_secs());
                }
            }
        }
    }
}

/// Renders the progress for a terminal.
fn picture(progress: &Progress, elapsed: Duration, is_last: bool, width: usize) -> String {
    let spinner = ["|", "/", "-", "\\"][(elapsed.as_millis() / POLL_INTERVAL.as_millis() % 4) as usize];
    let many = progress.steps.len() > MOST_STEPS;
    let shown = progress.steps.iter().filter(|step| !many || step.stage != Stage::Done).take(MOST_STEPS);
    let mut text = String::new();
    for step in shown {
        let sign = match step.stage {
            Stage::Pending => " ",
            Stage::Running if is_last => "!",
            Stage::Running => spinner,
            Stage::Done => "x",
        };
        text.push_str(&wrap(&step_line(step), &format!("[{sign}] "), "    ", width));
    }
    if many {
        let done = progress.steps.iter().filter(|step| step.stage == Stage::Done).count();
        text.push_str(&format!("{done} of {} are done\n", progress.steps.len()));
    }
    if !is_last {
        progress.notes.iter().for_each(|note| text.push_str(&wrap(note, "    ", "    ", width)));
        text.push_str(&format!("{}. Ctrl-C stops only the watching.\n", span(elapsed.as_secs())));
    }
    text
}

fn step_line(step: &Step) -> String {
    if step.note.is_empty() { step.name.clone() } else { format!("{}: {}", step.name, brief(&step.note)) }
}

/// The lines already printed to an output that cannot be redrawn.
#[derive(Default)]
struct LineLog {
    steps: BTreeMap<String, String>,
    notes: Vec<String>,
}

impl LineLog {
    /// The lines that were not printed before.
    fn news(&mut self, progress: &Progress) -> Vec<String> {
        let mut lines = Vec::new();
        for step in progress.steps.iter().filter(|step| step.stage != Stage::Pending) {
            let note = without_counters(&step.note);
            let before = self.steps.insert(step.name.clone(), note.clone());
            if before.is_none_or(|before| before != note && !note.is_empty()) {
                lines.push(step_line(step));
            }
        }
        let is_new = |note: &&String| !self.notes.contains(&without_counters(note));
        lines.extend(progress.notes.iter().filter(is_new).cloned());
        self.notes = progress.notes.iter().map(|note| without_counters(note)).collect();
        lines
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::gossip::RefusalClaim;
    use crate::report::testing::cluster;

    const STEPS: [&str; 3] = ["Prepare", "Download", "Start"];

    fn at(current: usize, note: &str) -> Progress {
        Progress { steps: Step::sequence(&STEPS, current, note), ..Progress::default() }
    }

    #[test]
    fn a_refusal_that_passes_does_not_end_the_work() {
        let refusal = Ending::new(FAILED, "no").after(Duration::from_secs(15));
        let mut timer = EndingTimer::default();
        let mut ends = |refused: bool, second| {
            timer.confirm(refused.then_some(&refusal), Duration::from_secs(second)).is_some()
        };
        assert!(!ends(true, 0) && !ends(true, 14) && !ends(false, 15));
        assert!(!ends(true, 16) && !ends(true, 30) && ends(true, 31));
    }

    #[test]
    fn the_refusal_of_another_machine_is_shown_only_for_its_subject() {
        let mut status = cluster();
        let (rule, about, detail) =
            ("remedy-failed".into(), "node4".into(), "a machine answers at its address".into());
        status.peers[0].refusal = Some(Box::new(RefusalClaim { rule, about, detail }));
        let ending = |status: &Status, about| Ending::if_refused(status, &[Rule::RemedyFailed], Some(about));
        let text = ending(&status, "node4").unwrap().text;
        assert!(text.starts_with("node2 reports remedy-failed: a machine answers"), "{text}");
        assert_eq!(ending(&status, "node5"), None);
        status.peers[0].live = false;
        assert_eq!(ending(&status, "node4"), None);
    }

    #[test]
    fn a_log_has_each_step_once_and_no_line_for_a_counter() {
        let mut log = LineLog::default();
        assert_eq!(log.news(&at(1, "3 MiB")), ["Prepare", "Download: 3 MiB"]);
        assert_eq!(log.news(&at(1, "40 MiB")), [""; 0]);
        assert_eq!(log.news(&at(3, "")), ["Start"]);
    }

    #[test]
    fn a_terminal_shows_every_step_and_at_the_end_no_clock() {
        let running = picture(&at(1, "3 MiB"), Duration::from_secs(2), false, 79);
        assert_eq!(
            running,
            "[x] Prepare\n[|] Download: 3 MiB\n[ ] Start\n2 s. Ctrl-C stops only the watching.\n"
        );
        assert_eq!(picture(&at(3, ""), Duration::ZERO, true, 79), "[x] Prepare\n[x] Download\n[x] Start\n");
    }
}
