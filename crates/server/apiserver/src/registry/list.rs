//! LIST and WATCH: resource version semantics and pagination.
//!
//! Lists are served from the watch cache, which is exact and needs no decoding. Only older revisions and further pages
//! are read from the store.

use std::sync::Arc;
use std::time::Duration;

use api_machinery::status::{ApiError, Reason};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::{Deserialize, Serialize};

use super::context::Registry;
use super::last_known::{self, Freshness};
use super::reply::{Page, Reply};
use crate::auth::authz::node::NODES_GROUP;
use crate::call::ResourceCall;
use crate::call::query::{ListOptions, ResourceVersionMatch};
use crate::limits;
use crate::limits::memory::Tenant;
use crate::storage::store_error;
use crate::storage::watch::{CachedObject, ResourceCache, Selection, Start, WatchPlan, batch_length};
use crate::types::Sender;

/// Items that are read from the store at a time.
const PAGE_SIZE: usize = 500;
/// The approximate size of so many items; there are fewer if they are large.
const PAGE_BYTES: usize = 4 << 20;
/// The limit on a page for components, which may run in this process and hold the whole response.
const MAX_COMPONENT_PAGE_BYTES: usize = 8 << 20;
const MAX_WATCH_SECONDS: u64 = 24 * 3600;

const EXPIRED_CONTINUE: &str = "The provided continue parameter is too old to display a consistent list result. \
    You can start a new list without the continue parameter, or use the continue token in this response to retrieve \
    the remainder of the results. Continuing with the provided token results in an inconsistent list - objects that \
    were created, modified, or deleted between the time the first chunk was returned and now may show up in the list.";

/// The position of a paginated list. It is opaque to clients and untrusted: it can only name a position in the
/// requested list.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContinueToken {
    #[serde(rename = "v")]
    api_version: String,
    /// `None` resumes at the newest revision.
    #[serde(rename = "rv")]
    revision: Option<u64>,
    /// The key of the last object that was sent.
    start: String,
    /// The key prefix of the list.
    #[serde(rename = "of")]
    prefix: String,
}

impl ContinueToken {
    fn new(prefix: &str, revision: u64, after: &str) -> ContinueToken {
        ContinueToken {
            api_version: "meta.k8s.io/v1".to_owned(),
            revision: Some(revision),
            start: after.to_owned(),
            prefix: prefix.to_owned(),
        }
    }

    fn encode(&self) -> String {
        let json = serde_json::to_vec(self).expect("strings and numbers have a JSON form");
        URL_SAFE_NO_PAD.encode(json)
    }

    fn decode(text: &str, prefix: &str) -> Result<ContinueToken, ApiError> {
        let invalid = |why: &str| {
            ApiError::bad_request(format!("invalid continue token: continue key is not valid: {why}"))
        };

        let bytes = URL_SAFE_NO_PAD.decode(text).map_err(|error| {
            let offset = match error {
                base64::DecodeError::InvalidByte(offset, _) => offset,
                _ => text.len().saturating_sub(1),
            };
            invalid(&format!("illegal base64 data at input byte {offset}"))
        })?;
        let token: ContinueToken =
            serde_json::from_slice(&bytes).map_err(|_| invalid("not a token of this server"))?;

        if token.api_version != "meta.k8s.io/v1" || token.revision == Some(0) || token.start.is_empty() {
            return Err(invalid("not a token of this server"));
        }
        if token.prefix != prefix {
            return Err(invalid("the token belongs to another list"));
        }
        // The key is appended to the prefix and must not lead out of it; upstream's `DecodeContinue` checks
        // the same.
        if token.start.split('/').any(|part| matches!(part, "" | "." | "..")) || token.start.contains('\0') {
            return Err(invalid("invalid start key"));
        }
        Ok(token)
    }
}

fn resource_cache(registry: &Registry, call: &ResourceCall) -> Result<Arc<ResourceCache>, ApiError> {
    registry.cache.resource(&call.stored).ok_or_else(ApiError::no_such_path)
}

pub async fn list(registry: &Registry, call: &ResourceCall) -> Result<Reply, ApiError> {
    let (page, freshness) = select_page(registry, call).await?;
    if !call.accepts_placeholders() {
        for object in &page.objects {
            object.require_readable(&call.stored)?;
        }
    }
    Ok(Reply::list(page).with_freshness(freshness))
}

/// The objects that the `ListOptions` of a request select, for a list or for the deletion of a collection.
pub(super) async fn select_page(
    registry: &Registry,
    call: &ResourceCall,
) -> Result<(Page, Freshness), ApiError> {
    let options = ListOptions::for_list(&call.query)?;
    let selection = call.selection()?;
    let mut list = Lister { registry, call, selection, limit: options.limit };

    let mut freshness = Freshness::Newest;
    let mut page = if let Some(token) = &options.continue_token {
        list.resume(ContinueToken::decode(token, &list.prefix())?).await?
    } else {
        match (options.resource_version, options.version_match) {
            (Some(revision), ResourceVersionMatch::Exact) => list.read_store(revision, None).await?,
            // With a limit, an unset `resourceVersionMatch` means `Exact`, as upstream.
            (Some(revision), ResourceVersionMatch::Default) if revision > 0 && options.limit.is_some() => {
                list.read_store(revision, None).await?
            }
            (Some(revision), _) => {
                registry.cache.wait_for_revision(revision).await?;
                list.read_cache().await?
            }
            (None, _) => {
                freshness = last_known::catch_up(registry, call).await?;
                // Further pages would be read from the store.
                if freshness != Freshness::Newest {
                    list.limit = None;
                }
                list.read_cache().await?
            }
        }
    };

    if options.limit.is_some() && limits::is_system(&call.user) && !call.user.in_group(NODES_GROUP) {
        page = list.limit_page_bytes(page);
    }
    page.objects = registry.converter.filter_converted(call, &list.selection, page.objects).await?;
    Ok((page, freshness))
}

struct Lister<'a> {
    registry: &'a Registry,
    call: &'a ResourceCall,
    selection: Selection,
    limit: Option<usize>,
}

impl Lister<'_> {
    fn prefix(&self) -> String {
        format!("{}{}", self.call.prefix(), self.selection.key_prefix())
    }

    /// The next page. If its revision is compacted, the error carries a token that goes on without consistency.
    async fn resume(&self, token: ContinueToken) -> Result<Page, ApiError> {
        if !token.start.starts_with(&self.selection.key_prefix()) {
            return Err(ApiError::bad_request(
                "invalid continue token: continue key is not valid: invalid start key",
            ));
        }

        let revision = match token.revision {
            Some(revision) => revision,
            None => {
                let options = store::ListOptions { at: None, limit: 1, after: None };
                self.registry.backend.store.list(&self.prefix(), options).await.map_err(store_error)?.revision
            }
        };
        if self.registry.cache.wait_for_revision(revision).await.is_err() {
            return Err(ApiError::bad_request(
                "invalid continue token: continue key is not valid: its revision is in the future",
            ));
        }

        match self.read_store(revision, Some(&token.start)).await {
            Err(error) if error.reason() == Reason::Expired => {
                let newest = ContinueToken { revision: None, ..token };
                Err(ApiError::expired(EXPIRED_CONTINUE).with_continue_token(newest.encode()))
            }
            page => page,
        }
    }

    async fn read_cache(&self) -> Result<Page, ApiError> {
        let caches = &self.registry.cache;
        let limit = self.limit.unwrap_or(usize::MAX);
        let cache = resource_cache(self.registry, self.call)?;
        let found = caches.snapshot(&cache, &self.selection, limit).await?;

        Ok(match found.remaining {
            0 => Page::whole(found.objects, found.revision),
            remaining => self.page(found.objects, found.revision, remaining as u64),
        })
    }

    fn page(&self, objects: Vec<Arc<CachedObject>>, revision: u64, remaining: u64) -> Page {
        let token =
            objects.last().map(|last| ContinueToken::new(&self.prefix(), revision, &last.key).encode());
        // With a selector the remainder is unknown.
        let remaining = (!self.selection.is_filtered()).then_some(remaining);
        Page { objects, revision, continue_token: token, remaining, claim: None }
    }

    /// Ends a page of large objects early.
    fn limit_page_bytes(&self, mut page: Page) -> Page {
        let sizes = page.objects.iter().map(|object| object.size());
        let count = batch_length(sizes, MAX_COMPONENT_PAGE_BYTES);
        if count == page.objects.len() {
            return page;
        }

        let remaining = page.remaining.unwrap_or(0) + (page.objects.len() - count) as u64;
        page.objects.truncate(count);
        self.page(page.objects, page.revision, remaining)
    }

    /// An item of the store: the cache's object if that is the same, or else one that counts as superseded.
    fn share_or_retire(
        &self,
        cache: &ResourceCache,
        key: &str,
        item: &store::Item,
    ) -> Result<Arc<CachedObject>, ApiError> {
        if let Some(cached) = cache.get(key)
            && cached.revision == item.mod_revision
            && !cached.is_unreadable()
        {
            return Ok(cached);
        }

        let caches = &self.registry.cache;
        let object = CachedObject::new(key, item.value.clone(), item.mod_revision);
        caches.retention().retire(&object);
        caches.shed_superseded();
        if caches.retention().is_overflowing() {
            return Err(limits::too_many_requests());
        }
        Ok(Arc::new(object))
    }

    async fn read_store(&self, revision: u64, after: Option<&str>) -> Result<Page, ApiError> {
        self.registry.cache.wait_for_revision(revision).await?;

        let prefix = self.prefix();
        let resource_prefix = self.call.prefix();
        let mut after = after.map(|key| format!("{resource_prefix}{key}"));

        let cache = resource_cache(self.registry, self.call)?;
        let mean_bytes = cache.mean_bytes().max(1);
        let page_size = (PAGE_BYTES / mean_bytes).clamp(1, PAGE_SIZE);
        let _memory =
            self.registry.memory.reserve(Tenant::of(&self.call.user), page_size * mean_bytes).await?;

        let mut objects = Vec::new();
        loop {
            let wanted = self.limit.map_or(PAGE_SIZE, |limit| limit - objects.len());
            let chunk = wanted.clamp(1, page_size);
            let options = store::ListOptions { at: Some(revision), limit: chunk, after: after.as_deref() };
            let listing = self.registry.backend.store.list(&prefix, options).await.map_err(store_error)?;
            after = listing.items.last().map(|item| item.key.to_string());

            for item in listing.items {
                let key = item.key.strip_prefix(&resource_prefix).unwrap_or(&item.key);
                let object = self.share_or_retire(&cache, key, &item)?;
                if self.selection.matches(self.call.cache_resource(), &object) {
                    objects.push(object);
                }
            }

            if !listing.more {
                return Ok(Page::whole(objects, revision));
            }
            if self.limit.is_some_and(|limit| objects.len() >= limit) {
                return Ok(self.page(objects, revision, listing.remaining));
            }
        }
    }
}

pub async fn watch(registry: &Registry, call: &ResourceCall) -> Result<Reply, ApiError> {
    let options = ListOptions::for_watch(&call.query)?;
    let selection = call.selection()?;
    let caches = &registry.cache;
    let send_initial_events = options.send_initial_events;

    let mut freshness = Freshness::Newest;
    let start = match (options.resource_version, send_initial_events) {
        (Some(revision), None | Some(false)) if revision > 0 => Start::After(revision),
        (Some(revision), _) => {
            caches.wait_for_revision(revision).await?;
            watch_start(send_initial_events)
        }
        (None, _) => {
            freshness = last_known::catch_up(registry, call).await?;
            watch_start(send_initial_events)
        }
    };

    let seconds = match options.timeout_seconds {
        Some(seconds) if seconds > 0 => seconds.min(MAX_WATCH_SECONDS),
        // Spread out, so that watches that began together do not come back together.
        _ => registry.min_watch_seconds + registry.entropy.below(registry.min_watch_seconds),
    };

    let plan = WatchPlan {
        cache: resource_cache(registry, call)?,
        selection,
        start,
        bookmarks: options.bookmarks,
        has_no_pings: call.sender != Sender::InProcess && call.version < http::Version::HTTP_2,
        // Upstream defaults `sendInitialEvents` for a watch without a revision, so that gets the bookmark too.
        mark_initial_end: start == Start::Initial && options.bookmarks,
        placeholders: call.accepts_placeholders(),
        timeout: Duration::from_secs(seconds),
    };
    Ok(Reply::watch(plan).with_freshness(freshness))
}

fn watch_start(send_initial_events: Option<bool>) -> Start {
    if send_initial_events == Some(false) { Start::Now } else { Start::Initial }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens() {
        let token = ContinueToken::new("/registry/pods/a/", 7, "a/x");
        let text = token.encode();
        assert_eq!(ContinueToken::decode(&text, "/registry/pods/a/"), Ok(token));
        let code =
            |text: &str, of: &str| ContinueToken::decode(text, of).map(|_| 200).map_err(|error| error.code());
        assert_eq!(code(&text, "/registry/secrets/a/"), Err(400));
        assert_eq!(code("", "/registry/pods/a/"), Err(400));
        assert_eq!(code("%%%", "/registry/pods/a/"), Err(400));
        for start in ["../secrets/x", "a//x", "a/\u{0}", ""] {
            let forged = ContinueToken::new("/registry/pods/a/", 7, start).encode();
            assert_eq!(code(&forged, "/registry/pods/a/"), Err(400), "{start}");
        }
    }
}
