//! The `Content-MD5` header, with MD5 from RFC 1321. It detects damage in transit and has no role in security.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

const BLOCK_BYTES: usize = 64;
/// The rotations of each round, which repeat every four steps.
const ROTATIONS: [[u32; 4]; 4] = [[7, 12, 17, 22], [5, 9, 14, 20], [4, 11, 16, 23], [6, 10, 15, 21]];

/// The value of `Content-MD5` for a body.
pub fn content_md5(body: &[u8]) -> String {
    // The RFC defines the constant of each step by the sine of its number.
    let constants = std::array::from_fn(|step| (((step + 1) as f64).sin().abs() * 4_294_967_296.0) as u32);
    let (blocks, rest) = body.as_chunks::<BLOCK_BYTES>();
    // The padding is one set bit, zeros, and the length in bits at the end of a block.
    let mut tail = [rest, &[0x80]].concat();
    tail.resize((tail.len() + 8).next_multiple_of(BLOCK_BYTES) - 8, 0);
    tail.extend((body.len() as u64 * 8).to_le_bytes());
    let mut state = [0x6745_2301, 0xefcd_ab89, 0x98ba_dcfe, 0x1032_5476];
    for block in blocks.iter().chain(tail.as_chunks().0) {
        add_block(&mut state, block, &constants);
    }
    STANDARD.encode(state.map(u32::to_le_bytes).as_flattened())
}

fn add_block(state: &mut [u32; 4], block: &[u8; BLOCK_BYTES], constants: &[u32; 64]) {
    let (words, _) = block.as_chunks::<4>();
    let [mut a, mut b, mut c, mut d] = *state;
    for (step, constant) in constants.iter().enumerate() {
        let round = step / 16;
        let (mixed, word) = match round {
            0 => ((b & c) | (!b & d), step),
            1 => ((b & d) | (c & !d), 5 * step + 1),
            2 => (b ^ c ^ d, 3 * step + 5),
            _ => (c ^ (b | !d), 7 * step),
        };
        let sum =
            a.wrapping_add(mixed).wrapping_add(*constant).wrapping_add(u32::from_le_bytes(words[word % 16]));
        [a, b, c, d] = [d, b.wrapping_add(sum.rotate_left(ROTATIONS[round][step % 4])), b, c];
    }
    for (total, part) in state.iter_mut().zip([a, b, c, d]) {
        *total = total.wrapping_add(part);
    }
}

#[cfg(test)]
mod tests {
    use super::content_md5;

    #[test]
    fn digests_are_right_around_the_block_size() {
        for (length, expected) in [
            (0, "1B2M2Y8AsgTpgAmY7PhCfg=="),
            (55, "7xdytt/5oSI1hVKVStDfZQ=="),
            (56, "OwyKxwP4KLBMbBlwBtFyGA=="),
            (64, "AUhC1IC1cUlaSgNjeT9zZw=="),
            (1000, "yr5F3MmuW2a6hmAMymuLqA=="),
        ] {
            assert_eq!(content_md5(&vec![b'a'; length]), expected, "{length}");
        }
    }
}
