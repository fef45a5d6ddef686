//! The `hugepages-<size>` resources of a pod, as cgroup limits and as the size of an emptyDir.

use std::collections::BTreeMap;

use anyhow::{anyhow, bail};
use api_machinery::quantity::Quantity;
use cri::messages::HugepageLimit;
use k8s_openapi::api::core::v1::{Container, Pod, ResourceRequirements};
use small_code::CollectBTree;

use crate::rules::pod::{all_containers, spec};

fn parse_bytes(text: &str) -> Option<u64> {
    u64::try_from(Quantity::parse(text).ok()?.units()).ok()
}

/// Page sizes and limits in bytes. Requests for huge pages always equal their limits.
fn limits_by_page_size(resources: Option<&ResourceRequirements>) -> impl Iterator<Item = (u64, u64)> {
    let limits = resources.and_then(|resources| resources.limits.as_ref()).into_iter().flatten();
    limits.filter_map(|(name, amount)| {
        parse_bytes(name.strip_prefix("hugepages-")?).zip(parse_bytes(&amount.0))
    })
}

/// A container's own limits, and the pod-level ones for other page sizes. The machine's remaining sizes get a limit of zero,
/// or a container could take the pages that others have requested.
pub(super) fn container_limits(pod: &Pod, container: &Container, page_sizes: u64) -> Vec<HugepageLimit> {
    let sizes = (0..u64::BITS).map(|bit| 1_u64 << bit).filter(|size| page_sizes & size != 0);
    let mut all: BTreeMap<_, _> = sizes.map(|size| (size, 0)).collect_btree();
    all.extend(limits_by_page_size(spec(pod).resources.as_ref()));
    all.extend(limits_by_page_size(container.resources.as_ref()));

    all.into_iter().map(|(size, limit)| HugepageLimit { page_size: cgroup_size_name(size), limit }).collect()
}

/// A page size as the files of the hugetlb controller spell it.
fn cgroup_size_name(size: u64) -> String {
    match size.trailing_zeros() {
        30.. => format!("{}GB", size >> 30),
        20.. => format!("{}MB", size >> 20),
        _ => format!("{}KB", size >> 10),
    }
}

/// The page size and capacity of an emptyDir whose medium is `HugePages` or `HugePages-<size>`.
pub(crate) fn volume_size(pod: &Pod, medium: &str) -> anyhow::Result<(u64, u64)> {
    let mut totals = BTreeMap::<u64, u64>::new();
    for (size, limit) in
        all_containers(pod).flat_map(|container| limits_by_page_size(container.resources.as_ref()))
    {
        let total = totals.entry(size).or_default();
        *total = total.saturating_add(limit);
    }
    totals.extend(limits_by_page_size(spec(pod).resources.as_ref()));

    if let Some(named) = medium.strip_prefix("HugePages-") {
        let named = parse_bytes(named).ok_or_else(|| anyhow!("invalid page size in medium {medium:?}"))?;
        totals.retain(|size, _| *size == named);
    }

    if totals.len() > 1 {
        bail!("medium: {medium} can't be used if container requests multiple huge page sizes");
    }
    totals.pop_first().ok_or_else(|| {
        anyhow!(
            "medium {medium}: hugePages storage requested, but there is no resource request for huge pages"
        )
    })
}
