//! Whether a pod's memory had been growing when one of its containers ended, and since when.

use super::sample::Sample;

/// The samples of a period are compared in so many parts, which evens out garbage collection.
const PARTS: usize = 4;
/// An older sample says nothing about the end.
const MAX_GAP_SECONDS: i64 = 180;
/// A day has fewer. The search takes quadratic time.
const MAX_SAMPLES: usize = 1600;

/// The first and the last sample of the longest steady rise up to `finished`.
pub(super) fn find(samples: &[Sample], started: i64, finished: i64) -> Option<(Sample, Sample)> {
    let of_run = samples.iter().copied().filter(|sample| (started..=finished).contains(&sample.time));
    let run = Vec::from_iter(of_run.take(MAX_SAMPLES));
    let last = *run.last()?;
    if finished.saturating_sub(last.time) > MAX_GAP_SECONDS {
        return None;
    }

    let period = (0..run.len()).map(|start| &run[start..]).find(|period| rises_steadily(period))?;

    // The period may begin with a flat stretch.
    let lowest = period.iter().map(|sample| sample.memory).fold(f64::MAX, f64::min);
    let still_flat = lowest + (last.memory - lowest) / 100.0;
    let first = period.iter().rev().find(|sample| sample.memory <= still_flat)?;
    (first.time < last.time).then_some((*first, last))
}

/// Whether it gains a tenth, and each part has its share of that. A single step is no growth.
fn rises_steadily(period: &[Sample]) -> bool {
    if period.len() < PARTS {
        return false;
    }

    let means: [f64; PARTS] = std::array::from_fn(|index| {
        let part = &period[index * period.len() / PARTS..(index + 1) * period.len() / PARTS];
        part.iter().map(|sample| sample.memory).sum::<f64>() / part.len() as f64
    });
    let rise = means[PARTS - 1] - means[0];
    rise > means[0] / 10.0 && means.windows(2).all(|pair| pair[1] - pair[0] >= rise / 8.0)
}
