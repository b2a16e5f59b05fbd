//! The text of server-sent events, until clients have read it. All slow clients share one memory limit.
//!
//! The name of a change event comes last. If an event has to be cut off in the middle, the server ends it with a name
//! that no client knows, and with the id of the event before. Clients then ignore it, and read the next event as usual.

use std::collections::BTreeMap;
use std::fmt::{self, Write as _};
use std::mem;
use std::sync::{Arc, MutexGuard};

use bytes::Bytes;
use quorate::rt::nonpoison::Mutex;

use crate::api::{Blob, EventId, Pair, WatchEvent};
use crate::budget::Buffer;
use crate::watch::{Change, WatchError};

/// Maximum number of bytes that all watches together buffer for their clients.
const UNREAD_BYTES_MAX: usize = 32 * 1024 * 1024;

/// Number of bytes passed to a connection at a time. After that, they can no longer be dropped to free memory.
const PIECE_BYTES: usize = 16 * 1024;

/// Size from which the events of a revision are encoded once for all watches, in bytes.
const SHARED_BYTES_MIN: usize = 4 * 1024;

/// Approximate size of an event beside its key and value, in bytes.
const EVENT_BYTES: usize = 80;

/// Events that clients have not read yet.
#[derive(Debug, Default)]
pub(super) struct UnreadEvents(Mutex<Texts>);

/// Texts by number. The lowest number is the one that has waited for its readers for the longest time.
#[derive(Debug, Default)]
struct Texts {
    next: u64,
    bytes: usize,
    kept: BTreeMap<u64, KeptText>,
    shared: BTreeMap<Selection, u64>,
    /// The newest shared text stays without readers, because the watches of a change do not all run at the same moment.
    newest: Option<u64>,
}

/// Tells which changes of a revision a text has: the revision, the first key, and their number. Two prefixes of the same key are nested,
/// so the same number means the same changes.
type Selection = (u64, Arc<str>, usize);

#[derive(Debug)]
struct KeptText {
    text: Arc<EventText>,
    readers: usize,
    selection: Option<Selection>,
}

/// A text that one client reads. Dropping the last page of a text frees its memory.
pub(super) struct EventPage {
    unread: Arc<UnreadEvents>,
    number: u64,
    sent: usize,
    /// The id of the last event that was sent completely.
    last_id: Option<EventId>,
}

/// The text of one or more events.
#[derive(Debug, Default)]
pub(super) struct EventText {
    text: String,
    /// Where each event ends in the text, and its id.
    ends: Vec<(usize, EventId)>,
}

impl UnreadEvents {
    /// The bytes in use, and their limit.
    pub(super) fn usage(&self) -> (usize, usize) {
        (self.lock().bytes, Buffer::Events.bytes(UNREAD_BYTES_MAX))
    }

    /// Buffers a text until its client has read it. Beyond the limit, the slowest watches lose their text and end.
    pub(super) fn keep(self: &Arc<Self>, text: EventText) -> EventPage {
        self.page(self.lock().insert(text, None))
    }

    /// Buffers the events for whole revisions, without the first `known` changes of the first one.
    pub(super) fn keep_changes(self: &Arc<Self>, changes: &[Change], known: usize) -> Vec<EventPage> {
        // A batch ends with the revision that makes it large.
        let last = revisions(changes).next_back().filter(|last| known == 0 || last.len() < changes.len());
        let size =
            |change: &Change| EVENT_BYTES + change.key.len() + change.value.as_ref().map_or(0, Bytes::len);
        let large =
            last.filter(|last| last.iter().map(size).sum::<usize>() >= SHARED_BYTES_MIN).unwrap_or_default();
        let small = changes.get(..changes.len() - large.len()).filter(|small| !small.is_empty());
        let own = small.map(|small| self.keep(EventText::of_changes(small, known)));
        let shared = large.first().map(|first| {
            let (selection, mut texts) = ((first.revision, first.key.clone(), large.len()), self.lock());
            // Encoded under the lock, or each thread would make a copy of its own.
            let number = texts
                .join(&selection)
                .unwrap_or_else(|| texts.insert(EventText::of_changes(large, 0), Some(selection)));
            self.page(number)
        });
        own.into_iter().chain(shared).collect()
    }

    fn page(self: &Arc<Self>, number: u64) -> EventPage {
        EventPage { unread: self.clone(), number, sent: 0, last_id: None }
    }

    fn lock(&self) -> MutexGuard<'_, Texts> {
        self.0.lock()
    }
}

impl Texts {
    /// Adds a text with one reader, and returns its number.
    fn insert(&mut self, mut text: EventText, selection: Option<Selection>) -> u64 {
        let number = self.next;
        text.text.shrink_to_fit();
        (self.next, self.bytes) = (number.saturating_add(1), self.bytes.saturating_add(text.text.len()));
        if let Some(selection) = &selection {
            self.shared.insert(selection.clone(), number);
            if let Some(earlier) = self.newest.replace(number) {
                self.leave(earlier);
            }
        }
        let readers = 1 + usize::from(selection.is_some());
        self.kept.insert(number, KeptText { text: Arc::new(text), readers, selection });
        while self.bytes > Buffer::Events.bytes(UNREAD_BYTES_MAX)
            && let Some(oldest) = self.kept.keys().next().copied().filter(|oldest| *oldest < number)
        {
            self.remove(oldest);
        }
        number
    }

    /// Adds a reader to a shared text, if it exists.
    fn join(&mut self, selection: &Selection) -> Option<u64> {
        let number = *self.shared.get(selection)?;
        self.kept.get_mut(&number)?.readers += 1;
        Some(number)
    }

    fn leave(&mut self, number: u64) {
        let Some(kept) = self.kept.get_mut(&number) else { return };
        kept.readers -= 1;
        if kept.readers == 0 {
            self.remove(number);
        }
    }

    fn remove(&mut self, number: u64) {
        let Some(KeptText { text, selection, .. }) = self.kept.remove(&number) else { return };
        self.bytes = self.bytes.saturating_sub(text.text.len());
        if let Some(selection) = selection {
            self.shared.remove(&selection);
        }
    }
}

impl EventPage {
    /// Returns the next part of the text, if there is more.
    pub(super) fn piece(&mut self) -> Result<Option<Bytes>, WatchError> {
        let kept = self.unread.lock().kept.get(&self.number).map(|kept| kept.text.clone());
        let EventText { text, ends } = &*kept.ok_or(WatchError::TooSlow)?;
        // Cut between two characters, so that the client gets valid UTF-8 even if nothing follows.
        let end =
            (self.sent..=text.len().min(self.sent + PIECE_BYTES)).rfind(|end| text.is_char_boundary(*end));
        let piece = end.and_then(|end| text.get(self.sent..end)).unwrap_or_default();
        self.sent += piece.len();
        // If only the last line break is missing, that of `cut` completes the event.
        let complete = ends.partition_point(|(end, _)| *end <= self.sent + 1);
        self.last_id = complete.checked_sub(1).and_then(|last| ends.get(last)).map(|(_, id)| *id);
        // Copy the bytes: a slice would keep the whole text in memory.
        Ok((!piece.is_empty()).then(|| Bytes::copy_from_slice(piece.as_bytes())))
    }

    pub(super) fn last_id(&self) -> Option<EventId> {
        self.last_id
    }
}

impl Drop for EventPage {
    fn drop(&mut self) {
        self.unread.lock().leave(self.number);
    }
}

impl EventText {
    /// The events for whole revisions, without the first `known` changes of the first one.
    fn of_changes(changes: &[Change], mut known: usize) -> Self {
        let mut text = Self::default();
        for changes in revisions(changes) {
            for (number, change) in (1..).zip(changes).skip(mem::take(&mut known)) {
                let (key, revision) = (change.key.to_string(), change.revision);
                let id = match number == changes.len() {
                    true => EventId { revision, further: 0 },
                    false => EventId { revision: revision.saturating_sub(1), further: number },
                };
                let event = match &change.value {
                    Some(bytes) => WatchEvent::Put(Pair { key, value: Blob::from(&**bytes), revision }),
                    None => WatchEvent::Delete { key, revision },
                };
                let data = serde_json::to_string(&event).unwrap_or_else(|error| error.to_string());
                text.add(format_args!("data: {data}\nid: {id}\nevent: change\n\n"), id);
            }
        }
        text
    }

    /// The first events. Both have an id, because one without it would clear that of an `EventSource`.
    pub(super) fn of_start(id: EventId) -> Self {
        let mut text = Self::default();
        text.add(format_args!("event: start\ndata: {}\nid: {id}\n\n", id.revision), id);
        text.add_progress(id);
        text
    }

    pub(super) fn of_progress(id: EventId) -> Self {
        let mut text = Self::default();
        text.add_progress(id);
        text
    }

    fn add_progress(&mut self, id: EventId) {
        self.add(format_args!("id: {id}\nevent: progress\ndata: {}\n\n", id.revision), id);
    }

    fn add(&mut self, event: fmt::Arguments<'_>, id: EventId) {
        // Writing to a string does not fail.
        let _ = self.text.write_fmt(event);
        self.ends.push((self.text.len(), id));
    }
}

pub(super) fn revisions(changes: &[Change]) -> impl DoubleEndedIterator<Item = &[Change]> {
    changes.chunk_by(|one, next| one.revision == next.revision)
}

/// Ends an event that may have been cut off, so that clients ignore it and its id.
pub(super) fn cut(last_id: EventId) -> String {
    format!("\nevent: cut\nid: {last_id}\n\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(page: &mut EventPage) -> Result<String, WatchError> {
        let mut text = String::new();
        while let Some(piece) = page.piece()? {
            assert!(piece.len() <= PIECE_BYTES);
            text.push_str(std::str::from_utf8(&piece).unwrap());
        }
        Ok(text)
    }

    impl From<String> for EventText {
        fn from(text: String) -> Self {
            Self { text, ends: Vec::new() }
        }
    }

    /// What a browser makes of a stream: the revisions of the changes that it reports, and the id with which it reconnects.
    fn browse(stream: &str) -> (Vec<u64>, Option<u64>) {
        let (mut changes, mut last_id, mut id) = (Vec::new(), None, None);
        let (mut name, mut data) = ("", "");
        for line in stream.lines() {
            match line.split_once(": ") {
                Some(("id", value)) => id = value.parse().ok(),
                Some(("event", value)) => name = value,
                Some(("data", value)) => data = value,
                _ if line.is_empty() => {
                    last_id = id;
                    if name == "change" && !data.is_empty() {
                        changes.extend(id);
                    }
                    (name, data) = ("", "");
                }
                _ => {}
            }
        }
        (changes, last_id)
    }

    /// The client would otherwise reconnect after a change that it has ignored.
    #[test]
    fn a_change_that_was_cut_off_does_not_keep_its_id() {
        let unread = Arc::new(UnreadEvents::default());
        let change =
            |revision, bytes| Change { key: "k".into(), value: Some(vec![b'v'; bytes].into()), revision };
        // The first value moves the rest, so that each byte of an event is once the last one that was sent.
        let (mut complete, mut partial) = (0, 0);
        for moved in 0..200 {
            let changes =
                (101..300).map(|revision| change(revision, if revision == 101 { moved } else { 10 }));
            let mut page = unread.keep(EventText::of_changes(&changes.collect::<Vec<_>>(), 0));
            let piece = page.piece().unwrap().unwrap();
            let last_id = page.last_id().unwrap();
            let piece = std::str::from_utf8(&piece).unwrap();
            let (changes, reconnects) = browse(&format!("{piece}{}", cut(last_id)));
            let last_id = last_id.revision;
            assert_eq!((changes.last().copied(), reconnects), (Some(last_id), Some(last_id)), "{moved}");
            assert!(changes.is_sorted() && changes.len() as u64 == last_id - 100);
            let is_complete = piece.ends_with("\n\n");
            (complete, partial) = (complete + u32::from(is_complete), partial + u32::from(!is_complete));
        }
        assert!(complete > 0 && partial > 100, "{complete} {partial}");
    }

    #[test]
    fn a_page_is_read_in_pieces_and_then_forgotten() {
        let unread = Arc::new(UnreadEvents::default());
        let long = "й".repeat(PIECE_BYTES) + "x";
        let mut page = unread.keep(long.clone().into());
        assert_eq!(text(&mut page), Ok(long));
        drop(page);
        let pages = unread.lock();
        assert_eq!((pages.bytes, pages.kept.len()), (0, 0));
    }

    #[test]
    fn the_slowest_watch_frees_memory_for_the_others() {
        let unread = Arc::new(UnreadEvents::default());
        let page = || unread.keep("x".repeat(UNREAD_BYTES_MAX / 4).into());
        let (mut slowest, quick) = (page(), page());
        assert_eq!(slowest.piece().unwrap().unwrap().len(), PIECE_BYTES);
        drop(quick);
        let mut others = [page(), page(), page()];
        assert!(slowest.piece().is_ok(), "there is memory for four");
        let mut last = page();
        assert_eq!(slowest.piece(), Err(WatchError::TooSlow));
        assert!(others.iter_mut().chain([&mut last]).all(|page| page.piece().is_ok()));
        assert!(unread.lock().bytes <= UNREAD_BYTES_MAX);
    }

    #[test]
    fn a_large_revision_is_kept_once_for_all_watches_of_the_same_changes() {
        let unread = Arc::new(UnreadEvents::default());
        let change = |key: &str, revision, bytes| Change {
            key: key.into(),
            value: Some(vec![b'v'; bytes].into()),
            revision,
        };
        let changes = [change("a", 1, 1), change("a", 2, 1 << 20), change("b", 2, 1)];
        let mut watches: Vec<_> = (0..100).map(|_| unread.keep_changes(&changes, 0)).collect();
        watches.extend([&changes[1..], &changes[1..2]].map(|changes| unread.keep_changes(changes, 0)));
        watches.push(unread.keep_changes(&changes[1..], 1));
        assert!(unread.usage().0 < 3 << 20);
        let ids: Vec<String> = watches
            .split_off(99)
            .iter_mut()
            .map(|pages| {
                let text: String = pages.iter_mut().map(|page| text(page).unwrap()).collect();
                text.lines().filter_map(|line| line.strip_prefix("id: ")).collect::<Vec<_>>().join(" ")
            })
            .collect();
        assert_eq!(ids, ["1 1-1 2", "1-1 2", "2", "2"]);
        drop(watches);
        assert_eq!(unread.lock().kept.len(), 1);
    }

    #[test]
    fn a_single_event_always_fits() {
        let unread = Arc::new(UnreadEvents::default());
        let mut page = unread.keep("x".repeat(UNREAD_BYTES_MAX + 1).into());
        assert!(page.piece().is_ok());
    }
}
