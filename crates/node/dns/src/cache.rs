//! Responses of upstream servers, positive and negative, kept as long as CoreDNS's `cache 30` keeps them. Clients that want the
//! same response at the same time share one query.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use offload::Mutex;
use tokio::sync::OnceCell;
use tokio::time::Instant;

use crate::message::{Query, Transport};
use crate::wire;

/// Also for responses without a record, and for failures that an upstream server reports.
const MIN_TTL_SECONDS: u32 = 5;
const MAX_TTL_SECONDS: u32 = 30;
/// About 10,000 usual responses, as many as CoreDNS keeps.
const MAX_BYTES: usize = 4 << 20;
/// What an entry takes besides its query and its response.
const ENTRY_OVERHEAD_BYTES: usize = 256;

/// Everything that a response depends on.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(crate) struct Key {
    /// What is sent upstream.
    pub query: Arc<[u8]>,
    /// The name before `rewrite` changed it, which selects the servers.
    original_name: Option<String>,
    is_tcp: bool,
}

impl Key {
    /// `None` if the response cannot be shared. `original` is the client's query, and `query` what is to be forwarded for it.
    pub fn of(original: &[u8], query: &[u8], transport: Transport) -> Option<Key> {
        let original_name =
            if original == query { None } else { Some(Query::parse(original).ok()?.name.to_lowercase()) };
        let query = Query::parse(query).ok()?.encode_shareable()?.into();
        Some(Key { query, original_name, is_tcp: transport == Transport::Tcp })
    }
}

struct Response {
    message: Box<[u8]>,
    /// `None` if it only serves the clients that have waited for it.
    expires: Option<Instant>,
}

impl Response {
    fn new(mut message: Vec<u8>, key: &Key) -> Response {
        let mut ttls = Vec::new();
        let is_valid = wire::visit_ttls(&mut message, |ttl| ttls.push(u32::from_be_bytes(*ttl))).is_some();
        let seconds = ttls.into_iter().min().unwrap_or(0).clamp(MIN_TTL_SECONDS, MAX_TTL_SECONDS);

        let may_keep =
            is_valid && wire::has_question_of(&message, &key.query) && !wire::is_truncated(&message);
        let expires = may_keep.then(|| Instant::now() + Duration::from_secs(seconds.into()));
        // A copy, because the buffer has capacity for the largest datagram.
        Response { message: message.as_slice().into(), expires }
    }

    fn is_fresh(&self) -> bool {
        self.expires.is_some_and(|expires| Instant::now() < expires)
    }

    fn for_client(&self, query: &[u8]) -> Option<Vec<u8>> {
        let mut message = self.message.to_vec();
        wire::copy_id_and_question(&mut message, query);
        if let Some(expires) = self.expires {
            let seconds_left = (expires - Instant::now()).as_secs_f32().ceil() as u32;
            wire::visit_ttls(&mut message, |ttl| *ttl = seconds_left.to_be_bytes())?;
        }
        Some(message)
    }

    fn size_with(&self, key: &Key) -> usize {
        ENTRY_OVERHEAD_BYTES
            + key.query.len()
            + key.original_name.as_ref().map_or(0, String::len)
            + self.message.len()
    }
}

type SharedQuery = OnceCell<Option<Arc<Response>>>;

#[derive(Default)]
pub(crate) struct Cache {
    stored: Mutex<Stored>,
    in_flight: Mutex<HashMap<Key, Arc<SharedQuery>>>,
}

#[derive(Default)]
struct Stored {
    by_key: HashMap<Key, Arc<Response>>,
    /// The eviction order. Entries expire too soon for least-recently-used eviction to pay off.
    oldest_first: VecDeque<(Key, Arc<Response>)>,
    bytes: usize,
}

impl Stored {
    fn insert(&mut self, key: &Key, response: &Arc<Response>) {
        self.bytes += response.size_with(key);
        self.by_key.insert(key.clone(), response.clone());
        self.oldest_first.push_back((key.clone(), response.clone()));

        while let Some((key, oldest)) =
            self.oldest_first.pop_front_if(|(_, oldest)| self.bytes > MAX_BYTES || !oldest.is_fresh())
        {
            self.bytes -= oldest.size_with(&key);
            if self.by_key.get(&key).is_some_and(|current| Arc::ptr_eq(current, &oldest)) {
                self.by_key.remove(&key);
            }
        }
    }
}

/// A client's part in a shared query. Once any client has left, later ones start another.
struct Participation<'a> {
    cache: &'a Cache,
    key: &'a Key,
    shared: Arc<SharedQuery>,
}

impl Drop for Participation<'_> {
    fn drop(&mut self) {
        let mut in_flight = self.cache.in_flight.lock();
        if in_flight.get(self.key).is_some_and(|current| Arc::ptr_eq(current, &self.shared)) {
            in_flight.remove(self.key);
        }
    }
}

impl Cache {
    /// The stored response, with the ID and question of `query`.
    pub fn get(&self, key: &Key, query: &[u8]) -> Option<Vec<u8>> {
        self.stored.lock().by_key.get(key).filter(|response| response.is_fresh())?.for_client(query)
    }

    /// Runs `forward` and stores its response, unless another client is doing so. Returns it as a response to `query`.
    pub async fn fetch(
        &self,
        key: &Key,
        query: &[u8],
        forward: impl Future<Output = Option<Vec<u8>>>,
    ) -> Option<Vec<u8>> {
        let shared = self.in_flight.lock().entry(key.clone()).or_default().clone();
        let participation = Participation { cache: self, key, shared };

        let forward_and_store = || async {
            let response = Arc::new(Response::new(forward.await?, key));
            if response.is_fresh() {
                self.stored.lock().insert(key, &response);
            }
            Some(response)
        };
        participation.shared.get_or_init(forward_and_store).await.as_ref()?.for_client(query)
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use simple_dns::rdata::{A, RData};
    use simple_dns::{CLASS, Name, Packet, PacketFlag, Question, RCODE, ResourceRecord, TYPE};

    use super::*;

    fn query(id: u16, name: &str) -> Vec<u8> {
        let mut packet = Packet::new_query(id);
        packet.questions.push(Question::new(
            Name::new_unchecked(name),
            TYPE::A.into(),
            CLASS::IN.into(),
            false,
        ));
        packet.build_bytes_vec().unwrap()
    }

    fn key(query: &[u8]) -> Key {
        Key::of(query, query, Transport::Udp).unwrap()
    }

    /// With one address, or else NXDOMAIN.
    fn response(query: &[u8], ttl: Option<u32>) -> Packet<'_> {
        let mut reply = Packet::parse(query).unwrap().into_reply();
        match ttl {
            Some(ttl) => reply.answers.push(ResourceRecord::new(
                reply.questions[0].qname.clone(),
                CLASS::IN,
                ttl,
                RData::A(A { address: 1 }),
            )),
            None => *reply.rcode_mut() = RCODE::NameError,
        }
        reply
    }

    async fn store(cache: &Cache, query: &[u8], response: Packet<'_>) {
        cache.fetch(&key(query), query, async { response.build_bytes_vec_compressed().ok() }).await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn a_response_serves_other_clients_until_it_expires() {
        let first = query(1, "a.example");
        let second = query(2, "A.eXample");
        for (ttl, kept_seconds) in [(Some(3600), 30), (Some(12), 12), (Some(0), 5), (None, 5)] {
            let cache = Cache::default();
            store(&cache, &first, response(&first, ttl)).await;

            tokio::time::advance(Duration::from_secs(kept_seconds - 2)).await;
            let expected = response(&second, ttl.and(Some(2))).build_bytes_vec_compressed().ok();
            assert_eq!(cache.get(&key(&second), &second), expected);

            tokio::time::advance(Duration::from_secs(2)).await;
            assert_eq!(cache.get(&key(&second), &second), None);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn truncated_and_unrelated_responses_are_not_kept() {
        let asked = query(1, "a.example");
        let other = query(1, "b.example");
        let mut truncated = response(&asked, Some(60));
        truncated.set_flags(PacketFlag::TRUNCATION);

        for unfit in [truncated, response(&other, Some(60))] {
            let cache = Cache::default();
            store(&cache, &asked, unfit).await;
            assert_eq!(cache.get(&key(&asked), &asked), None);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn concurrent_clients_share_a_query_even_if_the_first_leaves() {
        let cache = Cache::default();
        let forwarded = Cell::new(0);
        let look_up = async |id: u16| {
            let asked = query(id, "a.example");
            let forward = async {
                forwarded.set(forwarded.get() + 1);
                tokio::time::sleep(Duration::from_secs(2)).await;
                response(&asked, Some(60)).build_bytes_vec().ok()
            };
            let received = cache.fetch(&key(&asked), &asked, forward).await.unwrap();
            Packet::parse(&received).unwrap().id()
        };

        let impatient = tokio::time::timeout(Duration::from_secs(1), look_up(1));
        let (first, second, third, fourth) = tokio::join!(impatient, look_up(2), look_up(3), look_up(4));
        assert!(first.is_err());
        assert_eq!([second, third, fourth], [2, 3, 4]);
        assert_eq!(forwarded.get(), 2);
        assert!(cache.in_flight.lock().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn the_oldest_responses_go_when_the_cache_is_full() {
        let cache = Cache::default();
        let queries: Vec<_> = (0..15_000).map(|number| query(1, &format!("{number}.example"))).collect();
        for asked in &queries {
            store(&cache, asked, response(asked, Some(60))).await;
        }

        let is_kept = |number: usize| cache.get(&key(&queries[number]), &queries[number]).is_some();
        assert_eq!([0, 5_000, 14_999].map(is_kept), [false, true, true]);
    }

    #[test]
    fn a_cookie_does_not_prevent_sharing_but_a_client_subnet_does() {
        let with_option = |code: u8, value: u8| {
            let mut asked = query(1, "a.example");
            asked[11] = 1;
            asked.extend([0, 0, 41, 4, 0, 0, 0, 0, 0, 0, 5, 0, code, 0, 1, value]);
            Key::of(&asked, &asked, Transport::Udp).map(|key| key.query)
        };
        assert_eq!(with_option(10, 1).unwrap(), with_option(10, 2).unwrap());
        assert_eq!(with_option(8, 1), None);
    }
}
