//! Divides histories and crash points among several runs.

use std::str::FromStr;

/// One of several shares of equal size, written `3/10`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Share {
    index: usize,
    count: usize,
}

impl Share {
    /// Deals the items in turn, so that each share has some of every part of the list.
    pub fn select<T>(self, items: impl IntoIterator<Item = T>) -> impl Iterator<Item = T> {
        items.into_iter().skip(self.index).step_by(self.count)
    }
}

impl FromStr for Share {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let numbers = text.split_once('/').and_then(|(a, b)| Some((a.parse().ok()?, b.parse().ok()?)));
        match numbers {
            Some((number, count)) if (1..=count).contains(&number) => Ok(Self { index: number - 1, count }),
            _ => Err("write a share as 3/10"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_item_is_in_one_share() {
        let share = |number| format!("{number}/10").parse::<Share>().unwrap();
        let mut dealt: Vec<usize> = (1..=10).flat_map(|number| share(number).select(0..37)).collect();
        dealt.sort_unstable();

        assert_eq!(dealt, Vec::from_iter(0..37));
        assert!(["0/3", "4/3", "1/0", "3"].iter().all(|text| text.parse::<Share>().is_err()));
    }
}
