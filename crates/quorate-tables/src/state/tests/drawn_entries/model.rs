//! The responses, the rows and the events that the entries must give, without any index.

use super::*;

type Response = Result<(), Refusal>;

#[derive(Default)]
pub(super) struct Model {
    /// Number of entries at the start of the log that have no mark.
    pub(super) unmarked_entries: u64,
    /// The index and the time of the last entry.
    pub(super) index: u64,
    pub(super) time: Time,
    /// Without what the rewrite adds.
    pub(super) items: Items,
    is_marked: bool,
    /// From the first marked entry on.
    events: Vec<EntryEvents>,
}

struct EntryEvents {
    index: u64,
    time: Time,
    ids: Vec<u64>,
}

impl Model {
    pub(super) fn new(unmarked_entries: u64) -> Self {
        Self { unmarked_entries, ..Self::default() }
    }

    /// Asserts that an entry may have this response, and takes over its effect.
    pub(super) fn apply(&mut self, entry: &Entry, response: Option<&Response>, are_skus_unique: bool) {
        self.index += 1;
        self.time = entry.time;
        self.is_marked |= entry.mark.is_some();

        let mut items = self.items.clone();
        let mut ids = Vec::new();
        let allowed = match &entry.command {
            Some(Command::Put(new)) => put_all(&mut items, new, are_skus_unique),
            Some(Command::Take(wanted)) => vec![take_all(&mut items, wanted, &mut ids)],
            Some(Command::Delete(id)) => {
                items.remove(id);
                vec![Ok(())]
            }
            None if entry.step.is_some() => return,
            None => {
                let expired = items.extract_if(.., |_, item| item.tags.contains(&stock::PERISHABLE));
                ids.extend(expired.take(stock::EXPIRIES).map(|(id, _)| id));
                Vec::new()
            }
        };
        assert!(
            response.is_none_or(|it| allowed.contains(it)),
            "{entry:?} gets {response:?} instead of {allowed:?}"
        );

        // In 0.1.5, a refusal keeps the changes before it.
        if matches!(response, Some(Err(_))) && self.is_marked {
            return;
        }
        self.items = items;
        if self.is_marked && !ids.is_empty() {
            self.events.push(EntryEvents { index: self.index, time: self.time, ids });
        }
    }

    pub(super) fn check_rows(&self, mut found: Items) {
        found.values_mut().for_each(|item| item.slug = None);
        assert_eq!(found, self.items, "the rows differ from the model");
    }

    /// A member must have the newest events, as many as its retention demands, and at most a sixteenth more.
    pub(super) fn check_events<M: Release>(&self, replica: &Replica<M>) {
        let oldest = match replica.events(0) {
            Err(FeedError::Missed { oldest, .. }) => oldest,
            _ => 0,
        };
        let dropped = self.events.partition_point(|events| events.index <= oldest);
        let kept = &self.events[dropped..];
        let expected = kept.iter().flat_map(|events| events.ids.iter().map(|id| (events.index, *id)));
        assert_eq!(replica.events(oldest), Ok(expected.collect()), "the events differ from the model");

        let extent = |events| extent(events, M::KEEP_EVENTS);
        let limit = match M::KEEP_EVENTS {
            Retention::Bytes(limit) | Retention::Count(limit) => limit,
            Retention::Time(span) => span.as_millis() as u64,
        };
        assert!(dropped == 0 || extent(&self.events[dropped - 1..]) > limit, "too few events are kept");
        assert!(kept.is_empty() || extent(&kept[1..]) <= limit + limit / 16, "too many events are kept");
    }
}

/// Returns the allowed responses. While `by_sku` is being filled, it may accept a duplicate, or reject it.
fn put_all(items: &mut Items, new: &[(u64, Item)], are_skus_unique: bool) -> Vec<Response> {
    let mut has_duplicate = false;
    for (id, item) in new {
        has_duplicate |= items.iter().any(|(other_id, other)| other_id != id && other.sku == item.sku);
        items.insert(*id, item.clone());
    }

    let duplicate = Err(Refusal::Rejected(Rejection::Duplicate { index: "by_sku".to_owned() }));
    match (has_duplicate, are_skus_unique) {
        (false, _) => vec![Ok(())],
        (true, false) => vec![Ok(()), duplicate],
        (true, true) => vec![duplicate],
    }
}

fn take_all(items: &mut Items, wanted: &[u64], taken: &mut Vec<u64>) -> Response {
    for &id in wanted {
        items.get_mut(&id).filter(|item| item.count > 0).ok_or(Refusal::OutOfStock(id))?.count -= 1;
        taken.push(id);
    }
    Ok(())
}

/// The size, the number, or the span in milliseconds of these events.
fn extent(events: &[EntryEvents], retention: Retention) -> u64 {
    let stored_bytes = |EntryEvents { time, ids, .. }: &EntryEvents| {
        postcard::to_stdvec(&(time, ids.len())).unwrap().len()
            + quorate_codec::encode(ids).unwrap().bytes.len()
    };
    match (retention, events) {
        (Retention::Bytes(_), _) => events.iter().map(stored_bytes).sum::<usize>() as u64,
        (Retention::Count(_), _) => events.iter().map(|events| events.ids.len() as u64).sum(),
        (Retention::Time(_), [first, .., last]) => last.time.as_millis() - first.time.as_millis(),
        (Retention::Time(_), _) => 0,
    }
}
