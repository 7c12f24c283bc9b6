//! The program behind `tests/run`. [`stages::STAGES`] says what there is, and [`schedule`] plays it.

mod job;
#[cfg(test)]
mod json_reference;
mod machine;
mod options;
mod results;
mod schedule;
mod stages;
mod table;

use std::process::ExitCode;
use std::time::Instant;

use anyhow::{Context, Result, bail};

use crate::job::{Job, Priority, Run};
use crate::options::{Action, Extent, HELP, Options, variable};
use crate::results::Outcome;
use crate::stages::{Load, STAGES, Stage, lab};

const COULD_NOT_BEGIN: u8 = 2;

fn main() -> ExitCode {
    act().unwrap_or_else(|error| {
        eprintln!("tests/run: {error:#}");
        ExitCode::from(COULD_NOT_BEGIN)
    })
}

fn act() -> Result<ExitCode> {
    let options = Options::parse(std::env::args().skip(1), variable("MUSTER_NIGHTLY").is_some())?;
    match options.action {
        Action::Play => return play(&Run::new(options)?),
        Action::Help => print!("{HELP}"),
        Action::List => {
            for stage in STAGES {
                println!("{}\t{}{}", stage.name, stage.when.label(), stage.about);
            }
        }
        Action::Choice => println!("{}", ask_lab(&Run::new(options)?, lab::describe_choice)?),
        Action::Table => print!("{}", render_table(&Run::new(options)?)?),
    }
    Ok(ExitCode::SUCCESS)
}

fn play(run: &Run) -> Result<ExitCode> {
    let stages = run.options.stages();
    if let Some(stage) = stages.iter().find(|stage| matches!(stage.load, Load::Hosts | Load::WaitingHosts))
        && !machine::is_root()
    {
        bail!(
            "the lab makes network namespaces and boots hosts: run this as root, or with --skip {}",
            stage.name
        );
    }
    if run.options.extent == Extent::Quick && run.options.only.is_empty() {
        println!("This takes up to 15 minutes from a clean clone on two cores, and longer with a real k3s.");
    }
    if !run.options.again.is_empty() {
        forget_results(run)?;
    }

    let began = Instant::now();
    let busy_before = machine::busy_seconds();
    let lines = schedule::play_all(run, &stages)?;
    let busy = machine::busy_seconds().saturating_sub(busy_before);
    println!("\nSummary\n{}", lines.join("\n"));
    println!("{:<17} {:5} s {busy:5} cpu", "total", began.elapsed().as_secs());

    if run.options.extent == Extent::Everything {
        let file = run.logs.join("tested.md");
        std::fs::write(&file, render_table(run)?)?;
        println!("The table for docs/development/tested.md: {}", file.display());
    }
    Ok(print_counts(run, &stages))
}

fn print_counts(run: &Run, stages: &[&Stage]) -> ExitCode {
    let results = run.results();
    let [passed, failed, skipped] = Outcome::ALL
        .map(|outcome| Vec::from_iter(stages.iter().flat_map(|stage| results.counted(stage.name, outcome))));

    for record in &skipped {
        println!("skipped: {}, {}", record.name(), record.why);
    }
    for record in &failed {
        println!("failed: {}", record.name());
    }
    println!("{} passed, {} failed, {} skipped", passed.len(), failed.len(), skipped.len());
    if failed.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn forget_results(run: &Run) -> Result<()> {
    let scenarios = ask_lab(run, lab::list_every)?;
    for name in &run.options.again {
        let mut names = vec![name.as_str()];
        names.extend(scenarios.iter().filter(|one| one.feature == *name).map(|one| one.name.as_str()));
        run.results().forget(&names)?;
    }
    Ok(())
}

fn render_table(run: &Run) -> Result<String> {
    let scenarios = ask_lab(run, lab::list_every)?;
    Ok(table::render(&run.results(), &scenarios))
}

fn ask_lab<T>(run: &Run, question: fn(&Job) -> Result<T>) -> Result<T> {
    let job = Job::new(run, "list", Priority::Normal)?;
    question(&job)
        .with_context(|| format!("the lab does not list its scenarios, see {}", job.log_path.display()))
}
