//! Metrics in the text format of Prometheus.

use std::fmt::Write as _;

use axum::extract::State;
use axum::http::header;
use axum::response::IntoResponse;

use super::app::App;

/// Name, type, help and value.
type Metric = (&'static str, &'static str, &'static str, Option<u64>);

pub(super) async fn render(State(app): State<App>) -> impl IntoResponse {
    let text = match app.hosted.fleet() {
        Some(fleet) => fleet.prometheus().await,
        None => app.node.prometheus(),
    };
    let gauges =
        app.hosted.gauges().into_iter().map(|gauge| (gauge.name, "gauge", gauge.help, Some(gauge.value)));
    // Zero says that there is none, so that an alert on its age fires.
    let newest_backup = app.backups.is_due().then(|| app.backups.newest().unwrap_or(0));
    let backups = [
        (
            "backup_timestamp_seconds",
            "gauge",
            "Unix time of the newest scheduled backup of this node; 0 if there is none.",
            newest_backup,
        ),
        ("backup_failures_total", "counter", "Failed scheduled backups.", Some(app.backups.failures())),
    ];
    respond(text, [starting(0)].into_iter().chain(gauges).chain(backups), app.hosted.metrics())
}

/// The metrics before there is a node. The tokens are not known yet, so they say no more than the health checks.
pub(super) async fn render_starting() -> impl IntoResponse {
    respond(String::new(), [("up", "gauge", "1 while the node runs.", Some(0)), starting(1)], String::new())
}

fn starting(value: u64) -> Metric {
    ("starting", "gauge", "1 while the node reads its log at a start.", Some(value))
}

fn respond(mut text: String, metrics: impl IntoIterator<Item = Metric>, own: String) -> impl IntoResponse {
    for (name, kind, help, value) in metrics {
        // Writing to a string does not fail.
        let _ = write!(text, "# HELP quorate_{name} {help}\n# TYPE quorate_{name} {kind}\n");
        if let Some(value) = value {
            let _ = writeln!(text, "quorate_{name} {value}");
        }
    }
    text.push_str(&own);
    ([(header::CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")], text)
}
