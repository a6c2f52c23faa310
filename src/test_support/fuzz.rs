//! A mutation fuzzer for tests: feeds a parser random mutations of valid examples, without coverage guidance.
//!
//! `scripts/fuzz` finds such tests by the prefix `fuzzed_`. The same seed gives the same mutations. An input that
//! causes a panic is printed. A target fails if it accepts none of its examples or rejects nothing.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::{Duration, Instant};

use rand::rngs::SmallRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};

/// The minimum number of inputs per target. Set `QUORATE_TEST_FUZZ_SECONDS` to run longer.
const INPUTS_MIN: u64 = 1_000;

/// Edge cases for lengths, numbers and escapes.
const EDGES: [&[u8]; 18] = [
    b"\0",
    b"\xff\xff\xff\xff",
    b"\xff\xff\xff\x7f",
    b"\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01",
    b"18446744073709551615",
    b"9223372036854775807",
    b"9007199254740991",
    b"4294967295",
    b"0",
    b"-1",
    b"1e999",
    b"%",
    b"\\",
    b"\\ud800",
    b"\"",
    b"\r\n",
    "\u{feff}".as_bytes(),
    "é𝄞".as_bytes(),
];

fn setting(name: &str) -> u64 {
    std::env::var(name).map_or(0, |text| text.parse().unwrap_or_else(|_| panic!("{name} must be a number")))
}

/// Fuzzes `parse`, which returns whether it accepted the input.
pub(crate) fn run(examples: impl IntoIterator<Item = impl AsRef<[u8]>>, mut parse: impl FnMut(&[u8]) -> bool) {
    let examples: Vec<Vec<u8>> = examples.into_iter().map(|example| example.as_ref().to_vec()).collect();
    assert!(examples.iter().any(|example| parse(example)), "the parser accepts none of the examples");
    let mut random = SmallRng::seed_from_u64(setting("QUORATE_TEST_FUZZ_SEED"));
    let end = Instant::now() + Duration::from_secs(setting("QUORATE_TEST_FUZZ_SECONDS"));
    let mut inputs = 0;
    let mut taken = 0;
    while inputs < INPUTS_MIN || Instant::now() < end {
        let mut input = examples.choose(&mut random).expect("the list is not empty").clone();
        for _ in 0..*[1, 1, 2, 5].choose(&mut random).expect("the list is not empty") {
            mutate(&mut input, examples.choose(&mut random).expect("the list is not empty"), &mut random);
        }
        let parsed = catch_unwind(AssertUnwindSafe(|| parse(&input)));
        taken += u64::from(parsed.unwrap_or_else(|_| panic!("at b\"{}\"", input.escape_ascii())));
        inputs += 1;
    }
    assert!(taken < inputs, "the parser rejects no input");
    println!("{inputs} inputs, {taken} taken");
}

fn mutate(input: &mut Vec<u8>, other: &[u8], random: &mut SmallRng) {
    let mut span = |len: usize| {
        let begin = random.random_range(0..=len);
        begin..len.min(begin + random.random_range(1..=16))
    };
    let here = span(input.len());
    let there = span(other.len());
    let at = here.start;
    let edge = EDGES.choose(random).expect("the list is not empty").to_vec();
    let (replaced, new) = match random.random_range(0..9) {
        0 => (at..at + 1, vec![input.get(at).unwrap_or(&0) ^ (1 << random.random_range(0..8))]),
        1 => (at..at + 1, vec![random.random()]),
        2 => (at..at + edge.len(), edge),
        3 => (at..at + random.random_range(0..2), edge),
        4 => {
            let number = at + input[at..].iter().take_while(|byte| !byte.is_ascii_digit()).count();
            (number..number + input[number..].iter().take_while(|byte| byte.is_ascii_digit()).count(), edge)
        }
        5 => (here, Vec::new()),
        6 => (at..input.len(), Vec::new()),
        7 => (here, other[there].to_vec()),
        _ => (at..at, input[here].repeat(*[1, 2, 300].choose(random).expect("the list is not empty"))),
    };
    input.splice(replaced.start..replaced.end.min(input.len()), new);
}
