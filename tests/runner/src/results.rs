//! The results of stages and their parts. `--everything` keeps them in a file, one on each line.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Outcome {
    Skipped,
    Passed,
    Failed,
}

impl Outcome {
    pub const ALL: [Self; 3] = [Self::Passed, Self::Failed, Self::Skipped];

    pub fn word(self) -> &'static str {
        match self {
            Self::Skipped => "skip",
            Self::Passed => "ok",
            Self::Failed => "FAIL",
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Record {
    pub outcome: Outcome,
    pub commit: String,
    pub stage: String,
    /// A scenario or a test. `None` is the stage as a whole.
    pub part: Option<String>,
    /// Why it has failed or was skipped.
    pub why: String,
}

impl Record {
    pub fn name(&self) -> &str {
        self.part.as_deref().unwrap_or(&self.stage)
    }

    fn to_line(&self) -> String {
        let part = self.part.as_deref().unwrap_or_default();
        let why = self.why.replace('\n', " ");
        format!("{}\t{}\t{}\t{part}\t{why}\n", self.outcome.word(), self.commit, self.stage)
    }

    fn parse(line: &str) -> Option<Self> {
        let mut fields = line.splitn(5, '\t').map(str::to_owned);
        let word = fields.next()?;
        Some(Self {
            outcome: Outcome::ALL.into_iter().find(|outcome| outcome.word() == word)?,
            commit: fields.next()?,
            stage: fields.next()?,
            part: fields.next().filter(|part| !part.is_empty()),
            why: fields.next()?,
        })
    }
}

#[derive(Debug, Default)]
pub struct Results {
    pub records: Vec<Record>,
    file: Option<PathBuf>,
}

impl Results {
    pub fn open(file: PathBuf) -> Result<Self> {
        let mut records = Vec::new();
        if file.exists() {
            for line in fs::read_to_string(&file)?.lines() {
                let damaged = format!("{} has a damaged line: {line}", file.display());
                records.push(Record::parse(line).context(damaged)?);
            }
        }
        Ok(Self { records, file: Some(file) })
    }

    pub fn add(&mut self, record: Record) -> Result<()> {
        self.records.retain(|old| old.stage != record.stage || old.part != record.part);
        self.records.push(record);

        let Some(file) = &self.file else { return Ok(()) };
        let draft = file.with_extension("new");
        fs::write(&draft, String::from_iter(self.records.iter().map(Record::to_line)))?;
        fs::rename(&draft, file).context("keep the results")
    }

    pub fn find(&self, stage: &str, part: Option<&str>) -> Option<&Record> {
        self.records.iter().find(|record| record.stage == stage && record.part.as_deref() == part)
    }

    /// Whether it need not be played again. A failure stands until the code changes, so that a lucky second
    /// run cannot hide it.
    pub fn is_settled(&self, stage: &str, part: Option<&str>, commit: &str) -> bool {
        self.find(stage, part).is_some_and(|record| match record.outcome {
            Outcome::Passed => true,
            Outcome::Failed => record.commit == commit,
            Outcome::Skipped => false,
        })
    }

    /// Forgets these stages and parts. The stage of such a part is then unfinished.
    pub fn forget(&mut self, names: &[&str]) -> Result<()> {
        let is_named = |record: &Record| names.contains(&record.name()) || names.contains(&&*record.stage);
        let forgotten: Vec<Record> = self.records.extract_if(.., |record| is_named(record)).collect();
        ensure!(!forgotten.is_empty(), "there is no result of {}", names.join(", "));

        for Record { stage, .. } in forgotten {
            self.records.retain(|record| record.stage != stage || record.part.is_some());
        }
        Ok(())
    }

    pub fn parts_of(&self, stage: &str, outcome: Outcome) -> Vec<&Record> {
        let parts = self.records.iter().filter(|record| record.stage == stage && record.part.is_some());
        parts.filter(|record| record.outcome == outcome).collect()
    }

    /// What the closing line counts of a stage: its parts with this outcome, or else the stage itself.
    pub fn counted(&self, stage: &str, outcome: Outcome) -> Vec<&Record> {
        let parts = self.parts_of(stage, outcome);
        match self.find(stage, None) {
            Some(whole) if whole.outcome == outcome && parts.is_empty() => vec![whole],
            _ => parts,
        }
    }
}

#[cfg(test)]
pub mod tests {
    use super::Outcome::{Failed, Passed, Skipped};
    use super::*;

    pub fn record(outcome: Outcome, stage: &str, part: Option<&str>) -> Record {
        let part = part.map(str::to_owned);
        Record { outcome, commit: "abc".into(), stage: stage.into(), part, why: "a\treason".into() }
    }

    #[test]
    fn a_failed_stage_counts_once_unless_its_parts_have_failed() {
        let mut results = Results::default();
        let count = |results: &Results| Outcome::ALL.map(|outcome| results.counted("lab", outcome).len());

        results.add(record(Passed, "lab", Some("a"))).unwrap();
        results.add(record(Skipped, "lab", Some("b"))).unwrap();
        results.add(record(Passed, "lab", None)).unwrap();
        assert_eq!(count(&results), [1, 0, 1]);

        results.add(record(Failed, "lab", None)).unwrap();
        assert_eq!(count(&results), [1, 1, 1]);

        results.add(record(Failed, "lab", Some("c"))).unwrap();
        results.add(record(Failed, "lab", Some("d"))).unwrap();
        assert_eq!(count(&results), [1, 2, 1]);
    }

    #[test]
    fn a_later_run_keeps_passes_and_repeats_a_failure_only_with_other_code() {
        let dir = tempfile::tempdir().unwrap();
        let mut first = Results::open(dir.path().join("results")).unwrap();
        for outcome in Outcome::ALL {
            first.add(record(outcome, "lab", Some(outcome.word()))).unwrap();
        }

        let later = Results::open(dir.path().join("results")).unwrap();
        let settled =
            |commit| ["ok", "FAIL", "skip", "new"].map(|part| later.is_settled("lab", Some(part), commit));
        assert_eq!(later.records, first.records);
        assert_eq!(settled("abc"), [true, true, false, false]);
        assert_eq!(settled("def"), [true, false, false, false]);
    }

    #[test]
    fn forgetting_a_scenario_reopens_its_stage() {
        let mut results = Results::default();
        for part in [Some("a"), Some("b"), None] {
            results.add(record(Passed, "lab", part)).unwrap();
        }

        results.forget(&["a"]).unwrap();

        assert_eq!(results.records, [record(Passed, "lab", Some("b"))]);
        assert!(results.forget(&["typo"]).is_err());
    }
}
