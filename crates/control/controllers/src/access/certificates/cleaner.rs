//! The CSR cleaner: deletes issued, denied and failed CSRs after an hour, others after a day, those with an expired certificate at
//! once, and PodCertificateRequests after 15 minutes. Triggered by changes and by each request's deadline.

use api_client::api::Object;
use api_client::controller::Next;
use api_client::informer::Informer;
use api_client::workqueue::WorkQueue;
use api_client::{Api, Context, ObjectKey};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::certificates::v1::{CertificateSigningRequest, PodCertificateRequest};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::Client;
use kube::api::{DeleteParams, Preconditions};

use super::{condition, is_issued};
use crate::Informers;
use crate::framework::finalizers::next_after_write;
use crate::framework::wiring::{self, Cache, Workers};

/// The lifetime of a CSR after its decision.
const DECIDED_TTL: SignedDuration = SignedDuration::from_hours(1);
/// The lifetime of a pending CSR.
const PENDING_TTL: SignedDuration = SignedDuration::from_hours(24);

/// The lifetime of a PodCertificateRequest, issued or not.
const POD_REQUEST_TTL: SignedDuration = SignedDuration::from_mins(15);

/// Deletes expired requests of one kind.
#[derive(Clone)]
struct Cleaner<K> {
    context: Context,
    requests: Informer<K>,
    api: fn(Client, &ObjectKey) -> Api<K>,
    deadline: fn(&K) -> Timestamp,
}

/// Starts the cleaner.
pub fn start(context: &Context, informers: &Informers) {
    let cleaner = Cleaner {
        context: context.clone(),
        requests: informers.certificate_requests.clone(),
        api: |client, _| Api::all(client),
        deadline: expires_at,
    };
    cleaner.start("certificate-cleaner");
}

/// Starts the cleaner of PodCertificateRequests.
pub fn start_for_pods(context: &Context, informers: &Informers) {
    let cleaner = Cleaner {
        context: context.clone(),
        requests: informers.pod_certificate_requests.clone(),
        api: |client, key| Api::namespaced(client, &key.namespace),
        deadline: |request: &PodCertificateRequest| creation_time(&request.metadata) + POD_REQUEST_TTL,
    };
    cleaner.start("pod-certificate-cleaner");
}

fn creation_time(metadata: &ObjectMeta) -> Timestamp {
    metadata.creation_timestamp.as_ref().map_or(Timestamp::UNIX_EPOCH, |time| time.0)
}

pub(super) fn expires_at(request: &CertificateSigningRequest) -> Timestamp {
    let created = creation_time(&request.metadata);
    let decision = ["Denied", "Failed", "Approved"].iter().find_map(|kind| condition(request, kind));
    let Some(decision) = decision else { return created + PENDING_TTL };

    let decision_time = decision.last_update_time.as_ref().or(decision.last_transition_time.as_ref());
    let decided = decision_time.map_or(created, |time| time.0);
    // An external signer may take its time (upstream's `isApprovedUnissuedPastDeadline`).
    if decision.type_ == "Approved" && !is_issued(request) {
        return decided + PENDING_TTL;
    }

    let deadline = decided + DECIDED_TTL;
    certificate_expiry(request).map_or(deadline, |expiry| expiry.min(deadline))
}

fn certificate_expiry(request: &CertificateSigningRequest) -> Option<Timestamp> {
    let pem = request.status.as_ref()?.certificate.as_ref()?;
    let block = trust::pem::blocks(&pem.0).next()?;
    let (_, parsed) = x509_parser::parse_x509_certificate(block.contents()).ok()?;
    Some(pki::certificate_time(parsed.validity().not_after))
}

impl<K: Object<DynamicType = ()>> Cleaner<K> {
    fn start(self, name: &'static str) {
        let queue: WorkQueue<ObjectKey> = WorkQueue::new();
        let keys = queue.clone();
        let requests = self.requests.clone();
        let context = self.context.clone();
        requests.on_change(move |change| {
            if change.new.is_some() {
                keys.add(ObjectKey::of(&**change.latest()));
            }
        });

        let caches: [&dyn Cache; 1] = [&requests];
        let workers = Workers { name, queue, count: 1 };
        wiring::run(&context, workers, &caches, self, wiring::call!(reconcile));
    }

    async fn reconcile(&self, key: &ObjectKey) -> kube::Result<Next> {
        let Some(found) = self.requests.get(key) else { return Ok(Next::Done) };
        let left = (self.deadline)(&found).duration_since(self.context.clock.now());
        if left > SignedDuration::ZERO {
            return Ok(Next::After(left.unsigned_abs()));
        }

        let preconditions = Preconditions {
            uid: found.meta().uid.clone(),
            resource_version: found.meta().resource_version.clone(),
        };
        let parameters = DeleteParams::default().preconditions(preconditions);
        next_after_write((self.api)(self.context.client.clone(), key).delete(&key.name, &parameters).await)
    }
}
