//! Reads, creates and prints tokens on a workstation, where a token is an ordinary file and Muster has no
//! configuration.

use std::io::{self, Read};
use std::path::Path;

use anyhow::{Context, bail, ensure};
use muster_config::token::token_file::{self, SurroundingText};
use muster_config::{Env, TokenText, read_token};
use muster_core::identity::birth::DEFAULT_FOUNDING_DAYS;
use muster_core::identity::{ClusterKeys, GroupToken, TokenDate};
use muster_core::types::{Known, Secret};
use muster_sys::edge::date::today;
use muster_sys::edge::{clock, fs, os};
use zeroize::Zeroizing;

use super::terminal::Terminal;
use super::{DONE, Invocation};

/// Reads a cluster token or a worker token. `None` if the file does not exist.
pub fn read_token_file(path: &Path) -> anyhow::Result<Option<GroupToken>> {
    let shown = path.display();
    let text = if is_stream(path) { TokenText::Text(read_stream(path)?) } else { read_token(path) };
    let text = match text {
        TokenText::Text(text) => text,
        TokenText::Absent => return Ok(None),
        TokenText::Unreadable(error) => bail!("cannot read the token in {shown}: {error}"),
        TokenText::InsecureMode(_) => {
            bail!("the token in {shown} is open to every user. Run: chmod 600 {shown}")
        }
    };

    let mistake = match token_file::detect_surrounding_text(&text) {
        None => {
            let allows_worker_token = true;
            let token = GroupToken::parse(text.trim(), allows_worker_token);
            return token.map(Some).with_context(|| format!("{shown} has no valid token"));
        }
        Some(SurroundingText::Example) => "is the text of an example",
        Some(SurroundingText::Variable) => "is a variable that was not replaced",
        Some(SurroundingText::Quotes) => "has quotes around it",
        Some(SurroundingText::Name) => "has a name in front of it",
        Some(SurroundingText::Json) => "is JSON",
        Some(SurroundingText::Encrypted) => "is still encrypted",
    };
    bail!("the token in {shown} {mistake}. Write only the token into that file")
}

/// Whether the path means standard input or a pipe, as from a password manager.
pub fn is_stream(path: &Path) -> bool {
    path == Path::new("-")
        || fs::known_metadata(path)
            .assume_absent("the path is then read as a file, which reports the error")
            .is_some_and(|file| os::is_pipe(&file))
}

fn read_stream(path: &Path) -> anyhow::Result<Zeroizing<String>> {
    /// Room for the longest token in UTF-16.
    const MAX_BYTES: usize = 2 * (muster_core::identity::token::LONGEST + 16);

    let stream: Box<dyn Read> = if path == Path::new("-") {
        let is_stdin_a_terminal = Terminal::current().stdin;
        ensure!(!is_stdin_a_terminal, "--token-file - reads the token from a pipe, and there is none");
        Box::new(io::stdin())
    } else {
        Box::new(std::fs::File::open(path).with_context(|| format!("cannot read {}", path.display()))?)
    };

    let mut bytes = Zeroizing::new(Vec::with_capacity(MAX_BYTES));
    stream.take(MAX_BYTES as u64).read_to_end(&mut bytes).context("cannot read the token from the pipe")?;
    let text = Zeroizing::new(fs::text::decode(&bytes).context("the pipe has no valid token")?);
    ensure!(
        !text.trim().is_empty(),
        "the pipe for --token-file is empty. Check the command that prints the token"
    );
    Ok(text)
}

pub fn read_cluster_token(path: &Path) -> anyhow::Result<Secret> {
    match read_token_file(path)? {
        Some(GroupToken::Cluster(token)) => Ok(token),
        Some(GroupToken::Worker(_)) => {
            bail!("{} has a worker token. This command needs the cluster token", path.display())
        }
        None => bail!("there is no file {}. Name the file with the cluster token", path.display()),
    }
}

pub fn generate_token() -> anyhow::Result<Secret> {
    let day = today().required("this machine has no clock").context("a token needs today's date")?;
    let random = clock::random().context("cannot generate a token")?;
    Ok(TokenDate { day, founding_days: DEFAULT_FOUNDING_DAYS }.token(random))
}

/// The token's last day for creating a cluster, if that has passed.
pub fn expired_on(token: &Secret) -> Option<time::Date> {
    let last_day = TokenDate::of(token)?.last_founding_day();
    (*today().yes()? > last_day).then_some(last_day)
}

/// `muster token worker`. Reads `--token-file` directly if it is a pipe or Muster is not configured here.
pub fn print_worker_token(ctx: &Invocation) -> anyhow::Result<u8> {
    let is_configured =
        ctx.flags.config_dir.is_some() || !fs::known_there(Path::new("/etc/muster")).is_absent();
    let path = match &ctx.flags.token_file {
        Some(path) if !is_configured || is_stream(Path::new(path)) => path,
        _ => return print_configured_worker_token(ctx),
    };

    let token = read_cluster_token(Path::new(path))?;
    // The settings are loaded only for the cluster's name, from which the keys are derived, too.
    let flags = muster_config::Flags { token_file: None, ..ctx.flags.clone() };
    let settings =
        muster_config::load_without_token_with(ctx.k3s_files, Path::new("/"), &Env::of_command(), &flags)?;
    print_token(ctx, ClusterKeys::derive(&settings.cluster, &token).worker_token.expose())
}

/// Prints a token that can create a cluster for the given number of days.
pub fn new_token(ctx: &Invocation, founding_days: u16) -> anyhow::Result<u8> {
    let bytes = clock::random().context("cannot generate a token")?;
    let day = match today() {
        Known::Yes(day) => day,
        Known::Absent => bail!("this machine has no clock, and a token carries the day on which it was made"),
        Known::Unknown(unread) => {
            bail!("{}, and a token carries the day on which it was made: set the clock first", unread.cause)
        }
    };
    print_token(ctx, TokenDate { day, founding_days }.token(bytes).expose())
}

/// Prints the worker token that is derived from this machine's cluster token.
fn print_configured_worker_token(ctx: &Invocation) -> anyhow::Result<u8> {
    let keys = ctx.settings()?.cluster_keys();
    let keys = keys.context(
        "this machine has a worker token itself, and prints no token. Run this on a machine with the cluster token, or copy the \
         file of this one",
    )?;
    print_token(ctx, keys.worker_token.expose())
}

pub fn print_token(ctx: &Invocation, token: &str) -> anyhow::Result<u8> {
    super::output::hide_from_other_users();
    ctx.print(&serde_json::json!({ "token": token }), || format!("{token}\n"))?;
    Ok(DONE)
}
