//! `tls`: a certificate authority, and certificates for the nodes of a cluster.

use std::io::{Read as _, Write as _};
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use quorate_host::fs;
use quorate_host::new_file::NewFile;
use quorate_node::tls::{Authority, AuthorityError, ClientTls, FILE_BYTES_MAX, Issued};
use serde_json::json;

use crate::cli::exit::{Exit, Failure};
use crate::cli::files::{self, PRIVATE, PUBLIC};
use crate::cli::input_file::InputFile;
use crate::cli::{Global, entries, output};
use crate::paths;

/// The files of an authority.
const CERTIFICATE: &str = "ca.pem";
const KEY: &str = "ca.key";

#[derive(Debug, Subcommand)]
pub enum TlsCommand {
    /// Create a certificate authority: ca.pem, which every node needs, and ca.key, which no node needs. An existing one is kept
    Init(AuthorityDirectory),
    /// Issue certificates for nodes: node-ID.pem and node-ID.key
    Issue(IssueArgs),
    /// Add certificates to the list of revoked certificates, crl.pem
    Revoke(RevokeArgs),
}

#[derive(Debug, Args)]
pub struct AuthorityDirectory {
    /// Directory of the certificate authority
    #[arg(long, value_name = "DIR", default_value = "tls", value_parser = paths::path())]
    dir: PathBuf,
}

#[derive(Debug, Args)]
pub struct IssueArgs {
    /// Ids of the nodes
    #[arg(required = true, value_name = "ID", value_parser = clap::value_parser!(u64).range(1..))]
    ids: Vec<u64>,
    /// Name of the cluster, to separate clusters with the same authority
    #[arg(long, value_name = "NAME", default_value = "main")]
    cluster: String,
    /// Names and IP addresses under which clients reach these nodes
    #[arg(long, value_name = "HOST,...", value_delimiter = ',', default_values = ["localhost", "127.0.0.1"])]
    host: Vec<String>,
    /// Number of days for which the certificates are valid
    #[arg(long, value_name = "DAYS", default_value_t = 365, value_parser = clap::value_parser!(u32).range(1..=3650))]
    days: u32,
    #[command(flatten)]
    directory: AuthorityDirectory,
}

#[derive(Debug, Args)]
pub struct RevokeArgs {
    /// Certificates to revoke, or - for standard input; those that were revoked earlier stay in the list
    #[arg(value_name = "FILE", value_parser = paths::path_or_stream())]
    certificates: Vec<PathBuf>,
    #[command(flatten)]
    directory: AuthorityDirectory,
}

pub(crate) fn run(global: &Global, command: TlsCommand) -> Result<(), Failure> {
    let written = match command {
        TlsCommand::Init(AuthorityDirectory { dir }) => init(global, &dir),
        TlsCommand::Issue(args) => issue(global, &args),
        TlsCommand::Revoke(args) => revoke(&args),
    }?;
    for file in written {
        if global.json {
            output::json(&json!({ "file": file }))?;
        } else {
            output::line(&format!("wrote {}", file.display()))?;
        }
    }
    Ok(())
}

/// Creates what the directory lacks of an authority, and never replaces a file.
fn init(global: &Global, dir: &Path) -> Result<Vec<PathBuf>, Failure> {
    fs::create_private_dir_all(dir).map_err(|error| failed("create", dir, error))?;
    let [certificate, key] = [CERTIFICATE, KEY].map(|name| dir.join(name));
    let exists = |file: &Path| fs::try_exists(file).map_err(|error| failed("read", file, error));
    let (has_certificate, has_key) = (exists(&certificate)?, exists(&key)?);
    if has_certificate && !has_key {
        ClientTls::open(&certificate)?;
        if !global.json {
            output::line(&format!(
                "{} has an authority already, whose {KEY} is elsewhere; nothing has changed. For another authority, give another --dir",
                dir.display()
            ))?;
        }
        return Ok(Vec::new());
    }

    // The key comes first, and the certificate follows from the stored key. So a repetition completes an interrupted run, and two
    // runs at once leave one authority.
    let mut written = Vec::new();
    if !has_key {
        write_new(&key, &Authority::create()?.key(), PRIVATE)?;
        written.push(key.clone());
    }
    let authority = Authority::open(&key)?;
    if !has_certificate {
        write_new(&certificate, &authority.certificate()?, PUBLIC)?;
        written.insert(0, certificate);
    }

    verify(&authority.issue(1, "main", &[], 1)?, 1, dir)?;
    if written.is_empty() && !global.json {
        output::line(&format!("{} has an authority already; nothing has changed", dir.display()))?;
    }
    Ok(written)
}

fn write_new(path: &Path, text: &str, mode: u32) -> Result<(), Failure> {
    let write = || {
        let mut file = NewFile::create(path, mode)?;
        file.write_all(text.as_bytes())?;
        file.finish_unless_present()
    };
    write().map_err(|error| files::unwritable(path, &error))
}

/// Verifies all certificates before it replaces the first file.
fn issue(global: &Global, args: &IssueArgs) -> Result<Vec<PathBuf>, Failure> {
    let dir = &args.directory.dir;
    let authority = Authority::open(&dir.join(KEY))?;
    let hosts = entries(&args.host);
    if hosts.is_empty() {
        return Err(Failure::new(
            Exit::Usage,
            "tls",
            "--host is empty; check the variable that it comes from",
        ));
    }

    let mut verified = Vec::new();
    let mut authority_days = None;
    for id in &args.ids {
        let issued = authority.issue(*id, &args.cluster, &hosts, args.days)?;
        authority_days = verify(&issued, *id, dir)?;
        verified.push((id, issued));
    }

    let mut written = Vec::new();
    for (id, issued) in verified {
        let [certificate, key] = ["pem", "key"].map(|kind| dir.join(format!("node-{id}.{kind}")));
        files::write(&key, &issued.key, PRIVATE)?;
        files::write(&certificate, &issued.certificate, PUBLIC)?;
        written.extend([certificate, key]);
    }
    if let Some(days) = authority_days.filter(|_| !global.json) {
        output::note(&format!(
            "warning: the authority has {days} days left, fewer than these certificates; after that, curl and browsers reject them"
        ));
    }
    Ok(written)
}

/// As [`Issued::verify`], with the authority's certificate in `dir`.
fn verify(issued: &Issued, id: u64, dir: &Path) -> Result<Option<u64>, Failure> {
    let certificate = dir.join(CERTIFICATE);
    issued.verify(id, &certificate).map_err(|error| {
        Failure::from(error).with_note(&format!(
            "{} and the {KEY} beside it must both be from one run of `tls init`",
            certificate.display()
        ))
    })
}

fn revoke(args: &RevokeArgs) -> Result<Vec<PathBuf>, Failure> {
    let dir = &args.directory.dir;
    let authority = Authority::open(&dir.join(KEY))?;
    // Of two runs at once, the second would write a list without the entries of the first.
    let folder = fs::File::open(dir).map_err(|error| failed("open", dir, error))?;
    folder.native().map_or(Ok(()), std::fs::File::lock).map_err(|error| failed("lock", dir, error))?;

    let file = dir.join("crl.pem");
    let mut list = authority.revocations(&file).map_err(|error| {
        Failure::from(error)
            .with_note("restore it from a node, or delete it and name all revoked certificates again")
    })?;
    for certificate in &args.certificates {
        let input = InputFile::open(certificate)?;
        let name = input.name().to_owned();
        let mut content = Vec::new();
        input.take(FILE_BYTES_MAX).read_to_end(&mut content).map_err(|error| failed("read", &name, error))?;
        list.add(&name, &content).map_err(|error| Failure::new(Exit::Usage, "tls", error))?;
    }
    files::write(&file, &list.sign()?, PUBLIC)?;
    Ok(vec![file])
}

impl From<AuthorityError> for Failure {
    fn from(error: AuthorityError) -> Self {
        let is_usage = matches!(error, AuthorityError::ClusterName(_) | AuthorityError::Host(_));
        Self::new(if is_usage { Exit::Usage } else { Exit::Failed }, "tls", error)
    }
}

fn failed(action: &str, file: &Path, error: impl std::fmt::Display) -> Failure {
    Failure::new(Exit::Failed, "tls", format!("cannot {action} {}: {error}", file.display()))
}
