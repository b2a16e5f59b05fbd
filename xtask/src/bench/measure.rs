//! The arithmetic of the benchmarks: what a program printed, medians, and the rows of the table.

/// The columns of [`row`].
pub(super) fn header(has_servers: bool) -> String {
    let last = if has_servers { "of that the leader  99th percentile ms" } else { " instructions each" };
    format!("                 operations a second: minimum      median     maximum  CPU µs each {last}\n")
}

/// What a program in `bench/` measured.
pub(super) struct Run {
    pub(super) operations: f64,
    seconds: f64,
    /// CPU time in seconds. Zero if the system does not tell.
    cpu: f64,
    /// Only for requests to servers: the CPU time of the leader, and the 99th percentile of the latencies, in seconds.
    leader_cpu: Option<f64>,
    p99: Option<f64>,
}

impl Run {
    /// Reads the line `operations N seconds S cpu S`, which may go on with `p99 S leader-cpu S`.
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let words: Vec<&str> = text.split_whitespace().collect();
        let value = |name: &str| {
            let at = words.iter().position(|word| *word == name)?;
            words.get(at + 1)?.parse::<f64>().ok()
        };
        match (value("operations"), value("seconds"), value("cpu")) {
            (Some(operations), Some(seconds), Some(cpu)) if operations > 0.0 && seconds > 0.0 => {
                Ok(Self { operations, seconds, cpu, leader_cpu: value("leader-cpu"), p99: value("p99") })
            }
            _ => Err(format!("no measurement in the output: {text:?}")),
        }
    }

    /// Operations a second.
    pub(super) fn rate(&self) -> f64 {
        self.operations / self.seconds
    }
}

/// Minimum, median and maximum.
#[derive(Debug, PartialEq)]
pub(super) struct Spread {
    pub(super) min: f64,
    pub(super) median: f64,
    pub(super) max: f64,
}

impl Spread {
    /// Returns `None` without values.
    pub(super) fn of(mut values: Vec<f64>) -> Option<Self> {
        values.sort_by(f64::total_cmp);
        let upper = values.get(values.len() / 2)?;
        let lower = values.get(values.len().checked_sub(1)? / 2)?;
        Some(Self { min: *values.first()?, median: f64::midpoint(*lower, *upper), max: *values.last()? })
    }
}

/// The number of instructions in the output of valgrind's callgrind.
pub(super) fn collected(text: &str) -> Result<f64, String> {
    let count = text.lines().find_map(|line| line.split_once("Collected :")?.1.trim().parse().ok());
    count.ok_or_else(|| format!("valgrind counted no instructions: {text}"))
}

/// A row of the table: the runs of one subject.
pub(super) fn row(subject: &str, runs: &[Run], instructions: Option<f64>) -> String {
    let number =
        |value: Option<f64>, digits| value.map_or("-".to_owned(), |value| format!("{value:.digits$}"));
    let rate = Spread::of(runs.iter().map(Run::rate).collect());
    let digits = if rate.as_ref().is_some_and(|rate| rate.min < 100.0) { 2 } else { 0 };
    let median = |of: fn(&Run) -> Option<f64>| {
        Spread::of(runs.iter().filter_map(of).collect()).map(|spread| spread.median)
    };
    let cpu = median(|run| Some(run.cpu / run.operations * 1e6));
    let leader_cpu = median(|run| Some(run.leader_cpu? / run.operations * 1e6));
    let last = match median(|run| Some(run.p99? * 1e3)) {
        Some(p99) => format!("{:>18} {p99:>19.2}", number(leader_cpu, 1)),
        None => number(instructions, 0),
    };
    format!(
        "  {subject:<14} {:>28} {:>11} {:>11} {:>12} {last:>18}\n",
        number(rate.as_ref().map(|rate| rate.min), digits),
        number(rate.as_ref().map(|rate| rate.median), digits),
        number(rate.as_ref().map(|rate| rate.max), digits),
        number(cpu.filter(|cpu| *cpu > 0.0), 1),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_measurement_is_read() {
        let run = Run::parse("operations 3000 seconds 1.5 cpu 0.75\n").unwrap();
        assert_eq!((run.rate(), run.cpu), (2000.0, 0.75));
        for bad in
            ["", "operations 3 seconds 1", "operations x seconds 1 cpu 1", "operations 0 seconds 1 cpu 0"]
        {
            assert!(Run::parse(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn the_median_is_in_the_middle() {
        let spread =
            |values: &[f64]| Spread::of(values.to_vec()).map(|each| (each.min, each.median, each.max));
        assert_eq!(spread(&[]), None);
        assert_eq!(spread(&[7.0]), Some((7.0, 7.0, 7.0)));
        assert_eq!(spread(&[9.0, 1.0, 2.0]), Some((1.0, 2.0, 9.0)));
        assert_eq!(spread(&[4.0, 9.0, 1.0, 2.0]), Some((1.0, 3.0, 9.0)));
    }

    #[test]
    fn instructions_are_read() {
        assert_eq!(collected("==1== Events    : Ir\n==1== Collected : 27674579\n"), Ok(27_674_579.0));
        assert!(collected("==1== Command: x").is_err());
    }

    #[test]
    fn a_row_of_servers_has_the_leader_and_the_percentile() {
        let run = Run::parse("operations 1000 seconds 1 cpu 0.1 p99 0.0025 leader-cpu 0.04").unwrap();
        assert_eq!(
            row("ours", &[run], None).split_whitespace().skip(4).collect::<Vec<_>>(),
            ["100.0", "40.0", "2.50"]
        );
    }

    #[test]
    fn a_row_says_what_is_unknown() {
        let runs = [1.0, 2.0, 4.0].map(|seconds| Run {
            operations: 1000.0,
            seconds,
            cpu: 0.0,
            leader_cpu: None,
            p99: None,
        });
        let row = row("quorate", &runs, None);
        assert_eq!(row.split_whitespace().collect::<Vec<_>>(), ["quorate", "250", "500", "1000", "-", "-"]);
    }
}
