//! Where a formation spends its time, according to k3s's own log.

use anyhow::Result;

use crate::host::Host;
use crate::journal::times;

/// The name of each milestone, and the text of the line that marks it.
const MILESTONES: [(&str, &str); 7] = [
    ("service", "Starting k3s.service"),
    ("unpacked", "Starting k3s v"),
    ("etcd_starts", "starting an etcd server"),
    ("promoted", "\"promote member\""),
    ("etcd_serves", "ready to serve client requests"),
    ("api_ready", "k3s is up and running"),
    ("node_registered", "Successfully registered node"),
];

/// The milestones that one server reached, in seconds after the formation began.
pub(super) type Timeline = Vec<(String, f64)>;

/// The timelines of all servers, in the order in which they started k3s.
pub(super) fn read(hosts: &[Host], began: f64) -> Result<Vec<Timeline>> {
    let timeline = |host: &Host| Ok(parse(&host.journal(Some("k3s.service"), &[])?, began));
    let mut all = hosts.iter().map(timeline).collect::<Result<Vec<_>>>()?;
    let start = |timeline: &Timeline| timeline.first().map_or(f64::MAX, |(_, seconds)| *seconds);
    all.sort_by(|a, b| start(a).total_cmp(&start(b)));
    // The founder votes from the start. Its log shows the promotions of others.
    all[0].retain(|(name, _)| name != "promoted");
    Ok(all)
}

fn parse(journal: &str, began: f64) -> Timeline {
    let reached =
        |(name, text): &(&str, &str)| Some(((*name).to_owned(), times(journal, text).next()? - began));
    MILESTONES.iter().filter_map(reached).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_milestone_is_the_first_line_with_its_text() {
        let journal = "[  101.5] systemd[1]: Starting k3s.service - k3s server...\n\
            [  103.0] k3s[82]: level=info msg=\"Starting k3s v1.36.3+k3s1\"\n\
            [  120.0] k3s[99]: level=info msg=\"Starting k3s v1.36.3+k3s1\"\n";
        assert_eq!(parse(journal, 100.0), [("service".to_owned(), 1.5), ("unpacked".to_owned(), 3.0)]);
    }
}
