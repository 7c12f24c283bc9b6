//! The format of a rotated cluster token. Each rotation adds a generation, called an "age": 64 random hexadecimal
//! digits, about which the old tokens reveal nothing. The token also carries the earlier ages and the cluster's first
//! token, so that a machine needs nothing but the new token.
//!
//! ```text
//! muster-next-<newest age>-<the age before it>-<...>.<the cluster's first token>
//!             \ new keys: gossip, backups            \ unchanged: backup folder name, directory key
//! ```
//!
//! k3s's passwords and the worker token come from the newest age whose digits begin with eight zeros, or else
//! from the first token.
//!
//! The keys of an age are derived from that age and the first token alone. So they stay the same when the oldest
//! ages are dropped to keep the token short.

use zeroize::Zeroize;

use super::token::{self, LONGEST, is_lower_hex};
use crate::types::Secret;

const PREFIX: &str = "muster-next-";
const DIGITS: usize = 64;
/// Marks an age that has its own passwords for k3s. Older versions read it as ordinary digits.
const NEW_PASSWORDS_MARK: &str = "00000000";

struct Parts<'a> {
    /// The newest first. A token that was never rotated has none.
    ages: Vec<&'a str>,
    first: &'a str,
}

fn split(token: &Secret) -> Parts<'_> {
    let whole = token.expose();
    split_rotated(whole).unwrap_or(Parts { ages: Vec::new(), first: whole })
}

fn split_rotated(text: &str) -> Option<Parts<'_>> {
    let (ages, first) = text.strip_prefix(PREFIX)?.split_once('.')?;
    let ages: Vec<&str> = ages.split('-').collect();
    let are_ages_valid = ages.iter().all(|age| age.len() == DIGITS && age.bytes().all(is_lower_hex));
    let is_first_valid = token::parse(first).is_ok() && !first.starts_with(PREFIX);
    (are_ages_valid && is_first_valid).then_some(Parts { ages, first })
}

/// Builds a token from its parts. It allocates the full size, because a growing string leaves copies in memory.
fn join(ages: &[&str], first: &str) -> Secret {
    let mut text = String::with_capacity(PREFIX.len() + ages.len() * (DIGITS + 1) + first.len());
    text.push_str(PREFIX);
    for (at, age) in ages.iter().enumerate() {
        text.push_str(if at == 0 { "" } else { "-" });
        text.push_str(age);
    }
    text.push('.');
    text.push_str(first);
    Secret::new(text)
}

/// This token and its predecessors, newest first.
pub fn token_history(token: &Secret) -> Vec<Secret> {
    let Parts { ages, first } = split(token);
    let rotated = (0..ages.len()).map(|at| join(&ages[at..], first));
    rotated.chain([Secret::new(first.to_owned())]).collect()
}

/// The source of the keys that change with the token.
pub fn key_source(token: &Secret) -> Secret {
    let Parts { ages, first } = split(token);
    if ages.is_empty() { token.clone() } else { join(&ages[..1], first) }
}

/// The cluster's first token, the source of the keys that never change.
pub fn first_token(token: &Secret) -> Secret {
    Secret::new(split(token).first.to_owned())
}

/// Whether `token` is an older token of the same cluster as `than`.
pub fn is_older(token: &Secret, than: &Secret) -> bool {
    token_history(than).iter().skip(1).any(|earlier| key_source(earlier) == key_source(token))
}

/// Whether a token has a predecessor. Its cluster then exists, so a machine with this token never creates one.
pub fn has_predecessor(token: &Secret) -> bool {
    !split(token).ages.is_empty()
}

/// The sources of all of k3s's passwords that this token knows, from the newest back to the cluster's first token.
pub fn password_sources(token: &Secret) -> Vec<Secret> {
    let Parts { ages, first } = split(token);
    let marked = ages.iter().filter(|age| age.starts_with(NEW_PASSWORDS_MARK)).map(|age| join(&[age], first));
    marked.chain([Secret::new(first.to_owned())]).collect()
}

/// Creates a successor that keeps k3s's passwords; `None` if the result would be too long. Wipes `random`.
pub fn next(token: &Secret, mut random: [u8; 32]) -> Option<Secret> {
    // Random digits must not happen to begin with the mark for new passwords.
    if random[..NEW_PASSWORDS_MARK.len() / 2].iter().all(|byte| *byte == 0) {
        random[0] = 1;
    }
    add_age(token, random)
}

/// Like [`next`], with new passwords for k3s and a new worker token.
pub fn next_with_passwords(token: &Secret, mut random: [u8; 32]) -> Option<Secret> {
    random[..NEW_PASSWORDS_MARK.len() / 2].fill(0);
    add_age(token, random)
}

/// Whether the next rotation drops an age, so that the backups of that age can no longer be decrypted.
pub fn is_at_length_limit(token: &Secret) -> bool {
    token.expose().len() + DIGITS + 1 > LONGEST
}

fn add_age(token: &Secret, mut random: [u8; 32]) -> Option<Secret> {
    let Parts { ages: mut older, first } = split(token);
    let max_ages = LONGEST.checked_sub(PREFIX.len() + first.len())? / (DIGITS + 1);
    let mut new_age = hex::encode(random);
    random.zeroize();

    // Make room for the new age. Drop the oldest ages first, but never the one whose passwords k3s uses now.
    let password_age = older.iter().copied().find(|age| age.starts_with(NEW_PASSWORDS_MARK));
    while older.len() >= max_ages
        && let Some(oldest) = older.iter().rposition(|age| Some(*age) != password_age)
    {
        older.remove(oldest);
    }

    let ages: Vec<&str> = std::iter::once(new_age.as_str()).chain(older).collect();
    let next = (ages.len() <= max_ages).then(|| join(&ages, first));
    new_age.zeroize();
    next
}

#[cfg(test)]
mod tests {
    use super::*;

    fn secret(text: &str) -> Secret {
        Secret::new(text.to_owned())
    }

    #[test]
    fn a_new_token_carries_those_before_it() {
        let one = secret("correct-horse-battery-staple");
        let (two, other) = (next(&one, [2; 32]).unwrap(), next(&one, [9; 32]).unwrap());
        assert_eq!(two.expose(), format!("muster-next-{}.correct-horse-battery-staple", "02".repeat(32)));
        assert_eq!(token::parse(two.expose()), Ok(two.clone()));
        let three = next(&two, [3; 32]).unwrap();
        assert_eq!(
            (first_token(&three), first_token(&one), key_source(&two)),
            (one.clone(), one.clone(), two.clone())
        );
        assert_eq!(token_history(&three).split_first().unwrap().1, [two.clone(), one.clone()]);
        assert_eq!(token_history(&one).as_slice(), std::slice::from_ref(&one));
        assert!(is_older(&one, &three) && is_older(&two, &three) && !is_older(&three, &three));
        assert!(!is_older(&other, &three) && !is_older(&three, &two));
        assert!(has_predecessor(&two) && !has_predecessor(&one));
    }

    #[test]
    fn a_token_that_only_looks_like_one_is_a_first_one() {
        let digits = "0".repeat(DIGITS);
        for text in [
            format!("muster-next-{digits}"),
            format!("muster-next-{digits}.short"),
            format!("muster-next-{}.correct-horse-battery-staple", "F".repeat(DIGITS)),
            format!("muster-next-{digits}-.correct-horse-battery-staple"),
            format!("muster-next-{digits}-correct-horse-battery-staple"),
        ] {
            assert_eq!(
                (first_token(&secret(&text)), has_predecessor(&secret(&text))),
                (secret(&text), false)
            );
        }
    }

    #[test]
    fn a_token_that_was_changed_for_many_years_stays_a_token() {
        let one = secret("correct-horse-battery-staple");
        let mut now = one.clone();
        for year in 0..40 {
            let following = next(&now, [year; 32]).unwrap();
            let last = std::mem::replace(&mut now, following);
            assert!(token::parse(now.expose()).is_ok(), "year {year}");
            assert_eq!(first_token(&now), one);
            assert!(is_older(&last, &now), "year {year}");
            assert_eq!(
                is_at_length_limit(&last),
                token_history(&now).len() == token_history(&last).len(),
                "year {year}"
            );
        }
        assert_eq!(next(&secret(&"x".repeat(LONGEST)), [1; 32]), None);
    }

    #[test]
    fn the_passwords_in_use_outlast_any_number_of_later_tokens() {
        let first = Secret::new("correct-horse-battery-staple".to_owned());
        let mut token = next_with_passwords(&first, [7; 32]).unwrap();
        let sources = password_sources(&token);
        assert_eq!(sources, [token.clone(), first]);
        for round in 0..200 {
            token = next(&token, [round; 32]).unwrap();
            assert_eq!(password_sources(&token), sources, "{round}");
        }
    }
}
