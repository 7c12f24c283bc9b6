//! `ssh.exe` for Wine, which cannot give pipes to a Linux program. It sends its arguments and streams to the
//! scenario `windows-client`, which runs OpenSSH with them.

use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpStream};

fn main() -> io::Result<()> {
    let mut lab = TcpStream::connect("127.0.0.1:2200")?;
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    write!(lab, "{}\0", arguments.join("\n"))?;

    let mut input = lab.try_clone()?;
    std::thread::spawn(move || io::copy(&mut io::stdin(), &mut input).and(input.shutdown(Shutdown::Write)));

    let mut bytes = [0; 4096];
    while let length @ 1.. = lab.read(&mut bytes)? {
        io::stdout().write_all(&bytes[..length])?;
        io::stdout().flush()?;
    }

    eprint!("{}", std::fs::read_to_string("ssh-errors")?);
    std::process::exit(std::fs::read_to_string("ssh-code")?.parse().map_err(io::Error::other)?)
}
