//! The program on simulated machines.

#![cfg(all(target_os = "linux", target_env = "gnu"))]

use std::process::Command;

/// Uses certificates, a state on disk, tokens, concurrent clients, offline commands, and a power failure between two writes.
const ACTS: &str =
    "tls, on-disk 1, form 2, token 1, clients, power-fail-at 1 disk-change=3, write 1, backup 1, restore 1";

#[test]
fn a_seed_repeats_its_run_and_another_one_does_not() {
    let digest = |seed: &str| {
        let arguments = ["server", "--seed", seed, "--acts", ACTS];
        let output = Command::new(env!("CARGO_BIN_EXE_quorate-cluster")).args(arguments).output().unwrap();
        let text = String::from_utf8(output.stdout).unwrap();
        assert!(output.status.success(), "{text}");
        for part in ["restore 1", "1  power failures between two writes", "concurrent operations checked"] {
            assert!(text.contains(part), "{part}: {text}");
        }
        text.lines().find_map(|line| line.split_once("digest ")).unwrap().1.to_owned()
    };
    let first = digest("1");
    assert_eq!(digest("1"), first);
    assert_ne!(digest("2"), first);
}
