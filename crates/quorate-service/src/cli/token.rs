//! `token`: access tokens for clients.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Subcommand;
use quorate_host::fs;
use quorate_node::show::quoted;
use serde_json::json;

use crate::access::{TokenId, TokenRole};
use crate::api::TokenInfo;
use crate::cli::exit::{Exit, Failure};
use crate::cli::files::OutputFile;
use crate::cli::input_file::InputFile;
use crate::cli::{Global, output};
use crate::client::{Client, ClientError};
use crate::groups::scope::GroupSet;
use crate::paths::{STREAM, path_or_stream};
use crate::secret::{FILE_BYTES_MAX, Secret};

/// Longer than the default request timeout of the nodes, so that their error response still arrives.
const TIMEOUT: Duration = Duration::from_secs(12);

/// The permission bit that lets all users read.
const READABLE_BY_ALL: u32 = 0o004;

#[derive(Debug, Subcommand)]
pub enum TokenCommand {
    /// Create a token and print it, once: the cluster does not know its secret. From the first token on, each request needs
    /// one
    Create {
        /// What the token allows; the first one must be an admin
        #[arg(long, ignore_case = true)]
        role: TokenRole,
        /// Allow only names with this prefix, if the application supports it
        #[arg(long, default_value = "")]
        prefix: String,
        /// Allow only the routes of these groups, such as 1-100,200
        #[arg(long, value_name = "IDS", conflicts_with = "prefix", hide = true)]
        groups: Option<GroupSet>,
        /// Write the token to this file instead of printing it; only its owner can read a new file. Nothing is created if that is
        /// not possible, or if the file has a valid token with this role and these limits already
        #[arg(long, value_name = "FILE", value_parser = path_or_stream())]
        to: Option<PathBuf>,
    },
    /// List all tokens, without their secrets
    List,
    /// Revoke a token: its requests are refused from now on
    Revoke {
        /// Id of the token, as `list` prints it
        id: TokenId,
    },
}

pub(crate) async fn run(global: &Global, command: TokenCommand) -> Result<(), Failure> {
    let client = global.client(TIMEOUT);
    match command {
        TokenCommand::Create { role, groups: Some(groups), to, .. } => {
            // Fails unless the cluster is a fleet. The key-value server would take the groups for a prefix of keys.
            client.groups().await?;
            create(global, &client, role, &groups.token_prefix(), to).await
        }
        TokenCommand::Create { role, prefix, to, .. } => create(global, &client, role, &prefix, to).await,
        TokenCommand::List => {
            let tokens = client.tokens().await?;
            if global.json {
                return output::json(&tokens);
            }
            let rows =
                tokens.into_iter().map(|token| vec![token.id, token.role.name().to_owned(), token.prefix]);
            output::bytes(output::table(&["id", "role", "prefix"], &rows.collect::<Vec<_>>()).as_bytes())
        }
        TokenCommand::Revoke { id } => {
            let text = match client.revoke_token(id).await {
                Ok(()) => format!("revoked token {id}"),
                // The cluster does not remember revoked tokens, so a repetition looks like a wrong id.
                Err(ClientError::Refused(body)) if body.code == "no_such_token" => {
                    format!(
                        "there is no token {id}: it was revoked before, or the id is wrong; see `token list`"
                    )
                }
                Err(error) => return Err(error.into()),
            };
            done(global, &id.to_string(), &text)
        }
    }
}

/// Creates a token. Its secret is stored before the cluster learns of it: if the secret of the first token were lost,
/// the cluster would reject every client.
async fn create(
    global: &Global,
    client: &Client,
    role: TokenRole,
    prefix: &str,
    to: Option<PathBuf>,
) -> Result<(), Failure> {
    let secret = Secret::random();
    let id = secret.digest().id().to_string();
    let text = match &to {
        None if global.json => json!({ "id": id, "token": secret.reveal() }).to_string(),
        _ => secret.reveal().to_owned(),
    };
    let text = format!("{text}\n");
    let old_file = to
        .as_deref()
        .filter(|to| *to != Path::new(STREAM) && fs::metadata(to).is_ok_and(|found| found.is_file));
    let replaced = match old_file.and_then(|file| Secret::read(file).ok()) {
        Some(old) => listed(global, client, &old, role).await?,
        None => None,
    };
    if let Some(old) = replaced.as_ref().filter(|old| old.role == role && old.prefix == prefix) {
        return done(
            global,
            &old.id,
            &format!("the file has such a token already, {}; nothing has changed", old.id),
        );
    }

    let mut file = OutputFile::open(global, to.as_deref(), None)?;
    if !file.is_stream() {
        old_file.map_or(Ok(()), check_replaced)?;
        file.write(text.as_bytes())?;
        file.sync()?;
    }
    let created = client.add_token(&secret, role, prefix).await;
    if !matches!(created, Ok(()) | Err(ClientError::OutcomeUnknown { .. })) {
        return Ok(created?);
    }
    let (is_stream, is_stdout) = (file.is_stream(), file.is_stdout());
    let written = if is_stream { file.write(text.as_bytes()) } else { Ok(()) };
    if let Err(failure) = written.and_then(|()| file.finish()) {
        return Err(take_back(client, &secret, role, failure).await);
    }
    let name = to.unwrap_or_default();
    if let Err(error) = created {
        let hint = format!("if token {id} exists, its secret is the one that was written");
        return Err(Failure::from(error).with_hint(Some(hint)));
    }
    if let Some(TokenInfo { id: old, .. }) = replaced.filter(|_| !global.json) {
        output::note(&format!(
            "the file held token {old}, which is not revoked; `token revoke {old}` does that"
        ));
    }
    match (name.as_os_str().is_empty(), global.json) {
        (true, _) => Ok(()),
        (false, true) => output::about(is_stdout, &json!({ "id": id }).to_string()),
        (false, false) => output::about(is_stdout, &format!("wrote token {id} to {}", name.display())),
    }
}

/// Refuses a file that holds more than a token, such as the environment of a service. Warns if all users can read the file.
fn check_replaced(file: &Path) -> Result<(), Failure> {
    let text = InputFile::open(file)?.into_text(FILE_BYTES_MAX);
    if !text.is_ok_and(|text| text.trim().lines().count() <= 1) {
        let message =
            format!("cannot write {}: it holds more than a token; give another file", file.display());
        return Err(Failure::new(Exit::Usage, "usage", message));
    }

    if fs::metadata(file).is_ok_and(|found| found.mode & READABLE_BY_ALL != 0) {
        output::note(&format!(
            "warning: the file keeps its mode, so all users can read it; run `chmod o-r {}`",
            quoted(file)
        ));
    }
    Ok(())
}

/// What the cluster knows about the token that a file holds from an earlier run. `None` if it is not valid.
async fn listed(
    global: &Global,
    client: &Client,
    secret: &Secret,
    role: TokenRole,
) -> Result<Option<TokenInfo>, ClientError> {
    let mut tokens = client.tokens().await;
    if matches!(tokens, Err(ClientError::Refused(_))) && global.token.is_none() && role == TokenRole::Admin {
        // The command that has created the first token needed none, and its repetition has only that one.
        tokens = client.with_token(secret).tokens().await;
    }
    let id = secret.digest().id().to_string();
    Ok(tokens?.into_iter().find(|token| token.id == id))
}

/// Revokes a token whose secret could not be written.
async fn take_back(client: &Client, secret: &Secret, role: TokenRole, failure: Failure) -> Failure {
    let id = secret.digest().id();
    let mut revoked = client.revoke_token(id).await;
    if revoked.is_err() && role == TokenRole::Admin {
        // The first token is the only one that can revoke it.
        revoked = client.with_token(secret).revoke_token(id).await;
    }
    match revoked {
        Ok(()) => failure,
        Err(error) => failure.with_note(&format!(
            "token {id} exists, but its secret is lost, and it cannot be revoked now ({error}): if no other token has the role \
             admin, restart a node with --admin-token FILE"
        )),
    }
}

fn done(global: &Global, id: &str, text: &str) -> Result<(), Failure> {
    if global.json { output::json(&json!({ "id": id })) } else { output::line(text) }
}
