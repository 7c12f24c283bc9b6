//! Sums up the visitor's requests.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// Equal failures are printed as one line, unless this time lies between them.
const BURST_PAUSE: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Route {
    FloatingAddress,
    Balancer,
}

#[derive(Debug, Clone)]
pub(super) struct Visit {
    pub route: Route,
    pub address: String,
    pub began: Instant,
    pub ended: Instant,
    pub failure: Option<String>,
}

/// The requests of one route.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Tally {
    pub requests: usize,
    pub failed: usize,
    /// The longest time without a good answer.
    pub longest_gap: Duration,
    /// From the start of the report until the last failed request was sent.
    pub back_after: Duration,
}

#[derive(Debug, Clone)]
pub struct Report {
    pub floating_address: Tally,
    pub balancer: Tally,
    /// Whether the balancer has dropped its last machine.
    pub has_dropped_all: bool,
    /// The failures and the balancer's changes, each with its time of day.
    events: Vec<String>,
}

impl Tally {
    fn count(route: Route, visits: &[Visit], since: Instant, until: Instant) -> Self {
        let (failed, answered): (Vec<&Visit>, Vec<&Visit>) =
            visits.iter().filter(|visit| visit.route == route).partition(|visit| visit.failure.is_some());

        let mut moments = Vec::from_iter(answered.iter().map(|visit| visit.ended).chain([since, until]));
        moments.sort();

        Self {
            requests: failed.len() + answered.len(),
            failed: failed.len(),
            longest_gap: moments.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap_or_default(),
            back_after: failed
                .iter()
                .map(|visit| visit.began.duration_since(since))
                .max()
                .unwrap_or_default(),
        }
    }

    fn describe(&self) -> String {
        let mut text = format!(
            "{} of {} requests failed, longest gap {:.1} s",
            self.failed,
            self.requests,
            self.longest_gap.as_secs_f64()
        );
        if self.failed > 0 {
            text += &format!(", last failure after {:.1} s", self.back_after.as_secs_f64());
        }
        text
    }
}

impl Report {
    pub(super) fn new(mut visits: Vec<Visit>, mut events: Vec<(Instant, String)>, since: Instant) -> Self {
        let now = Instant::now();
        visits.sort_by_key(|visit| visit.began);
        events.extend(describe_bursts(&visits));
        events.sort();

        Self {
            floating_address: Tally::count(Route::FloatingAddress, &visits, since, now),
            balancer: Tally::count(Route::Balancer, &visits, since, now),
            has_dropped_all: false,
            events: events.iter().map(|(at, text)| format!("  {} {text}", format_time_of_day(*at))).collect(),
        }
    }

    pub fn to_lines(&self) -> Vec<String> {
        let routes =
            [("behind the balancer", self.balancer), ("at the floating address", self.floating_address)];
        let used = routes.iter().filter(|(_, tally)| tally.requests > 0);
        let sums = used.map(|(route, tally)| format!("{route}: {}", tally.describe()));
        sums.chain(self.events.iter().cloned()).collect()
    }
}

fn describe_bursts(visits: &[Visit]) -> Vec<(Instant, String)> {
    let mut bursts: Vec<Vec<&Visit>> = Vec::new();
    for visit in visits.iter().filter(|visit| visit.failure.is_some()) {
        let continues = |last: &&Visit| {
            last.address == visit.address
                && last.failure == visit.failure
                && visit.began - last.began < BURST_PAUSE
        };
        match bursts.iter().position(|burst| burst.last().is_some_and(continues)) {
            Some(position) => bursts[position].push(visit),
            None => bursts.push(vec![visit]),
        }
    }

    let describe = |burst: &Vec<&Visit>| {
        let first = burst.first()?;
        let seconds = (burst.last()?.began - first.began).as_secs_f64();
        let failure = first.failure.as_ref()?;
        Some((first.began, format!("{}: {failure} ({} in {seconds:.1} s)", first.address, burst.len())))
    };
    bursts.iter().filter_map(describe).collect()
}

/// In UTC, to compare with the hosts' journals.
fn format_time_of_day(moment: Instant) -> String {
    let time = (SystemTime::now() - moment.elapsed()).duration_since(UNIX_EPOCH).unwrap_or_default();
    let seconds = time.as_secs();
    format!(
        "{:02}:{:02}:{:02}.{:03}",
        seconds / 3600 % 24,
        seconds / 60 % 60,
        seconds % 60,
        time.subsec_millis()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gap_lasts_from_one_good_answer_to_the_next_or_to_the_end() {
        let since = Instant::now();
        let at = |seconds| since + Duration::from_secs(seconds);
        let visit = |route, second, failure: Option<&str>| Visit {
            route,
            address: String::new(),
            began: at(second),
            ended: at(second + 1),
            failure: failure.map(str::to_owned),
        };
        let visits = [
            visit(Route::Balancer, 0, None),
            visit(Route::Balancer, 2, Some("refused")),
            visit(Route::FloatingAddress, 3, None),
            visit(Route::Balancer, 5, None),
        ];

        let tally = Tally::count(Route::Balancer, &visits, since, at(7));
        let expected =
            Tally { requests: 3, failed: 1, longest_gap: at(5) - since, back_after: at(2) - since };
        assert_eq!(tally, expected);
        assert_eq!(Tally::count(Route::Balancer, &visits, since, at(20)).longest_gap.as_secs(), 14);
    }
}
