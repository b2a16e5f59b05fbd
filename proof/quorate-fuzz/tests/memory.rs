//! Checks that no input of the corpus, and no mutation, uses more memory than its target allows.
//!
//! This is the only test in its process, because the limit applies to all threads. An input that exceeds it aborts the
//! process and prints the size of the allocation. Set `QUORATE_FUZZ_SAY` to print each input before it runs.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::indexing_slicing)]

use std::alloc::System;
use std::path::Path;

use cap::Cap;
use quorate_check::rng::SeededRng;
use quorate_fuzz::mutations::{below, mutant};
use quorate_fuzz::{TARGETS, Target};

#[global_allocator]
static MEMORY: Cap<System> = Cap::new(System, usize::MAX);

/// Mutations of each input.
const MUTANTS: u32 = 20;

fn run(target: &Target, bytes: &[u8], says: bool) {
    if says {
        eprintln!("{}: {}", target.name, bytes.escape_ascii());
    }
    MEMORY.set_limit(MEMORY.allocated() + target.memory_max).unwrap();
    (target.run)(bytes);
    MEMORY.set_limit(usize::MAX).unwrap();
}

#[test]
fn no_input_takes_more_memory_than_its_target_allows() {
    let says = std::env::var_os("QUORATE_FUZZ_SAY").is_some();
    for target in TARGETS {
        let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("corpus").join(target.name);
        let files =
            std::fs::read_dir(folder).unwrap().map(|file| std::fs::read(file.unwrap().path()).unwrap());
        let mut inputs: Vec<Vec<u8>> = files.collect();
        inputs.sort_unstable();
        let mut rng = SeededRng(2);
        // The first run allocates what a target keeps, so that it does not count.
        (target.run)(&[]);
        for bytes in &inputs {
            run(target, bytes, says);
            for _ in 0..MUTANTS.min(target.mutants) {
                let other = &inputs[below(&mut rng, inputs.len())];
                run(target, &mutant(&mut rng, bytes, other), says);
            }
        }
    }
}
