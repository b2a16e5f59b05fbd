//! The log of `serve`. An event is one short line, also if its fields are long or hold line breaks. A line that repeats is counted.

use std::collections::BTreeMap;
use std::fmt::{self, Debug};
use std::io::{self, IsTerminal as _, Write};
use std::sync::{Arc, MutexGuard};
use std::time::{Duration, Instant};

use quorate::AsyncRuntime as _;
use quorate::impls::TokioRuntime;
use quorate::rt::nonpoison::Mutex;
use quorate_node::secret::shown;
use quorate_node::show;
use tracing::field::Field;
use tracing::{Level, Metadata, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::FormatTime as _;
use tracing_subscriber::fmt::{FormatFields, MakeWriter};
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::registry::LookupSpan;
use tracing_subscriber::util::SubscriberInitExt as _;

use crate::cli::exit::{Exit, Failure};
use crate::cli::traces::Traces;

/// Time for which the repetitions of a line are counted before the count is logged. It doubles while the line repeats.
const PERIOD_MIN: Duration = Duration::from_secs(10);
const PERIOD_MAX: Duration = Duration::from_secs(600);

/// Interval at which counts are logged whose period is over.
const TICK: Duration = Duration::from_secs(1);

/// Maximum number of different lines whose repetitions are counted. Further lines are logged each time.
const LINES_MAX: usize = 1024;

/// The logger of this process. Dropping it logs the remaining counts.
pub(crate) struct Logger(LogWriter);

/// Writes lines with their time, unless they repeat.
#[derive(Clone)]
struct LogWriter(Arc<LoggerState>);

struct LoggerState {
    repeats: Mutex<Repeats>,
    output: Box<dyn Fn(&str) + Send + Sync>,
}

/// Takes the line of one event.
struct LineWriter<'a> {
    log: &'a LogWriter,
    is_counted: bool,
}

/// The lines that were logged recently.
#[derive(Default)]
struct Repeats(BTreeMap<String, Repeat>);

struct Repeat {
    since: Instant,
    period: Duration,
    count: u64,
}

/// Formats the fields of events and spans.
struct FieldFormatter;

impl Logger {
    /// Logs to standard error: by default from level `info` on, or as `QUORATE_LOG` says. Colours are for terminals only, and
    /// not where `NO_COLOR` is set. `traces` records the spans of requests.
    pub(crate) fn start(traces: Option<&Traces>) -> Result<Self, Failure> {
        let wanted = std::env::var("QUORATE_LOG").ok().filter(|wanted| !wanted.is_empty());
        let wanted = wanted.unwrap_or_else(|| "info".to_owned());
        let filter: Targets = wanted.parse().map_err(|error| {
            let help = "give a level, or targets with levels, such as info,quorate_log=debug";
            let message = format!("QUORATE_LOG is {:?} ({error}): {help}", shown(&wanted));
            Failure::new(Exit::Usage, "config", message)
        })?;
        let filter = with_former_targets(filter);
        let is_plain = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
        // A node keeps running when the reader of its log is gone.
        let log = LogWriter::new(|line| drop(io::stderr().write_all(line.as_bytes())));
        let layer = log.layer(!is_plain && io::stderr().is_terminal());
        let subscriber = tracing_subscriber::registry().with(layer.with_filter(filter));
        if subscriber.with(traces.map(Traces::layer)).try_init().is_err() && traces.is_some() {
            tracing::warn!("the program has set its own tracing subscriber, so that must export the traces");
        }
        drop(TokioRuntime::spawn(log_counts(log.clone())));
        Ok(Self(log))
    }
}

/// Lets levels for `quorate_server` hold for this crate too, whose code was a part of that one.
fn with_former_targets(filter: Targets) -> Targets {
    let renamed = |(target, level): (&str, _)| {
        Some((format!("quorate_service{}", target.strip_prefix("quorate_server")?), level))
    };
    // A later level for a target replaces an earlier one.
    filter.clone().with_targets(filter.iter().filter_map(renamed)).with_targets(filter)
}

impl Drop for Logger {
    fn drop(&mut self) {
        self.0.write_counts(|_| true);
    }
}

async fn log_counts(log: LogWriter) {
    loop {
        log.write_counts(|repeat| repeat.is_due(Instant::now()));
        tokio::time::sleep(TICK).await;
    }
}

impl LogWriter {
    fn new(output: impl Fn(&str) + Send + Sync + 'static) -> Self {
        Self(Arc::new(LoggerState { repeats: Mutex::default(), output: Box::new(output) }))
    }

    fn layer<S: Subscriber + for<'a> LookupSpan<'a>>(&self, has_colours: bool) -> impl Layer<S> + use<S> {
        let layer = tracing_subscriber::fmt::layer().with_ansi(has_colours).without_time();
        layer.fmt_fields(FieldFormatter).with_writer(self.clone())
    }

    fn write(&self, line: &str) {
        let mut time = String::new();
        // A string takes any text.
        let _ = tracing_subscriber::fmt::time().format_time(&mut Writer::new(&mut time));
        (self.0.output)(&format!("{time} {line}\n"));
    }

    fn write_counts(&self, is_due: impl Fn(&Repeat) -> bool) {
        let lines = self.repeats().take_counts(Instant::now(), is_due);
        lines.iter().for_each(|line| self.write(line));
    }

    fn repeats(&self) -> MutexGuard<'_, Repeats> {
        self.0.repeats.lock()
    }
}

impl<'a> MakeWriter<'a> for LogWriter {
    type Writer = LineWriter<'a>;

    fn make_writer(&'a self) -> LineWriter<'a> {
        LineWriter { log: self, is_counted: true }
    }

    /// Debugging needs each line in its place.
    fn make_writer_for(&'a self, event: &Metadata<'_>) -> LineWriter<'a> {
        LineWriter { log: self, is_counted: *event.level() <= Level::INFO }
    }
}

impl Write for LineWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let line = String::from_utf8_lossy(bytes.trim_ascii_end());
        if !self.is_counted || self.log.repeats().is_new(&line, Instant::now()) {
            self.log.write(&line);
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Repeats {
    /// Whether a line must be logged. Otherwise it is counted.
    fn is_new(&mut self, line: &str, now: Instant) -> bool {
        if let Some(repeat) = self.0.get_mut(line) {
            repeat.count = repeat.count.saturating_add(1);
            return false;
        }
        if self.0.len() < LINES_MAX {
            self.0.insert(line.to_owned(), Repeat { since: now, period: PERIOD_MIN, count: 0 });
        }
        true
    }

    /// Ends the periods that are due. Returns the lines that repeated, with their counts, and forgets the others.
    fn take_counts(&mut self, now: Instant, is_due: impl Fn(&Repeat) -> bool) -> Vec<String> {
        let mut lines = Vec::new();
        self.0.retain(|line, repeat| {
            if !is_due(repeat) {
                return true;
            }
            let Repeat { since, period, count } = *repeat;
            if count > 0 {
                let times = if count == 1 { "once".to_owned() } else { format!("{count} times") };
                let seconds = now.saturating_duration_since(since).as_secs().max(1);
                lines.push(format!("{line} (repeated {times} in the last {seconds} s)"));
            }
            *repeat = Repeat { since: now, period: period.saturating_mul(2).min(PERIOD_MAX), count: 0 };
            count > 0
        });
        lines
    }
}

impl Repeat {
    fn is_due(&self, now: Instant) -> bool {
        now.saturating_duration_since(self.since) >= self.period
    }
}

impl<'a> FormatFields<'a> for FieldFormatter {
    fn format_fields<R: RecordFields>(&self, mut writer: Writer<'a>, fields: R) -> fmt::Result {
        let mut texts = Vec::new();
        fields.record(&mut |field: &Field, value: &dyn Debug| {
            let value = || show::message(&format!("{value:?}"));
            match field.name() {
                "message" => texts.push(value()),
                // The origin of a record of the crate `log`, which the line names already.
                name if name.starts_with("log.") => {}
                name => texts.push(format!("{name}={}", value())),
            }
        });
        writer.write_str(&texts.join(" "))
    }
}

#[cfg(test)]
mod tests {
    use tracing::{debug, info_span, warn};

    use super::*;

    #[test]
    fn levels_for_the_server_hold_for_the_service() {
        let shows = |wanted: &str| {
            let filter = with_former_targets(wanted.parse().unwrap());
            filter.would_enable("quorate_service::http", &tracing::Level::DEBUG)
        };
        assert!(shows("info,quorate_server=debug") && shows("quorate_server::http=debug"));
        assert!(!shows("info,quorate_log=debug") && !shows("quorate_service=info,quorate_server=debug"));
    }

    #[tokio::test]
    async fn a_subscriber_of_the_program_is_kept() {
        tracing_subscriber::registry().init();
        assert!(Logger::start(None).is_ok());
        assert!(tracing::enabled!(tracing::Level::TRACE), "our own subscriber would filter this level");
    }

    /// The lines that these events leave in the log of a process, without their time.
    fn logged(events: impl FnOnce()) -> Vec<String> {
        let written = Arc::new(Mutex::new(String::new()));
        let log = LogWriter::new({
            let written = written.clone();
            move |line| written.lock().push_str(line)
        });
        tracing::subscriber::with_default(tracing_subscriber::registry().with(log.layer(false)), events);
        drop(Logger(log));
        let written = written.lock();
        written.lines().map(|line| line.split_once("Z ").unwrap().1.trim().to_owned()).collect()
    }

    #[test]
    fn no_text_forges_a_line_or_reaches_the_terminal() {
        let text = "a\nERROR forged\u{1b}[2J";
        let lines = logged(|| {
            let _span = info_span!("span", %text).entered();
            warn!(target: "test", shown = %text, quoted = text, "about {text}");
        });
        let text = r"a\nERROR forged\u001b[2J";
        let fields = format!(r#"about {text} shown={text} quoted="a\nERROR forged\u{{1b}}[2J""#);
        assert_eq!(lines, [format!("WARN span{{text={text}}}: test: {fields}")]);
        let long = logged(|| warn!(addr = %"a".repeat(1_000_000), "no response"));
        assert!(long[0].len() < 1000, "{}", long[0].len());
    }

    #[test]
    fn a_line_that_repeats_is_logged_once_and_counted() {
        let lines = logged(|| {
            for id in [1, 2].repeat(500) {
                warn!(target: "test", id, "silent");
            }
            (0..2).for_each(|_| debug!(target: "test", "step"));
        });
        let lines: Vec<_> = lines.iter().filter_map(|line| line.split(" in the last").next()).collect();
        let [one, two] = [1, 2].map(|id| format!("WARN test: silent id={id}"));
        let counted = |line| format!("{line} (repeated 499 times");
        assert_eq!(
            lines,
            [&one, &two, "DEBUG test: step", "DEBUG test: step", &counted(&one), &counted(&two)]
        );
    }

    #[test]
    fn counts_become_rare_and_a_line_that_ended_is_forgotten() {
        let (mut repeats, start) = (Repeats::default(), Instant::now());
        let mut lines = Vec::new();
        for second in 0..200 {
            let now = start + Duration::from_secs(second);
            lines.extend(repeats.take_counts(now, |repeat| repeat.is_due(now)));
            if (second <= 30 || second == 199) && repeats.is_new("full", now) {
                lines.push("full".to_owned());
            }
        }
        let counts = ["9 times in the last 10", "20 times in the last 20", "once in the last 40"];
        let [first, second, third] = counts.map(|count| format!("full (repeated {count} s)"));
        assert_eq!(lines, ["full", &first, &second, &third, "full"]);
    }

    #[test]
    fn many_different_lines_are_all_logged_and_not_all_kept() {
        let (mut repeats, now) = (Repeats::default(), Instant::now());
        assert!((0..3 * LINES_MAX).all(|number| repeats.is_new(&number.to_string(), now)));
        assert_eq!(repeats.0.len(), LINES_MAX);
    }
}
