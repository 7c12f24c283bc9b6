//! Generates the manual pages and shell completions from the command-line definition, for packaging.
//!
//! `cargo run --package muster --example manual -- DIR` makes `DIR/man/*.1`, `DIR/man/muster-rules.7` and
//! `DIR/completions/{bash,zsh,fish}`. It is an example, so that the program does not carry the generator of
//! the pages.

use std::fmt::Write;
use std::path::PathBuf;

use anyhow::Context;
use clap_complete::Shell;
use muster_core::types::{SECTIONS, plain};

#[expect(clippy::disallowed_methods, reason = "it makes directories of a build, not of a host")]
fn main() -> anyhow::Result<()> {
    let dir = std::env::args_os().nth(1).map(PathBuf::from).context("usage: manual DIR")?;
    let man = dir.join("man");
    std::fs::create_dir_all(&man).with_context(|| format!("make {}", man.display()))?;
    clap_mangen::generate_to(muster_cli::command(), &man).context("write the manual pages")?;
    std::fs::write(man.join("muster-rules.7"), rules()?).context("write the page of the rules")?;
    let shells = [(Shell::Bash, "bash"), (Shell::Zsh, "zsh"), (Shell::Fish, "fish")];
    for (shell, name) in shells {
        let to = dir.join("completions").join(name);
        std::fs::create_dir_all(&to).with_context(|| format!("make {}", to.display()))?;
        clap_complete::generate_to(shell, &mut muster_cli::command(), "muster", &to)
            .with_context(|| format!("write the completions for {name}"))?;
    }
    Ok(())
}

/// Renders every rule of `muster why` as a manual page.
fn rules() -> Result<String, std::fmt::Error> {
    let text = |markdown: &str| plain(markdown).replace('\\', "\\e").replace('-', "\\-");
    let mut page = format!(
        ".TH MUSTER-RULES 7 \"\" \"muster {}\"\n.SH NAME\nmuster\\-rules \\- what muster why reports, and what to do about it\n",
        env!("CARGO_PKG_VERSION")
    );
    for section in SECTIONS {
        writeln!(page, ".SH \"{}\"", section.title.to_uppercase())?;
        for rule in section.rules {
            writeln!(page, ".TP\n\\fB{}\\fR", text(rule.name()))?;
            for (about, said) in section.columns.iter().zip(rule.texts()).filter(|(_, said)| !said.is_empty())
            {
                writeln!(page, "{about}: {}\n.br", text(said))?;
            }
        }
    }
    Ok(page)
}
