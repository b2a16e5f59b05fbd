//! Access to the status and metrics of a log-only node. It holds no tokens, so a voter with a state authorizes its clients.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate::rt::nonpoison::Mutex;
use quorate_node::{Node, ReadError};
use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::authorize::find;
use super::error::ApiError;
use crate::access::{AccessError, Digest, Tokens};
use crate::application::TokenSource;

/// Maximum time that one member has for its answer.
const ANSWER_MAX: Duration = Duration::from_millis(800);
/// Maximum time for all members, and for the wait before.
const ASK_MAX: Duration = Duration::from_secs(3);
/// Maximum number of questions at a time. Further requests wait.
const QUESTIONS_MAX: usize = 4;
/// Maximum number of clients that are remembered.
const ADMITTED_MAX: usize = 64;
/// The answer for a client that has access. The question is the digest of its token, or empty.
const ADMIT: [u8; 1] = [1];
/// The answer for any other client.
const REJECT: [u8; 1] = [0];

/// Asks other members about the tokens of clients.
pub(super) struct DelegatedAuthorization {
    questions: Semaphore,
    /// The questions that were last answered with [`ADMIT`]. Metrics matter most while no member answers.
    admitted: Mutex<BTreeSet<Vec<u8>>>,
}

impl DelegatedAuthorization {
    /// Also lets this node answer others.
    pub(super) fn new(node: &Node<()>, tokens: TokenSource) -> Self {
        node.answer_with(move |question| if may_read(&tokens(), question) { ADMIT } else { REJECT }.into());
        Self { questions: Semaphore::new(QUESTIONS_MAX), admitted: Mutex::default() }
    }

    /// Checks that a client with this token may read the status and the metrics.
    pub(super) async fn admit(&self, node: &Node<()>, digest: Option<Digest>) -> Result<(), ApiError> {
        let question = digest.map_or_else(Vec::new, |digest| digest.0.to_vec());
        let asked = timeout(node.scaled_timeout(ASK_MAX), async {
            let _place = self.questions.acquire().await;
            node.ask_voters(&question, node.scaled_timeout(ANSWER_MAX)).await
        });
        let answer = asked.await.ok().flatten();
        let mut admitted = self.admitted.lock();
        match answer {
            Some(answer) if answer == ADMIT => {
                if admitted.len() >= ADMITTED_MAX {
                    admitted.pop_first();
                }
                admitted.insert(question);
                Ok(())
            }
            Some(_) => {
                admitted.remove(&question);
                Err(digest.map_or(AccessError::Missing, |_| AccessError::Unknown).into())
            }
            None if admitted.contains(&question) => Ok(()),
            None => {
                let note =
                    "no voter with data has confirmed that this client has access: start or upgrade one";
                Err(ApiError::from(ReadError::LogOnly).with_note(Some(note.to_owned())))
            }
        }
    }
}

/// Every token has access.
fn may_read(tokens: &Tokens, question: &[u8]) -> bool {
    tokens.is_empty() || question.try_into().is_ok_and(|digest| find(tokens, &Digest(digest)).is_some())
}
