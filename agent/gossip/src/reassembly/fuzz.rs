//! Fuzzes fragments of three sessions in any order and number. The output must equal the input, and memory
//! must stay within the limits.

use super::*;
use crate::fuzz::tape::Tape;

const LARGEST: usize = 4_096;

pub(crate) fn fragments(data: &[u8]) {
    let mut reassembly = Reassembly::new(LARGEST);
    let mut given: HashMap<(u8, Place2), Vec<Vec<u8>>> = HashMap::new();
    let mut now = Instant::from_secs(100);
    let mut tape = Tape(data);
    for step in 0..=255_u8 {
        if tape.is_over() {
            return;
        }
        now += Duration::from_millis(u64::from(tape.byte() % 64) * 10);
        let (session, message) = (tape.byte() % 3, u32::from(tape.byte() % 6));
        let (index, count) = (tape.byte(), tape.byte());
        let length = usize::from(tape.short()) % 1_200;
        // Each part has distinct content, so that a misplaced part shows.
        let part = vec![step; length];
        given.entry((session, (message, index, count))).or_default().push(part.clone());
        if let Some(whole) = reassembly.add(now, session, FragmentPosition { message, index, count }, &part) {
            assert!(whole.len() <= LARGEST);
            let mut rest = &whole[..];
            for index in 0..count {
                let parts =
                    given.get(&(session, (message, index, count))).expect("no such fragment was given");
                let mut fits = parts.iter().filter(|part| !part.is_empty() && rest.starts_with(part));
                let part = fits.next().expect("not what was given");
                rest = &rest[part.len()..];
            }
            assert!(rest.is_empty(), "more came out than went in");
        }
        let missing = reassembly.take_due_requests(now);
        assert!(reassembly.due().is_none_or(|due| due > now), "what was asked for is due again at once");
        for (session, Missing { message, fragments }) in missing {
            let partial = &reassembly.partials[&(session, message)];
            assert!(fragments != 0 && fragments & partial.received_mask == 0, "asked for what is there");
            assert!(partial.requests_sent <= MAX_RESEND_REQUESTS && partial.next_request_at > now);
        }
        let held: usize = reassembly.partials.values().map(|partial| partial.bytes).sum();
        assert_eq!(held, reassembly.bytes);
        assert!(held <= TOTAL_BYTES);
        for session in 0..3 {
            assert!(reassembly.partials.keys().filter(|key| key.0 == session).count() <= PER_SESSION);
        }
    }
}

/// Number, index and count: [`FragmentPosition`] as a key.
type Place2 = (u32, u8, u8);
