//! Mutations of inputs for the tests: the same in every run.

use quorate_check::rng::SeededRng;

/// A number below `sides`.
pub fn below(rng: &mut SeededRng, sides: usize) -> usize {
    rng.below(sides as u64) as usize
}

/// Returns `bytes` with a few changes. Some changes insert parts of `other`.
pub fn mutant(rng: &mut SeededRng, bytes: &[u8], other: &[u8]) -> Vec<u8> {
    let mut bytes = bytes.to_vec();
    for _ in 0..=rng.below(3) {
        let at = below(rng, bytes.len() + 1);
        match rng.below(6) {
            0 if at < bytes.len() => bytes[at] ^= 1 << rng.below(8),
            1 if at < bytes.len() => bytes[at] = *rng.pick(&[0, 1, 0x7f, 0x80, 0xff]).unwrap_or(&0),
            2 => bytes.truncate(at),
            3 => drop(bytes.splice(at..(at + below(rng, 8)).min(bytes.len()), [])),
            4 => {
                let from = below(rng, other.len() + 1);
                let to = (from + below(rng, 32)).min(other.len());
                drop(bytes.splice(at..at, other[from..to].iter().copied()));
            }
            _ => {
                let number = rng.next_u64().to_le_bytes();
                let count = 1 + below(rng, 8);
                drop(bytes.splice(at..at, number.into_iter().take(count)));
            }
        }
    }
    bytes
}
