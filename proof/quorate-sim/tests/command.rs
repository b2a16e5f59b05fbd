//! The output and exit codes of the command behind `cargo xtask sim`.

use std::io::Write as _;
use std::process::{Command, Stdio};

/// Runs the command and returns its exit code and everything that it printed.
fn sim(arguments: &[&str]) -> (Option<i32>, String) {
    let output = Command::new(env!("CARGO_BIN_EXE_quorate-sim")).args(arguments).output().unwrap();
    let text = [output.stdout, output.stderr].concat();
    (output.status.code(), String::from_utf8(text).unwrap())
}

#[test]
fn a_search_tells_what_it_did() {
    let (code, text) = sim(&["--layer", "core", "--seeds", "20", "--jobs", "2"]);
    assert_eq!(code, Some(0), "{text}");
    for row in ["20 runs in", "elections won", "writes acknowledged", ": 0 violations"] {
        assert!(text.contains(row), "{row}: {text}");
    }
}

#[test]
fn a_search_that_does_too_little_fails_where_a_floor_is_asked_for() {
    let (code, text) = sim(&["--seeds", "2", "--floor"]);
    assert_eq!(code, Some(1), "{text}");
    assert!(text.contains("too little"), "{text}");
}

#[test]
fn a_search_ends_when_its_time_is_over() {
    let (code, text) = sim(&["--minutes", "0.0001"]);
    assert_eq!(code, Some(0), "{text}");
    assert!(text.contains(": 0 violations"), "{text}");
}

#[test]
fn the_default_schedule_of_each_situation_passes() {
    let (code, text) = sim(&["--exhaustive", "--deviations", "0"]);
    assert!(code == Some(0) && text.contains("states visited"), "{text}");
}

#[test]
fn a_replay_is_the_same_each_time() {
    let replay = ["--seed", "7", "--trace", "30"];
    let (code, text) = sim(&replay);
    assert_eq!(code, Some(0), "{text}");
    assert!(text.contains("seed 7 keeps every invariant"), "{text}");
    assert!(text.lines().count() >= 30, "{text}");
    assert_eq!(sim(&replay), (code, text));
}

#[test]
fn what_it_cannot_make_sense_of_is_refused_with_the_cause() {
    for (arguments, cause) in [
        (&["--nonsense"][..], "--nonsense"),
        (&["--seeds", "many"], "many"),
        (&["--seeds"], "a value is required"),
        (&["--layer", "z"], "z"),
        (&["--exhaustive", "--acts", "z"], "no situation `z`"),
        (&["--deviations", "1"], "--exhaustive"),
        (&["--minutes=-1"], "negative"),
        (&["--mutants", "--mutant", "9999"], "no such seeded bug"),
    ] {
        let (code, text) = sim(arguments);
        assert_eq!(code, Some(2), "{arguments:?}: {text}");
        assert!(text.contains(cause), "{arguments:?}: {text}");
    }
    let (code, text) = sim(&["--help"]);
    assert!(code == Some(0) && text.contains("Usage:"), "{text}");
}

#[test]
fn a_mistake_in_a_script_is_no_violation() {
    for (line, code, cause) in [
        ("expect leader=1", 0, "keeps every invariant"),
        ("expect leader=2", 1, "I18"),
        ("porpose 1", 2, "line 4, `porpose 1`: unknown command"),
        ("run 1OO", 2, "write `run N [NODES]`"),
        ("crash 4", 2, "from 1 to 3"),
        ("cut 1-2", 2, "cut LINK"),
        ("campaign 2 per", 2, "[pre]"),
        ("change 1 (1,2", 2, "RULES"),
        ("expect laeder=1", 2, "[leader="),
        ("add-nodes 1 failover=quick", 2, "MODES"),
        ("hold 1->2", 2, "no message to hold"),
    ] {
        let (reader, mut writer) = std::io::pipe().unwrap();
        writeln!(writer, "add-nodes 3\ninit 1 (1,2,3)\nstabilize\n{line}").unwrap();
        drop(writer);
        let output =
            Command::new(env!("CARGO_BIN_EXE_quorate-sim")).arg("--replay").stdin(reader).output().unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert!(output.status.code() == Some(code) && text.contains(cause), "{line}: {text}");
    }
}

#[test]
fn a_build_without_seeded_bugs_switches_none_on() {
    let (code, text) = sim(&["--mutant", "5", "--seeds", "1"]);
    assert_eq!(code, Some(2), "{text}");
    assert!(text.contains("no seeded bugs"), "{text}");
}

#[test]
fn a_reader_that_leaves_early_is_no_failure() {
    let mut child = Command::new(env!("CARGO_BIN_EXE_quorate-sim"))
        .args(["--seed", "7", "--trace", "100000"])
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    drop(child.stdout.take());
    let output = child.wait_with_output().unwrap();
    assert_eq!(String::from_utf8(output.stderr).unwrap(), "");
    assert_eq!(output.status.code(), Some(0));
}
