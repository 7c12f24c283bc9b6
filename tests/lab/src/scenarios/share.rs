//! Divides scenarios among several runs.

use std::str::FromStr;

use super::{Scenario, by_cluster};

/// One of several shares of about equal size, written `3/10`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Share {
    index: usize,
    count: usize,
}

impl Share {
    /// Deals the scenarios in turn, because neighbours take similar times. Those that share a cluster stay
    /// together.
    pub fn select(self, scenarios: &[Scenario]) -> Vec<Scenario> {
        by_cluster(scenarios).into_iter().skip(self.index).step_by(self.count).flatten().collect()
    }
}

impl FromStr for Share {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        const ADVICE: &str = "write a share as 3/10";
        let (which, count) = text.split_once('/').ok_or(ADVICE)?;
        let count: usize = count.parse().ok().filter(|count| *count > 0).ok_or(ADVICE)?;

        let number: usize = which.parse().ok().filter(|number| (1..=count).contains(number)).ok_or(ADVICE)?;
        Ok(Self { index: number - 1, count })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::scenarios::select;

    fn names_in(share: &str, words: &str) -> Vec<&'static str> {
        let share: Share = share.parse().unwrap();
        share.select(&select(words).unwrap()).iter().map(|scenario| scenario.name).collect()
    }

    #[test]
    fn each_scenario_is_in_one_share_with_the_one_whose_cluster_it_takes() {
        let words = "all,long,nightly";
        let shares: Vec<Vec<&str>> =
            (1..=12).map(|number| names_in(&format!("{number}/12"), words)).collect();

        for scenario in select(words).unwrap() {
            let holders: Vec<_> = shares.iter().filter(|share| share.contains(&scenario.name)).collect();
            assert_eq!(holders.len(), 1, "{}", scenario.name);
            assert!(scenario.after.is_none_or(|before| holders[0].contains(&before)), "{}", scenario.name);
        }
    }

    #[test]
    fn ten_small_shares_reach_every_long_scenario() {
        let long = select("long").unwrap().len();
        let mut reached = BTreeSet::new();

        for number in 1..=10 {
            let names = names_in(&format!("{number}/10"), "long");
            assert!((1..=long / 4).contains(&names.len()), "{names:?}");
            reached.extend(names);
        }
        assert_eq!(reached.len(), long);
    }

    #[test]
    fn a_share_that_does_not_exist_is_refused() {
        for text in ["0/3", "4/3", "1/0", "3", "/3", "e71c35e/10"] {
            assert!(text.parse::<Share>().is_err(), "{text}");
        }
    }
}
