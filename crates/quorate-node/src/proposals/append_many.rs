//! The leader's side of a batch of proposals, from a follower or from `Node::propose_many`. It takes the steps of
//! [`append`](super::append), and writes the accepted commands to the log together, in order. Each command has its own result.

use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::join_all;
use quorate::AsyncRuntime as _;
use quorate::impls::TokioRuntime;
use tokio::time::Instant;

use crate::api::error::ProposeError;
use crate::cluster::peers::{Outcomes, Redirect};
use crate::proposals::Proposals;
use crate::proposals::append::Written;
use crate::state::admission::{ProposalPermit, ProposalResponder};
use crate::state::command::LogCommand;

/// A command that passed its checks, or why it was rejected.
pub(crate) type Checked = Result<LogCommand, ProposeError>;
/// A command with its permit for the leader's log, or why it was rejected.
type Entering = Result<(LogCommand, ProposalPermit), ProposeError>;

impl Proposals {
    /// Proposes the commands of another node, if this one leads.
    pub(crate) async fn propose_for_peer(&self, commands: Vec<LogCommand>, within: Duration) -> Outcomes {
        let (number, check) = (commands.len(), |command| self.check_of_peer(&command).map(|()| command));
        let mut commands: Vec<Checked> = commands.into_iter().map(check).collect();
        let within = self.check_types(&mut commands, within).await;
        let outcomes = self.propose_many_here(commands, within).await;
        // A batch is answered command by command: its sender accepts nothing else.
        outcomes.unwrap_or_else(|redirect| vec![Err(redirect); number])
    }

    /// Writes commands to the log of this node in one step, in order, and waits until they are applied. Retries that `is_repeated`
    /// detects are not written again. Other retries are, and the sessions keep them from being applied twice.
    ///
    /// If this node does not lead, it proposes none of them.
    pub(super) async fn propose_many_here(
        &self,
        commands: Vec<Checked>,
        within: Duration,
    ) -> Result<Outcomes, Redirect> {
        let is_copy = |command: &Checked| command.as_ref().is_ok_and(|command| self.is_repeated(command));
        let copies: Vec<bool> = commands.iter().map(is_copy).collect();
        let (mut repeated, mut new) = (Vec::new(), Vec::with_capacity(commands.len()));
        for (command, is_copy) in commands.into_iter().zip(&copies) {
            match command {
                Ok(command) if *is_copy => repeated.push(command),
                command => new.push(command),
            }
        }
        let firsts = repeated.iter().map(|command| self.result_of_first(command, within));
        let (written, firsts) = tokio::join!(self.write_many(new, within), join_all(firsts));
        let (mut written, mut firsts) = (written?.into_iter(), firsts.into_iter().map(Ok));
        Ok(copies
            .iter()
            .filter_map(|is_copy| if *is_copy { firsts.next() } else { written.next() })
            .collect())
    }

    async fn write_many(&self, commands: Vec<Checked>, within: Duration) -> Result<Outcomes, Redirect> {
        let started = Instant::now();
        let mut entering: Vec<Entering> = Vec::with_capacity(commands.len());
        for command in commands {
            entering.push(match command {
                // If this one is redirected, all are: the commands after it must not overtake it.
                Ok(command) => self.admit_here(&command)?.map(|permit| (command, permit)),
                Err(error) => Err(error),
            });
        }
        let (mut writes, mut responders) = (Vec::new(), Vec::new());
        let mut answers = Vec::with_capacity(entering.len());
        let admitted = entering.iter().flatten().map(|(command, _)| command);
        let bytes =
            admitted.filter(|command| !command.is_urgent()).map(|command| command.payload.len()).sum();
        let slot = self.enter_window(bytes, within).await?.unwrap_or_else(|refusal| {
            entering.iter_mut().filter(|entry| entry.is_ok()).for_each(|entry| *entry = Err(refusal.clone()));
            None
        });
        let mut entering = self.with_space(entering, within.saturating_sub(started.elapsed())).await;
        self.stamp_all(&mut entering, within.saturating_sub(started.elapsed())).await?;
        // The batch has at most one slot in the window. Commands are applied in order, so the last one releases it.
        if let Some((_, last)) = entering.iter_mut().flatten().next_back() {
            last.hold(slot);
        }
        for entry in entering {
            answers.push(entry.map(|(command, permit)| {
                let (responder, answered) = ProposalResponder::<Written>::new(permit);
                writes.push(command);
                responders.push(responder);
                answered
            }));
        }
        if !writes.is_empty() {
            let written = self.local.raft().client_write_many(writes).await;
            let mut written = written.map_err(|stopped| self.leadership.redirect(stopped.to_string()))?;
            // A separate task holds the permits until the commands are applied, even if the caller gives up.
            TokioRuntime::spawn(async move {
                for responder in responders {
                    // Without a result, the node is stopping. The callers learn it from the dropped responders.
                    let Some(Ok(result)) = written.next().await else { return };
                    responder.end(result.map(|written| written.response));
                }
            });
        }
        let outcomes = answers.into_iter().map(async |answer| match answer {
            Ok(answered) => self.applied(answered, started, within).await,
            Err(error) => Ok(Err(error)),
        });
        Ok(join_all(outcomes).await)
    }

    /// Stamps the commands that need the time. Then checks the capacity for idempotency keys, which depends on the stamp.
    async fn stamp_all(&self, entering: &mut [Entering], within: Duration) -> Result<(), Redirect> {
        let needs_time =
            |entry: &Entering| entry.as_ref().is_ok_and(|(command, _)| command.stamp().is_some());
        if !entering.iter().any(needs_time) {
            return Ok(());
        }
        let time = Box::pin(self.time.stamp(within)).await?;
        entering.iter_mut().flatten().for_each(|(command, _)| command.set_stamp(time));
        for entry in entering {
            let refusal = entry.as_ref().ok().and_then(|(command, _)| self.check_key_bytes(command).err());
            if let Some(refusal) = refusal {
                *entry = Err(refusal);
            }
        }
        Ok(())
    }

    /// Rejects commands for which the disk has no space.
    async fn with_space(&self, mut entering: Vec<Entering>, within: Duration) -> Vec<Entering> {
        let bytes = || self.proposed_bytes();
        let Err(full) = self.space.admit(bytes, || false, within).await else { return entering };
        // A follower's full disk is no reason to reject commands: they are redirected to the leader in a later step.
        if !self.local.raft().is_leader() {
            return entering;
        }
        // Those that free space may still fit, without the others.
        let refused = || Err(full.clone().into());
        for entry in &mut entering {
            if let Ok((command, _)) = entry
                && !self.may_use_reserved_space(command)
            {
                *entry = refused();
            }
        }
        if self.space.admit(bytes, || true, Duration::ZERO).await.is_err() {
            entering.iter_mut().filter(|entry| entry.is_ok()).for_each(|entry| *entry = refused());
        }
        entering
    }
}
