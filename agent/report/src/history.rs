//! Derives the cluster's event log ("b replaced a as a server") by comparing each status of this machine with the
//! one before. Nothing is gossiped for it, so the log has a gap for the time in which this machine was off.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use muster_core::gossip::Role;
use muster_core::status::{Status, StatusEvent, StatusPeer, StatusRevision};
use muster_core::types::{Instant, Phase, Recovery, Rule, brief, counted, listed, recovery};
use muster_sys::edge::clock;
use muster_sys::wrap::wrap;

use super::decisions::chain::Entry;
use super::decisions::{Decision, Kind};

pub const EVENTS_IN_STATUS: usize = 6;
/// A shorter silence is no event: a restart of Muster takes about as long.
const MIN_SILENCE_SECONDS: u64 = 20;
/// If Muster was down for more seconds than this, its last status is too old to compare with.
const MAX_RESTART_SECONDS: u64 = 60;
/// Within this many seconds of its start, Muster learns of the machines that were already silent.
const FIRST_GOSSIP_SECONDS: u64 = 5;
/// A leaky bucket keeps flapping machines from filling the log. One event drains from it in this time.
const DRAIN_TIME: Duration = Duration::from_secs(600);
/// The bucket's capacity for events about agents, and for all events.
const AGENT_EVENT_BURST: u32 = 40;
const EVENT_BURST: u32 = 80;

pub fn event_of(entry: &Entry) -> StatusEvent {
    StatusEvent { unix: entry.unix_ms.div_euclid(1_000), text: entry.decision.detail.clone() }
}

/// The time, and next to it the text.
pub fn event_lines(event: &StatusEvent, indent: &str, width: usize) -> String {
    let first = format!("{indent}{}  ", clock::utc_minute(event.unix));
    wrap(&brief(&event.text), &first, &" ".repeat(first.len()), width)
}

/// The end of `muster status`.
pub fn section(status: &Status, width: usize) -> String {
    let lines: String = status.last_events().iter().map(|event| event_lines(event, "  ", width)).collect();
    if lines.is_empty() { lines } else { format!("\nLast events (UTC). For more: muster log\n{lines}") }
}

/// What is remembered about the machine with a given name.
#[derive(Debug, Default)]
struct Machine {
    /// The role in which it last served.
    role: Option<Role>,
    /// Whether it was seen joining. Otherwise it may be an old member that this machine has only just heard of.
    was_seen_joining: bool,
    is_silence_noted: bool,
    /// Whether it is a lost server whose place another has taken.
    replaced: bool,
    k3s_version: Option<String>,
    muster_version: Option<String>,
}

/// The event's rule (its stable name), such as `joined`, and the text that follows the machine's name in the log.
type Change = (&'static str, String);

impl Machine {
    /// Updates what is remembered, and returns what has changed.
    fn update(&mut self, peer: &StatusPeer, status: &Status) -> Vec<Change> {
        let mut events = Vec::new();
        // A machine that shuts down may be off before it can report that it has left.
        let went_off_while_leaving =
            !peer.live && peer.why == Rule::Leaving && !status.k3s.voters.contains_key(&peer.name);
        if peer.has_left() || went_off_while_leaving {
            if self.role.is_some() {
                events.push(("left", "left the cluster".to_owned()));
            }
            *self = Self::default();
        } else if !peer.live {
            events.extend(self.note_silence(peer, status));
        } else if peer.phase == Phase::Joining {
            self.was_seen_joining = true;
        } else if peer.phase == Phase::Serving && peer.runs_k3s() {
            events.extend(self.describe_new_service(peer.role));
            for (program, old, new) in [
                ("k3s", &self.k3s_version, &peer.k3s_version),
                ("Muster", &self.muster_version, &peer.version),
            ] {
                if let (Some(old), Some(new)) = (old, new)
                    && old != new
                {
                    events.push(("version-changed", format!("went from {program} {old} to {new}")));
                }
            }
            let k3s_version = peer.k3s_version.clone().or(self.k3s_version.take());
            let muster_version = peer.version.clone().or(self.muster_version.take());
            *self = Self { role: Some(peer.role), k3s_version, muster_version, ..Self::default() };
        }
        events
    }

    /// How the machine has come to serve in this role. `None` if it did so before, or has only just been heard of.
    fn describe_new_service(&self, role: Role) -> Option<Change> {
        let role_text = if role == Role::Server { "a server" } else { "an agent" };
        if self.role.is_none() && self.was_seen_joining {
            Some(("joined", format!("joined as {role_text}")))
        } else if self.is_silence_noted {
            Some(("back", format!("came back as {role_text}")))
        } else if self.role.is_some_and(|before| before != role) {
            Some(("role-changed", format!("became {role_text}")))
        } else if self.was_seen_joining {
            Some(("rejoined", format!("rejoined as {role_text}")))
        } else {
            None
        }
    }

    fn awaits_successor(&self) -> bool {
        self.role == Some(Role::Server) && !self.replaced
    }

    /// Reports a lasting silence, once.
    fn note_silence(&mut self, peer: &StatusPeer, status: &Status) -> Option<Change> {
        if !has_lasting_silence(peer, status) {
            return None;
        }
        if self.role.is_none() {
            // It was already off when Muster started, so the time is unknown and no event is logged.
            if peer.role == Role::Server && peer.phase == Phase::Serving {
                (self.role, self.is_silence_noted) = (Some(Role::Server), true);
            }
            return None;
        }
        if self.is_silence_noted || peer.why == Rule::Leaving {
            return None;
        }
        self.is_silence_noted = true;
        Some(if peer.reboots {
            ("rebooting", "went down to reboot".to_owned())
        } else if status.k3s.without_muster.contains(&peer.name) {
            ("silent", "stopped answering, but k3s still ran there".to_owned())
        } else {
            ("silent", "stopped answering".to_owned())
        })
    }
}

fn has_lasting_silence(peer: &StatusPeer, status: &Status) -> bool {
    peer.reboots || peer.silent_seconds >= Some(MIN_SILENCE_SECONDS.min(status.wanted.grace_seconds))
}

#[derive(Debug, Default)]
pub struct History {
    machines: BTreeMap<String, Machine>,
    voters: BTreeSet<String>,
    has_seen_status: bool,
    /// The number of the pause that is in force.
    pause: Option<u64>,
    revision: Option<StatusRevision>,
    /// The number of the last recovery. `None` until this machine is a member.
    recovery_number: Option<u64>,
    /// The machine that has begun to restore a lost cluster.
    restorer: Option<String>,
    lacks_quorum: bool,
    bucket_empty_at: Instant,
}

impl History {
    /// Continues from the last status of the previous run, so that a restart of Muster does not hide the death of
    /// a server.
    pub fn resume(last: &Status, now_unix: i64) -> Self {
        if now_unix.abs_diff(last.written_unix) > MAX_RESTART_SECONDS {
            return Self::default();
        }

        // Remember the servers that were live, or whose silence began during that run and was too short to be logged.
        let uptime_seconds =
            last.timeline.last().map_or(0.0, |phase| phase.at_seconds + phase.seconds) as u64;
        let has_just_fallen_silent = |peer: &StatusPeer| {
            !has_lasting_silence(peer, last)
                && peer.silent_seconds.unwrap_or(0) + FIRST_GOSSIP_SECONDS < uptime_seconds
        };
        let machines = by_name(last)
            .into_values()
            .filter(|peer| peer.role == Role::Server && peer.phase == Phase::Serving)
            .filter(|peer| peer.live || has_just_fallen_silent(peer))
            .map(|peer| (peer.name.clone(), Machine { role: Some(Role::Server), ..Machine::default() }))
            .collect();
        Self { machines, ..Self::default() }
    }

    /// Returns the events since the last status. Each `note_` method updates what is remembered for its kind of event.
    pub fn observe(&mut self, now: Instant, status: &Status) -> Vec<Decision> {
        let own = status.own_as_peer();
        let mut events = self.note_pause_and_revision(status);
        events.extend(self.note_recoveries(status, &own));
        events.extend(self.note_quorum(status));
        events.extend(self.note_removed_voters(status));

        let machines: Vec<&StatusPeer> =
            by_name(status).into_values().filter(|machine| machine.name != own.name).chain([&own]).collect();
        // Machines with the same change share a line.
        let mut server_changes: BTreeMap<Change, Vec<&str>> = BTreeMap::new();
        let mut agent_changes: BTreeMap<Change, Vec<&str>> = BTreeMap::new();
        for machine in &machines {
            let changes = if machine.role == Role::Server { &mut server_changes } else { &mut agent_changes };
            let known = self.machines.entry(machine.name.clone()).or_default();
            for change in known.update(machine, status) {
                changes.entry(change).or_default().push(&machine.name);
            }
        }

        for ((rule, phrase), names) in server_changes {
            let new_servers = if matches!(rule, "joined" | "role-changed") { names.len() } else { 0 };
            let replaced = self.mark_replaced(new_servers, &machines, status);
            let mut event = machines_event(&names, rule, phrase);
            if !replaced.is_empty() {
                event.detail = describe_replacement(&names, &replaced, status.wanted.spares);
            }
            events.push(event);
        }
        self.forget_departed(&machines, status);

        events.retain(|_| self.take_log_slot(now, EVENT_BURST));
        for ((rule, phrase), names) in agent_changes {
            if self.take_log_slot(now, AGENT_EVENT_BURST) {
                events.push(machines_event(&names, rule, phrase));
            }
        }
        events
    }

    fn note_pause_and_revision(&mut self, status: &Status) -> Vec<Decision> {
        let mut events = Vec::new();
        let pause = status.paused().map(|pause| pause.number);
        if self.has_seen_status && pause != self.pause {
            events.push(match status.paused() {
                Some(pause) => cluster_event("pause-began", pause.origin()),
                None => cluster_event("pause-ended", "the pause ended".to_owned()),
            });
        }
        if self.has_seen_status
            && status.revision != self.revision
            && let Some(revision) = &status.revision
        {
            let goes_back = revision.undone || revision.restores.is_some();
            let rule = if goes_back { "revision-undone" } else { "revision-began" };
            events.push(cluster_event(rule, describe_revision(revision)));
        }

        self.has_seen_status = true;
        self.pause = pause;
        self.revision.clone_from(&status.revision);
        events
    }

    fn note_recoveries(&mut self, status: &Status, own: &StatusPeer) -> Vec<Decision> {
        let mut events = Vec::new();
        let is_restoring = |peer: &&StatusPeer| peer.live && peer.why == Rule::RestoringBackup;
        if let Some(restorer) = status.peers.iter().chain([own]).find(is_restoring)
            && self.restorer.as_ref() != Some(&restorer.name)
        {
            self.restorer = Some(restorer.name.clone());
            let text = format!("{} began to restore the lost cluster from a backup", restorer.name);
            events.push(cluster_event("recovered", text));
        }

        // A recovery is logged only if its number rises while this machine is a member. Otherwise a machine that
        // joins later would log an old recovery as new.
        if let Some(recovery) = &status.recovery
            && self.recovery_number.is_some_and(|known| known < recovery.number)
        {
            events.push(cluster_event("recovered", describe_recovery(recovery)));
            self.recovery_number = Some(recovery.number);
        }
        if own.runs_k3s() {
            self.recovery_number = Some(recovery::recovery_number(status.recovery.as_deref()));
        }
        events
    }

    fn note_quorum(&mut self, status: &Status) -> Option<Decision> {
        if !self.lacks_quorum && status.why.iter().any(|why| why.rule == Rule::QuorumLost) {
            self.lacks_quorum = true;
            Some(cluster_event("quorum-lost", format!("{} lost the quorum", status.node.name)))
        } else if self.lacks_quorum && status.phase == Phase::Serving {
            self.lacks_quorum = false;
            Some(cluster_event("quorum-back", format!("{} regained the quorum", status.node.name)))
        } else {
            None
        }
    }

    fn note_removed_voters(&mut self, status: &Status) -> Vec<Decision> {
        let before = std::mem::replace(&mut self.voters, status.k3s.voters.keys().cloned().collect());
        // An empty list means that this machine is no longer a server, and not that all voters were removed.
        if self.voters.is_empty() {
            return Vec::new();
        }

        let mut events = Vec::new();
        let is_accounted_for = |peer: &StatusPeer| peer.live || peer.has_left() || peer.why == Rule::Leaving;
        for name in before.difference(&self.voters) {
            let is_silent = *name != status.node.name
                && !status.peers.iter().any(|peer| peer.name == *name && is_accounted_for(peer));
            let cause = if is_silent { " did not answer, and" } else { "" };
            let text = format!("{name}{cause} was removed from the servers");
            events.push(Decision::new(Kind::Cluster, name, "server-removed", text));
            if is_silent {
                // Remember it as a lost server. It is not known as one if it was off before Muster started.
                let machine = self.machines.entry(name.clone()).or_default();
                (machine.role, machine.is_silence_noted) = (Some(Role::Server), true);
            }
        }
        events
    }

    /// Marks up to `limit` lost servers as replaced, and returns their names.
    fn mark_replaced(&mut self, limit: usize, machines: &[&StatusPeer], status: &Status) -> Vec<String> {
        let is_live = |name: &String| machines.iter().any(|peer| peer.live && peer.name == *name);
        let mut names = Vec::new();
        for (name, machine) in &mut self.machines {
            let is_lost =
                machine.awaits_successor() && !status.k3s.voters.contains_key(name) && !is_live(name);
            if is_lost && names.len() < limit {
                machine.replaced = true;
                names.push(name.clone());
            }
        }
        names
    }

    /// Forgets the machines that the status no longer lists, except for servers that await a successor.
    fn forget_departed(&mut self, machines: &[&StatusPeer], status: &Status) {
        let is_server = |machine: &Machine| machine.role == Some(Role::Server);
        let live_servers =
            machines.iter().filter(|peer| peer.live && self.machines.get(&peer.name).is_some_and(is_server));
        if live_servers.count() >= status.wanted.servers {
            // No server is missing, so a server that joins later must not count as a lost server's successor.
            self.mark_replaced(usize::MAX, machines, status);
        }

        if self.machines.len() > machines.len() {
            let listed: BTreeSet<&str> = machines.iter().map(|machine| &*machine.name).collect();
            self.machines.retain(|name, machine| listed.contains(&**name) || machine.awaits_successor());
        }
    }

    /// Adds an event to the leaky bucket, or returns false if that already holds `burst` events.
    fn take_log_slot(&mut self, now: Instant, burst: u32) -> bool {
        let has_room = self.bucket_empty_at - now < DRAIN_TIME * burst;
        if has_room {
            self.bucket_empty_at = self.bucket_empty_at.max(now) + DRAIN_TIME;
        }
        has_room
    }
}

fn cluster_event(rule: &str, text: String) -> Decision {
    Decision::new(Kind::Cluster, "cluster", rule, text)
}

fn machines_event(names: &[&str], rule: &str, mut phrase: String) -> Decision {
    if names.len() > 1 {
        phrase = phrase.replace("a server", "servers").replace("an agent", "agents");
    }
    Decision::new(Kind::Cluster, listed(names), rule, format!("{} {phrase}", listed(names)))
}

fn describe_replacement(successors: &[&str], replaced: &[String], spares: usize) -> String {
    let spares_left = if spares == 0 { "no spare is".to_owned() } else { counted(spares, "spare") };
    format!("{} replaced {} as a server; {spares_left} left", listed(successors), replaced.join(", "))
}

fn describe_revision(revision: &StatusRevision) -> String {
    let StatusRevision { number, by, changes, undone, restores } = revision;
    let names: Vec<&str> = changes.iter().map(String::as_str).collect();
    // Workers do not learn which settings have changed.
    let changes = if names.is_empty() { "the settings".to_owned() } else { listed(&names) };

    if *undone {
        format!("revision {number} was undone")
    } else if restores.is_some() {
        format!("revision {number} from {by} undid the last change of {changes}")
    } else {
        format!("revision {number} from {by} changed {changes}")
    }
}

fn describe_recovery(recovery: &Recovery) -> String {
    let name = &recovery.name;
    match &recovery.restores {
        Some(backup) => format!("{name} began to restore the cluster from backup {backup}"),
        None if recovery.keeps => format!("muster recover on {name} kept the running cluster"),
        None => format!("{name} began to recover the cluster from its own data"),
    }
}

/// The peers by name. If a name has had several identities, the most recently heard identity wins.
fn by_name(status: &Status) -> BTreeMap<&str, &StatusPeer> {
    let mut newest: BTreeMap<&str, &StatusPeer> = BTreeMap::new();
    for peer in &status.peers {
        let known = newest.entry(&peer.name).or_insert(peer);
        if peer.recency_key() < known.recency_key() {
            *known = peer;
        }
    }
    newest
}

#[cfg(test)]
mod tests {
    use muster_core::status::pause::StatusPause;
    use muster_core::status::testing::{cluster, peer};

    use super::*;

    /// A machine that has seen the healthy cluster.
    struct Watcher(History, Status);

    impl Watcher {
        fn of(status: Status) -> Self {
            let mut watcher = Self(History::default(), status);
            assert_eq!(watcher.after(|_| ()), [""; 0]);
            watcher
        }

        fn after(&mut self, change: impl FnOnce(&mut Status)) -> Vec<String> {
            change(&mut self.1);
            let events = self.0.observe(Instant::ZERO, &self.1);
            assert_eq!(self.0.observe(Instant::ZERO, &self.1), [], "an event is logged once");
            events.into_iter().map(|decision| decision.detail).collect()
        }
    }

    fn silence(at: usize, seconds: u64) -> impl FnOnce(&mut Status) {
        move |status| (status.peers[at].live, status.peers[at].silent_seconds) = (false, Some(seconds))
    }

    #[test]
    fn a_change_of_the_settings_is_an_event_without_its_values() {
        let names = vec!["healing.grace-s".to_owned()];
        let change = muster_core::config::revisions::Change {
            number: 3,
            by: "node2".into(),
            names,
            ..Default::default()
        };
        let mut watcher = Watcher::of(cluster());
        let began = watcher.after(|status| status.revision = Some(StatusRevision::of(&change)));
        assert_eq!(began, ["revision 3 from node2 changed healing.grace-s"]);
        let mut restarted = Watcher::of(watcher.1);
        assert_eq!(
            restarted.after(|status| status.revision.as_mut().unwrap().undone = true),
            ["revision 3 was undone"]
        );

        let undo = StatusRevision { number: 4, restores: Some(1), ..StatusRevision::of(&change) };
        assert_eq!(
            restarted.after(|status| status.revision = Some(undo)),
            ["revision 4 from node2 undid the last change of healing.grace-s"]
        );
    }

    #[test]
    fn a_restore_and_the_return_of_a_server_are_events() {
        let known = muster_core::founding::testing::certificate(1);
        let recovery = serde_json::json!({
            "number": 1, "cluster": known.cluster_id, "survivor": known.founder, "name": "node1", "reason": "", "restores": "b7",
        });
        let mut watcher = Watcher::of(cluster());

        let restored = watcher.after(|status| status.recovery = serde_json::from_value(recovery).unwrap());
        assert_eq!(restored, ["node1 began to restore the cluster from backup b7"]);

        watcher.after(|status| status.peers[0].phase = Phase::Joining);
        assert_eq!(
            watcher.after(|status| status.peers[0].phase = Phase::Serving),
            ["node2 rejoined as a server"]
        );

        let from_store =
            Watcher::of(watcher.1).after(|status| status.peers[1].why = Rule::RestoringBackup.to_string());
        assert_eq!(from_store, ["node3 began to restore the lost cluster from a backup"]);
    }

    #[test]
    fn a_server_that_powers_off_while_leaving_has_left_once_its_vote_is_gone() {
        let mut watcher = Watcher::of(cluster());
        watcher.after(|status| status.peers[0].why = Rule::Leaving.to_string());
        assert!(watcher.after(silence(0, 5)).is_empty());

        let events = watcher.after(|status| _ = status.k3s.voters.remove("node2"));
        assert_eq!(events, ["node2 was removed from the servers", "node2 left the cluster"]);
    }

    #[test]
    fn a_death_and_its_replacement_are_told_in_order() {
        let mut watcher = Watcher::of(cluster());
        assert!(watcher.after(silence(1, 5)).is_empty());
        assert_eq!(watcher.after(silence(1, 25)), ["node3 stopped answering"]);
        assert_eq!(
            watcher.after(|status| _ = status.k3s.voters.remove("node3")),
            ["node3 did not answer, and was removed from the servers"]
        );
        let promoted =
            watcher.after(|status| (status.peers[2].role, status.wanted.spares) = (Role::Server, 0));
        assert_eq!(promoted, ["node4 replaced node3 as a server; no spare is left"]);
        assert_eq!(
            watcher.after(|status| status.peers[1] = peer("node3", "agent")),
            ["node3 came back as an agent"]
        );
    }

    #[test]
    fn a_restart_neither_hides_a_death_nor_repeats_it() {
        let events_after_restart = |silent_seconds: Option<u64>, uptime_seconds: u64, gap_seconds: i64| {
            let mut last = cluster();
            (last.peers[1].live, last.peers[1].silent_seconds) = (silent_seconds.is_none(), silent_seconds);
            let timeline =
                serde_json::json!([{ "phase": "serving", "at_seconds": 0, "seconds": uptime_seconds }]);
            last.timeline = serde_json::from_value(timeline).unwrap();

            Watcher(History::resume(&last, last.written_unix + gap_seconds), last).after(silence(1, 25))
        };

        assert_eq!(events_after_restart(Some(9), 600, 2), ["node3 stopped answering"]);
        assert_eq!(events_after_restart(None, 600, 2), ["node3 stopped answering"]);
        assert!(events_after_restart(Some(25), 600, 2).is_empty(), "the last run has logged it");
        assert!(events_after_restart(Some(9), 10, 2).is_empty(), "it died before the last run");
        assert!(events_after_restart(None, 600, 3_600).is_empty(), "the time of its death is unknown");
    }

    #[test]
    fn a_server_that_was_off_before_the_start_is_named_at_its_replacement() {
        let mut status = cluster();
        silence(1, 60)(&mut status);
        let mut watcher = Watcher::of(status);
        assert_eq!(watcher.after(|status| _ = status.k3s.voters.remove("node3")).len(), 1);
        assert!(
            watcher.after(|status| status.peers[2].role = Role::Server)[0]
                .starts_with("node4 replaced node3")
        );
    }

    #[test]
    fn an_agent_names_the_replaced_server_without_a_list_of_voters_and_only_once() {
        let mut status = cluster();
        status.k3s.voters.clear();
        silence(1, 60)(&mut status);
        let promote = |status: &mut Status| status.peers[2].role = Role::Server;
        assert!(Watcher::of(status.clone()).after(promote)[0].starts_with("node4 replaced node3"));
        status.peers.push(peer("node5", "server"));
        assert_eq!(Watcher::of(status).after(promote), ["node4 became a server"]);
    }

    #[test]
    fn a_machine_that_is_only_heard_late_has_not_joined() {
        let mut watcher = Watcher::of(cluster());
        assert!(watcher.after(|status| status.peers.push(peer("node5", "agent"))).is_empty());
        watcher.after(|status| {
            status.peers.push(StatusPeer { phase: Phase::Joining, ..peer("node6", "agent") })
        });
        assert_eq!(
            watcher.after(|status| status.peers[4].phase = Phase::Serving),
            ["node6 joined as an agent"]
        );
        assert_eq!(
            watcher.after(|status| status.peers[4].why = "left-cluster".to_owned()),
            ["node6 left the cluster"]
        );
        assert!(watcher.after(silence(4, 600)).is_empty());
    }

    #[test]
    fn a_pause_is_an_event_unless_it_was_there_at_the_start() {
        let pause = StatusPause { in_force: true, by: "node2".to_owned(), ..StatusPause::default() };
        let mut watcher = Watcher::of(Status { pause: Some(pause.clone()), ..cluster() });
        assert_eq!(watcher.after(|status| status.pause = None), ["the pause ended"]);
        assert_eq!(watcher.after(|status| status.pause = Some(pause)), ["muster pause ran on node2"]);
    }

    #[test]
    fn an_agent_that_flaps_leaves_room_for_the_servers() {
        let mut watcher = Watcher::of(cluster());
        let flap = |_| {
            watcher.after(silence(2, 60)).len() + watcher.after(|status| status.peers[2].live = true).len()
        };
        assert_eq!((0..100).map(flap).sum::<usize>(), 40);
        assert_eq!(watcher.after(silence(0, 60)), ["node2 stopped answering"]);
    }

    #[test]
    fn the_status_ends_with_the_events_of_the_last_week() {
        let mut status = Status { written_unix: 30 * 86_400, ..cluster() };
        let event =
            |days: i64, text: &str| StatusEvent { unix: days * 86_400 + 11_520, text: text.to_owned() };
        status.history = vec![event(2, "old"), event(29, "node3 stopped\u{1b}answering")];
        let text = crate::summary(&status, 80);
        assert!(text.ends_with("muster log\n  Jan 30 03:12  node3 stopped answering\n"), "{text}");
    }
}
