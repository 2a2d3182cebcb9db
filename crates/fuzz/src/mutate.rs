//! Random mutations of valid inputs, for runs without libFuzzer.

use rand::seq::IndexedRandom;
use rand::{Rng, RngExt};

/// Boundary values that tend to break parsers of lengths and numbers.
const BOUNDARY_VALUES: [u64; 9] = [0, 1, 0x7f, 0x80, 0xff, 0x7fff_ffff, 0xffff_ffff, 0x7fff_ffff_ffff_ffff, u64::MAX];
/// Tokens that are special to one parser or another.
const TOKENS: [&str; 14] =
    ["\"", "\\", "{", "}", "[", "]", ",", ":", "\u{0}", "1e999999999", "-9223372036854775808", "\\ud800", "$patch", "~1"];
/// No input grows beyond this.
const MAX_INPUT_BYTES: usize = 64 << 10;

/// Applies one to eight mutations to a seed, possibly splicing in another.
pub(crate) fn mutate(seeds: &[Vec<u8>], rng: &mut impl Rng) -> Vec<u8> {
    let pick = |rng: &mut _| seeds.choose(rng).cloned().unwrap_or_default();
    let mut bytes = pick(rng);
    for _ in 0..rng.random_range(1..=8) {
        let at = rng.random_range(0..=bytes.len());
        match rng.random_range(0..9) {
            0 => {
                if let Some(byte) = bytes.get_mut(at) {
                    *byte ^= 1 << rng.random_range(0..8);
                }
            }
            1 => {
                if let Some(byte) = bytes.get_mut(at) {
                    *byte = rng.random();
                }
            }
            2 => bytes.truncate(at),
            3 => {
                let end = (at + rng.random_range(0..16)).min(bytes.len());
                bytes.drain(at..end);
            }
            4 => insert(&mut bytes, at, &boundary_value(rng)),
            5 => insert(&mut bytes, at, TOKENS.choose(rng).unwrap_or(&"").as_bytes()),
            6 => {
                // Repeat a slice many times, to produce deep nesting and overlong lists.
                let end = (at + rng.random_range(1..32)).min(bytes.len());
                let piece = bytes.get(at..end).unwrap_or_default().repeat(rng.random_range(1..200));
                insert(&mut bytes, at, &piece);
            }
            7 => {
                let other = pick(rng);
                let from = rng.random_range(0..=other.len());
                bytes.truncate(at);
                bytes.extend_from_slice(other.get(from..).unwrap_or_default());
            }
            _ => {
                let noise: Vec<u8> = (0..rng.random_range(0..16)).map(|_| rng.random()).collect();
                insert(&mut bytes, at, &noise);
            }
        }
        bytes.truncate(MAX_INPUT_BYTES);
    }
    bytes
}

/// A boundary value in a random encoding.
fn boundary_value(rng: &mut impl Rng) -> Vec<u8> {
    let number = BOUNDARY_VALUES.choose(rng).copied().unwrap_or_default();
    match rng.random_range(0..4) {
        0 => number.to_le_bytes().to_vec(),
        1 => number.to_be_bytes().to_vec(),
        2 => number.to_string().into_bytes(),
        _ => {
            let mut rest = number;
            let mut varint = Vec::new();
            loop {
                let low = u8::try_from(rest & 0x7f).unwrap_or(0);
                rest >>= 7;
                varint.push(if rest == 0 { low } else { low | 0x80 });
                if rest == 0 {
                    return varint;
                }
            }
        }
    }
}

fn insert(bytes: &mut Vec<u8>, at: usize, piece: &[u8]) {
    let at = at.min(bytes.len());
    bytes.splice(at..at, piece.iter().copied());
}
