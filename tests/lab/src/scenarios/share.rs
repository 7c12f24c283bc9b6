//! Divides scenarios among several runs.

use std::str::FromStr;

use super::{Scenario, by_cluster};

/// The number of digits in the full hash of a commit.
const COMMIT_DIGITS: usize = 40;

/// One of several shares of about equal size, written `3/10`. In `COMMIT/10`, the commit's hash chooses it.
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
        const ADVICE: &str = "write a share as 3/10, or as COMMIT/10 with a commit's full hash";
        let (which, count) = text.split_once('/').ok_or(ADVICE)?;
        let count: usize = count.parse().ok().filter(|count| *count > 0).ok_or(ADVICE)?;

        let index = if which.len() == COMMIT_DIGITS {
            let number = which.get(..7).and_then(|digits| usize::from_str_radix(digits, 16).ok());
            number.map(|number| number % count)
        } else {
            which.parse().ok().filter(|number| (1..=count).contains(number)).map(|number: usize| number - 1)
        };
        Ok(Self { index: index.ok_or(ADVICE)?, count })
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
    fn commits_take_small_shares_that_reach_every_long_scenario() {
        let long = select("long").unwrap().len();
        let mut reached = BTreeSet::new();

        for commit in 0xe71_c350..0xe71_c35a_u32 {
            let names = names_in(&format!("{commit:07x}{}/10", "f".repeat(33)), "long");
            assert!((1..=long / 4).contains(&names.len()), "{names:?}");
            reached.extend(names);
        }
        assert_eq!(reached.len(), long);
    }

    #[test]
    fn a_share_that_does_not_exist_is_refused() {
        for text in ["0/3", "4/3", "1/0", "3", "/3", "e71c35e/10", format!("{}/10", "z".repeat(40)).as_str()]
        {
            assert!(text.parse::<Share>().is_err(), "{text}");
        }
    }
}
