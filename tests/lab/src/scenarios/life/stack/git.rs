//! A Git repository on the lab's switch, from which Flux deploys a ConfigMap.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddrV4, TcpListener, TcpStream};
use std::os::fd::OwnedFd;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;

use anyhow::{Context, Result};

use crate::net::Net;
use crate::run::Run;
use crate::wire::on_switch;
use crate::worker::Worker;

const MANIFEST: &str =
    "apiVersion: v1\nkind: ConfigMap\nmetadata: { name: from-git, namespace: flux-system }\n";
const COMMIT: &str = "git init -q -b main && git add . \
    && git -c user.name=lab -c user.email=lab@lab.invalid -c commit.gpgsign=false commit -qm first";

pub(super) fn serve(net: &Net, at: SocketAddrV4) -> Result<Worker> {
    let repository = Arc::new(tempfile::tempdir()?);
    std::fs::write(repository.path().join("app.yaml"), MANIFEST)?;
    Run::new("sh").without_env(&["GIT_"]).dir(repository.path()).args(["-c", COMMIT]).ok()?;

    let listener = on_switch(net, || Ok(TcpListener::bind(at)?))?;
    Ok(Worker::serve(listener, move |caller| drop(answer(caller, repository.path())))?)
}

/// Git's smart HTTP protocol: a GET lists the branches, and a POST fetches one.
fn answer(mut caller: &TcpStream, repository: &Path) -> Result<()> {
    caller.set_nonblocking(false)?;
    let mut request = BufReader::new(caller);
    let mut head = String::new();
    while request.read_line(&mut head)? > "\r\n".len() {}
    let read_length = |line: &str| line.to_lowercase().strip_prefix("content-length:")?.trim().parse().ok();
    let length: u64 = head.lines().find_map(read_length).unwrap_or_default();

    let mut git = Command::new("git");
    git.args(["upload-pack", "--stateless-rpc"]);
    write!(caller, "HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Type: application/x-git-upload-pack-")?;
    if head.starts_with("GET ") {
        write!(caller, "advertisement\r\n\r\n001e# service=git-upload-pack\n0000")?;
        git.arg("--advertise-refs");
    } else {
        write!(caller, "result\r\n\r\n")?;
    }
    let mut git =
        git.arg(repository).stdin(Stdio::piped()).stdout(OwnedFd::from(caller.try_clone()?)).spawn()?;
    let copied = std::io::copy(&mut request.take(length), &mut git.stdin.take().context("git's input")?);
    git.wait()?;
    Ok(copied.map(drop)?)
}
