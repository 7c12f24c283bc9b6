//! Measures how long healing takes, and what an API client sees meanwhile. Each fault runs in two labs at
//! once, one with Muster and one with its agents stopped, so that plain k3s is compared under the same load.

use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context as _, Result, anyhow, ensure};
use serde_json::{Value, json};

use super::rounded;
use crate::conf;
use crate::host::Host;
use crate::lab::{Lab, Spec};
use crate::scenarios::quick;
use crate::setup::Tell;
use crate::setup::binaries::Binaries;
use crate::{probe, sweep, view, wait};

/// How often etcd's list is read.
const EVERY: Duration = Duration::from_millis(200);
/// The file in which a host's client records the times at which its API answered.
const POLLS: &str = "/root/polls";
/// Ten requests a second that need etcd, as an administrator of this host.
const POLL: &str = "T=/var/lib/rancher/k3s/server/tls; while :; do \
    curl -sf -o /dev/null -m 0.5 --cacert $T/server-ca.crt --cert $T/client-admin.crt --key $T/client-admin.key \
    https://127.0.0.1:6443/api/v1/namespaces/kube-system && echo $EPOCHREALTIME; sleep 0.1; done >/root/polls";

/// The parameters of the benchmark.
#[derive(Clone, Copy)]
pub struct HealingBench<'a> {
    /// The programs that the hosts run.
    pub binaries: &'a Binaries,
    /// The hosts' lowest layer.
    pub rootfs: &'a std::path::Path,
    pub tell: Tell<'a>,
    /// The names of the faults; all of them when there is none.
    pub only: &'a [String],
    /// Runs of each fault on each side.
    pub runs: u32,
}

/// The fault that hits a server. It also decides what the side with Muster waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    /// A server that does not lead etcd loses power permanently.
    FollowerLost,
    /// The server that leads etcd loses power permanently.
    LeaderLost,
    /// Every process of a server is frozen permanently.
    Paused,
    /// A server loses k3s's data and boots.
    DataLost,
    /// A server is reimaged with its name and address, and boots.
    Imaged,
    /// A server is asked to leave. On the side without Muster, its k3s is stopped.
    Leaves,
}

impl Fault {
    const ALL: [(Fault, &str); 6] = [
        (Fault::FollowerLost, "follower_lost"),
        (Fault::LeaderLost, "etcd_leader_lost"),
        (Fault::Paused, "server_paused"),
        (Fault::DataLost, "data_lost"),
        (Fault::Imaged, "imaged_anew"),
        (Fault::Leaves, "server_leaves"),
    ];

    /// Whether the same machine returns as a server, instead of a spare.
    fn returns(self) -> bool {
        matches!(self, Fault::DataLost | Fault::Imaged)
    }
}

/// The names of all faults.
pub fn names() -> Vec<&'static str> {
    Fault::ALL.iter().map(|(_, name)| *name).collect()
}

/// One run.
#[derive(Debug, Default)]
struct Run {
    /// The longest time without an API, and how long after the fault it began, in seconds.
    api_down: f64,
    api_down_at: f64,
    removed: Option<f64>,
    filled: Option<f64>,
}

impl HealingBench<'_> {
    /// Runs the benchmark.
    ///
    /// # Errors
    /// A cluster does not form or heal, or the user interrupts.
    pub fn run(&self) -> Result<Value> {
        let mut faults = Vec::new();
        let wanted = |name: &str| self.only.is_empty() || self.only.iter().any(|only| only == name);
        for (fault, name) in Fault::ALL.into_iter().filter(|(_, name)| wanted(name)) {
            let (mut with, mut without) = (Vec::new(), Vec::new());
            for number in 1..=self.runs {
                let side = |agents: bool| {
                    let place = format!("{name}-{}{number}", if agents { "m" } else { "s" });
                    self.in_lab(&place, |lab| self.one(lab, fault, agents))
                };
                let (muster, stopped) = std::thread::scope(|scope| {
                    let stopped = scope.spawn(|| side(false));
                    (side(true), stopped.join())
                });
                let stopped = stopped.map_err(|_| anyhow!("the side without Muster panicked"))?;
                for (word, run, all) in [("muster", muster?, &mut with), ("stopped", stopped?, &mut without)]
                {
                    (self.tell)(&format!(
                        "{name} {number}, {word}: API down for {:.1} s, {:.1} s after the fault; removed after {}, filled after {} more",
                        run.api_down,
                        run.api_down_at,
                        said(run.removed),
                        said(run.filled)
                    ));
                    all.push(run);
                }
            }
            let middle = |runs: &[Run], value: fn(&Run) -> Option<f64>| {
                let mut values: Vec<f64> = runs.iter().filter_map(value).collect();
                values.sort_by(f64::total_cmp);
                values.get(values.len() / 2).copied().map(rounded)
            };
            let all = |runs: &[Run]| runs.iter().map(|run| rounded(run.api_down)).collect::<Vec<_>>();
            faults.push(json!({
                "fault": name,
                "runs": self.runs,
                "death_to_removal_seconds": middle(&with, |run| run.removed),
                "vacancy_to_new_voter_seconds": middle(&with, |run| run.filled),
                "api_down_seconds": middle(&with, |run| Some(run.api_down)),
                "api_down_seconds_muster_stopped": middle(&without, |run| Some(run.api_down)),
                "api_down_seconds_each": all(&with),
                "api_down_seconds_muster_stopped_each": all(&without),
                "api_down_at_seconds": middle(&with, |run| Some(run.api_down_at)),
            }));
        }
        Ok(json!({
            "faults": faults,
            "grace_seconds": 5,
            "node_monitor_grace_period_seconds": 20,
            "k3s": self.binaries.version,
            "stand_in": !self.binaries.real,
        }))
    }

    fn limit(&self, seconds: u64) -> Duration {
        Duration::from_secs(if self.binaries.real { seconds * 5 } else { seconds })
    }

    fn in_lab<T>(&self, name: &str, act: impl FnOnce(&Lab) -> Result<T>) -> Result<T> {
        let name = format!("b{}-{}", std::process::id(), name.replace('_', "-"));
        let spec = Spec { owned: true, ..Spec::new(&name, 4, 3, self.binaries) };
        let lab = Lab::create(&spec, self.binaries, self.rootfs)?;
        let result = (|| {
            for host in &lab.hosts {
                host.write(conf::DROP_IN, quick(&spec.conf))?;
            }
            lab.start(&lab.hosts)?;
            wait::until("one cluster", self.limit(180), Duration::from_millis(500), || {
                Ok(view::missing(&view::rows(&lab), 3).is_none().then_some(()))
            })?;
            // Let the Leases and the marks on the Nodes settle.
            std::thread::sleep(Duration::from_secs(20));
            act(&lab)
        })();
        sweep::remove(&name)?;
        result
    }

    fn one(&self, lab: &Lab, fault: Fault, agents: bool) -> Result<Run> {
        let is = |host: &Host, role: &str| host.status().is_some_and(|status| status.node.role == role);
        let servers: Vec<Host> = lab.hosts.iter().filter(|host| is(host, "server")).cloned().collect();
        let leader = servers
            .iter()
            .find(|host| probe::leads(host))
            .context("no server says that its etcd leads")?
            .clone();
        let dead = if fault == Fault::LeaderLost {
            leader
        } else {
            servers.iter().find(|host| host.index != leader.index).context("one server")?.clone()
        };
        let rest: Vec<Host> = servers.iter().filter(|host| host.index != dead.index).cloned().collect();
        if !agents {
            // The agent must not start again after a reboot either.
            crate::lab::all(&lab.hosts, |host| {
                host.shell("systemctl disable --now muster.service").map(drop)
            })?;
        }
        for host in &rest {
            host.write("/root/poll.sh", POLL)?;
            host.shell("systemd-run -q --unit=polls bash /root/poll.sh")?;
        }
        std::thread::sleep(Duration::from_secs(3));
        let (began, wall) = (Instant::now(), SystemTime::now());
        let settings = quick(&Spec::new(&lab.name, 1, 1, self.binaries).conf);
        befall(fault, &dead, agents, &settings)?;
        let mut run = Run::default();
        if agents {
            let removed = |names: &[String]| !names.contains(&dead.name);
            self.members(&rest, "its member is removed", 180, &removed)?;
            run.removed = Some(began.elapsed().as_secs_f64());
            let vacant = Instant::now();
            let full = |names: &[String]| names.len() == 3 && names.contains(&dead.name) == fault.returns();
            self.members(&rest, "three vote again", 120, &full)?;
            run.filled = Some(vacant.elapsed().as_secs_f64());
        }
        // Watch both sides equally long: k3s's own reaction to a silent Node also comes late.
        let least = self.limit(90);
        std::thread::sleep(least.saturating_sub(began.elapsed()));
        let (longest, at) = down(&rest)?;
        let wall = wall.duration_since(SystemTime::UNIX_EPOCH).context("the clock stands before 1970")?;
        (run.api_down, run.api_down_at) = (longest, at - wall.as_secs_f64());
        Ok(run)
    }

    fn members(
        &self,
        asked: &[Host],
        what: &str,
        seconds: u64,
        wanted: &dyn Fn(&[String]) -> bool,
    ) -> Result<()> {
        wait::until(what, self.limit(seconds), EVERY, || {
            for host in asked {
                if let Ok(members) = probe::members(host) {
                    let names = members.voting_nodes();
                    return Ok((members.learners.is_empty() && wanted(&names)).then_some(()));
                }
            }
            Ok(None)
        })
    }
}

fn befall(fault: Fault, host: &Host, agents: bool, settings: &str) -> Result<()> {
    match fault {
        Fault::FollowerLost | Fault::LeaderLost => host.power_cut(),
        Fault::Paused => host.freeze(),
        Fault::DataLost => {
            host.power_cut()?;
            std::fs::remove_dir_all(host.path("/var/lib/rancher/k3s")).context("remove k3s's data")?;
            host.start().map(drop)
        }
        Fault::Imaged => {
            host.power_cut()?;
            host.wipe()?;
            host.write(conf::DROP_IN, settings)?;
            if !agents {
                // Nothing runs on it afterwards, as on an unprepared machine.
                return Ok(());
            }
            host.start().map(drop)
        }
        Fault::Leaves if agents => host.shell("muster leave --reason bench --yes").map(drop),
        Fault::Leaves => host.shell("systemctl stop k3s.service").map(drop),
    }
}

fn said(seconds: Option<f64>) -> String {
    seconds.map_or_else(|| "-".to_owned(), |seconds| format!("{seconds:.1} s"))
}

/// The longest time in which no API of these hosts answered, and when it began. This is the outage for a
/// client that tries them all.
fn down(hosts: &[Host]) -> Result<(f64, f64)> {
    let mut answers: Vec<f64> = Vec::new();
    for host in hosts {
        let text = host.read(POLLS).with_context(|| format!("{} wrote no polls", host.name))?;
        let text = String::from_utf8_lossy(&text).into_owned();
        answers.extend(text.lines().filter_map(|line| line.replace(',', ".").parse::<f64>().ok()));
    }
    ensure!(answers.len() > 100, "only {} answers of the API", answers.len());
    Ok(longest_gap(answers))
}

fn longest_gap(mut moments: Vec<f64>) -> (f64, f64) {
    moments.sort_by(f64::total_cmp);
    let gaps = moments.windows(2).map(|pair| (pair[1] - pair[0], pair[0]));
    gaps.max_by(|one, two| one.0.total_cmp(&two.0)).unwrap_or_default()
}

/// The table for people.
pub fn table(result: &Value) -> String {
    let mut lines = vec![["FAULT", "REMOVED", "FILLED", "API DOWN", "WITHOUT MUSTER"].map(str::to_owned)];
    for row in result["faults"].as_array().into_iter().flatten() {
        let cell =
            |key: &str| row[key].as_f64().map_or_else(|| "-".to_owned(), |value| format!("{value:.1} s"));
        lines.push([
            row["fault"].as_str().unwrap_or_default().to_owned(),
            cell("death_to_removal_seconds"),
            cell("vacancy_to_new_voter_seconds"),
            cell("api_down_seconds"),
            cell("api_down_seconds_muster_stopped"),
        ]);
    }
    view::table(&lines)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_longest_gap_is_between_answers_of_any_host() {
        assert_eq!(longest_gap(vec![1.0, 9.0, 2.0, 4.5]), (4.5, 4.5));
        assert_eq!(longest_gap(vec![1.0]), (0.0, 0.0));
    }
}
