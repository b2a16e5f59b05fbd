//! The command behind `cargo xtask sim`.

use std::process::ExitCode;

use clap::{Parser, ValueEnum as _};
use quorate_check::runner::{self, EXIT_CODES, Options, print};
use quorate_check::{Checker, mutants};
use quorate_sim::core::exhaustive::Exhaustive;
use quorate_sim::core::script;
use quorate_sim::layer::Layer;
use quorate_sim::plan::Plan;
use quorate_sim::run;

/// Runs random schedules. Each seed is one cluster with its own faults and settings.
#[derive(Parser)]
#[command(bin_name = "cargo xtask sim", after_help = EXIT_CODES)]
struct Arguments {
    /// What is simulated [default: core; with --mutants, each]
    #[arg(long)]
    layer: Option<Layer>,
    /// Play only the first seed, and print the last N lines of its trace
    #[arg(long, value_name = "N", conflicts_with_all = ["mutants", "seeds", "minutes", "shrink", "floor"])]
    trace: Option<usize>,
    /// Play all schedules of the core in scripted situations, up to a bound. --acts NAME chooses one situation
    #[arg(long, conflicts_with_all = ["layer", "trace", "minutes", "cases"])]
    exhaustive: bool,
    /// With --exhaustive: maximum deviations from the default schedule [default: the bound of each situation]
    #[arg(long, value_name = "K", requires = "exhaustive")]
    deviations: Option<u8>,
    /// Play a script from standard input, such as a counterexample of --exhaustive, and print its trace
    #[arg(long, conflicts_with_all = ["layer", "trace", "exhaustive", "mutants", "seeds", "minutes"])]
    replay: bool,
    /// Use the build of the tests, which needs no further build and runs slower
    #[arg(long)]
    debug: bool,
    #[command(flatten)]
    options: Options,
}

fn main() -> ExitCode {
    let Arguments { layer, trace, exhaustive, deviations, replay, mut options, debug: _ } =
        Arguments::parse();
    if replay {
        return replay_script(&options).unwrap_or_else(|why| {
            eprintln!("error: {why}");
            ExitCode::from(2)
        });
    }
    if exhaustive {
        options.seeds = options.seeds.or(options.acts.is_none().then(Exhaustive::runs));
        return runner::main(&[&Exhaustive { deviations }], &options);
    }
    if let Some(lines) = trace {
        return print_trace(layer.unwrap_or_default(), &options, lines);
    }
    let layers = Layer::value_variants().iter().filter(|each| layer.is_none_or(|layer| layer == **each));
    runner::main(&Vec::from_iter(layers.map(|layer| layer as &dyn Checker)), &options)
}

fn replay_script(options: &Options) -> Result<ExitCode, String> {
    mutants::switch_on(options.mutant.unwrap_or(0))?;
    let text = std::io::read_to_string(std::io::stdin())
        .map_err(|error| format!("cannot read the script: {error}"))?;
    if text.trim().is_empty() {
        return Err("the script is empty; pass it on standard input".to_owned());
    }
    run::keep_panics_quiet();
    script::check(&text)?;
    let (trace, result) = script::replay(&text);
    if let Some(failure) = result.as_ref().err().filter(|failure| script::is_impossible_command(failure)) {
        print(&trace);
        return Err(format!("cannot play the last command above: {}; correct the script", failure.what));
    }
    let verdict =
        result.as_ref().err().map_or("the script keeps every invariant", |violation| &violation.what);
    print(&format!("{trace}\n{verdict}\n"));
    Ok(ExitCode::from(u8::from(result.is_err())))
}

fn print_trace(layer: Layer, Options { seed, mutant, .. }: &Options, count: usize) -> ExitCode {
    if let Err(why) = mutants::switch_on(mutant.unwrap_or(0)) {
        eprintln!("error: {why}");
        return ExitCode::from(2);
    }
    let (lines, outcome) = run::explain(layer, *seed, &Plan::default());
    // The first two lines have the settings and the faults.
    let skipped = lines.len().saturating_sub(count).max(2);
    lines.iter().take(2).for_each(|line| print(&format!("{line}\n")));
    print(&format!("... {} lines\n", skipped - 2));
    lines.iter().skip(skipped).for_each(|line| print(&format!("{line}\n")));
    print(&match &outcome {
        Ok(outcome) => format!("\nseed {seed} keeps every invariant; digest {:016x}\n", outcome.hash),
        Err(violation) => format!("\nseed {seed}: {}\n", violation.what),
    });
    ExitCode::from(u8::from(outcome.is_err()))
}
