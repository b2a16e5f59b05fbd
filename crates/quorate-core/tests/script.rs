//! Runs every text script in `tests/scripts`: commands, then `----`, then the expected trace.
//!
//! `REWRITE=1 cargo test -p quorate-core script::` rewrites the traces; review the diff before you keep it. The
//! commands are listed in `proof/quorate-sim/src/core/script.rs`. Every invariant is checked after each step.
//!
//! A script with a number is a scenario: a schedule that made another Raft implementation lose data, elect two leaders or stop. A letter
//! after the number marks a variant. Scenarios that need the whole library are in `crates/quorate/tests/scenarios`.

use std::fs;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;

use quorate_sim::core::script::{Script, check};

/// One step of a script: the comments above it, its commands, and the expected trace.
struct Block {
    comments: String,
    commands: Vec<String>,
    expected: String,
}

fn parse(text: &str) -> Vec<Block> {
    let mut blocks = Vec::new();
    let mut lines = text.lines().peekable();
    loop {
        let mut comments = String::new();
        while let Some(line) = lines.next_if(|line| line.is_empty() || line.starts_with('#')) {
            comments += line;
            comments += "\n";
        }
        let mut commands = Vec::new();
        while let Some(line) = lines.next_if(|line| *line != "----") {
            commands.push(line.to_string());
        }
        lines.next();
        let mut expected = String::new();
        while let Some(line) = lines.next_if(|line| !line.is_empty()) {
            expected += line;
            expected += "\n";
        }
        let last = commands.is_empty();
        blocks.push(Block { comments, commands, expected });
        if last {
            return blocks;
        }
    }
}

fn play(path: &Path) -> Option<String> {
    let text = fs::read_to_string(path).unwrap();
    if let Err(why) = check(&text) {
        return Some(format!("{}: {why}", path.display()));
    }
    let mut script = match text.contains("ids=adv") {
        true => Script::Adv(Default::default()),
        false => Script::Std(Default::default()),
    };
    let (mut output, mut failure) = (String::new(), None);
    for Block { comments, commands, expected } in parse(&text) {
        output += &comments;
        if commands.is_empty() {
            break;
        }
        let found = run(&mut script, &commands, path);
        if found != expected {
            let (name, commands) = (path.display(), commands.join("\n"));
            failure
                .get_or_insert(format!("{name}: {commands}\n---- expected\n{expected}---- found\n{found}"));
        }
        output += &format!("{}\n----\n{found}", commands.join("\n"));
    }
    if std::env::var_os("REWRITE").is_some() && output != text {
        fs::write(path, &output).unwrap();
        return None;
    }
    failure
}

fn run(script: &mut Script, commands: &[String], path: &Path) -> String {
    let mut found = String::new();
    for command in commands {
        let outcome = catch_unwind(AssertUnwindSafe(|| match script {
            Script::Std(stage) => stage.run(command),
            Script::Adv(stage) => stage.run(command),
        }));
        match outcome {
            Ok(lines) => found.extend(lines.into_iter().map(|line| line + "\n")),
            Err(_) => panic!("{}: {command}", path.display()),
        }
    }
    if found.is_empty() { "ok\n".to_string() } else { found }
}

#[test]
fn every_script_leaves_its_trace() {
    let mut paths: Vec<_> = fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/scripts"))
        .unwrap()
        .map(|file| file.unwrap().path())
        .filter(|path| path.extension().is_some_and(|extension| extension == "txt"))
        .collect();
    paths.sort();
    let failures: Vec<String> = paths.iter().filter_map(|path| play(path)).collect();
    assert!(!paths.is_empty(), "there are scripts");
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}
