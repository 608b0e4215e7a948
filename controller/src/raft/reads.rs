//! Linearizable reads with Raft's ReadIndex. Waiting readers share one request to the leader.
//!
//! A read is safe once this member has applied the commit index of a leader that a quorum confirmed
//! after the read arrived. raft-rs silently drops the request if there is no leader, the leader is
//! too new, or a message is lost. Requests therefore time out and are retried under a new id. This
//! is always safe, because a later response also covers earlier reads.

use std::collections::BTreeMap;

use super::Waiter;

/// Ticks after which a request is considered lost.
const REQUEST_TIMEOUT_TICKS: u32 = 5;

/// Pending reads.
pub(crate) struct Reads<R> {
    /// Makes request ids unique across members and restarts.
    prefix: [u8; 16],
    asked: u64,
    waiting: Vec<R>,
    question: Option<ReadIndexRequest<R>>,
    /// Readers waiting for their read index to be applied locally.
    answered: BTreeMap<u64, Vec<R>>,
    limit: usize,
}

struct ReadIndexRequest<R> {
    name: Vec<u8>,
    readers: Vec<R>,
    ticks: u32,
}

impl<R: Waiter> Reads<R> {
    pub(crate) fn new(member: u64, nonce: u64, limit: usize) -> Self {
        let mut prefix = [0; 16];
        prefix[..8].copy_from_slice(&member.to_be_bytes());
        prefix[8..].copy_from_slice(&nonce.to_be_bytes());
        let (waiting, answered) = (Vec::new(), BTreeMap::new());
        Self { prefix, asked: 0, waiting, question: None, answered, limit }
    }

    /// Queues a reader, or returns it if the queue is full.
    pub(crate) fn push(&mut self, reader: R) -> Result<(), R> {
        if self.waiting.len() >= self.limit {
            return Err(reader);
        }
        self.waiting.push(reader);
        Ok(())
    }

    /// The id of the next request to send, if any.
    pub(crate) fn next_question(&mut self) -> Option<Vec<u8>> {
        if self.question.is_some() || self.waiting.is_empty() {
            return None;
        }
        self.asked += 1;
        let mut name = self.prefix.to_vec();
        name.extend_from_slice(&self.asked.to_be_bytes());
        let readers = std::mem::take(&mut self.waiting);
        self.question = Some(ReadIndexRequest { name: name.clone(), readers, ticks: 0 });
        Some(name)
    }

    /// Handles a ReadIndex response with the leader's commit index.
    pub(crate) fn answer(&mut self, name: &[u8], index: u64) {
        // Ignore responses to abandoned requests: their readers have been requeued.
        if let Some(question) = self.question.take_if(|question| question.name == name) {
            self.answered.entry(index).or_default().extend(question.readers);
        }
    }

    /// Removes and returns the readers whose index has been applied.
    pub(crate) fn take_ready(&mut self, applied: u64) -> Vec<R> {
        let later = self.answered.split_off(&(applied + 1));
        let ready = std::mem::replace(&mut self.answered, later);
        ready.into_values().flatten().collect()
    }

    /// Abandons the pending request and requeues its readers.
    pub(crate) fn ask_again(&mut self) {
        if let Some(question) = self.question.take() {
            self.waiting.extend(question.readers);
        }
    }

    pub(crate) fn tick(&mut self) {
        if let Some(question) = &mut self.question {
            question.ticks += 1;
            if question.ticks >= REQUEST_TIMEOUT_TICKS {
                self.ask_again();
            }
        }
        self.waiting.retain(|reader| !reader.is_abandoned());
    }
}
