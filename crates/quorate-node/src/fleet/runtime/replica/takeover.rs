//! The target's side of a leadership transfer.

use quorate_core::Time;
use quorate_core::message::Transfer;
use quorate_host::Host;

use super::Core;
use crate::fleet::model::entry::LeaderId;

/// The leadership that was offered to this replica, if any.
#[derive(Default)]
pub(super) struct Takeover {
    offer: Option<Box<Offer>>,
}

struct Offer {
    transfer: Transfer<LeaderId>,
    deadline: Time,
}

impl Takeover {
    pub(super) fn accept(&mut self, core: &Core, now: Time, transfer: Transfer<LeaderId>) {
        let deadline = now + core.options().election_timeout_min;
        self.offer = Some(Box::new(Offer { transfer, deadline }));
    }

    /// Campaigns for an offered leadership once this replica has the leader's log, unless the deadline passes first.
    pub(super) fn try_take_over(&mut self, core: &mut Core, host: &Host, now: Time, is_loading: bool) {
        let Some(offer) = self.offer.take() else { return };
        if now >= offer.deadline {
            return;
        }

        match core.transfer_outcome(&offer.transfer) {
            Some(Ok(())) if !is_loading => core.take_over(now, host.random()),
            // The log or the state is not ready yet.
            None | Some(Ok(())) => self.offer = Some(offer),
            // The vote has changed since the offer.
            Some(Err(_)) => {}
        }
    }
}
