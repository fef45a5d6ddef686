//! Attributes and additional tags of load balancers and target groups.

use small_code::CollectBTree;

use super::Aws;
use super::annotations::Pairs;
use super::client::{Parameters, call_and_read};
use super::xml::{items, text};
use crate::provider::{ProviderError, ProviderResult};

fn read_pairs(members: Vec<roxmltree::Node<'_, '_>>) -> Pairs {
    let pair = |member| (text(member, &["Key"]).to_owned(), text(member, &["Value"]).to_owned());
    members.into_iter().map(pair).collect_btree()
}

/// Adds a list of keys and values to a request.
pub(super) fn with_pairs(mut parameters: Parameters, list: &str, pairs: &Pairs) -> Parameters {
    for (index, (key, value)) in pairs.iter().enumerate() {
        let member = format!("{list}.member.{}", index + 1);
        parameters = parameters.with(format!("{member}.Key"), key).with(format!("{member}.Value"), value);
    }
    parameters
}

impl Aws {
    /// `kind` is `LoadBalancer` or `TargetGroup`.
    pub(super) async fn ensure_attributes(
        &self,
        kind: &str,
        arn: &str,
        desired: &Pairs,
    ) -> ProviderResult<()> {
        let action = format!("Describe{kind}Attributes");
        let resource = Parameters::default().with(format!("{kind}Arn"), arn);
        let reading = call_and_read(&self.client, &self.elb, &action, &resource, |root| {
            read_pairs(items(root, &[&format!("{action}Result"), "Attributes"]))
        });
        let current = match reading.await {
            // Only Services that turn an attribute on need this permission.
            Err(error @ ProviderError::Forbidden(_)) if desired.values().all(|value| value == "false") => {
                tracing::warn!(%error, arn, "cannot check for attributes to turn off");
                return Ok(());
            }
            current => current?,
        };

        let is_current =
            desired.iter().all(|(key, value)| current.get(key).map_or("false", String::as_str) == value);
        if !is_current {
            let parameters = with_pairs(resource, "Attributes", desired);
            self.client.call(&self.elb, &format!("Modify{kind}Attributes"), &parameters).await?;
        }
        Ok(())
    }

    /// Adds and changes tags. None is removed, because others may have set it.
    pub(super) async fn ensure_tags(&self, arn: &str, desired: &Pairs) -> ProviderResult<()> {
        if desired.is_empty() {
            return Ok(());
        }

        let resource = Parameters::default().with("ResourceArns.member.1", arn);
        let current = call_and_read(&self.client, &self.elb, "DescribeTags", &resource, |root| {
            let resources = items(root, &["DescribeTagsResult", "TagDescriptions"]);
            read_pairs(resources.into_iter().flat_map(|resource| items(resource, &["Tags"])).collect())
        })
        .await?;

        if desired.iter().any(|(key, value)| current.get(key) != Some(value)) {
            self.client.call(&self.elb, "AddTags", &with_pairs(resource, "Tags", desired)).await?;
        }
        Ok(())
    }
}
