//! A watch of the keys of `store.rs`, whose revisions have several changes. It moves between members, also in the middle of a revision.

use quorate_check::revisions::{Change, Operation, Request, Response};
use serde_json::Value;

use crate::promise::{Trouble, fail};
use crate::server::http;
use crate::server::model::ClusterId;
use crate::server::network::Pending;
use crate::server::store::{pair_of, wire};
use crate::server::world::{ANSWER_MAX, World};

/// The client that watches.
pub(crate) struct Follower {
    cluster: ClusterId,
    stream: Option<Pending<Vec<u8>>>,
    /// The revision up to which its changes are in the history.
    after: u64,
    /// The id of its last event.
    id: String,
    /// The first changes of the next revision.
    partial: Vec<Change>,
}

impl World {
    /// Continues the watch on this machine. If that member lacks changes, the client reads the keys, and watches from there.
    pub(crate) fn follow(&mut self, number: u8) -> Result<bool, Trouble> {
        self.collect_changes(true)?;
        let Some((_, cluster)) = self.identity(number)? else { return Ok(false) };
        if self.store.follower.as_ref().is_some_and(|follower| follower.cluster == cluster)
            && self.resume(number)
        {
            let is_inside = self.store.follower.as_ref().is_some_and(|follower| !follower.partial.is_empty());
            self.tally.add("watches that continued in the middle of a revision", is_inside.into());
            return Ok(true);
        }
        let Some(Response::Found { revision: Some(after), .. }) = self.read_store(number, &cluster)? else {
            return Ok(false);
        };
        self.store.follower =
            Some(Follower { cluster, stream: None, after, id: after.to_string(), partial: Vec::new() });
        Ok(self.resume(number))
    }

    /// Lets the watch catch up on a member that serves, and ends it.
    pub(crate) fn end_following(&mut self) -> Result<(), Trouble> {
        if let Some((number, ..)) = self.some_server().filter(|_| self.store.follower.is_some()) {
            self.follow(number)?;
            self.backend.pause(1);
        }
        self.collect_changes(false)
    }

    fn resume(&mut self, number: u8) -> bool {
        let (address, token) = (self.machine(number).addresses[0], self.token_header(number));
        let Some(follower) = &mut self.store.follower else { return false };
        let (_, path, _) = wire(&Request::Watch(follower.after));
        let headers = format!("{token}last-event-id: {}\r\n", follower.id);
        follower.stream =
            self.backend.network().open(&http::Request::stream(address, &path, &headers, ANSWER_MAX));
        follower.stream.is_some()
    }

    /// Closes the stream, and records its changes. With `may_break`, the client may have lost the connection at an earlier event.
    fn collect_changes(&mut self, may_break: bool) -> Result<(), Trouble> {
        let Some(mut follower) = self.store.follower.take() else { return Ok(()) };
        let events = http::events(&follower.stream.take().map(|stream| stream()).unwrap_or_default());
        let changes = (1..).zip(&events).filter(|(_, event)| event.change.is_some());
        let mut rng = self.rng(&follower.cluster);
        let end = rng.pick(&changes.map(|(end, _)| end).collect::<Vec<usize>>()).copied();
        let (after, mut changes) = (follower.after, std::mem::take(&mut follower.partial));
        for event in events.iter().take(end.filter(|_| may_break && rng.chance(2, 3)).unwrap_or(usize::MAX)) {
            if let Some(data) = &event.change {
                let change = change_of(data)?;
                if change.revision <= follower.after && !self.model.is_given_up(&follower.cluster) {
                    fail!(
                        Watches,
                        "a watch was complete up to {}, and then reports {change:?}",
                        follower.after
                    );
                }
                changes.push(change);
            }
            // An id in the middle of a revision begins with the revision before.
            if let Some(id) = &event.id
                && let Some(Ok(revision)) = id.split('-').next().map(str::parse)
            {
                (follower.after, follower.id) = (follower.after.max(revision), id.to_owned());
            }
        }
        let (whole, until) =
            (changes.iter().take_while(|change| change.revision <= follower.after).count(), follower.after);
        follower.partial = changes.split_off(whole);
        self.tally.add("changes that watches reported", changes.len() as u64);
        let (ended, response) = (self.note_time(), Response::Changes { until, changes });
        let watch = Operation { began: 0, ended, request: Request::Watch(after), response };
        self.ledger(&follower.cluster).history.push(watch);
        self.store.follower = Some(follower);
        Ok(())
    }
}

fn change_of(data: &Value) -> Result<Change, Trouble> {
    let text = |name| data.get(name).and_then(Value::as_str);
    match (text("type"), text("key"), data.get("revision").and_then(Value::as_u64)) {
        (Some("delete"), Some(key), Some(revision)) => {
            Ok(Change { revision, key: key.to_owned(), value: None })
        }
        _ => {
            pair_of(data).map(|(key, pair)| Change { revision: pair.revision, key, value: Some(pair.value) })
        }
    }
}
