//! Delegated authentication and authorization: TokenReviews and SubjectAccessReviews, sent with the component's own
//! identity. Results are not cached.

use k8s_openapi::api::authentication::v1::{TokenReview, TokenReviewSpec, UserInfo};
use k8s_openapi::api::authorization::v1::{
    NonResourceAttributes, ResourceAttributes, SubjectAccessReview, SubjectAccessReviewSpec,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::api::PostParams;

use crate::Api;

/// The attributes of a request to authorize.
#[derive(Clone, Debug)]
pub enum RequestAttributes {
    /// A non-resource URL.
    Path(NonResourceAttributes),
    /// A resource.
    Resource(Box<ResourceAttributes>),
}

/// Authenticates a bearer token; `None` if it is invalid.
pub async fn authenticate_token(client: &kube::Client, token: &str) -> kube::Result<Option<UserInfo>> {
    let review = TokenReview {
        metadata: ObjectMeta::default(),
        spec: TokenReviewSpec { token: token.to_owned(), ..TokenReviewSpec::default() },
        status: None,
    };

    let reviews: Api<TokenReview> = Api::all(client.clone());
    let status = reviews.create(&PostParams::default(), &review).await?.status.unwrap_or_default();
    Ok(if status.authenticated == Some(true) { status.user } else { None })
}

/// Whether a user is authorized.
pub async fn is_authorized(
    client: &kube::Client,
    user: &UserInfo,
    attributes: RequestAttributes,
) -> kube::Result<bool> {
    let (path, resource) = match attributes {
        RequestAttributes::Path(path) => (Some(path), None),
        RequestAttributes::Resource(resource) => (None, Some(*resource)),
    };
    let review = SubjectAccessReview {
        metadata: ObjectMeta::default(),
        spec: SubjectAccessReviewSpec {
            user: user.username.clone(),
            groups: user.groups.clone(),
            uid: user.uid.clone(),
            extra: user.extra.clone(),
            non_resource_attributes: path,
            resource_attributes: resource,
        },
        status: None,
    };

    let reviews: Api<SubjectAccessReview> = Api::all(client.clone());
    let status = reviews.create(&PostParams::default(), &review).await?.status;
    Ok(status.is_some_and(|status| status.allowed))
}
