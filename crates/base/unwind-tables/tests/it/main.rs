//! Packing tables, and finding functions in them.

use proptest::prelude::*;
use proptest::test_runner::{Config, RngSeed};
use unwind_tables::{FrameRules, Function, Personality, Tables, pack};

static FILLER: [u8; 50_000] = [7; 50_000];

/// A function for each gap, size and length of its LSDA.
fn functions(shapes: &[(u64, u64, usize)]) -> Vec<Function<'static>> {
    let mut end = 0;
    let describe = |&(gap, size, lsda_length): &(u64, u64, usize)| {
        let start = end + gap;
        end = start + size;
        let personalities = [Personality::None, Personality::Direct(start), Personality::Indirect(end)];
        let rules = FrameRules {
            factors: &[1, 0x78, 16],
            personality: personalities[lsda_length % 3],
            is_signal_frame: size % 2 == 0,
            instructions: &FILLER[..gap as usize],
        };
        let instructions = &FILLER[..size as usize];
        Function { code: start..end, rules, instructions, lsda: &FILLER[..lsda_length] }
    };
    shapes.iter().map(describe).collect()
}

proptest! {
    #![proptest_config(Config { cases: 24, rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..Config::default() })]

    #[test]
    fn an_address_leads_to_the_function_that_has_it(
        shapes in prop::collection::vec((0..3_u64, 1..300_u64, 0..FILLER.len()), 0..16),
    ) {
        let functions = functions(&shapes);
        let packed = pack(&functions).expect("they are in order");

        let edges = functions.iter().flat_map(|function| [function.code.start, function.code.end]);
        for address in edges.flat_map(|edge| [edge.wrapping_sub(1), edge]) {
            let block = Tables(&packed).block_for(address);
            let expected = functions.iter().find(|function| function.code.contains(&address));
            prop_assert_eq!(block.as_ref().and_then(|block| block.find(address)), expected.cloned());
        }
    }
}

#[test]
fn functions_that_overlap_are_refused() {
    let mut functions = functions(&[(0, 10, 0), (0, 10, 0)]);
    functions[1].code.start = 9;

    let error = pack(&functions).expect_err("an address has two functions");
    assert!(error.to_string().contains("does not come before"), "{error}");
}

#[test]
fn truncated_tables_have_no_function_and_cause_no_panic() {
    let packed = pack(&functions(&[(1, 10, 20)])).expect("one function");
    assert!(Tables(&packed).block_for(1).is_some());

    for length in 0..packed.len() {
        assert!(Tables(&packed[..length]).block_for(1).is_none(), "{length}");
    }
}
