//! Options that are accepted, and have no effect. They cause a warning and no error, so that one command line or file serves all nodes.

use crate::cli::{Global, Reach};
use crate::config::{Options, StatePlace};

/// The warnings about the options that all commands accept.
pub(super) fn of_command(global: &Global, reach: Reach) -> Vec<String> {
    const OFFLINE: &str = "this command sends no request to a running cluster";
    let is_serve = reach == Reach::Serve;
    let is_offline = !reach.uses_servers();
    let or_for_serve = |reason| if is_serve { reason } else { OFFLINE };
    warnings(&[
        (
            "--server",
            is_offline && !global.server.is_empty(),
            or_for_serve("a node serves clients at --listen, and finds members with --join"),
        ),
        ("--ca", is_offline && global.ca.is_some(), or_for_serve("a node checks members with --peer-ca")),
        (
            "--token-file",
            is_offline && global.token_file.is_some(),
            or_for_serve("a node gets its first access token from --admin-token"),
        ),
        (
            "--timeout",
            is_offline && global.timeout.is_some(),
            or_for_serve("a node limits requests with --request-timeout-ms"),
        ),
        (
            "--json",
            is_serve && global.json,
            "the log is text; only an error that ends the node is printed as JSON",
        ),
        (
            "--server after its first address",
            reach == Reach::OneNode && crate::cli::entries(&global.server).len() > 1,
            "this command is for one node",
        ),
    ])
}

/// The warnings about the options of a node that has started. Its data directory decides what it holds, if the options do not.
pub(super) fn of_node(options: &Options, state: StatePlace, is_log_only: bool) -> Vec<String> {
    warnings(&[
        (
            "--snapshot-keep",
            options.snapshot_keep.is_some() && state != StatePlace::Memory && !is_log_only,
            "with a state on disk, the log is limited by its size",
        ),
        ("--learner", options.learner && options.join.is_none(), "it is for a node that joins with --join"),
        (
            "--insecure-peers",
            options.insecure_peers && options.peer_cert.is_some(),
            "with --peer-cert, members always connect with TLS",
        ),
        (
            "--without-https",
            options.without_https && options.cert.is_some(),
            "with --cert, clients always connect with HTTPS",
        ),
        (
            "--without-tokens",
            options.without_tokens && options.admin_token.is_some(),
            "with --admin-token, clients always need a token",
        ),
        ("--state", is_log_only && options.state.is_some(), "a log-only node holds no state"),
        (
            "--priority",
            is_log_only && options.priority.is_some(),
            "a log-only node is never a preferred leader",
        ),
        (
            "--admin-token",
            is_log_only && options.admin_token.is_some(),
            "a log-only node holds no access tokens",
        ),
    ])
}

/// Each row has an option, whether it is ignored, and why.
fn warnings(rows: &[(&str, bool, &str)]) -> Vec<String> {
    let ignored = rows.iter().filter(|(_, is_ignored, _)| *is_ignored);
    ignored.map(|(option, _, reason)| format!("{option} is ignored: {reason}")).collect()
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;

    fn names(warnings: &[String]) -> String {
        warnings.iter().filter_map(|warning| warning.split(' ').next()).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn a_node_names_the_options_that_it_ignores() {
        let ignored = |line: &str, state, is_log_only| {
            let options = Options::try_parse_from(["serve"].into_iter().chain(line.split(' '))).unwrap();
            names(&of_node(&options, state, is_log_only))
        };
        let all = "--snapshot-keep 0 --state memory --priority 1 --admin-token t --learner --join a:1 --insecure-peers";
        assert_eq!(ignored(all, StatePlace::Memory, false), "");
        assert_eq!(ignored(all, StatePlace::Memory, true), "--state --priority --admin-token");
        let idle = "--learner --insecure-peers --peer-cert c --without-https --cert c --without-tokens --admin-token t";
        assert_eq!(
            ignored(idle, StatePlace::Memory, false),
            "--learner --insecure-peers --without-https --without-tokens"
        );
        assert_eq!(ignored("--snapshot-keep 0", StatePlace::Disk, false), "--snapshot-keep");
    }
}
