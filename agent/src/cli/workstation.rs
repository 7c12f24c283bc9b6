//! The token on a workstation, where it is an ordinary user's file and there is no configuration.

use std::path::Path;

use anyhow::{Context, bail};

use super::Invocation;
use super::config::print_token;
use crate::config::token::token_file::{self, Around};
use crate::config::{Env, TokenText, read_token};
use crate::edge::{clock, fs};
use crate::engine::permission::today;
use crate::identity::birth::FOUNDS_FOR;
use crate::identity::{Birth, ClusterKeys, GroupToken};
use crate::types::Secret;

/// Reads a token of either kind. `None` if the file does not exist.
pub(super) fn read_token_file(path: &Path) -> anyhow::Result<Option<GroupToken>> {
    let shown = path.display();
    let text = match read_token(path) {
        TokenText::Text(text) => text,
        TokenText::Absent => return Ok(None),
        TokenText::Unreadable(error) => bail!("cannot read the token in {shown}: {error}"),
        TokenText::Open(_) => bail!("the token in {shown} is open to every user. Run: chmod 600 {shown}"),
    };

    let mistake = match token_file::around(&text) {
        None => {
            let token = GroupToken::parse(text.trim(), true);
            return token.map(Some).with_context(|| format!("{shown} has no valid token"));
        }
        Some(Around::Example) => "is the text of an example",
        Some(Around::Variable) => "is a variable that was not replaced",
        Some(Around::Quotes) => "has quotes around it",
        Some(Around::Name) => "has a name in front of it",
        Some(Around::Json) => "is JSON",
        Some(Around::Encrypted) => "is still encrypted",
    };
    bail!("the token in {shown} {mistake}. Write only the token into that file")
}

pub(super) fn read_cluster_token(path: &Path) -> anyhow::Result<Secret> {
    match read_token_file(path)? {
        Some(GroupToken::Cluster(token)) => Ok(token),
        Some(GroupToken::Worker(_)) => {
            bail!("{} has a worker token. This command needs the cluster token", path.display())
        }
        None => bail!("there is no file {}. Name the file with the cluster token", path.display()),
    }
}

pub(super) fn generate_token() -> anyhow::Result<Secret> {
    let day = today().required("this machine has no clock").context("a token needs today's date")?;
    let random = clock::random().context("cannot generate a token")?;
    Ok(Birth { day, founds_for: FOUNDS_FOR }.token(random))
}

/// The token's last day for creating a cluster, if that has passed.
pub(super) fn expired_on(token: &Secret) -> Option<time::Date> {
    let last_day = Birth::of(token)?.until();
    (*today().yes()? > last_day).then_some(last_day)
}

/// `muster token worker`. Without a configuration, any file of the user's can be the `--token-file`.
pub(super) fn print_worker_token(ctx: &Invocation) -> anyhow::Result<u8> {
    let is_configured =
        ctx.flags.config_dir.is_some() || !fs::known_there(Path::new("/etc/muster")).is_absent();
    let path = match &ctx.flags.token_file {
        Some(path) if !is_configured => path,
        _ => return super::config::worker_token(ctx),
    };

    let token = read_cluster_token(Path::new(path))?;
    let flags = crate::config::Flags { token_file: None, ..ctx.flags.clone() };
    let settings = crate::config::load_without_token(Path::new("/"), &Env::of_command(), &flags)?;
    print_token(ctx, ClusterKeys::derive(&settings.cluster, &token).worker_token.expose())
}
