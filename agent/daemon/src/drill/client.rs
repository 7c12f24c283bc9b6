//! The client that measures a drill (a deliberate outage): it keeps reading and writing through the API, as the
//! cluster's users do. The object that it writes is the Lease that allows only one drill at a time.

use std::convert::Infallible;
use std::fmt::Write;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use muster_core::k3s::{K3sRole, lease};
use muster_core::types::{Instant, Known};
use muster_k3s::Paths;
use muster_kube::{KubeApi, KubeError};
use muster_sys::edge::clock;
use muster_sys::edge::http::Http;
use serde::{Deserialize, Serialize};

use super::DrillParticipants;

/// Name of the Lease in `kube-system`.
const LEASE: &str = "muster-drill";
const ROUND_PAUSE: Duration = Duration::from_millis(200);
/// A holder that has not renewed its Lease for this long is gone. An election in etcd takes less time.
const HOLDER_TIMEOUT: Duration = Duration::from_secs(10);
const READ_ATTEMPTS_PER_ENDPOINT: usize = 3;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestStats {
    pub asked: u64,
    /// The number of requests without a good answer.
    pub failed: u64,
    /// Longest time until a good answer came, further attempts included, in milliseconds.
    pub longest_wait_ms: u64,
    #[serde(skip)]
    failing_since: Option<Instant>,
}

impl RequestStats {
    fn record(&mut self, sent: Instant, ended: Instant, succeeded: bool) {
        let failing_since = *self.failing_since.get_or_insert(sent);
        self.asked += 1;
        self.longest_wait_ms = self.longest_wait_ms.max((ended - failing_since).as_millis() as u64);
        if succeeded {
            self.failing_since = None;
        } else {
            self.failed += 1;
        }
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientReport {
    /// The addresses that it used, one after the other when one fails.
    pub through: Vec<String>,
    pub reads: RequestStats,
    pub writes: RequestStats,
}

impl ClientReport {
    pub fn text(&self) -> String {
        let mut text = format!("  A client used the API through {}:\n", self.through.join(", "));
        for (what, answers) in [("reads", &self.reads), ("writes", &self.writes)] {
            let _ = writeln!(
                text,
                "    {:>5} {what}, {} of them failed; the longest wait for an answer was {:.1} s",
                answers.asked,
                answers.failed,
                answers.longest_wait_ms as f64 / 1_000.0
            );
        }
        text
    }
}

pub struct DrillClient {
    paths: Paths,
    /// Addresses of the API, as URLs.
    endpoints: Vec<String>,
    endpoint_index: usize,
    /// The holder that this client writes into the Lease.
    pub holder: String,
    /// The Lease as it was last read, which the next write replaces.
    last_lease: Option<lease::LeaseSeen>,
}

impl DrillClient {
    /// A client that authenticates with this server's admin certificate.
    pub fn new(paths: &Paths, endpoints: Vec<String>, holder: String) -> Self {
        Self { paths: paths.clone(), endpoints, endpoint_index: 0, holder, last_lease: None }
    }

    fn api<'a>(&self, http: &'a Http) -> anyhow::Result<KubeApi<'a>> {
        let endpoint = self.endpoints.get(self.endpoint_index).context("there is no other server")?;
        let api = KubeApi::through(http, K3sRole::Server, &self.paths, endpoint);
        Ok(api.required("this server has no admin certificate")?)
    }

    /// Reads the Lease, if there is one. Every address is tried a few times.
    pub async fn read_lease(&mut self) -> anyhow::Result<Option<lease::LeaseSeen>> {
        let mut attempts = READ_ATTEMPTS_PER_ENDPOINT * self.endpoints.len().max(1);
        loop {
            let http = Http::new();
            let unread = match self.api(&http)?.lease(LEASE).await.into_result() {
                Ok(seen) => return Ok(seen),
                Err(unread) => unread,
            };
            self.switch_endpoint();
            tokio::time::sleep(ROUND_PAUSE).await;
            attempts -= 1;
            ensure!(attempts > 0, unread);
        }
    }

    /// Replaces the `previous` Lease. An empty `holder` releases it. Returns false if another client was faster.
    pub async fn write(&mut self, previous: Option<&lease::LeaseSeen>, holder: &str) -> anyhow::Result<bool> {
        let http = Http::new();
        let written =
            self.api(&http)?.write_lease(LEASE, previous, holder, &clock::wall_text(), HOLDER_TIMEOUT).await;
        match written {
            Ok(()) => Ok(true),
            Err(KubeError::Status { status: 409, .. }) => Ok(false),
            Err(error) => bail!("{error}"),
        }
    }

    /// Takes the Lease for this drill.
    pub async fn begin(&mut self) -> anyhow::Result<()> {
        let (seen, is_holder_alive) = self.probe_holder().await?;
        if is_holder_alive {
            let by = seen.and_then(|seen| seen.holder).unwrap_or_default();
            bail!("another drill runs now: {by}");
        }
        let holder = self.holder.clone();
        ensure!(self.write(seen.as_ref(), &holder).await?, "another drill began at the same moment");
        Ok(())
    }

    /// Adds `node` to the servers that wait to stop k3s together (a quorum drill). They are listed in the Lease's
    /// holder field, and the drill begins once `needed` servers have joined.
    pub async fn join(&mut self, node: &str, needed: usize) -> anyhow::Result<()> {
        loop {
            let (seen, is_holder_alive) = self.probe_holder().await?;
            let holder = seen.as_ref().and_then(|seen| seen.holder.as_deref());
            let waiting = match holder {
                Some(holder) if is_holder_alive => match DrillParticipants::read(holder) {
                    Some(participants) if !participants.has_begun => participants,
                    _ => bail!("another drill runs now: {holder}"),
                },
                _ => DrillParticipants::default(),
            };
            if self.write(seen.as_ref(), &waiting.with(node, needed).text()).await? {
                return Ok(());
            }
        }
    }

    /// Returns the Lease, and whether its holder is alive. A live holder writes constantly, so this watches for a
    /// change for up to `HOLDER_TIMEOUT` instead of comparing clocks between machines.
    async fn probe_holder(&mut self) -> anyhow::Result<(Option<lease::LeaseSeen>, bool)> {
        let first = self.read_lease().await?;
        let Some(before) = first.as_ref().filter(|seen| seen.holder.is_some()) else {
            return Ok((first, false));
        };
        let until = clock::now() + HOLDER_TIMEOUT;
        while clock::now() < until {
            tokio::time::sleep(ROUND_PAUSE).await;
            let seen = self.read_lease().await?;
            if seen.as_ref().is_none_or(|seen| seen.holder.is_none()) {
                return Ok((seen, false));
            }
            if seen.as_ref().is_some_and(|seen| seen.version != before.version) {
                return Ok((seen, true));
            }
        }
        Ok((first, false))
    }

    /// Releases the Lease, if this client holds it.
    pub async fn end(&mut self) {
        if let Ok(Some(seen)) = self.read_lease().await
            && seen.is_held_by(&self.holder)
        {
            // If this fails, the Lease expires.
            let _ = self.write(Some(&seen), /* holder */ "").await;
        }
    }

    /// Reads and writes until it is dropped. Each round makes a connection of its own, as `kubectl` does.
    pub async fn use_api(&mut self, report: &mut ClientReport) -> Infallible {
        report.through.clone_from(&self.endpoints);
        loop {
            if !self.run_round(report).await {
                self.switch_endpoint();
            }
            tokio::time::sleep(ROUND_PAUSE).await;
        }
    }

    /// One read and one write; true when both had an answer.
    async fn run_round(&mut self, report: &mut ClientReport) -> bool {
        let http = Http::new();
        let Ok(api) = self.api(&http) else { return false };
        let sent = clock::now();
        let read = api.lease(LEASE).await;
        let was_read = !matches!(read, Known::Unknown(_));
        report.reads.record(sent, clock::now(), was_read);
        if let Known::Yes(lease) = read {
            self.last_lease = Some(lease);
        }
        // Write only while this client holds the Lease.
        let Some(previous) = self.last_lease.as_ref().filter(|lease| lease.is_held_by(&self.holder)) else {
            return was_read;
        };
        // Count a failed read's time towards this write, which it delayed. Otherwise an outage would seem shorter.
        let sent = if was_read { clock::now() } else { sent };
        let written =
            api.write_lease(LEASE, Some(previous), &self.holder, &clock::wall_text(), HOLDER_TIMEOUT).await;
        // A conflict is not counted, because it means that an earlier, unanswered write succeeded after all.
        if !matches!(written, Err(KubeError::Status { status: 409, .. })) {
            report.writes.record(sent, clock::now(), written.is_ok());
        }
        was_read && written.is_ok()
    }

    fn switch_endpoint(&mut self) {
        self.endpoint_index = (self.endpoint_index + 1) % self.endpoints.len().max(1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wait_lasts_from_the_first_request_to_the_first_good_answer() {
        let mut answers = RequestStats::default();
        let mut record = |sent, ended, succeeded| {
            answers.record(Instant::from_millis(sent), Instant::from_millis(ended), succeeded)
        };
        record(0, 10, true);
        record(200, 1_200, false);
        record(1_400, 1_500, false);
        record(1_700, 1_750, true);
        record(2_000, 2_020, true);
        assert_eq!((answers.asked, answers.failed, answers.longest_wait_ms), (5, 2, 1_550));
        answers.record(Instant::from_secs(3), Instant::from_secs(6), false);
        assert_eq!(answers.longest_wait_ms, 3_000, "one that was never answered counts, too");
    }
}
