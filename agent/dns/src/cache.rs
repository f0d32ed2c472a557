//! What other name servers answered lately.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use hickory_proto::op::{Message, ResponseCode};
use parking_lot::Mutex;

/// Answers are kept no longer, whatever they say.
const LONGEST: Duration = Duration::from_secs(60);
/// With [`LARGEST`], some 10 MiB as they are held.
const MOST_ANSWERS: usize = 1024;
/// Larger answers are not kept, in bytes.
pub const LARGEST: usize = 1024;

#[derive(Debug, Default)]
pub struct Cache {
    /// By the question as it was sent, without its number.
    answers: Mutex<HashMap<Vec<u8>, Kept>>,
}

#[derive(Debug)]
struct Kept {
    answer: Message,
    since: Instant,
    until: Instant,
}

impl Cache {
    /// An answer as if it had just come, but for its number.
    pub fn find(&self, question: &[u8]) -> Option<Message> {
        let answers = self.answers.lock();
        let kept = answers.get(question.get(2..)?).filter(|kept| Instant::now() < kept.until)?;
        let age = u32::try_from(kept.since.elapsed().as_secs()).unwrap_or(u32::MAX);
        let mut answer = kept.answer.clone();
        let sections = [&mut answer.answers, &mut answer.authorities, &mut answer.additionals];
        sections.into_iter().flatten().for_each(|record| {
            record.decrement_ttl(age);
        });
        Some(answer)
    }

    /// Keeps answers that have records, as long as all of those hold.
    pub fn keep(&self, question: &[u8], answer: &Message) {
        let shortest = answer.answers.iter().map(|record| record.ttl).min().unwrap_or(0);
        let time = Duration::from_secs(shortest.into()).min(LONGEST);
        let is_whole = answer.metadata.response_code == ResponseCode::NoError && !answer.metadata.truncation;
        let Some(key) = question.get(2..).filter(|_| is_whole && !time.is_zero()) else { return };
        let since = Instant::now();
        let mut answers = self.answers.lock();
        if answers.len() >= MOST_ANSWERS {
            answers.retain(|_, kept| since < kept.until);
        }
        if answers.len() >= MOST_ANSWERS {
            answers.clear();
        }
        answers.insert(key.to_vec(), Kept { answer: answer.clone(), since, until: since + time });
    }
}
