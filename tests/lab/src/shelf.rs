//! A web server on the lab's switch: the place from which a first boot downloads.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write};
use std::net::{Ipv4Addr, SocketAddrV4, TcpListener, TcpStream};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result};

use crate::net::{GATEWAY, Net};
use crate::wire::on_switch;
use crate::worker::Worker;

/// Files by the path under which they are asked for.
pub type Files = BTreeMap<String, PathBuf>;

/// Serves files to the hosts by plain HTTP until it is dropped.
#[derive(Debug)]
pub struct Shelf {
    /// Its URL, without a trailing slash.
    pub url: String,
    asked: Arc<Mutex<Vec<String>>>,
    _worker: Worker,
}

impl Shelf {
    /// Starts serving.
    ///
    /// # Errors
    /// The switch's namespace cannot be entered, or no port is free.
    pub fn open(net: &Net, files: Files) -> Result<Self> {
        let address: Ipv4Addr = GATEWAY.parse().context("the switch's address")?;
        Self::open_at(net, SocketAddrV4::new(address, 0), files)
    }

    /// Like [`Shelf::open`], at a fixed address and port of the switch. The method is ignored: a PUT is
    /// answered like a GET.
    ///
    /// # Errors
    /// As [`Shelf::open`], or the port is taken.
    pub fn open_at(net: &Net, at: SocketAddrV4, files: Files) -> Result<Self> {
        Self::serve(on_switch(net, || Ok(TcpListener::bind(at)?))?, files)
    }

    /// Serves on a socket of the caller.
    ///
    /// # Errors
    /// The socket cannot be used.
    pub fn serve(listener: TcpListener, files: Files) -> Result<Self> {
        let url = format!("http://{}", listener.local_addr().context("the shelf's address")?);
        let (files, asked) = (Arc::new(files), Arc::<Mutex<Vec<String>>>::default());
        let log = Arc::clone(&asked);
        // A caller that goes away in the middle has only itself to blame.
        let _worker = Worker::serve(listener, move |caller| drop(answer(caller, &files, &log)))?;
        Ok(Self { url, asked, _worker })
    }

    /// The paths that were asked for, in their order.
    pub fn asked(&self) -> Vec<String> {
        self.asked.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

/// One request, one answer: the whole file, also when a part is asked for, as a plain server may.
fn answer(caller: &TcpStream, files: &Files, asked: &Mutex<Vec<String>>) -> Result<()> {
    caller.set_nonblocking(false)?;
    caller.set_read_timeout(Some(Duration::from_secs(10)))?;
    let mut lines = BufReader::new(caller).lines();
    let request = lines.next().context("no request")??;
    while lines.next().context("half a request")??.trim() != "" {}
    let path = target(&request).to_owned();
    let body =
        files.get(&path).or_else(|| files.get(path.split_once('?')?.0)).map(std::fs::read).transpose()?;
    asked.lock().unwrap_or_else(PoisonError::into_inner).push(path);
    let (status, body) = body.map_or(("404 Not Found", Vec::new()), |body| ("200 OK", body));
    let mut caller = caller;
    write!(
        caller,
        "HTTP/1.1 {status}\r\nContent-Length: {}\r\nContent-Type: application/octet-stream\r\nConnection: close\r\n\r\n",
        body.len()
    )?;
    if !request.starts_with("HEAD ") {
        caller.write_all(&body)?;
    }
    Ok(())
}

/// The path of a request line, with the percent-encoded plus signs of k3s's versions decoded.
fn target(request: &str) -> String {
    request.split(' ').nth(1).unwrap_or_default().replace("%2B", "+").replace("%2b", "+")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_path_is_what_was_asked_for() {
        assert_eq!(target("GET /v1.33.1%2Bk3s1/k3s HTTP/1.1"), "/v1.33.1+k3s1/k3s");
        assert_eq!(target(""), "");
    }
}
