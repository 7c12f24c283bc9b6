//! Judges the host's measurements, its paths to peers, k3s's certificates, the configuration and the number of
//! servers. A function returns `None` if there is nothing to judge. `RowResult::missing` is a failed check.

use muster_core::decide::shortcoming::{WithinLimit, free_space, latency, offset, path_mtu, synchronisation};
use muster_core::profile::Check;
use muster_core::types::{Known, Why};

use super::{HostRequirements, HostVerdict, RowResult};
use crate::{
    CertificateValidity, LiveFacts, PEER_PORTS, PeerAnswer, PeerPathMtu, PortAnswer, SlowCheckResults,
};

/// A certificate with fewer days left is reported. k3s renews those within 120 days of expiry (90 in older
/// releases) when it starts, so this happens only if it has not restarted for most of a year.
const RENEW_DAYS: i64 = 30;
const SECONDS_PER_DAY: i64 = 86_400;

pub(super) fn judge_configuration(wanted: &HostRequirements) -> Option<RowResult> {
    let (problem, lacks_only_token) = wanted.misconfigured.as_ref()?;
    let judged = RowResult::missing(
        problem.clone(),
        "correct what is named; muster config show prints every value and where it is set",
    );
    // `muster doctor` may run before the machine has its token.
    Some(if *lacks_only_token { judged.only_warn() } else { judged })
}

pub(super) fn judge_server_count(wanted: &HostRequirements) -> Option<RowResult> {
    // The configuration refuses an even number of servers. etcd may still have an even number of voters, between
    // two membership changes or after a manual one.
    if let Some(voters) = wanted.voters.filter(|voters| *voters > 0) {
        return Some(if voters % 2 == 1 {
            RowResult::ok(format!("{voters} voters, of which {} may fail", (voters - 1) / 2))
        } else {
            RowResult::missing(
                format!(
                    "etcd has {voters} voters: {} may fail, no more than with {}, and every write needs one more answer",
                    (voters - 1) / 2,
                    voters - 1
                ),
                "Muster corrects this when a machine is free: start one. Remove none by hand",
            )
        });
    }
    let (servers, founders) = wanted.servers_and_founders?;
    Some(RowResult::ok(format!(
        "{servers} wanted, of which {} may fail; {founders} {} to create the cluster",
        servers.saturating_sub(1) / 2,
        if founders == 1 { "machine is needed" } else { "machines are needed" }
    )))
}

pub(super) fn judge(
    check: Check,
    seen: &SlowCheckResults,
    live: &LiveFacts,
    wanted: &HostRequirements,
) -> Option<RowResult> {
    let limits = &wanted.limits;
    Some(match check {
        Check::DiskWritable => RowResult::missing(
            format!("the file system of k3s's data refuses writes: {}", seen.write_failure.as_ref()?),
            "this disk may be failing: check it and the power supply (dmesg), and replace what fails",
        ),
        // The row above has the reason why nothing could be measured.
        Check::DiskLatency if seen.write_failure.is_some() => return None,
        Check::DiskLatency => {
            check_limit(&seen.measured, |disk| latency(disk.fdatasync_p99_micros, disk.writes, limits))
        }
        Check::DiskFree => check_limit(&seen.disk_free_mib, |free| free_space(*free, &seen.largest, limits)),
        Check::TimeOffset => {
            check_limit(&seen.clock, |clock| offset(clock.synchronised, clock.offset_micros, limits))
        }
        Check::TimeSync => check_limit(&seen.clock, |clock| synchronisation(clock.synchronised)),
        Check::Certificates => return judge_certificates(&seen.certificates, &live.clock),
        Check::PathMtu => return judge_paths(&seen.paths),
        Check::Peers(port) => return judge_peers(port, &seen.peers),
        _ => return None,
    })
}

fn check_limit<T>(seen: &Known<T>, judge: impl FnOnce(&T) -> WithinLimit) -> RowResult {
    match seen {
        Known::Yes(value) => match judge(value) {
            Ok(detail) => RowResult::ok(detail),
            Err(why) => RowResult::missing(why.detail, why.next),
        },
        Known::Absent => RowResult::ok("there is none"),
        Known::Unknown(unread) => RowResult::unknown(unread),
    }
}

fn judge_certificates(seen: &Known<Vec<CertificateValidity>>, clock: &Known<i64>) -> Option<RowResult> {
    let seen = try_fact!(*seen)?;
    let now = *try_fact!(*clock)?;
    let expires_soon = |certificate: &CertificateValidity| {
        certificate.is_ca_ending(now) || certificate.ends - now < RENEW_DAYS * SECONDS_PER_DAY
    };
    // A CA has a warning period of its own, so the certificate that needs a warning may not be the first to expire.
    let expiring = seen.iter().filter(|certificate| expires_soon(certificate));
    let first_to_expire = seen.iter().min_by_key(|certificate| certificate.ends)?;
    let most_urgent = expiring.min_by_key(|certificate| certificate.ends).unwrap_or(first_to_expire);

    let path = &most_urgent.path;
    let days_left = (most_urgent.ends - now).div_euclid(SECONDS_PER_DAY);
    let restart = "restart k3s: it renews its certificates when it starts (k3s certificate check tells more)";
    let next = if most_urgent.is_ca() { muster_core::k3s::authority::CA_ADVICE } else { restart };
    if most_urgent.ends <= now {
        // `days_left` is rounded down, so it is already -1 on the first day after the expiry.
        let days_ago = -days_left - 1;
        return Some(RowResult::missing(format!("{path} expired {days_ago} days ago"), next));
    }
    if let Some(later) = seen.iter().find(|certificate| certificate.begins > now) {
        return Some(RowResult::missing(
            format!("{} is not valid yet: the clock is behind the one it was made under", later.path),
            "set the clock",
        ));
    }
    if expires_soon(most_urgent) {
        return Some(RowResult::missing(format!("{path} expires in {days_left} days"), next));
    }
    Some(RowResult::ok(format!("{} of them; the first expires in {days_left} days", seen.len())))
}

/// Judges whether the peers are reachable on one port, or for `None` on the ports outside `PEER_PORTS`. If some
/// answer, the others may be switched off, which is only a warning. If none does, the fault is here or in the network.
fn judge_peers(port: Option<u16>, answers: &[PeerAnswer]) -> Option<RowResult> {
    let is_for_this_row = |answer: &&PeerAnswer| match port {
        Some(port) => answer.port == port,
        None => !PEER_PORTS.contains(&answer.port),
    };
    let (reached, unreached): (Vec<&PeerAnswer>, Vec<&PeerAnswer>) =
        answers.iter().filter(is_for_this_row).partition(|answer| answer.is_reached());
    if unreached.is_empty() {
        return if reached.is_empty() { None } else { Some(RowResult::ok(describe_answers(&reached))) };
    }

    let detail = describe_answers(&unreached);
    let next = format!(
        "open TCP {} in the firewalls between the nodes, or check that the machine is on",
        unreached[0].port
    );
    if reached.is_empty() {
        return Some(RowResult::missing(detail, next));
    }
    Some(
        RowResult::ok(describe_answers(&reached)).add_finding(HostVerdict::Missing, detail, next).only_warn(),
    )
}

fn describe_answers(answers: &[&PeerAnswer]) -> String {
    let describe = |answer: &&PeerAnswer| {
        let what = match &answer.answer {
            PortAnswer::Open => "open",
            PortAnswer::Refused => "reached, nothing listens",
            PortAnswer::Silent => "silent",
            PortAnswer::Unreachable(cause) => cause.as_str(),
        };
        format!("{} TCP {}: {what}", answer.peer, answer.port)
    };
    answers.iter().map(describe).collect::<Vec<_>>().join("; ")
}

/// Judges the path MTU to each peer. A path narrower than the interface breaks pod traffic, because flannel
/// derives the pods' MTU from the interface.
fn judge_paths(seen: &[PeerPathMtu]) -> Option<RowResult> {
    let mut passed = Vec::new();
    // The verdict, the detail and the advice for each path that has not passed.
    let mut findings: Vec<(HostVerdict, String, String)> = Vec::new();
    for path in seen {
        match check_path_mtu(path) {
            Known::Absent => {}
            Known::Yes(Ok(description)) => passed.push(description),
            Known::Yes(Err(why)) => findings.push((HostVerdict::Missing, why.detail.into(), why.next.into())),
            Known::Unknown(unread) => {
                let next = "let it answer on a closed UDP port (ICMP port unreachable), or compare the \
                            networks by hand";
                findings.push((HostVerdict::Unknown, format!("{}: {unread}", path.peer), next.to_owned()));
            }
        }
    }
    let Some((_, first_problem, _)) = findings.first() else {
        return if passed.is_empty() { None } else { Some(RowResult::ok(passed.join("; "))) };
    };
    let detail = first_problem.clone();
    let is_any_too_narrow = findings.iter().any(|(verdict, ..)| *verdict == HostVerdict::Missing);
    let verdict = if is_any_too_narrow { HostVerdict::Missing } else { HostVerdict::Unknown };
    Some(RowResult { verdict, findings, ..RowResult::ok(detail) })
}

fn check_path_mtu(PeerPathMtu { peer, mtu }: &PeerPathMtu) -> Known<WithinLimit> {
    mtu.bytes.clone().map(|path_bytes| {
        let interface_bytes = mtu.own.unwrap_or(path_bytes);
        let drops_silently = mtu.silent;
        path_mtu(peer, path_bytes, interface_bytes, drops_silently)
    })
}

/// The warning for a path whose MTU is too small. `None` if it is large enough or unknown.
pub fn warn_of_small_mtu(seen: &PeerPathMtu) -> Option<Why> {
    check_path_mtu(seen).assume_absent("a path that could not be measured gets no warning")?.err()
}

#[cfg(test)]
mod tests {
    use muster_sys::edge::net::path::PathMtu;

    use super::*;

    fn answer(peer: &str, port: u16, answer: PortAnswer) -> PeerAnswer {
        PeerAnswer { peer: peer.into(), port, answer }
    }

    fn verdict(judged: Option<RowResult>) -> (HostVerdict, bool, usize) {
        judged.map(|judged| (judged.verdict, judged.blocks, judged.findings.len())).unwrap()
    }

    #[test]
    fn peers_block_only_when_none_answers() {
        let all = [
            answer("a", 6443, PortAnswer::Open),
            answer("b", 6443, PortAnswer::Silent),
            answer("a", 2380, PortAnswer::Silent),
            answer("b", 2380, PortAnswer::Unreachable("no route".into())),
            answer("a", 10250, PortAnswer::Refused),
            answer("a", 7000, PortAnswer::Open),
        ];
        assert_eq!(verdict(judge_peers(Some(6443), &all)), (HostVerdict::Ok, false, 1));
        assert_eq!(verdict(judge_peers(Some(2380), &all)), (HostVerdict::Missing, true, 1));
        assert_eq!(verdict(judge_peers(Some(10250), &all)), (HostVerdict::Ok, true, 0));
        assert_eq!(verdict(judge_peers(None, &all)), (HostVerdict::Ok, true, 0));
        assert!(judge_peers(Some(2379), &all).is_none());
    }

    #[test]
    fn a_way_that_is_narrower_than_the_interface_is_named_and_a_silent_one_says_what_is_lost() {
        let seen = |peer: &str, bytes: Option<u32>, own, silent| PeerPathMtu {
            peer: peer.into(),
            mtu: PathMtu {
                bytes: bytes
                    .map_or_else(|| Known::unknown("the packets that get there", "silence"), Known::Yes),
                own: Some(own),
                silent,
            },
        };
        let good = seen("a", Some(1_500), 1_500, false);
        for (name, all, verdict, findings, words) in [
            ("well", vec![good.clone()], HostVerdict::Ok, 0, "1500 bytes to a"),
            (
                "told",
                vec![good.clone(), seen("b", Some(1_420), 1_500, false)],
                HostVerdict::Missing,
                1,
                "the way to b carries packets of 1420 bytes, and the interface sends 1500",
            ),
            (
                "lost",
                vec![seen("b", Some(1_400), 1_500, true)],
                HostVerdict::Missing,
                1,
                "of packets to b, those of 1400 bytes arrive and those of 1500 are silently dropped",
            ),
            (
                "small",
                vec![seen("b", Some(1_300), 1_300, false)],
                HostVerdict::Missing,
                1,
                "the way to b carries 1300 bytes, which leaves pods less",
            ),
            ("unknown", vec![good, seen("b", None, 1_500, false)], HostVerdict::Unknown, 1, "b: "),
        ] {
            let judged = judge_paths(&all).unwrap();
            assert_eq!((judged.verdict, judged.findings.len()), (verdict, findings), "{name}");
            assert!(judged.detail.starts_with(words), "{name}: {}", judged.detail);
        }
        assert!(judge_paths(&[]).is_none());
    }

    #[test]
    fn certificates_are_judged_by_the_first_that_ends() {
        let now = 1_800_000_000;
        let seen = |path: &str, begins: i64, ends: i64| CertificateValidity {
            path: path.into(),
            begins: now + begins * SECONDS_PER_DAY,
            ends: now + ends * SECONDS_PER_DAY,
        };
        let judged = |all: &[CertificateValidity]| {
            let judged = judge_certificates(&Known::Yes(all.to_vec()), &Known::Yes(now)).unwrap();
            (judged.verdict, judged.detail)
        };
        let ca = seen("/ca.crt", -100, 3_550);
        for (leaf, verdict, words) in [
            (seen("/a.crt", -100, 265), HostVerdict::Ok, "2 of them; the first expires in 265 days"),
            (seen("/a.crt", -340, 25), HostVerdict::Missing, "/a.crt expires in 25 days"),
            (seen("/a.crt", -400, -35), HostVerdict::Missing, "/a.crt expired 34 days ago"),
            (seen("/a.crt", 1, 300), HostVerdict::Missing, "/a.crt is not valid yet"),
        ] {
            let message = judged(&[ca.clone(), leaf]);
            assert!(message.0 == verdict && message.1.starts_with(words), "{message:?}");
        }
        assert!(judge_certificates(&Known::Absent, &Known::Yes(now)).is_none());
        let unread = judge_certificates(&Known::unknown("a.crt", "nonsense"), &Known::Yes(now)).unwrap();
        assert_eq!(unread.verdict, HostVerdict::Unknown);
    }

    #[test]
    fn an_even_number_of_voters_is_told_whatever_was_configured() {
        let judged = |counts, voters| {
            judge_server_count(&HostRequirements {
                servers_and_founders: counts,
                voters,
                ..HostRequirements::default()
            })
            .map(|judged| (judged.verdict, judged.detail))
        };
        let counts = Some((3, 3));
        let message = "3 wanted, of which 1 may fail; 3 machines are needed to create the cluster".to_owned();
        assert_eq!(judged(counts, None), Some((HostVerdict::Ok, message.clone())));
        assert_eq!(judged(counts, Some(0)), Some((HostVerdict::Ok, message)), "an agent knows of none");
        assert_eq!(
            judged(counts, Some(5)),
            Some((HostVerdict::Ok, "5 voters, of which 2 may fail".to_owned()))
        );
        for (voters, words) in [
            (2, "etcd has 2 voters: 0 may fail, no more than with 1, and every write needs one more answer"),
            (4, "etcd has 4 voters: 1 may fail, no more than with 3, and every write needs one more answer"),
        ] {
            assert_eq!(judged(counts, Some(voters)), Some((HostVerdict::Missing, words.to_owned())));
        }
        assert_eq!(judged(None, None), None);
    }
}
