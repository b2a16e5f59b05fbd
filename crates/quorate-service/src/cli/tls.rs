//! `tls`: a certificate authority, and certificates for the nodes of a cluster.

use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use quorate_host::fs;
use quorate_node::tls::Authority;
use serde_json::json;

use crate::cli::exit::{Exit, Failure};
use crate::cli::files::{self, PRIVATE, PUBLIC};
use crate::cli::{Global, entries, output};

#[derive(Debug, Subcommand)]
pub enum TlsCommand {
    /// Create a certificate authority: ca.pem, which every node needs, and ca.key, which no node needs
    Init(AuthorityDirectory),
    /// Issue certificates for nodes: node-ID.pem and node-ID.key
    Issue(IssueArgs),
    /// Write the list of revoked certificates, crl.pem
    Revoke(RevokeArgs),
}

#[derive(Debug, Args)]
pub struct AuthorityDirectory {
    /// Directory of the certificate authority
    #[arg(long, value_name = "DIR", default_value = "tls")]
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
    /// Certificates to revoke; the list holds only these, so name the earlier ones too
    #[arg(value_name = "FILE")]
    certificates: Vec<PathBuf>,
    #[command(flatten)]
    directory: AuthorityDirectory,
}

pub(crate) fn run(global: &Global, command: TlsCommand) -> Result<(), Failure> {
    let written = match command {
        TlsCommand::Init(AuthorityDirectory { dir }) => init(&dir),
        TlsCommand::Issue(args) => issue(&args),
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

fn init(dir: &Path) -> Result<Vec<PathBuf>, Failure> {
    fs::create_private_dir_all(dir).map_err(|error| failed("create", dir, error))?;
    let [certificate, key] = ["ca.pem", "ca.key"].map(|name| dir.join(name));
    if fs::exists(&key) {
        let message = format!("{} exists; give another directory with --dir", key.display());
        return Err(Failure::new(Exit::Failed, "tls", message));
    }
    let authority = Authority::create().map_err(Failure::other)?;
    files::write(&key, &authority.key(), PRIVATE)?;
    files::write(&certificate, &authority.certificate().map_err(Failure::other)?, PUBLIC)?;
    Ok(vec![certificate, key])
}

fn issue(args: &IssueArgs) -> Result<Vec<PathBuf>, Failure> {
    let dir = &args.directory.dir;
    let authority = load(dir)?;
    let mut written = Vec::new();
    for id in &args.ids {
        let issued = authority.issue(*id, &args.cluster, &entries(&args.host), args.days);
        let issued = issued.map_err(|error| Failure::new(Exit::Usage, "tls", error))?;
        let [certificate, key] = ["pem", "key"].map(|kind| dir.join(format!("node-{id}.{kind}")));
        files::write(&key, &issued.key, PRIVATE)?;
        files::write(&certificate, &issued.certificate, PUBLIC)?;
        written.extend([certificate, key]);
    }
    Ok(written)
}

fn revoke(args: &RevokeArgs) -> Result<Vec<PathBuf>, Failure> {
    let dir = &args.directory.dir;
    let list = load(dir)?
        .revoke_files(&args.certificates)
        .map_err(|error| Failure::new(Exit::Usage, "tls", error))?;
    let file = dir.join("crl.pem");
    files::write(&file, &list, PUBLIC)?;
    Ok(vec![file])
}

fn load(dir: &Path) -> Result<Authority, Failure> {
    Authority::open(&dir.join("ca.key")).map_err(|error| Failure::new(Exit::Failed, "tls", error))
}

fn failed(action: &str, file: &Path, error: impl std::fmt::Display) -> Failure {
    Failure::new(Exit::Failed, "tls", format!("cannot {action} {}: {error}", file.display()))
}
