//! Failures of commands: text for people, exit codes for scripts.

use quorate_node::tls::TlsError;
use quorate_node::{StartError, StopReason, show};

use crate::cli::output;
use crate::client::ClientError;
use crate::config::ConfigError;
use crate::secret::SecretError;

/// The exit codes, for `--help`.
pub(crate) const CODES: &str = "\
Exit codes:
  0  success
  1  failed, or rejected by the cluster
  2  invalid usage or configuration
  3  serve: another process has the identity of this node, or its data is an
     outdated copy
  4  what the command names does not exist, or is not as expected
  5  not accepted, for example without a quorum: nothing has changed, it is
     safe to try again
  6  outcome unknown: the change may have been made; read the state before
     trying again
  7  no server could be reached
  8  serve: this node is no longer a member
If the reader of its output has closed the pipe, a command exits with 141.";

/// Why a command failed: a message, and an exit code.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}", show::message(message))]
pub struct Failure {
    exit: Exit,
    code: String,
    message: String,
    /// Further lines.
    details: Vec<String>,
    /// Takes the place of `exit`.
    status: Option<u8>,
}

/// The exit codes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Exit {
    /// The command failed, or the cluster rejected it.
    Failed = 1,
    /// Invalid usage or configuration.
    Usage = 2,
    /// Another process has the identity of this node, or its data is an outdated copy.
    Fenced = 3,
    /// What the command names does not exist, or is not as expected.
    NotFound = 4,
    /// Nothing has changed, and it is safe to try again.
    NotAccepted = 5,
    /// The change may have been made.
    OutcomeUnknown = 6,
    /// No server could be reached.
    Unavailable = 7,
    /// This node is no longer a member.
    NoMember = 8,
}

impl Failure {
    /// Creates a failure. `code` is for scripts that use `--json`, and `message` is for people.
    pub fn new(exit: Exit, code: &str, message: impl ToString) -> Self {
        Self { exit, code: code.to_owned(), message: message.to_string(), details: Vec::new(), status: None }
    }

    /// Creates a failure with the exit code 1.
    pub fn other(message: impl ToString) -> Self {
        Self::new(Exit::Failed, "failed", message)
    }

    /// Adds a hint on what to do next, unless the cluster rejected the request.
    pub fn with_hint(mut self, hint: Option<String>) -> Self {
        if let Some(hint) = hint.filter(|_| self.exit != Exit::Failed) {
            self.message = format!("{}; {hint}", self.message);
        }
        self
    }

    /// Ends with another exit code, for a command that wraps a program. Without a message, nothing is printed.
    pub fn with_status(self, status: u8) -> Self {
        Self { status: Some(status), ..self }
    }

    /// What went wrong, and what to do.
    pub fn message(&self) -> &str {
        &self.message
    }

    /// Adds what else went wrong.
    pub fn with_note(self, note: &str) -> Self {
        let separator = if self.message.is_empty() { "" } else { "; " };
        Self { message: format!("{}{separator}{note}", self.message), ..self }
    }

    /// Adds lines below the message. A line break in a text would be escaped.
    pub fn with_details(self, details: impl IntoIterator<Item = impl ToString>) -> Self {
        Self { details: details.into_iter().map(|line| line.to_string()).collect(), ..self }
    }

    /// Prints the failure, and returns the exit code. `json` is [`Global::json`](crate::Global::json).
    pub fn report(&self, json: bool) -> u8 {
        let (message, status) = (show::message(&self.message), self.status.unwrap_or(self.exit as u8));
        if message.is_empty() && self.status.is_some() {
            return status;
        }
        let details = self.details.iter().map(|line| format!("  {}", show::message(line)));
        if json {
            let error = std::iter::once(message).chain(details).collect::<Vec<_>>().join("\n");
            let body = serde_json::json!({ "code": self.code, "error": error, "exit": status });
            output::note(&body.to_string());
        } else {
            output::note(&format!("error: {message}"));
            details.for_each(|line| output::note(&line));
        }
        status
    }
}

impl From<ClientError> for Failure {
    fn from(error: ClientError) -> Self {
        match &error {
            ClientError::Refused(body) => {
                let exit = if ["mismatch", "no_lease"].contains(&&*body.code) {
                    Exit::NotFound
                } else {
                    Exit::Failed
                };
                Self::new(exit, &body.code, &error)
            }
            ClientError::NotAccepted { .. } => Self::new(Exit::NotAccepted, "not_accepted", error),
            ClientError::OutcomeUnknown { .. } => Self::new(Exit::OutcomeUnknown, "outcome_unknown", error),
            ClientError::Unavailable { .. } => Self::new(Exit::Unavailable, "unavailable", error),
            ClientError::Protocol { .. } => Self::new(Exit::Failed, "protocol", error),
        }
    }
}

impl From<TlsError> for Failure {
    fn from(error: TlsError) -> Self {
        Self::new(Exit::Failed, "tls", error)
    }
}

impl From<SecretError> for Failure {
    fn from(error: SecretError) -> Self {
        Self::new(Exit::Usage, "token", error)
    }
}

impl From<ConfigError> for Failure {
    fn from(error: ConfigError) -> Self {
        Self::new(Exit::Usage, "config", error)
    }
}

impl From<StartError> for Failure {
    fn from(error: StartError) -> Self {
        match &error {
            StartError::Stopped(reason) => reason.clone().into(),
            StartError::Config(_) => Self::new(Exit::Usage, "config", error),
            StartError::Insecure { .. } => Self::new(Exit::Usage, "insecure", error),
            StartError::Tls(_) => Self::new(Exit::Failed, "tls", error),
            StartError::WrongNode { .. } => Self::new(Exit::Usage, "wrong_node", error),
            StartError::Retired { .. } => Self::new(Exit::Fenced, "retired", error),
            StartError::DataDirLocked { .. } => Self::new(Exit::Failed, "data_dir_locked", error),
            StartError::FormatTooNew { .. } => Self::new(Exit::Failed, "format_too_new", error),
            StartError::NoSpace { .. } => Self::new(Exit::Failed, "no_space", error),
            StartError::PartMissing { .. } => Self::new(Exit::Failed, "part_missing", error),
            StartError::Bind { .. } => Self::new(Exit::Failed, "bind", error),
            StartError::StateOnDisk { dir } if dir.ends_with("groups/state") => {
                Self::new(Exit::Usage, "state_on_disk", error)
            }
            StartError::StateOnDisk { dir } => {
                let message = format!(
                    "the state of this node is on disk, in {}: start it with a program for a state on disk. For the key-value server, that is a build with the feature `disk`: leave out --state memory. A new node in memory can replace this one (member replace) only if it reads the same snapshots",
                    dir.display()
                );
                Self::new(Exit::Usage, "state_on_disk", message)
            }
            _ => Self::new(Exit::Failed, "start", error),
        }
    }
}

impl From<StopReason> for Failure {
    fn from(reason: StopReason) -> Self {
        let code = match &reason {
            StopReason::Removed { .. } | StopReason::Replaced { .. } => "removed",
            StopReason::UnknownNode { .. } => "unknown_node",
            StopReason::Fenced { .. } => "fenced",
            StopReason::Outdated { .. } => "outdated",
            StopReason::RestoredTwice { .. } => "restored_twice",
            StopReason::LeftBehind { .. } => "left_behind",
            StopReason::SkipsAlone { .. } => "skips_alone",
            StopReason::CannotApply { .. } => "cannot_apply",
            StopReason::IncompatibleCommands { .. } => "incompatible_commands",
            StopReason::TooOld { .. } => "too_old",
            _ => "stopped",
        };
        let exit = [Exit::Fenced, Exit::NoMember].into_iter().find(|exit| *exit as u8 == reason.exit_code());
        Self::new(exit.unwrap_or(Exit::Failed), code, reason)
    }
}

impl From<std::io::Error> for Failure {
    fn from(error: std::io::Error) -> Self {
        Self::new(Exit::Failed, "io", error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Never change a number: scripts depend on them.
    #[test]
    fn exit_codes_of_releases_stay() {
        use Exit::*;
        let codes = [Failed, Usage, Fenced, NotFound, NotAccepted, OutcomeUnknown, Unavailable, NoMember];
        assert_eq!(codes.map(|exit| exit as u8), [1, 2, 3, 4, 5, 6, 7, 8]);
    }

    #[test]
    fn what_a_script_must_tell_apart_has_a_code_of_its_own() {
        let unknown = ClientError::OutcomeUnknown { cause: "gone".into() };
        assert_eq!(Failure::from(unknown).exit, Exit::OutcomeUnknown);
        let not_accepted = ClientError::NotAccepted {
            attempts: 1,
            waited: std::time::Duration::ZERO,
            cause: "no leader".into(),
        };
        assert_eq!(Failure::from(not_accepted).exit, Exit::NotAccepted);
        assert_eq!(Failure::from(StopReason::Removed { index: 7 }).exit, Exit::NoMember);
        assert_eq!(Failure::from(StopReason::Fenced { cause: String::new() }).exit, Exit::Fenced);
        assert_eq!(Failure::from(ConfigError::Missing("id")).exit, Exit::Usage);
    }

    #[test]
    fn a_node_that_does_not_start_or_go_on_says_why_by_code_and_text() {
        let dir = || std::path::PathBuf::from("data");
        let addr = || "a:1".to_owned();
        let starts = [
            (StartError::WrongNode { dir: dir(), expected: 1, found: 2 }, Exit::Usage, "wrong_node"),
            (StartError::DataDirLocked { dir: dir(), pid: Some(7) }, Exit::Failed, "data_dir_locked"),
            (StartError::FormatTooNew { file: dir(), found: 2, max: 1 }, Exit::Failed, "format_too_new"),
            (StartError::NoSpace { path: dir() }, Exit::Failed, "no_space"),
            (StartError::Bind { addr: addr(), attempts: 3, cause: "taken".into() }, Exit::Failed, "bind"),
            (StartError::Storage { cause: "torn".into() }, Exit::Failed, "start"),
            (quorate_node::errors::ConfigError::Unspecified { addr: addr() }.into(), Exit::Usage, "config"),
        ];
        for (error, exit, code) in starts {
            let failure = Failure::new(exit, code, &error);
            assert_eq!(Failure::from(error), failure);
        }
        let stops = [
            (StopReason::UnknownNode { cause: "wiped".into() }, Exit::NoMember, "unknown_node"),
            (StopReason::Fatal { cause: "a disk".into() }, Exit::Failed, "stopped"),
        ];
        for (reason, exit, code) in stops {
            let failure = Failure::new(exit, code, &reason);
            assert_eq!(Failure::from(reason), failure);
        }
    }

    #[test]
    fn a_refusal_keeps_the_code_of_the_server() {
        let refused = |code: &str| {
            let body = crate::api::ErrorBody {
                code: code.into(),
                outcome: crate::api::Outcome::NotAccepted,
                error: "no".into(),
                retry_after_ms: None,
                index: None,
            };
            Failure::from(ClientError::Refused(body.into()))
        };
        assert_eq!((refused("mismatch").exit, refused("mismatch").code), (Exit::NotFound, "mismatch".into()));
        assert_eq!(
            (refused("not_voter").exit, refused("not_voter").code),
            (Exit::Failed, "not_voter".into())
        );
        let protocol = ClientError::Protocol { server: "a:1".into(), cause: "html".into() };
        assert_eq!(Failure::from(protocol).code, "protocol");
        assert_eq!(Failure::from(std::io::Error::other("x")), Failure::new(Exit::Failed, "io", "x"));
    }
}
