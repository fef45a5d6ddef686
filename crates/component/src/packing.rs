//! Stores idle objects as JSON text. A decoded pod is several times the size of its JSON, mostly for unset fields, and
//! most pods are neither changed nor read for hours.
//!
//! Objects stay decoded after a recent change, and while they are read through lists or indices, because the next
//! change of any of them causes another such read. Readers notice no difference except in time.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use tokio::sync::Notify;

/// The number of latest changes that stay decoded: a new pod changes many times.
const MAX_RECENT: usize = 256;
/// An object that was not listed for this long is packed.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);

/// Converts objects of one type to text and back.
pub struct Packing<K: ?Sized> {
    /// Returns `None` for an object that must stay decoded.
    pub pack: fn(&K) -> Option<Arc<String>>,
    pub unpack: fn(&str) -> Arc<K>,
}

/// One revision of an object, decoded or packed.
pub(crate) struct Stored<K: ?Sized>(Mutex<Form<K>>);

enum Form<K: ?Sized> {
    Decoded {
        object: Arc<K>,
        /// Whether it was listed since the last sweep.
        wanted: bool,
    },
    Text(Arc<String>, fn(&str) -> Arc<K>),
}

impl<K: ?Sized> Form<K> {
    fn object(&self) -> Arc<K> {
        match self {
            Form::Decoded { object, .. } => object.clone(),
            Form::Text(text, unpack) => unpack(text),
        }
    }
}

impl<K: ?Sized> Stored<K> {
    /// Returns the object without keeping it decoded.
    pub(crate) fn get(&self) -> Arc<K> {
        lock(&self.0).object()
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Decides which objects of one cache are packed.
pub(crate) struct Packer<K: ?Sized> {
    /// Without one, all stay decoded.
    packing: Option<Packing<K>>,
    recent: Mutex<VecDeque<Weak<Stored<K>>>>,
    /// Those that are decoded although they are not recent.
    in_use: Mutex<Vec<Weak<Stored<K>>>>,
    sweep_needed: Notify,
}

impl<K: ?Sized> Packer<K> {
    pub(crate) fn new(packing: Option<Packing<K>>) -> Self {
        Self { packing, recent: Mutex::default(), in_use: Mutex::default(), sweep_needed: Notify::new() }
    }

    /// Stores an object that has just changed.
    pub(crate) fn hold(&self, object: Arc<K>) -> Arc<Stored<K>> {
        let held = Arc::new(Stored(Mutex::new(Form::Decoded { object, wanted: false })));
        if self.packing.is_some() {
            let mut recent = lock(&self.recent);
            let surplus = recent.len().saturating_sub(MAX_RECENT - 1);
            recent.drain(..surplus).for_each(|oldest| self.pack_if_idle(&oldest));
            recent.push_back(Arc::downgrade(&held));
        }
        held
    }

    /// Returns an object for a list or an index lookup, and keeps it decoded.
    pub(crate) fn get_and_keep(&self, held: &Arc<Stored<K>>) -> Arc<K> {
        let mut form = lock(&held.0);
        let object = form.object();
        match &mut *form {
            Form::Decoded { wanted, .. } => *wanted = true,
            Form::Text(..) => {
                *form = Form::Decoded { object: object.clone(), wanted: true };
                self.schedule_sweep(held);
            }
        }
        object
    }

    fn pack_if_idle(&self, held: &Weak<Stored<K>>) {
        let (Some(packing), Some(held)) = (&self.packing, held.upgrade()) else { return };
        let mut form = lock(&held.0);
        let Form::Decoded { object, wanted } = &mut *form else { return };
        if std::mem::take(wanted) {
            self.schedule_sweep(&held);
        } else if let Some(text) = (packing.pack)(object) {
            *form = Form::Text(text, packing.unpack);
        }
    }

    fn schedule_sweep(&self, held: &Arc<Stored<K>>) {
        lock(&self.in_use).push(Arc::downgrade(held));
        self.sweep_needed.notify_one();
    }

    /// Packs idle objects. Never returns.
    pub(crate) async fn sweep(&self) {
        loop {
            self.sweep_needed.notified().await;
            tokio::time::sleep(IDLE_TIMEOUT).await;
            let in_use = std::mem::take(&mut *lock(&self.in_use));
            for held in in_use {
                self.pack_if_idle(&held);
                tokio::task::consume_budget().await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_recent_or_listed_objects_stay_decoded() {
        let packer = Packer::new(Some(Packing {
            pack: |number: &usize| Some(Arc::new(number.to_string())),
            unpack: |text| Arc::new(text.parse().expect("a number")),
        }));
        let all: Vec<_> = (0..2 * MAX_RECENT).map(|number| packer.hold(Arc::new(number))).collect();
        let decoded = || all.iter().filter(|held| matches!(*lock(&held.0), Form::Decoded { .. })).count();
        let story = async {
            assert!(all.iter().map(|held| *held.get()).eq(0..2 * MAX_RECENT));
            assert_eq!(decoded(), MAX_RECENT, "one look changes nothing");
            let first = packer.get_and_keep(&all[7]);
            for _ in 0..10 {
                tokio::time::sleep(IDLE_TIMEOUT / 2).await;
                assert!(
                    Arc::ptr_eq(&first, &packer.get_and_keep(&all[7])),
                    "decoded once while it is in use"
                );
            }
            tokio::time::sleep(3 * IDLE_TIMEOUT).await;
            assert_eq!((decoded(), *all[7].get()), (MAX_RECENT, 7));
        };
        tokio::select! {
            () = packer.sweep() => unreachable!("it has no end"),
            () = story => {}
        }
    }
}
