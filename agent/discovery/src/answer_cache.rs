//! Caches the last good answer for each name that a source of peers looks up, so that a name's peers are not
//! forgotten while its lookups fail.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Mutex;
use std::time::Duration;

use muster_core::types::lock;
use tokio::time::Instant;

/// How long an answer stands in for failed lookups. It can be long, because an outdated address costs only a
/// datagram.
pub const MAX_ANSWER_AGE: Duration = Duration::from_secs(24 * 60 * 60);
/// Each target of a DNS SRV record counts as a name. More names than this occur only by mistake.
const MAX_NAMES: usize = 256;

/// Addresses, and the time of the answer.
type CachedAnswer = (Vec<SocketAddr>, Instant);

/// Answers by name.
#[derive(Default)]
pub struct AnswerCache(Mutex<BTreeMap<String, CachedAnswer>>);

impl AnswerCache {
    /// Stores a good answer. If it includes cached addresses, `answered_at` is when the oldest of them was received.
    pub fn store(&self, name: &str, addresses: &[SocketAddr], answered_at: Instant) {
        let mut answers = lock(&self.0);
        if answers.len() >= MAX_NAMES && !answers.contains_key(name) {
            let oldest = answers.iter().min_by_key(|(_, (_, at))| *at).map(|(name, _)| name.clone());
            if let Some(oldest) = oldest {
                answers.remove(&oldest);
            }
        }
        answers.insert(name.to_owned(), (addresses.to_vec(), answered_at));
    }

    /// The last good answer, if it is not too old and has addresses.
    pub fn last_answer(&self, name: &str) -> Option<CachedAnswer> {
        let answers = lock(&self.0);
        answers.get(name).filter(|(found, at)| !found.is_empty() && at.elapsed() <= MAX_ANSWER_AGE).cloned()
    }
}

/// The note for an earlier answer that is used because the new one failed.
pub fn stale_answer_note(cause: &str, answered_at: Instant) -> String {
    format!("{cause}; its answer of {} s ago is still used", answered_at.elapsed().as_secs())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_answer_is_kept_for_a_day_and_names_are_bounded() {
        let (answers, one) = (AnswerCache::default(), [SocketAddr::from(([10, 0, 0, 1], 1))]);
        answers.store("a", &one, Instant::now());
        answers.store("nobody", &[], Instant::now());
        tokio::time::sleep(MAX_ANSWER_AGE).await;
        assert_eq!(answers.last_answer("a").unwrap().0, one);
        assert_eq!((answers.last_answer("b"), answers.last_answer("nobody")), (None, None));
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert_eq!(answers.last_answer("a"), None);
        for n in 0..1_000 {
            tokio::time::sleep(Duration::from_millis(1)).await;
            answers.store(&n.to_string(), &one, Instant::now());
        }
        assert_eq!(answers.0.lock().unwrap().len(), MAX_NAMES);
        assert!(
            answers.last_answer("999").is_some() && answers.last_answer("0").is_none(),
            "the oldest make room"
        );
    }
}
