//! The cost of proxying connections: Muster's balancer compared with HAProxy and with no balancer, in turn on
//! the same machine.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use muster_daemon::balance::{CheckResult, Pool, Proxy};
use serde_json::{Value, json};

use super::{median, rounded};
use crate::process::Started;
use crate::setup::Tell;

const ROUNDS: usize = 3;
/// How long each kind of request is sent in a round.
const LASTS: Duration = Duration::from_secs(3);
/// Idle connections that are open while the memory is measured.
const RESTING: usize = 1_000;

/// Proxies connections until the process is killed. This is `cargo lab carry`, which the benchmark uses.
///
/// # Errors
/// The address is taken.
pub fn carry(listen: SocketAddr, to: &[SocketAddr]) -> Result<()> {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    runtime.block_on(async {
        let pool = Arc::new(Pool::default());
        pool.set(to);
        to.iter().for_each(|at| pool.record_check(*at, CheckResult::Ready));
        let _proxy = Proxy::begin(listen, pool)?;
        std::future::pending::<Result<()>>().await
    })
}

struct Balancer {
    process: Started,
    at: SocketAddr,
}

impl Balancer {
    fn start(command: &mut Command, at: SocketAddr) -> Result<Self> {
        let process = Started(command.stdout(Stdio::null()).spawn().context("start a balancer")?);
        let balancer = Self { process, at };
        let until = Instant::now() + Duration::from_secs(10);
        while TcpStream::connect(at).is_err() {
            ensure!(Instant::now() < until, "no balancer answers at {at}");
            std::thread::sleep(Duration::from_millis(20));
        }
        Ok(balancer)
    }

    /// Its private memory, in MiB.
    fn memory(&self) -> Result<f64> {
        let text = std::fs::read_to_string(format!("/proc/{}/status", self.process.0.id()))?;
        let line = text.lines().find_map(|line| line.strip_prefix("RssAnon:")).context("no RssAnon")?;
        let kib: f64 = line.trim().trim_end_matches(" kB").parse()?;
        Ok(kib / 1_024.0)
    }
}

/// Runs the benchmark.
///
/// # Errors
/// A balancer does not start.
pub fn run(tell: Tell) -> Result<Value> {
    let servers = (0..3).map(|_| server()).collect::<Result<Vec<SocketAddr>>>()?;
    let room = tempfile::tempdir()?;
    let file = room.path().join("haproxy.cfg");
    let haproxy_at = free()?;
    let lines: String = servers.iter().enumerate().map(|(n, at)| format!("    server s{n} {at}\n")).collect();
    let text = format!(
        "global\n    maxconn 5000\ndefaults\n    mode tcp\n    timeout connect 2s\n    timeout client 1h\n    timeout server 1h\n\
         listen api\n    bind {haproxy_at}\n    balance leastconn\n{lines}"
    );
    std::fs::write(&file, text)?;
    let haproxy = Balancer::start(Command::new("haproxy").arg("-db").arg("-f").arg(&file), haproxy_at)?;
    let at = free()?;
    let mut own = Command::new(std::env::current_exe()?);
    own.arg("carry").arg(at.to_string()).args(servers.iter().map(ToString::to_string));
    let own = Balancer::start(&mut own, at)?;

    let sides = [("muster", own.at), ("haproxy", haproxy.at), ("direct", servers[0])];
    let mut results: Vec<(Vec<f64>, Vec<f64>)> = vec![Default::default(); sides.len()];
    for round in 1..=ROUNDS {
        for ((name, at), (small, large)) in sides.iter().zip(&mut results) {
            let micros = median(&ask(*at, 8, 500)?) * 1e6;
            let answers = ask(*at, 4, 1 << 20)?.len() as f64;
            let speed = answers / LASTS.as_secs_f64();
            tell(&format!("round {round}, {name}: {micros:.0} us for 500 bytes, {speed:.0} MiB/s"));
            small.push(micros);
            large.push(speed);
        }
    }
    let mut result = json!({});
    for ((name, _), (small, large)) in sides.iter().zip(&results) {
        result[format!("{name}_median_us")] = rounded(median(small)).into();
        result[format!("{name}_mib_per_second")] = rounded(median(large)).into();
    }
    for (name, balancer) in [("muster", &own), ("haproxy", &haproxy)] {
        let mut open = Vec::new();
        for _ in 0..RESTING {
            let mut stream = TcpStream::connect(balancer.at)?;
            question(&mut stream, 500, &mut vec![0; 500])?;
            open.push(stream);
        }
        result[format!("{name}_mib_with_{RESTING}_connections")] = rounded(balancer.memory()?).into();
    }
    Ok(result)
}

fn free() -> Result<SocketAddr> {
    Ok(TcpListener::bind("127.0.0.1:0")?.local_addr()?)
}

/// Starts a server that returns as many bytes as each request asks for.
fn server() -> Result<SocketAddr> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let at = listener.local_addr()?;
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let serve = move || -> std::io::Result<()> {
                let mut stream = stream;
                stream.set_nodelay(true)?;
                let (mut size, bytes) = ([0; 8], vec![7; 1 << 20]);
                loop {
                    stream.read_exact(&mut size)?;
                    let size = usize::try_from(u64::from_be_bytes(size)).unwrap_or_default();
                    stream.write_all(&bytes[..size.min(bytes.len())])?;
                }
            };
            // There are many idle connections, and they need almost no stack.
            let spawned = std::thread::Builder::new().stack_size(64 * 1_024).spawn(serve);
            if let Err(error) = spawned {
                eprintln!("no thread for a connection: {error}");
            }
        }
    });
    Ok(at)
}

fn question(stream: &mut TcpStream, size: usize, answer: &mut [u8]) -> Result<()> {
    stream.write_all(&(size as u64).to_be_bytes())?;
    stream.read_exact(answer)?;
    Ok(())
}

/// The latency of each response of `size` bytes, in seconds, over `connections` parallel connections.
fn ask(at: SocketAddr, connections: usize, size: usize) -> Result<Vec<f64>> {
    let client = || -> Result<Vec<f64>> {
        let mut stream = TcpStream::connect(at)?;
        stream.set_nodelay(true)?;
        let (until, mut answer, mut took) = (Instant::now() + LASTS, vec![0; size], Vec::new());
        while Instant::now() < until {
            let began = Instant::now();
            question(&mut stream, size, &mut answer)?;
            took.push(began.elapsed().as_secs_f64());
        }
        Ok(took)
    };
    std::thread::scope(|scope| {
        let clients: Vec<_> = (0..connections).map(|_| scope.spawn(client)).collect();
        let mut all = Vec::new();
        for client in clients {
            match client.join() {
                Ok(took) => all.extend(took?),
                Err(_) => bail!("a client panicked"),
            }
        }
        Ok(all)
    })
}
