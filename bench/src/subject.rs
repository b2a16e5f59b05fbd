//! Runs one subject under one load, and prints the line that `cargo xtask bench` reads: `operations N seconds S cpu S`.

use std::process::ExitCode;
use std::time::Duration;

use crate::load::{Load, Outcome, Served};

/// What can be measured, and its name.
pub type Subject = (&'static str, fn(Load) -> Outcome);

/// `args` are `SUBJECT SIZE [--seconds S] [--operations N]`.
pub fn main(subjects: &[Subject], args: &[String]) -> ExitCode {
    let [subject, size, options @ ..] = args else {
        let names: Vec<&str> = subjects.iter().map(|(name, _)| *name).collect();
        eprintln!("arguments: SUBJECT SIZE [--seconds S] [--operations N]\nsubjects: {}", names.join(", "));
        return ExitCode::from(2);
    };
    let mut load = Load { size: size.parse().expect("SIZE is a number"), ..Load::default() };
    for option in options.chunks(2) {
        match option {
            [name, value] if name == "--seconds" => {
                load.time = Duration::from_secs_f64(value.parse().expect("--seconds takes a number"));
            }
            [name, value] if name == "--operations" => {
                load.operations = value.parse().expect("--operations takes a number");
            }
            _ => panic!("no option {option:?}"),
        }
    }

    let run = subjects.iter().find(|(name, _)| name == subject).expect("a known subject").1;
    let Outcome { operations, seconds, cpu, served } = run(load);
    print!("operations {operations} seconds {seconds:.6} cpu {cpu:.6}");
    if let Some(Served { p99, leader_cpu }) = served {
        print!(" p99 {p99:.6} leader-cpu {leader_cpu:.6}");
    }
    println!();
    ExitCode::SUCCESS
}
