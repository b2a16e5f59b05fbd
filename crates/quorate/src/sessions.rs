//! Applies each request of a client exactly once, however often it is proposed.
//!
//! A client whose write got no answer does not know whether it was applied. If it proposes the same data again, the data
//! may be applied twice. With this module, the client gives each request an id ([`Client`]), and proposes it with the
//! same id until it gets an answer. The state machine keeps a table of the latest requests ([`Sessions`]). It applies
//! the first copy, and answers the others with the same response.
//!
//! `quorate-node` does all of this for its users. To use it with [`Raft`](crate::Raft), put the id into the log entries,
//! and the table into the state machine and its snapshots:
//!
//! ```
//! use quorate::sessions::{Client, Lookup, RequestId, Sessions};
//!
//! #[derive(Default)]
//! struct Counter {
//!     total: u64,
//!     sessions: Sessions<u64>,
//! }
//!
//! impl Counter {
//!     /// Applies the log entry at `index`. `None`: the request is too old, see [`Lookup::Expired`].
//!     fn apply(&mut self, index: u64, id: RequestId, add: u64) -> Option<u64> {
//!         match self.sessions.look_up(index, id) {
//!             Lookup::New(new) => {
//!                 self.total += add;
//!                 new.applied(self.total, 8);
//!                 Some(self.total)
//!             }
//!             Lookup::Repeated(response) => Some(*response),
//!             Lookup::Expired => None,
//!         }
//!     }
//! }
//!
//! let client = Client::new(0x9f3a_01bc_22de_8d01); // a random number
//! let mut counter = Counter::default();
//! let request = client.begin(0);
//! assert_eq!(counter.apply(7, request.id(), 40), Some(40));
//! // The answer was lost, so the client has proposed the request again.
//! assert_eq!(counter.apply(8, request.id(), 40), Some(40));
//! drop(request);
//! assert_eq!(counter.apply(9, client.begin(8).id(), 2), Some(42));
//! ```
//!
//! # How it works
//!
//! A client has several *sessions*, each with one request at a time. So the table needs one response for each session:
//! the next request of a session shows that its client has the answer to the previous one. Clients need not register,
//! and there are no timeouts. When the table is full, the sessions with the oldest requests are removed. All replicas
//! remove the same ones, because nothing but the log decides.
//!
//! A late copy of a request whose session was removed must not pass for a new request. So each id names a log entry that
//! was applied before the request was first sent, and the table keeps the index of the last request that was removed
//! from it. A request that is older than this index, and has no session, is rejected.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::fmt;
use std::str::FromStr;

use quorate_rt::nonpoison::Mutex;

// These numbers decide which sessions are removed, and so which requests are applied. Never change them: during an upgrade,
// members with other numbers would apply other requests, and their states would differ permanently.

/// Maximum number of sessions in a table.
const SESSIONS_MAX: usize = 65_536;
/// Maximum size of all responses in a table, in bytes.
const RESPONSE_BYTES_MAX: usize = 64 * 1024 * 1024;
/// A full table removes this part of its sessions at once, so that it rarely has to search for the oldest.
const REMOVED_PART: usize = 8;

/// The id of a request, the same in all of its copies. [`Client`] creates ids that meet the conditions below.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestId {
    /// The client: a random number that no other client has.
    pub client: u64,
    /// The session of the client. It has one request at a time.
    pub session: u32,
    /// The number of the request, greater than those of all earlier requests of the session.
    pub number: u64,
    /// The index of a log entry that was applied, on any node, before the request was first proposed. Not less than that
    /// of earlier requests of the session.
    pub after: u64,
}

/// For a header or a URL: the fields in this order, `9f3a01bc22de8d01-0-1-512`.
impl fmt::Display for RequestId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}-{}-{}-{}", self.client, self.session, self.number, self.after)
    }
}

/// The text is not a [`RequestId`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("give CLIENT-SESSION-NUMBER-AFTER, such as 9f3a01bc22de8d01-0-1-512")]
pub struct InvalidRequestId;

impl FromStr for RequestId {
    type Err = InvalidRequestId;

    fn from_str(text: &str) -> Result<Self, InvalidRequestId> {
        let mut fields = text.split('-');
        let mut next = || fields.next().ok_or(InvalidRequestId);
        let (client, session, number, after) = (next()?, next()?, next()?, next()?);
        let id = Self {
            client: u64::from_str_radix(client, 16).map_err(|_| InvalidRequestId)?,
            session: session.parse().map_err(|_| InvalidRequestId)?,
            number: number.parse().map_err(|_| InvalidRequestId)?,
            after: after.parse().map_err(|_| InvalidRequestId)?,
        };
        if fields.next().is_none() { Ok(id) } else { Err(InvalidRequestId) }
    }
}

/// Text formats store the text above, and binary formats store 32 bytes, which are faster to read
/// than four integers of variable length.
#[cfg(feature = "serde")]
mod request_id_serde {
    use std::fmt;

    use serde::de::{Error, Visitor};
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    use super::RequestId;

    impl Serialize for RequestId {
        fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
            if serializer.is_human_readable() {
                return serializer.collect_str(self);
            }
            let fields = [self.client, self.session.into(), self.number, self.after];
            serializer.serialize_bytes(fields.map(u64::to_le_bytes).as_flattened())
        }
    }

    impl<'de> Deserialize<'de> for RequestId {
        fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
            if deserializer.is_human_readable() {
                deserializer.deserialize_str(RequestIdVisitor)
            } else {
                deserializer.deserialize_bytes(RequestIdVisitor)
            }
        }
    }

    struct RequestIdVisitor;

    impl Visitor<'_> for RequestIdVisitor {
        type Value = RequestId;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("the id of a request")
        }

        fn visit_str<E: Error>(self, text: &str) -> Result<RequestId, E> {
            text.parse().map_err(E::custom)
        }

        fn visit_bytes<E: Error>(self, bytes: &[u8]) -> Result<RequestId, E> {
            let (fields, rest) = bytes.as_chunks();
            let ([client, session, number, after], []) = (fields, rest) else {
                return Err(E::invalid_length(bytes.len(), &self));
            };
            Ok(RequestId {
                client: u64::from_le_bytes(*client),
                session: u64::from_le_bytes(*session).try_into().map_err(E::custom)?,
                number: u64::from_le_bytes(*number),
                after: u64::from_le_bytes(*after),
            })
        }
    }
}

/// The latest request of each session, and the response to it. Part of the replicated state.
///
/// Holds up to 65,536 sessions and 64 MiB of responses. A restored table is equal to the one that was stored, so it can
/// be a field of the state in a snapshot.
#[derive(Debug, Clone, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Deserialize))]
#[cfg_attr(feature = "serde", serde(from = "Stored<Vec<(u64, u32, Session<R>)>>"))]
pub struct Sessions<R> {
    sessions: BTreeMap<(u64, u32), Session<R>>,
    /// The index of the last entry that applied a request of a removed session.
    removed: u64,
    /// The size of all responses.
    bytes: usize,
    limits: SessionLimits,
}

/// The latest request of a session.
#[derive(Debug, Clone, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
struct Session<R> {
    number: u64,
    response: R,
    bytes: usize,
    /// The index of the entry that applied it.
    index: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
struct SessionLimits {
    sessions: usize,
    bytes: usize,
}

/// The stored form of a table. Formats such as JSON have no maps whose keys are pairs.
#[cfg(feature = "serde")]
#[derive(serde::Serialize, serde::Deserialize)]
struct Stored<List> {
    sessions: List,
    removed: u64,
    limits: SessionLimits,
}

/// Writes the list of a [`Stored`] table without a copy of it, which would take several MiB at each snapshot.
#[cfg(feature = "serde")]
struct SessionList<'a, R>(&'a BTreeMap<(u64, u32), Session<R>>);

/// What to do with a request.
#[derive(Debug)]
pub enum Lookup<'a, R> {
    /// Apply it, and store the response.
    New(New<'a, R>),
    /// It was applied before, with this response. Do not apply it again.
    Repeated(&'a R),
    /// Do not apply it.
    ///
    /// Either its client has stopped waiting for it, and has sent a later request in the same session. Or its session was
    /// removed, and it is unknown whether the request was applied before; see [`Request::expired`].
    Expired,
}

/// A request that must be applied now.
#[derive(Debug)]
#[must_use = "without its response, the request could be applied again"]
pub struct New<'a, R> {
    session: Entry<'a, (u64, u32), Session<R>>,
    /// The size of all responses.
    total: &'a mut usize,
    number: u64,
    index: u64,
}

impl<R> Default for Sessions<R> {
    fn default() -> Self {
        Self::with_limits(SESSIONS_MAX, RESPONSE_BYTES_MAX)
    }
}

impl<R> Sessions<R> {
    /// An empty table with other limits. They must be the same on all replicas.
    pub fn with_limits(sessions: usize, response_bytes: usize) -> Self {
        let limits = SessionLimits { sessions, bytes: response_bytes };
        Self { sessions: BTreeMap::new(), removed: 0, bytes: 0, limits }
    }

    /// Forgets all sessions, and rejects all requests that were proposed up to `index`.
    ///
    /// For a state that was restored from a backup: requests from before must not be applied to it.
    pub fn restart(&mut self, index: u64) {
        self.sessions.clear();
        (self.removed, self.bytes) = (self.removed.max(index), 0);
    }

    /// The number of sessions.
    pub fn len(&self) -> usize {
        self.sessions.len()
    }

    /// The sum of the [sizes](New::applied) of all responses.
    pub fn response_bytes(&self) -> usize {
        self.bytes
    }

    /// Whether there are no sessions.
    pub fn is_empty(&self) -> bool {
        self.sessions.is_empty()
    }

    /// The response to a request, if it was applied, and is the latest of its session.
    ///
    /// After a linearizable read, the client of the request need not propose it again if there is a response.
    pub fn response(&self, id: RequestId) -> Option<&R> {
        let latest = self.sessions.get(&(id.client, id.session)).filter(|latest| latest.number == id.number);
        latest.map(|latest| &latest.response)
    }

    /// The latest response in a session.
    #[doc(hidden)]
    pub fn latest_response(&self, client: u64, session: u32) -> Option<&R> {
        self.sessions.get(&(client, session)).map(|latest| &latest.response)
    }

    /// All responses with their log indexes. A change does not affect their sizes.
    #[doc(hidden)]
    pub fn responses_mut(&mut self) -> impl Iterator<Item = (u64, &mut R)> {
        self.sessions.values_mut().map(|latest| (latest.index, &mut latest.response))
    }

    /// The limit of [`response_bytes`](Self::response_bytes).
    #[doc(hidden)]
    pub fn response_bytes_max(&self) -> usize {
        self.limits.bytes
    }

    /// The client and the number of each session.
    pub fn keys(&self) -> impl Iterator<Item = (u64, u32)> {
        self.sessions.keys().copied()
    }

    /// The index of the entry that applied the latest request of a session, if the table has that session.
    pub fn applied_at(&self, client: u64, session: u32) -> Option<u64> {
        self.sessions.get(&(client, session)).map(|latest| latest.index)
    }

    /// The part of the table with these sessions. So a state on disk can store what has changed, and not the whole table:
    /// an older table that [absorbs](Self::absorb) all later parts is equal to this one.
    pub fn part(&self, sessions: impl IntoIterator<Item = (u64, u32)>) -> Self
    where
        R: Clone,
    {
        let latest = |key| Some((key, self.sessions.get(&key)?.clone()));
        let sessions: BTreeMap<_, _> = sessions.into_iter().filter_map(latest).collect();
        let bytes = sessions.values().fold(0_usize, |sum, session| sum.saturating_add(session.bytes));
        Self { sessions, removed: self.removed, bytes, limits: self.limits }
    }

    /// Adds a later [part](Self::part), and removes the sessions that were removed until then.
    pub fn absorb(&mut self, later: Self) {
        for (key, session) in later.sessions {
            self.bytes = self.bytes.saturating_add(session.bytes);
            let older = self.sessions.insert(key, session);
            self.bytes = self.bytes.saturating_sub(older.map_or(0, |session| session.bytes));
        }
        if later.removed > self.removed {
            // An entry applies one request. So the removed sessions are all those with a request up to this index.
            self.removed = later.removed;
            self.sessions.retain(|_, session| session.index > later.removed);
            self.bytes = self.sessions.values().fold(0, |sum, session| sum.saturating_add(session.bytes));
        }
    }

    /// Decides what to do with the request in the log entry at `index`.
    pub fn look_up(&mut self, index: u64, id: RequestId) -> Lookup<'_, R> {
        self.enforce_limits();
        let session = self.sessions.entry((id.client, id.session));
        // A missing session is either new or removed, and clients do not register. Suppose that a request is applied at index 10, its
        // response is lost, and its session is removed. If the retry passed for the first request of a new session, it would be applied
        // twice. Every copy of a request has a log index above `id.after`, so here `after < 10 <= removed`, and the retry is rejected.
        // Conversely, if `after >= removed`, an earlier copy would have been applied above `removed`, and its session would still be in
        // the table. A new request with an old `after` is rejected too; see `Request::expired`.
        //
        // A lower number is a delayed copy: request 4 is proposed twice, the client gets the first response and sends request 5, and
        // the second copy of 4 enters the log after that. Its response is gone, but its client no longer waits for it.
        match &session {
            Entry::Vacant(_) if id.after < self.removed => return Lookup::Expired,
            Entry::Occupied(latest) if id.number < latest.get().number => return Lookup::Expired,
            _ => {}
        }
        match session {
            Entry::Occupied(latest) if id.number == latest.get().number => {
                Lookup::Repeated(&latest.into_mut().response)
            }
            session => Lookup::New(New { session, total: &mut self.bytes, number: id.number, index }),
        }
    }

    /// Removes the sessions with the oldest requests, if a limit is exceeded.
    ///
    /// This is done before the next request, not after the last one, so that the newest response is always kept.
    fn enforce_limits(&mut self) {
        let SessionLimits { sessions, bytes } = self.limits;
        if self.sessions.len() <= sessions && self.bytes <= bytes {
            return;
        }
        let mut order: Vec<_> = self.sessions.iter().map(|(key, session)| (session.index, *key)).collect();
        order.sort_unstable();
        for (index, key) in order {
            if self.sessions.len() <= sessions.saturating_sub(sessions / REMOVED_PART)
                && self.bytes <= bytes.saturating_sub(bytes / REMOVED_PART)
            {
                return;
            }
            let removed = self.sessions.remove(&key);
            self.bytes = self.bytes.saturating_sub(removed.map_or(0, |session| session.bytes));
            self.removed = self.removed.max(index);
        }
    }
}

impl<R> New<'_, R> {
    /// Stores the response of the state machine, which may be a refusal.
    ///
    /// `bytes` is about its size in memory. Sizes decide which sessions a full table removes, so all replicas must give the
    /// same number, also those that run another version of the program or another platform. Use the length of the encoded
    /// response and constants, not `size_of` or the length of an error text.
    pub fn applied(self, response: R, bytes: usize) {
        let Self { session, total, number, index } = self;
        let latest = Session { number, response, bytes, index };
        let freed = match session {
            Entry::Occupied(mut session) => session.insert(latest).bytes,
            Entry::Vacant(session) => {
                session.insert(latest);
                0
            }
        };
        *total = total.saturating_sub(freed).saturating_add(bytes);
    }
}

#[cfg(feature = "serde")]
impl<R: serde::Serialize> serde::Serialize for Sessions<R> {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let sessions = SessionList(&self.sessions);
        Stored { sessions, removed: self.removed, limits: self.limits }.serialize(serializer)
    }
}

#[cfg(feature = "serde")]
impl<R: serde::Serialize> serde::Serialize for SessionList<'_, R> {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.0.iter().map(|((client, session), latest)| (client, session, latest)))
    }
}

#[cfg(feature = "serde")]
impl<R> From<Stored<Vec<(u64, u32, Session<R>)>>> for Sessions<R> {
    fn from(Stored { sessions, removed, limits }: Stored<Vec<(u64, u32, Session<R>)>>) -> Self {
        let sessions: BTreeMap<_, _> =
            sessions.into_iter().map(|(client, session, latest)| ((client, session), latest)).collect();
        let bytes = sessions.values().fold(0_usize, |sum, session| sum.saturating_add(session.bytes));
        Self { sessions, removed, bytes, limits }
    }
}

/// Creates the ids for the requests of one client, such as a process.
pub struct Client {
    id: u64,
    idle: Mutex<Idle>,
}

#[derive(Default)]
struct Idle {
    /// The sessions without a request, each with the id of its next one. Those used last are used next, so that a client
    /// has no more sessions than it ever had requests at the same time.
    sessions: Vec<RequestId>,
    /// The number of the next session.
    next: u32,
}

/// A request that its client waits for. Drop it when the client has the answer, or no longer waits.
///
/// After that, copies that are still on their way may be applied until the client's next request, and never later.
pub struct Request<'a> {
    client: &'a Client,
    id: RequestId,
    is_in_doubt: bool,
}

impl Client {
    /// A client with a random id. Never use an id again, for example after a restart.
    pub fn new(id: u64) -> Self {
        Self { id, idle: Mutex::default() }
    }

    /// Begins a request. `applied` is the index of a log entry that some node has applied; the greater, the longer the
    /// request can be repeated.
    pub fn begin(&self, applied: u64) -> Request<'_> {
        let mut idle = self.idle.lock();
        let id = idle.sessions.pop().unwrap_or_else(|| {
            let session = idle.next;
            idle.next = session.wrapping_add(1);
            RequestId { client: self.id, session, number: 1, after: 0 }
        });
        let id = RequestId { after: id.after.max(applied), ..id };
        Request { client: self, id, is_in_doubt: false }
    }
}

impl Request<'_> {
    /// The id to propose the request with, each time.
    pub fn id(&self) -> RequestId {
        self.id
    }

    /// Records that the request may have been proposed, but was not answered.
    pub fn unanswered(&mut self) {
        self.is_in_doubt = true;
    }

    /// Whether an earlier copy of the request may have been applied, or may still be. Then a refusal of the latest copy
    /// says nothing: propose the request again until it is answered.
    pub fn is_in_doubt(&self) -> bool {
        self.is_in_doubt
    }

    /// Handles the answer that the request was [expired](Lookup::Expired) at the log entry `index`. Returns whether the
    /// request can be proposed again, with a new id. If not, it is unknown whether it was applied.
    ///
    /// A new id is safe only if every earlier copy was answered. Otherwise the first copy may have been applied and its response lost,
    /// and the second one expired because the session was removed. With a new id, the same command would be applied again.
    pub fn expired(&mut self, index: u64) -> bool {
        if !self.is_in_doubt {
            // There is no other copy, and this one was not applied.
            self.id.number = self.id.number.saturating_add(1);
            self.id.after = self.id.after.max(index);
        }
        !self.is_in_doubt
    }
}

impl Drop for Request<'_> {
    fn drop(&mut self) {
        let next = RequestId { number: self.id.number.saturating_add(1), ..self.id };
        self.client.idle.lock().sessions.push(next);
    }
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client").field("id", &self.id).finish_non_exhaustive()
    }
}

impl fmt::Debug for Request<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Request").field(&self.id).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_is_written_as_it_is_read() {
        let id = RequestId { client: 0xab, session: 1, number: 2, after: 3 };
        assert_eq!(id.to_string(), "00000000000000ab-1-2-3");
        assert_eq!(id.to_string().parse(), Ok(id));
        for text in ["", "1", "1-2-3", "1-2-3-4-5", "x-1-2-3", "1-2-3--4", "1-99999999999-3-4"] {
            assert_eq!(text.parse::<RequestId>(), Err(InvalidRequestId), "{text}");
        }
    }

    #[cfg(feature = "serde")]
    #[test]
    fn an_id_is_text_in_json_and_32_bytes_in_postcard() {
        let id = RequestId { client: u64::MAX, session: u32::MAX, number: 2, after: 3 };
        let json = serde_json::to_string(&id).unwrap();
        assert_eq!(json, "\"ffffffffffffffff-4294967295-2-3\"");
        assert_eq!(serde_json::from_str::<RequestId>(&json).unwrap(), id);
        let mut binary = postcard::to_stdvec(&id).unwrap();
        assert_eq!(binary.len(), 33);
        assert_eq!(postcard::from_bytes::<RequestId>(&binary).unwrap(), id);
        binary[13] = 1; // the session has 32 bits
        postcard::from_bytes::<RequestId>(&binary).unwrap_err();
        postcard::from_bytes::<RequestId>(&[31; 32]).unwrap_err();
    }

    #[test]
    fn a_full_table_removes_the_oldest_requests_and_keeps_the_newest_response() {
        let mut table = Sessions::with_limits(100, 1000);
        let client = Client::new(1);
        let requests: Vec<Request<'_>> = (0..5).map(|applied| client.begin(applied)).collect();
        for (index, request) in (1..).zip(&requests) {
            let Lookup::New(new) = table.look_up(index, request.id()) else { panic!("{request:?}") };
            new.applied(index, if index == 4 { 2000 } else { 10 });
        }
        assert_eq!(table.response(requests[3].id()), None, "its response was too large to stay");
        assert!(matches!(table.look_up(6, requests[0].id()), Lookup::Expired));
        assert!(matches!(table.look_up(7, requests[4].id()), Lookup::Repeated(5)));
    }

    #[test]
    fn a_table_that_absorbs_what_changed_stays_equal() {
        let mut table = Sessions::with_limits(5, 100);
        let mut stored = table.clone();
        for index in 1..200 {
            // Seven sessions, of which the table holds five.
            let (session, number) = ((index * index % 7) as u32, index);
            let id = RequestId { client: 1, session, number, after: index - 1 };
            let Lookup::New(new) = table.look_up(index, id) else { panic!("{index}") };
            new.applied(index, (index % 40) as usize);
            stored.absorb(table.part([(1, session), (2, 0)]));
            assert_eq!(stored, table, "{index}");
            assert_eq!(table.applied_at(1, session), Some(index));
        }
        table.restart(300);
        stored.absorb(table.part([]));
        assert_eq!(stored, table);
    }

    /// The first index whose request is still in the table after `count` requests with responses of this size.
    fn first_kept(count: u64, bytes: usize) -> u64 {
        let mut table = Sessions::default();
        let request = |index| RequestId { client: index, session: 0, number: 1, after: 0 };
        for index in 1..=count {
            let id = RequestId { after: index - 1, ..request(index) };
            let Lookup::New(new) = table.look_up(index, id) else { panic!("{index}") };
            new.applied((), bytes);
        }
        (1..=count).find(|index| table.response(request(*index)).is_some()).unwrap()
    }

    /// Released members remove exactly these sessions. If this test fails, members of a mixed cluster would apply different
    /// requests: undo the change.
    #[test]
    fn every_version_removes_the_same_sessions() {
        assert_eq!((first_kept(65_537, 1), first_kept(65_538, 1)), (1, 8_194));
        let quarter = 16 * 1024 * 1024;
        assert_eq!((first_kept(5, quarter), first_kept(6, quarter)), (1, 3));
    }
}
