//! `verify` and `member refill`.

use std::time::Duration;

use clap::Args;
use quorate_node::NodeId;
use quorate_node::divergence::Verification;
use quorate_node::fleet::GroupId;
use serde_json::json;
use tokio::time::timeout;

use crate::cli::admin::{TIMEOUT, done};
use crate::cli::exit::{Exit, Failure};
use crate::cli::progress::ProgressLine;
use crate::cli::{Global, output};
use crate::client::ClientError;

#[derive(Debug, Args)]
pub struct VerifyArgs {
    /// With many groups: compare only this one [default: the catalog and all groups]
    #[arg(long, value_name = "ID")]
    group: Option<GroupId>,
}

#[derive(Debug, Args)]
pub struct RefillArgs {
    /// Id of the member that differs
    id: NodeId,
    /// Id of the member with the right state, if no majority agrees
    #[arg(long, value_name = "ID", conflicts_with = "group")]
    from: Option<NodeId>,
    /// With many groups: the group whose replica differs [default: the catalog]
    #[arg(long, value_name = "ID")]
    group: Option<GroupId>,
}

/// What the verifications of a command have found.
#[derive(Default)]
struct Findings {
    has_difference: bool,
    is_incomplete: bool,
}

impl Findings {
    fn add(&mut self, verification: &Verification) {
        self.has_difference |= verification.divergences().next().is_some();
        self.is_incomplete |= !verification.all_agree();
    }

    fn result(&self) -> Result<(), Failure> {
        if self.has_difference {
            Err(Failure::new(Exit::NotFound, "diverged", "members differ; the output names them"))
        } else if self.is_incomplete {
            let error = "no difference was found, but not all members were compared; remove the causes in the output, and verify again";
            Err(Failure::new(Exit::NotAccepted, "not_compared", error))
        } else {
            Ok(())
        }
    }
}

pub(super) async fn verify(global: &Global, VerifyArgs { group }: VerifyArgs) -> Result<(), Failure> {
    let mut findings = Findings::default();
    let compared = timeout(global.timeout(Duration::MAX), compare(global, group, &mut findings)).await;
    let late = "the verification has not finished in time; raise --timeout, or leave it out";
    match compared.unwrap_or_else(|_| Err(Failure::new(Exit::NotAccepted, "not_compared", late))) {
        Err(failure) if findings.has_difference => {
            findings.result().map_err(|found| found.with_note(failure.message()))
        }
        compared => compared.and(findings.result()),
    }
}

async fn compare(global: &Global, group: Option<GroupId>, findings: &mut Findings) -> Result<(), Failure> {
    let (client, mut progress) = (global.client(TIMEOUT), ProgressLine::new(global));
    progress.step("the members read their states");
    let verification = client.verify(group).await?;
    progress.erase();
    findings.add(&verification);
    print(global, group, &verification)?;
    let (mut next, mut groups, mut agreeing) = (group.is_none().then_some(0), 0, 0);
    while let Some(from) = next {
        let page = client.verify_groups(from).await?;
        for (group, verification) in &page.groups {
            findings.add(verification);
            groups += 1;
            agreeing += u64::from(verification.all_agree());
            if global.json || !verification.all_agree() {
                progress.erase();
                print(global, Some(*group), verification)?;
            }
        }
        progress.count(groups, None, "groups");
        next = page.next;
    }
    progress.erase();
    if groups > 0 && !global.json {
        output::line(&format!("groups whose replicas all agree: {agreeing} of {groups}"))?;
    }
    Ok(())
}

pub(super) async fn refill(
    global: &Global,
    RefillArgs { id, from, group }: RefillArgs,
) -> Result<(), Failure> {
    let (client, mut progress) = (global.client(TIMEOUT), ProgressLine::new(global));
    progress.step("comparing, saving and replacing the state");
    let refilling = timeout(global.timeout(Duration::MAX), async {
        match group {
            Some(group) => client.refill_group(group, id).await,
            None => client.refill(id, from).await,
        }
    });
    let late = "the refill has not finished within --timeout, and may continue; check it with `verify`";
    let refilled =
        refilling.await.map_err(|_| Failure::new(Exit::OutcomeUnknown, "outcome_unknown", late))?;
    progress.erase();
    let refilled = match refilled {
        Err(ClientError::Refused(body)) if body.code == "agrees" => return done(global, &body.error),
        refilled => refilled?,
    };

    if global.json {
        output::json(&refilled)?;
    } else {
        output::line(&format!(
            "node {id} is refilled; its former state is on its machine, in {}",
            refilled.saved.display()
        ))?;
        print(global, group, &refilled.verification)?;
    }
    // Without a majority, the member differs until enough others are refilled too.
    if refilled.verification.divergences().any(|found| found.node == id && found.is_outvoted) {
        let error =
            format!("node {id} differs again after its refill; correct its program, and repeat the refill");
        return Err(Failure::new(Exit::NotFound, "diverged", error));
    }
    Ok(())
}

fn print(
    global: &Global,
    group: Option<GroupId>,
    Verification { index, members, .. }: &Verification,
) -> Result<(), Failure> {
    if global.json {
        return output::json(&json!({ "group": group, "index": index, "members": members }));
    }
    let prefix = group.map(|group| format!("group {group}: ")).unwrap_or_default();
    output::line(&match index {
        Some(index) => format!("{prefix}states at index {index}:"),
        None => format!("{prefix}no state was compared"),
    })?;
    output::lines(members.iter().map(|(id, verdict)| format!("  node {id} {verdict}")))
}
