//! Objects at rest are kept as text. A decoded pod is several times its JSON, nearly all of it fields that are not set, and most
//! pods of a cluster neither change nor are looked at for hours.
//!
//! Decoded are those that have just changed, and those that somebody goes through: he will again with the next change of any of
//! them. Deliberately absent: any difference for who reads, but in time.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use tokio::sync::Notify;

/// So many of the last changes stay decoded: a new pod changes again and again.
const RECENT: usize = 256;
/// What nobody has gone through for this long is put away.
const REST: Duration = Duration::from_secs(5);

/// How objects of a kind become text and the same objects again.
pub struct Packing<K> {
    /// An object without a text stays decoded.
    pub pack: fn(&K) -> Option<Arc<String>>,
    pub unpack: fn(&str) -> K,
}

/// One state of one object.
pub(crate) struct Held<K>(Mutex<Form<K>>);

enum Form<K> {
    Decoded {
        object: Arc<K>,
        /// Whether somebody has gone through it since the last round.
        wanted: bool,
    },
    Text(Arc<String>, fn(&str) -> K),
}

impl<K> Form<K> {
    fn object(&self) -> Arc<K> {
        match self {
            Form::Decoded { object, .. } => object.clone(),
            Form::Text(text, unpack) => Arc::new(unpack(text)),
        }
    }
}

impl<K> Held<K> {
    /// The object, for one look.
    pub(crate) fn get(&self) -> Arc<K> {
        lock(&self.0).object()
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Decides in which form the objects of one cache are.
pub(crate) struct Shelf<K> {
    /// Without one, all stay decoded.
    packing: Option<Packing<K>>,
    recent: Mutex<VecDeque<Weak<Held<K>>>>,
    /// Those that are decoded although they are not recent.
    in_use: Mutex<Vec<Weak<Held<K>>>>,
    untidy: Notify,
}

impl<K> Shelf<K> {
    pub(crate) fn new(packing: Option<Packing<K>>) -> Self {
        Self { packing, recent: Mutex::default(), in_use: Mutex::default(), untidy: Notify::new() }
    }

    /// Holds an object that has just changed.
    pub(crate) fn hold(&self, object: Arc<K>) -> Arc<Held<K>> {
        let held = Arc::new(Held(Mutex::new(Form::Decoded { object, wanted: false })));
        if self.packing.is_some() {
            let mut recent = lock(&self.recent);
            let surplus = recent.len().saturating_sub(RECENT - 1);
            recent.drain(..surplus).for_each(|oldest| self.put_away(&oldest));
            recent.push_back(Arc::downgrade(&held));
        }
        held
    }

    /// One of many objects that somebody goes through.
    pub(crate) fn take_out(&self, held: &Arc<Held<K>>) -> Arc<K> {
        let mut form = lock(&held.0);
        let object = form.object();
        match &mut *form {
            Form::Decoded { wanted, .. } => *wanted = true,
            Form::Text(..) => {
                *form = Form::Decoded { object: object.clone(), wanted: true };
                self.look_again(held);
            }
        }
        object
    }

    fn put_away(&self, held: &Weak<Held<K>>) {
        let (Some(packing), Some(held)) = (&self.packing, held.upgrade()) else { return };
        let mut form = lock(&held.0);
        let Form::Decoded { object, wanted } = &mut *form else { return };
        if std::mem::take(wanted) {
            self.look_again(&held);
        } else if let Some(text) = (packing.pack)(object) {
            *form = Form::Text(text, packing.unpack);
        }
    }

    fn look_again(&self, held: &Arc<Held<K>>) {
        lock(&self.in_use).push(Arc::downgrade(held));
        self.untidy.notify_one();
    }

    /// Puts away what is not used any more, for ever.
    pub(crate) async fn tidy(&self) {
        loop {
            self.untidy.notified().await;
            tokio::time::sleep(REST).await;
            let in_use = std::mem::take(&mut *lock(&self.in_use));
            for held in in_use {
                self.put_away(&held);
                tokio::task::consume_budget().await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_what_is_recent_or_gone_through_stays_decoded() {
        let shelf = Shelf::new(Some(Packing {
            pack: |number: &usize| Some(Arc::new(number.to_string())),
            unpack: |text| text.parse().expect("a number"),
        }));
        let all: Vec<_> = (0..2 * RECENT).map(|number| shelf.hold(Arc::new(number))).collect();
        let decoded = || all.iter().filter(|held| matches!(*lock(&held.0), Form::Decoded { .. })).count();
        let story = async {
            assert!(all.iter().map(|held| *held.get()).eq(0..2 * RECENT));
            assert_eq!(decoded(), RECENT, "one look changes nothing");
            let first = shelf.take_out(&all[7]);
            for _ in 0..10 {
                tokio::time::sleep(REST / 2).await;
                assert!(Arc::ptr_eq(&first, &shelf.take_out(&all[7])), "decoded once while it is in use");
            }
            tokio::time::sleep(3 * REST).await;
            assert_eq!((decoded(), *all[7].get()), (RECENT, 7));
        };
        tokio::select! {
            () = shelf.tidy() => unreachable!("it has no end"),
            () = story => {}
        }
    }
}
