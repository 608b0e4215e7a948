//! Per-key notifications, so that a change wakes only the tasks that wait for that row.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::watch;

/// One channel per key, which exists only while it has listeners.
#[derive(Debug)]
pub(super) struct KeyedNotify<K: Ord + Clone>(Arc<Mutex<BTreeMap<K, watch::Sender<()>>>>);

impl<K: Ord + Clone> Default for KeyedNotify<K> {
    fn default() -> Self {
        Self(Arc::default())
    }
}

/// Receives the notifications for one key.
#[derive(Debug)]
pub struct Listener<K: Ord + Clone> {
    senders: Arc<Mutex<BTreeMap<K, watch::Sender<()>>>>,
    key: K,
    signal: watch::Receiver<()>,
}

impl<K: Ord + Clone> KeyedNotify<K> {
    /// Listens from now on.
    pub(super) fn listen(&self, key: K) -> Listener<K> {
        let signal = self.0.lock().entry(key.clone()).or_default().subscribe();
        Listener { senders: self.0.clone(), key, signal }
    }

    pub(super) fn notify<'a>(&self, keys: impl IntoIterator<Item = &'a K>)
    where
        K: 'a,
    {
        let senders = self.0.lock();
        for signal in keys.into_iter().filter_map(|key| senders.get(key)) {
            signal.send_modify(|()| {});
        }
    }

    pub(super) fn notify_all(&self) {
        self.0.lock().values().for_each(|signal| signal.send_modify(|()| {}));
    }
}

impl<K: Ord + Clone> Listener<K> {
    /// Waits for a notification since the last call, or since subscribing. Cancel-safe.
    pub async fn notified(&mut self) {
        // The sender lives as long as this listener.
        let _ = self.signal.changed().await;
    }
}

impl<K: Ord + Clone> Drop for Listener<K> {
    fn drop(&mut self) {
        let mut senders = self.senders.lock();
        if senders.get(&self.key).is_some_and(|signal| signal.receiver_count() <= 1) {
            senders.remove(&self.key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn listeners_are_notified_and_cleaned_up() {
        let senders = KeyedNotify::<u32>::default();
        senders.notify([&1]);
        let (mut first, mut second) = (senders.listen(1), senders.listen(1));
        let mut other = senders.listen(2);
        senders.notify([&1, &3]);
        first.notified().await;
        drop(first);
        second.notified().await;
        assert!(!other.signal.has_changed().unwrap());
        senders.notify_all();
        other.notified().await;
        drop((second, other));
        assert!(senders.0.lock().is_empty());
    }
}
