//! Limits the size of an explanation. Objects that refer to each other would make its tree grow exponentially.

use crate::explanation::Cause;
use crate::text::Text;

/// About 700 causes.
pub const MAX_EXPLANATION_BYTES: usize = 256 << 10;

/// The memory that causes take, roughly.
pub fn size(causes: &[Cause]) -> usize {
    causes.iter().map(|cause| own_size(cause) + size(&cause.because)).sum()
}

fn own_size(cause: &Cause) -> usize {
    let objects: usize = cause.objects.iter().map(|object| size_of::<Text>() + object.size()).sum();
    let remedy = cause.remedy().map_or(0, |remedy| remedy.len());
    size_of::<Cause>() + cause.what.size() + objects + remedy
}

/// Keeps the first causes with all that underlies them, as far as the limit allows.
pub fn prune(causes: &mut Vec<Cause>) {
    let mut budget = MAX_EXPLANATION_BYTES;
    prune_within(causes, &mut budget);
}

fn prune_within(causes: &mut Vec<Cause>, budget: &mut usize) {
    let mut kept = 0;
    while *budget > 0
        && let Some(cause) = causes.get_mut(kept)
    {
        // A long list of pods must not displace the reason why they fail.
        prune_within(&mut cause.because, budget);
        *budget = budget.saturating_sub(own_size(cause));
        kept += 1;
    }

    if kept < causes.len() {
        let marker = omission(&causes[kept..]);
        causes.truncate(kept);
        causes.push(marker);
    }
}

/// Stands for causes that are left out. It is a problem if one of them is, so that the verdict stays.
pub fn omission(causes: &[Cause]) -> Cause {
    let marker =
        Cause::new(text!("more is left out: an explanation has at most {} KiB", MAX_EXPLANATION_BYTES >> 10));
    if causes.iter().any(Cause::is_problem) { marker } else { marker.note() }
}
