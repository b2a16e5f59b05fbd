//! `group restore`, `group recover` and `group import`: the commands that create groups from a file.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read as _};
use std::path::PathBuf;
use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use clap::Args;
use quorate::rt::nonpoison::Mutex;
use quorate_host::Host;
use quorate_node::NodeId;
use quorate_node::fleet::{
    EncodedState, GroupId, GroupRestore, Origin, RestoreOptions, Restored, SavedGroup, SavedGroups,
};
use quorate_node::recovery::BackupFile;

use super::list;
use crate::api::Done;
use crate::cli::admin::{TIMEOUT, this_node};
use crate::cli::exit::{Exit, Failure};
use crate::cli::input_file::InputFile;
use crate::cli::output::{self, thousands};
use crate::cli::progress::ProgressLine;
use crate::cli::{Global, backup, balance};
use crate::client::Client;
use crate::groups::{GroupsReply, PIECE_BYTES, RestoreGroup, RestoreTokens, StatePiece};
use crate::paths::path_or_stream;

/// Timeout for the restore of one group, until it has reached all its nodes.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(600);

/// Maximum groups that an error names.
const NAMED_MAX: usize = 100;

#[derive(Debug, Default, Args)]
pub(super) struct RestoreArgs {
    /// The file of `backup`, or of `group recover`; - is standard input
    #[arg(long, value_name = "FILE", value_parser = path_or_stream())]
    from: PathBuf,
    /// Restore only these groups, and no access tokens
    #[arg(value_name = "ID")]
    ids: Vec<GroupId>,
    /// Give the one group another id, beside the group that has its own
    #[arg(long = "as", value_name = "NEW_ID", requires = "ids")]
    new_id: Option<GroupId>,
    /// Overwrite the named groups if they exist; their present states are deleted
    #[arg(long, requires = "ids")]
    replace: bool,
    /// Fire no timer in the restored groups until `group release-timers`
    #[arg(long)]
    hold_timers: bool,
}

impl RestoreArgs {
    fn options(&self) -> Result<RestoreOptions, Failure> {
        let mut options = RestoreOptions::default();
        if !self.ids.is_empty() {
            options = options.only(self.ids.iter().copied());
        }
        if let Some(id) = self.new_id {
            options = options.under_id(id);
        }
        if self.replace {
            options = options.replace();
        }
        if self.hold_timers {
            options = options.hold_timers();
        }
        options.check().map_err(|error| Failure::new(Exit::Usage, "usage", error))?;
        Ok(options)
    }
}

/// What a restore has done so far.
struct RestoreProgress {
    line: ProgressLine,
    passed: u64,
    /// The named groups that the file has not had yet.
    missing: BTreeSet<GroupId>,
    /// The named groups that existed before this command, and are unchanged.
    unchanged: Vec<GroupId>,
}

pub(super) async fn recover(global: &Global, to: PathBuf) -> Result<(), Failure> {
    SavedGroups::refuse_existing(to.clone()).await?;
    backup::await_quorum(global).await?;
    backup::download_from(global, "/v1/admin/survivors", &to.as_path().into(), BackupFile::finish).await?;
    restore(global, RestoreArgs { from: to, ..RestoreArgs::default() }).await
}

pub(super) async fn restore(global: &Global, args: RestoreArgs) -> Result<(), Failure> {
    let options = args.options()?;
    let is_whole_file = args.ids.is_empty();
    // Only hints: without a response, the restore fails with a better error.
    let client = global.client(TIMEOUT);
    if let Ok((cluster, status)) = tokio::try_join!(client.groups(), client.status(false)) {
        let takes_own_place = !is_whole_file && args.new_id.is_none();
        warn_of_restore(&cluster, status.members.members.iter().map(|member| member.id), takes_own_place);
    }

    let mut line = ProgressLine::new(global);
    line.step("verifying the file");
    let from = args.from.clone();
    let file = Host::default().blocking(move || InputFile::open(&from)?.into_backup()).await??;
    let saved = SavedGroups::open(file).await?;
    let origin = saved.origin;
    let metadata = saved.metadata.clone();

    line.step("restoring groups");
    let client = this_node(global)?.with_timeout(global.timeout(RESTORE_TIMEOUT));
    let missing = args.ids.iter().copied().collect();
    let progress = Mutex::new(RestoreProgress { line, passed: 0, missing, unchanged: Vec::new() });
    let restored = send_groups(&client, saved, &options, &progress, &args).await?;
    let RestoreProgress { line, missing, unchanged, .. } = progress.into_inner();
    drop(line);

    let mut has_tokens = None;
    if is_whole_file && !metadata.is_empty() {
        let request = RestoreTokens { metadata: BASE64_STANDARD.encode(metadata) };
        has_tokens = Some(client.admin("restore-tokens", &request).await?);
    }

    if global.json {
        output::json(&restored)?;
    } else {
        let verb = if origin.is_stale { "recovered" } else { "restored" };
        output::lines(report(&restored, verb, origin.is_stale, has_tokens))?;
        if args.hold_timers && restored.created > 0 {
            output::line("the timers of the restored groups are held until `group release-timers`")?;
        }
    }
    check_named(&missing, &unchanged)?;
    check_complete(&restored, is_whole_file)
}

async fn send_groups(
    client: &Client,
    saved: SavedGroups,
    options: &RestoreOptions,
    progress: &Mutex<RestoreProgress>,
    args: &RestoreArgs,
) -> Result<Restored, Failure> {
    let origin = saved.origin;
    let count = saved.count;
    let listed = balance::fetch_groups(client, None).await?;
    let existing = &BTreeMap::from_iter(listed.iter().map(|group| (group.id, group.generation)));
    // One node gets all pieces of a state, and holds those of one state at a time.
    let turn = &tokio::sync::Mutex::new(());
    let again = &match origin.is_stale {
        true => {
            format!("then continue with `group restore --from {}`", quorate_node::show::quoted(&args.from))
        }
        false => "then repeat this command".to_owned(),
    };

    let restore = |group: SavedGroup, state: EncodedState| async move {
        let saved_id = group.id;
        let mut restored = Restored::default();
        if let Some((group, how)) = options.for_group(group, existing) {
            let id = group.id;
            let _turn = if state.size() > PIECE_BYTES as u64 { Some(turn.lock().await) } else { None };
            let sent = send(client, origin, group, how, state).await;
            restored =
                sent.map_err(|error| error.with_note(&format!("group {id} is not restored; {again}")))?;

            if !args.ids.is_empty() {
                restored = restored.of_chosen(id)?;
                // Otherwise the first attempt of a repeated request has created the group.
                if restored.existing > 0 && existing.contains_key(&id) && !args.replace {
                    progress.lock().unchanged.push(id);
                }
            }
        }

        let RestoreProgress { line, passed, missing, .. } = &mut *progress.lock();
        *passed = passed.saturating_add(1);
        missing.remove(&saved_id);
        line.count(*passed, Some(count), "groups");
        Ok::<_, Failure>(restored)
    };
    saved.restore_each(existing, restore).await
}

/// Fails if a group that the operator has named does not have the state in the file now.
fn check_named(missing: &BTreeSet<GroupId>, unchanged: &[GroupId]) -> Result<(), Failure> {
    if !missing.is_empty() {
        let error = format!("the file lacks the groups {}", list(missing));
        return Err(Failure::new(Exit::NotFound, "no_group", error));
    }
    if !unchanged.is_empty() {
        let error = format!(
            "groups that were restored before, and keep the commands that they have had since: {}; to take them back to the file, add --replace",
            named(unchanged)
        );
        return Err(Failure::new(Exit::Failed, "group_exists", error));
    }
    Ok(())
}

/// Sends the file to one node, which divides it.
pub(super) async fn import(global: &Global, from: PathBuf) -> Result<(), Failure> {
    let mut file = Host::default().blocking(move || InputFile::open(&from)).await??;
    file.refuse_terminal()?;
    let name = file.name().display().to_string();
    let unread = |error: io::Error| Failure::new(Exit::Failed, "io", format!("cannot read {name}: {error}"));
    let client = this_node(global)?.with_timeout(global.timeout(RESTORE_TIMEOUT));
    let mut line = ProgressLine::new(global);
    line.step("sending the file");
    let (upload, mut number) = (rand::random(), 0_usize);
    let last = loop {
        let read = move || {
            let mut bytes = Vec::new();
            (&mut file).take(PIECE_BYTES as u64).read_to_end(&mut bytes).map(|_| (file, bytes))
        };
        let bytes;
        (file, bytes) = Host::default().blocking(read).await?.map_err(unread)?;
        let piece = StatePiece { upload, number, data: BASE64_STANDARD.encode(&bytes) };
        if bytes.len() < PIECE_BYTES {
            break piece;
        }
        let Done { .. } = client.admin("upload-state", &piece).await?;
        number = number.saturating_add(1);
    };
    line.step("creating groups");
    let imported: Restored = client.admin_once("import-groups", &last).await?;
    drop(line);
    if imported.created == 0 && imported.existing == 0 {
        let error = "no group was imported: this cluster has imported the backup before; use a new backup or a new cluster";
        return Err(Failure::new(Exit::Failed, "not_imported", error));
    }
    if global.json {
        return output::json(&imported);
    }
    let mut lines = report(&imported, "imported", false, imported.kept_metadata.then_some(false));
    if !imported.kept_metadata && imported.created > 0 {
        lines.push("if the backup has access tokens, clients need them from now on".to_owned());
    }
    output::lines(lines)
}

/// Fails if the result names groups that do not run. `is_whole_file` tells that no ids were given.
fn check_complete(restored: &Restored, is_whole_file: bool) -> Result<(), Failure> {
    if !restored.stateless.is_empty() {
        let error = format!(
            "groups that an earlier restore or recovery has left without a state: {}; finish that with `group restore --from` and its file",
            named(&restored.stateless)
        );
        return Err(Failure::new(Exit::Failed, "groups_stateless", error));
    }
    if !restored.lost.is_empty() {
        let error = format!(
            "groups without a surviving replica: {}; `group show` names their nodes. If the directory of one still exists, also below a disk that was mounted later, Quorate's docs/reference/groups.md#late-survivors tells how to save its groups. Otherwise use `group remove --abandon` for each, and restore them from a backup",
            named(&restored.lost)
        );
        return Err(Failure::new(Exit::Failed, "groups_lost", error));
    }
    if is_whole_file && !restored.missing.is_empty() {
        let error = format!(
            "groups that this partial backup lacks: {}; restore them from another backup",
            named(&restored.missing)
        );
        return Err(Failure::new(Exit::Failed, "groups_missing", error));
    }
    Ok(())
}

fn warn_of_restore(cluster: &GroupsReply, members: impl Iterator<Item = NodeId>, takes_own_place: bool) {
    let silent: Vec<_> = members.filter(|member| !cluster.nodes.contains_key(member)).collect();
    if !silent.is_empty() {
        output::note(&format!(
            "warning: nodes that do not respond: {}. The restore waits at each group that is placed on one of them; start them, or \
             remove them with `member remove --force`",
            list(&silent)
        ));
    }
    if takes_own_place && cluster.groups > 0 {
        output::note(
            "warning: a restored group is older than the others. If it has split since the file was written, two groups then claim the \
             same data; restore all groups into a new cluster instead",
        );
    }
}

/// Sends one group, in pieces if it is large.
async fn send(
    client: &Client,
    origin: Origin,
    group: SavedGroup,
    how: GroupRestore,
    mut rest: EncodedState,
) -> Result<Restored, Failure> {
    let (upload, mut number) = (rand::random(), 0_usize);
    loop {
        let piece;
        (piece, rest) = rest
            .split(PIECE_BYTES)
            .await
            .map_err(|error| Failure::other(format!("cannot read the file: {error}")))?;
        let piece = StatePiece { upload, number, data: BASE64_STANDARD.encode(piece) };
        if rest.size() == 0 {
            let how = (how != GroupRestore::default()).then_some(how);
            return Ok(client
                .admin("restore-group", &RestoreGroup { origin, group, last: piece, how })
                .await?);
        }
        let Done { .. } = client.admin("upload-state", &piece).await?;
        number = number.saturating_add(1);
    }
}

fn report(restored: &Restored, verb: &str, is_recovery: bool, has_tokens: Option<bool>) -> Vec<String> {
    let mut lines = vec![format!("groups {verb}: {}", thousands(restored.created))];
    if restored.existing > 0 {
        lines.push(format!("groups that exist already, and are unchanged: {}", thousands(restored.existing)));
    }
    if restored.live > 0 {
        lines.push(format!(
            "of those, groups with their present state, and not that of the file: {}",
            thousands(restored.live)
        ));
    }
    if restored.shrunk > 0 {
        let count = thousands(restored.shrunk);
        lines.push(format!("groups with fewer voters than before: {count}; add nodes, and use `group move`"));
    }
    if !restored.truncated.is_empty() {
        let groups = named(&restored.truncated);
        lines.push(format!(
            "groups that lose their log from an entry that cannot be read or applied: {groups}"
        ));
    }
    if !restored.sealed.is_empty() {
        let groups = named(&restored.sealed);
        lines.push(format!(
            "groups whose removal had begun: {groups}; finish it with `group remove --abandon`"
        ));
    }
    if is_recovery && restored.created == 0 && restored.existing == 0 {
        lines.push(
            "a group is recovered only if a majority of its voters is damaged, or removed with `member remove --force`".to_owned(),
        );
    }
    lines.extend(has_tokens.map(|has_tokens| match has_tokens {
        true => "the access tokens of the backup apply".to_owned(),
        false => "the cluster keeps its own access tokens; those of the backup do not apply".to_owned(),
    }));
    lines
}

/// The number of groups, and the first of their ids.
fn named(groups: &[GroupId]) -> String {
    format!("{} ({})", groups.len(), list(groups.iter().take(NAMED_MAX)))
}
