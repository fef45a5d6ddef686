//! The order in which nodes are tried when a search may stop early.

/// Yields every slot once, beginning at position `start` of a fixed order. Consecutive positions are spread over the whole
/// cluster, because nodes of one zone or kind often have neighbouring slots.
pub(crate) fn scattered(slots: usize, start: usize) -> impl ExactSizeIterator<Item = usize> {
    // Steps of the golden ratio leave the most even gaps, and a coprime step reaches every slot.
    let step = (slots * 618 / 1000..slots).find(|step| gcd(*step, slots) == 1).unwrap_or(1);
    (0..slots).map(move |position| (start % slots + position) * step % slots)
}

fn gcd(a: usize, b: usize) -> usize {
    if b == 0 { a } else { gcd(b, a % b) }
}
