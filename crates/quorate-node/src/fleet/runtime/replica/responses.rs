//! The responses of a replica that wait until a write is durable.

use std::collections::VecDeque;

use quorate_core::message::WriteSeq;

use super::Core;
use crate::fleet::model::wire::ReplicaResponse;
use crate::fleet::runtime::links::{Links, ResponseTarget};

/// Responses that may wait for the disk before further ones are replaced by refusals, although the core has handled their requests.
/// Appends are exempt: the leader limits how many it has in flight.
const RESPONSES_WAITING_MAX: usize = 64;

#[derive(Default)]
pub(super) struct Responses {
    /// In the order of their requests.
    waiting: VecDeque<WaitingResponse>,
}

/// A response that is sent once the write `after` is durable.
struct WaitingResponse {
    after: WriteSeq,
    requester: ResponseTarget,
    response: ReplicaResponse,
}

impl Responses {
    /// Responds once a write is durable. [`Self::send_durable`] sends the queued responses.
    pub(super) fn respond_after(
        &mut self,
        core: &Core,
        links: &mut Links,
        after: WriteSeq,
        requester: ResponseTarget,
        response: ReplicaResponse,
    ) {
        if after <= core.flushed_seq() {
            links.respond_to(requester, response);
        } else if self.waiting.len() < RESPONSES_WAITING_MAX {
            self.queue(after, requester, response);
        } else {
            links.respond_to(requester, ReplicaResponse::Refused);
        }
    }

    pub(super) fn queue(&mut self, after: WriteSeq, requester: ResponseTarget, response: ReplicaResponse) {
        self.waiting.push_back(WaitingResponse { after, requester, response });
    }

    pub(super) fn send_durable(&mut self, core: &Core, links: &mut Links) {
        while self.waiting.front().is_some_and(|waiting| waiting.after <= core.flushed_seq())
            && let Some(waiting) = self.waiting.pop_front()
        {
            links.respond_to(waiting.requester, waiting.response);
        }
    }

    /// Refuses all requests that wait, because the replica ends.
    pub(super) fn refuse_all(&self, links: &mut Links) {
        for waiting in &self.waiting {
            links.respond_to(waiting.requester, ReplicaResponse::Refused);
        }
    }
}
