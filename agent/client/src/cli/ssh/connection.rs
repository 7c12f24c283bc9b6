//! Starts `muster relay`, the machine's end of `--ssh`, through the system's ssh client.

use std::io::BufReader;
use std::net::IpAddr;
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};

use anyhow::{Context, bail};
use muster_core::types::version::explain_too_old;

use super::protocol::{Greeting, await_greeting};

/// The remote command: runs `muster relay`, with sudo if that needs no password. `sh -c` makes it independent of
/// the login shell. It gets no terminal, so a lost connection sends no signal and a change runs to its end.
const START_RELAY: &str = r#"sh -c 'PATH=$PATH:/usr/local/bin:/opt/bin; m=$(command -v muster) || exit 127; [ "$(id -u)" != 0 ] && sudo -n "$m" version >/dev/null 2>&1 && exec sudo -n "$m" relay "$SSH_CONNECTION"; exec "$m" relay "$SSH_CONNECTION"'"#;

/// ssh's own exit code. Muster never uses it.
pub(super) const SSH_FAILED: i32 = 255;
const NOT_INSTALLED: i32 = 127;
const UNKNOWN_COMMAND: i32 = 2;

/// The server to log in to if the `--ssh` destination only acts as a jump host. User and keys stay the same.
#[derive(Clone, Copy)]
pub(super) struct Hop {
    pub(super) address: IpAddr,
    pub(super) port: Option<u16>,
}

pub(super) struct Connection {
    pub(super) hop: Option<Hop>,
    pub(super) ssh: Ssh,
    pub(super) input: ChildStdin,
    pub(super) output: BufReader<ChildStdout>,
}

/// The ssh process, which is killed when this is dropped.
pub(super) struct Ssh(Child);

impl Ssh {
    pub(super) fn wait(&mut self) -> anyhow::Result<i32> {
        Ok(self.0.wait()?.code().unwrap_or(SSH_FAILED))
    }
}

impl Drop for Ssh {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl Connection {
    pub(super) fn open(destination: &str, hop: Option<Hop>) -> anyhow::Result<Self> {
        Self::open_with(destination, hop, &[])
    }

    /// Like `open`, for a machine that may be rebooting: ssh gives up soon, and prints no error.
    pub(super) fn reopen(destination: &str, hop: Option<Hop>) -> anyhow::Result<Self> {
        Self::open_with(destination, hop, &["-o", "ConnectTimeout=10", "-o", "LogLevel=QUIET"])
    }

    #[expect(clippy::disallowed_methods, reason = "it runs for as long as the user's command")]
    fn open_with(destination: &str, hop: Option<Hop>, options: &[&str]) -> anyhow::Result<Self> {
        let mut command = Command::new("ssh");
        command.args(options);
        command.args(list_options(destination, hop)).args(["--", destination, START_RELAY]);
        let started = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
        let mut ssh = Ssh(started.context("cannot start ssh. Install OpenSSH's client")?);

        let (input, output) = ssh.0.stdin.take().zip(ssh.0.stdout.take()).context("ssh has no streams")?;
        let mut output = BufReader::new(output);
        let Greeting::Missing { last_line } = await_greeting(&mut output)? else {
            return Ok(Self { hop, ssh, input, output });
        };

        let last_line_note =
            if last_line.is_empty() { String::new() } else { format!(". The machine says: {last_line}") };
        let machine = hop.map_or_else(|| destination.to_owned(), |hop| hop.address.to_string());
        match ssh.wait()? {
            SSH_FAILED => bail!("ssh cannot log in to {machine}. Nothing was changed"),
            NOT_INSTALLED => {
                bail!("Muster is not installed on {machine}. If the machine is new, read its console")
            }
            UNKNOWN_COMMAND => {
                let why = explain_too_old(&format!("the Muster on {machine}"));
                bail!("{}. Next: {}", why.detail, why.next)
            }
            code => bail!(
                "the login to {machine} has ended with code {code} before Muster started. Nothing was changed{last_line_note}"
            ),
        }
    }
}

fn list_options(destination: &str, hop: Option<Hop>) -> Vec<String> {
    let mut options =
        ["RequestTTY=no", "RemoteCommand=none", "ServerAliveInterval=15"].map(str::to_owned).to_vec();
    if let Some(Hop { address, port }) = hop {
        // ssh still applies the destination's configuration, whose `HostKeyAlias` would select the wrong host key. So
        // look the key up under the server's own address.
        let alias = match port {
            None | Some(22) => address.to_string(),
            Some(port) => format!("[{address}]:{port}"),
        };
        // Turn multiplexing off, because a shared connection would lead to the destination itself.
        options.extend([
            format!("HostKeyAlias={alias}"),
            format!("HostName={address}"),
            format!("ProxyJump={destination}"),
            "ControlPath=none".to_owned(),
        ]);
        options.extend(port.map(|port| format!("Port={port}")));
    }
    options.into_iter().flat_map(|option| ["-o".to_owned(), option]).collect()
}
