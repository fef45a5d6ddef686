//! Stores idle objects as compressed JSON. A decoded object is several times the size of its JSON, mostly for unset
//! fields, and most objects are neither changed nor read for hours.
//!
//! The dictionary is the JSON of an object that was packed shortly before, so what replicas and similar applications
//! have in common is stored once. Readers notice no difference except in time.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use std::time::Duration;

use lz4_flex::block::{compress_prepend_size_with_dict, decompress_size_prepended_with_dict};
use offload::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::objects::untyped::Untyped;

/// An object that was neither changed nor read for this long is packed by the next sweep. Sweeps have the same interval.
const IDLE_TIMEOUT: Duration = Duration::from_secs(3);
/// How many objects share a dictionary.
const OBJECTS_PER_DICTIONARY: usize = 64;
/// The most bytes of a dictionary. A larger one costs every object more time than it saves memory.
const MAX_DICTIONARY_BYTES: usize = 16 << 10;

type Decoder = fn(&str) -> serde_json::Result<Arc<dyn Untyped>>;

/// Converts objects of one type to JSON and back.
pub(crate) struct Packing {
    pub(crate) encode: fn(&dyn Untyped) -> serde_json::Result<Vec<u8>>,
    pub(crate) decode: Decoder,
    /// The most objects that stay decoded, however recently they were used.
    pub(crate) max_decoded: usize,
}

struct Dictionary {
    text: Box<[u8]>,
    decode: Decoder,
}

struct Packed {
    bytes: Box<[u8]>,
    dictionary: Arc<Dictionary>,
}

impl Packed {
    fn unpack(&self) -> Option<Arc<dyn Untyped>> {
        let text = decompress_size_prepended_with_dict(&self.bytes, &self.dictionary.text).ok()?;
        (self.dictionary.decode)(str::from_utf8(&text).ok()?).ok()
    }
}

/// One revision of an object. Several informers may hold it.
pub(crate) struct Stored(Mutex<Forms>);

/// At least one form is present.
struct Forms {
    decoded: Option<Arc<dyn Untyped>>,
    packed: Option<Packed>,
    used: Instant,
}

impl Forms {
    fn object(&self) -> Arc<dyn Untyped> {
        let object = self.decoded.clone().or_else(|| self.packed.as_ref()?.unpack());
        object.expect("it was unpacked once before its decoded form was dropped")
    }
}

impl Stored {
    pub(crate) fn new(object: Arc<dyn Untyped>) -> Self {
        Self(Mutex::new(Forms { decoded: Some(object), packed: None, used: Instant::now() }))
    }

    /// Returns the object without keeping it decoded.
    pub(crate) fn get(&self) -> Arc<dyn Untyped> {
        self.0.lock().object()
    }
}

/// Decides which objects of one cache are packed.
pub(crate) struct Packer {
    /// Without one, all stay decoded.
    packing: Option<Packing>,
    /// The objects that may be decoded, oldest first.
    decoded: Mutex<VecDeque<Weak<Stored>>>,
    /// The current dictionary, and how many objects it has served.
    dictionary: Mutex<Option<(Arc<Dictionary>, usize)>>,
    sweep_needed: Notify,
}

impl Packer {
    pub(crate) fn new(packing: Option<Packing>) -> Self {
        Self { packing, decoded: Mutex::default(), dictionary: Mutex::default(), sweep_needed: Notify::new() }
    }

    pub(crate) fn packs(&self) -> bool {
        self.packing.is_some()
    }

    /// Notes a decoded object, to pack it when it is idle or the oldest of too many.
    pub(crate) fn track(&self, stored: &Arc<Stored>) {
        let Some(packing) = &self.packing else { return };

        let mut decoded = self.decoded.lock();
        if decoded.is_empty() {
            self.sweep_needed.notify_one();
        }
        decoded.push_back(Arc::downgrade(stored));
        let oldest = if decoded.len() > packing.max_decoded { decoded.pop_front() } else { None };
        drop(decoded);

        if let Some(oldest) = oldest.as_ref().and_then(Weak::upgrade) {
            self.pack(&oldest);
        }
    }

    /// Returns an object and keeps it decoded for a while: a reconcile is usually followed by others of the same key.
    pub(crate) fn get_and_keep(&self, stored: &Arc<Stored>) -> Arc<dyn Untyped> {
        if !self.packs() {
            return stored.get();
        }

        let mut forms = stored.0.lock();
        let object = forms.object();
        forms.used = Instant::now();
        if forms.decoded.is_none() {
            forms.decoded = Some(object.clone());
            drop(forms);
            self.track(stored);
        }
        object
    }

    fn pack(&self, stored: &Stored) {
        let mut forms = stored.0.lock();
        if forms.packed.is_none() {
            forms.packed = forms.decoded.as_deref().and_then(|object| self.compress(object));
        }
        if forms.packed.is_some() {
            forms.decoded = None;
        }
    }

    /// `None` for an object that does not survive the round trip, such as one with a time before the year 0.
    fn compress(&self, object: &dyn Untyped) -> Option<Packed> {
        let packing = self.packing.as_ref()?;
        let text = (packing.encode)(object).ok()?;
        let dictionary = self.dictionary_for(&text, packing.decode);

        // A copy, because an allocator need not release the spare capacity of a vector that shrinks.
        let bytes = compress_prepend_size_with_dict(&text, &dictionary.text).as_slice().into();
        let packed = Packed { bytes, dictionary };
        if packed.unpack().is_some() { Some(packed) } else { None }
    }

    /// The current dictionary or, if that has served enough objects, a new one made from `text`.
    fn dictionary_for(&self, text: &[u8], decode: Decoder) -> Arc<Dictionary> {
        let mut current = self.dictionary.lock();
        if let Some((dictionary, served)) = &mut *current
            && *served < OBJECTS_PER_DICTIONARY
        {
            *served += 1;
            return dictionary.clone();
        }

        let text = text[..text.len().min(MAX_DICTIONARY_BYTES)].into();
        let dictionary = Arc::new(Dictionary { text, decode });
        *current = Some((dictionary.clone(), 1));
        dictionary
    }

    /// Packs idle objects. Never returns.
    pub(crate) async fn sweep(&self) {
        loop {
            self.sweep_needed.notified().await;
            tokio::time::sleep(IDLE_TIMEOUT).await;

            let tracked = std::mem::take(&mut *self.decoded.lock());
            for stored in tracked {
                let Some(stored) = stored.upgrade() else { continue };
                let used = stored.0.lock().used;
                if used.elapsed() >= IDLE_TIMEOUT {
                    self.pack(&stored);
                } else {
                    self.track(&stored);
                }
                tokio::task::consume_budget().await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use pod_rules::partial::PartialPod;
    use serde_json::{Value, json};

    use super::*;
    use crate::api::{Decode, Pack};

    fn packer(max_decoded: usize) -> Packer {
        Packer::new(Some(Packing {
            encode: |object| object.as_typed::<PartialPod>().encode(),
            decode: |text| Ok(Arc::new(PartialPod::decode(text)?)),
            max_decoded,
        }))
    }

    fn tracked(packer: &Packer, pod: &Value) -> Arc<Stored> {
        let pod = PartialPod::decode(&pod.to_string()).expect("a pod");
        let stored = Arc::new(Stored::new(Arc::new(pod)));
        packer.track(&stored);
        stored
    }

    fn replica(number: usize) -> Value {
        let labels: serde_json::Map<_, _> = (0..30_usize)
            .map(|label| (format!("label-{label}"), (label * 7919).to_string().into()))
            .collect();
        json!({"metadata": {"name": format!("web-{number}"), "labels": labels}})
    }

    fn is_decoded(stored: &Stored) -> bool {
        stored.0.lock().decoded.is_some()
    }

    #[tokio::test(start_paused = true)]
    async fn only_objects_in_use_stay_decoded() {
        let packer = packer(10);
        let all: Vec<_> = (0..100).map(|number| tracked(&packer, &replica(number))).collect();
        let decoded = || all.iter().filter(|stored| is_decoded(stored)).count();
        let story = async {
            let names = all.iter().map(|stored| stored.get().key().name);
            assert!(names.eq((0..100).map(|number| format!("web-{number}"))));
            assert_eq!(decoded(), 10, "one look changes nothing");
            let first = packer.get_and_keep(&all[7]);
            for _ in 0..10 {
                tokio::time::sleep(IDLE_TIMEOUT / 2).await;
                assert!(Arc::ptr_eq(&first, &packer.get_and_keep(&all[7])), "decoded once while in use");
            }
            assert_eq!(decoded(), 1);
            tokio::time::sleep(3 * IDLE_TIMEOUT).await;
            assert_eq!(decoded(), 0);
            assert_eq!(all[7].get().as_typed::<PartialPod>(), first.as_typed::<PartialPod>());
        };
        tokio::select! {
            () = packer.sweep() => unreachable!("it has no end"),
            () = story => {}
        }
    }

    #[test]
    fn replicas_share_their_bytes() {
        let packer = packer(0);
        for number in 0..2 * OBJECTS_PER_DICTIONARY {
            let stored = tracked(&packer, &replica(number));
            let size = stored.0.lock().packed.as_ref().expect("packed").bytes.len();
            assert!(size * 5 < replica(number).to_string().len(), "{size} bytes");
        }
    }

    #[test]
    fn an_object_that_would_not_decode_again_stays_decoded() {
        let ancient = json!({"status": {"startTime": "0000-01-01T00:00:00+01:00"}});
        assert!(is_decoded(&tracked(&packer(0), &ancient)));
    }
}
