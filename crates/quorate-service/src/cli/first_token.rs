//! The access token of `serve --admin-token FILE`.
//!
//! The file may exist already: from an earlier start, from a cluster that is lost, or because the operator gave all nodes the
//! same token. Then its token becomes the first one of a cluster that has none. If the file does not exist, a new token is
//! created. In both cases, the secret is on the disk before the cluster knows its digest.
//!
//! Nothing here ends the node, because the other members need it. Until the cluster has a token, the server is
//! [locked](crate::http::Server::lock).

use std::ffi::OsStr;
use std::fmt::Display;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate::AsyncRuntime as _;
use quorate::impls::TokioRuntime;
use quorate_host::fs;
use quorate_host::new_file::{self, NewFile, PRIVATE};
use quorate_node::backoff::Backoff;
use quorate_node::secret::shown_file;
use tokio::time::sleep;
use tracing::{error, info, warn};

use crate::access::{AccessError, Token, TokenRole};
use crate::application::{Hosted, TokenChange};
use crate::cli::exit::{Exit, Failure};
use crate::cli::files::unwritable;
use crate::secret::{Secret, SecretError};

/// Pause between two attempts. It doubles with each failure.
const PAUSE: Duration = Duration::from_millis(500);
const PAUSE_MAX: Duration = Duration::from_secs(4);

/// The secret of the operator.
#[derive(Debug, Clone)]
enum OperatorSecret {
    /// The file holds it.
    Given(Secret),
    /// It is new. The file gets its name once the cluster has the token, so a file with that name holds a token that worked.
    New { secret: Secret, pending: PathBuf, file: PathBuf },
}

/// Refuses a token that is given in place of its file. It would become the name of a new file, and be logged.
pub(super) fn check_name(file: &Path) -> Result<(), Failure> {
    if shown_file(file) == file {
        return Ok(());
    }
    let message = "admin-token looks like a secret: put the token into a file, and give the name of that file. If this is the \
                   name of a new file, begin it with ./";
    Err(Failure::new(Exit::Usage, "config", message))
}

/// Provides a token with the role admin.
pub(super) async fn provide(file: &Path, hosted: &dyn Hosted) {
    let found = {
        let file = file.to_owned();
        persist("cannot provide the access token of --admin-token; trying again", || {
            let file = file.clone();
            // The file may be on a file system that does not respond.
            async move {
                TokioRuntime::spawn_blocking(move || find(&file))
                    .await
                    .unwrap_or_else(|error| Err(error.to_string()))
            }
        })
        .await
    };
    while hosted.node().cluster_id().is_none() {
        sleep(PAUSE).await;
    }
    persist("cannot create the access token of --admin-token yet; trying again", || async {
        match &found {
            OperatorSecret::Given(secret) => give(secret, file, hosted).await,
            OperatorSecret::New { secret, pending, file } => create(secret, pending, file, hosted).await,
        }
    })
    .await;
}

/// Repeats an attempt until it succeeds.
async fn persist<T, F: Future<Output = Result<T, String>>>(what: &str, mut attempt: impl FnMut() -> F) -> T {
    let mut backoff = Backoff::new(PAUSE, PAUSE_MAX);
    loop {
        match attempt().await {
            Ok(value) => return value,
            Err(cause) => error!(%cause, "{what}"),
        }
        backoff.wait().await;
    }
}

/// Reads the file, or creates a secret next to it. Blocks.
fn find(file: &Path) -> Result<OperatorSecret, String> {
    let named = |error: &dyn Display| format!("{}: {error}", file.display());
    if is_there(file).map_err(|error| named(&error))? {
        return Secret::read(file).map(OperatorSecret::Given).map_err(|error| {
            let cause = match error {
                SecretError::Read { error, .. } => named(&error),
                SecretError::Invalid => named(&error),
            };
            format!("{cause}; put a token into the file, or remove it to get a new one")
        });
    }
    let file = new_file::target(file).map_err(|error| named(&error))?;
    let pending = PathBuf::from([file.as_os_str(), OsStr::new(".pending")].join(OsStr::new("")));
    let found = reserve(&pending).and_then(|()| Ok(Secret::read(&pending)?));
    let secret = found.map_err(|failure| failure.message().to_owned())?;
    Ok(OperatorSecret::New { secret, pending, file })
}

/// Writes a new secret to a file, unless the file exists. Another node on this machine may have the same one.
fn reserve(pending: &Path) -> Result<(), Failure> {
    if is_there(pending)? {
        return Ok(());
    }
    let write = || {
        let mut new = NewFile::create(pending, PRIVATE)?;
        new.write_all(format!("{}\n", Secret::random().reveal()).as_bytes())?;
        new.finish_unless_present()
    };
    write().map_err(|error| unwritable(pending, &error))
}

fn is_there(file: &Path) -> io::Result<bool> {
    match fs::metadata(file) {
        Ok(_) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error),
    }
}

/// Makes a given token the first one, unless the cluster has others: it may have been revoked there.
async fn give(secret: &Secret, file: &Path, hosted: &dyn Hosted) -> Result<(), String> {
    let (digest, role) = (secret.digest(), TokenRole::Admin);
    // Without the id of a token, this is allowed only while there is none.
    let first = TokenChange::Create(Token { digest, role, prefix: String::new() });
    hosted.node().read(|()| ()).await.map_err(|error| error.to_string())?;
    let tokens = hosted.tokens()();
    let is_admin = tokens.get(digest.id()).is_some_and(|token| token.role == role);
    let (id, file) = (digest.id(), file.display());
    if !tokens.is_empty() {
        if !is_admin {
            warn!(
                %id, %file,
                "the token in the file of --admin-token is no admin of this cluster: it was revoked, or is of another cluster; \
                 to get a new one, remove the file and restart the node"
            );
        }
        return Ok(());
    }
    match hosted.change_tokens(first.into()).await {
        Ok(Ok(())) => {
            info!(%id, %file, "the given access token is the first one of this cluster, with the role admin");
            Ok(())
        }
        Ok(Err(AccessError::Missing)) => Err("the cluster has got another token".to_owned()),
        Ok(Err(error)) => Err(error.to_string()),
        Err(error) => Err(error.body().error),
    }
}

/// Creates a token with a new secret, and gives its file the name that the operator wants. An operator who can start a node
/// can read its data anyway.
async fn create(secret: &Secret, pending: &Path, file: &Path, hosted: &dyn Hosted) -> Result<(), String> {
    match hosted.change_tokens(TokenChange::AddAdmin(secret.digest()).into()).await {
        // It exists if the outcome of an earlier attempt was unknown, or if another node has the same file.
        Ok(Ok(()) | Err(AccessError::Exists(_))) => {}
        Ok(Err(error)) => return Err(error.to_string()),
        Err(error) => return Err(error.body().error),
    }
    let id = secret.digest().id();
    let (from, to) = (pending.to_owned(), file.to_owned());
    let named = TokioRuntime::spawn_blocking(move || match fs::rename(&from, &to) {
        Err(error) if !(error.kind() == io::ErrorKind::NotFound && is_there(&to)?) => Err(error),
        _ => fs::sync_parent(&to),
    });
    named.await.and_then(|named| named).map_err(|error| {
        format!(
            "token {id} exists, and {} holds its secret, but cannot be renamed: {error}",
            pending.display()
        )
    })?;
    info!(%id, file = %file.display(), "created an access token with the role admin");
    Ok(())
}
