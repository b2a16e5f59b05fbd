//! Random histories of the table of client sessions: lost, late and repeated requests, evictions, snapshots and replicas
//! that lag. Checked against a model that remembers every request.

use quorate::sessions::{Client, Lookup, Request, RequestId, Sessions};
use quorate_node::testing::{decode, encode};

use quorate_check::rng::SeededRng;

/// The replicated table. The response to a request is the index of the entry that applied it.
type Table = Sessions<u64>;

/// What became of the copy of a request in the log.
#[derive(Clone, Copy, Debug)]
enum Answer {
    Response(u64),
    Expired(u64),
}

/// Something that a client wants to be done once.
struct Wish<'a> {
    /// `None` when the client has the answer, or no longer waits for it.
    request: Option<Request<'a>>,
    /// The ids that were proposed. There are several if the request expired.
    ids: Vec<RequestId>,
    /// The index of the entry that applied it.
    applied: Option<u64>,
    is_answered: bool,
}

struct History<'a> {
    rng: SeededRng,
    clients: &'a [Client],
    wishes: Vec<Wish<'a>>,
    /// Copies of requests that have not reached the log: the number of the wish, and the id.
    proposed: Vec<(usize, RequestId)>,
    /// Answers that have not reached the client.
    answers: Vec<(usize, Answer)>,
    log: Vec<(usize, RequestId)>,
    /// The first replica has applied the whole log. The others lag, and receive snapshots.
    replicas: [(usize, Table); 2],
    /// Whether the table may run out of places.
    is_small: bool,
    copies_max: usize,
}

/// Runs one history. Returns the number of requests that were applied.
pub fn run(mut rng: SeededRng) -> u64 {
    let clients: Vec<Client> = (0..1 + rng.below(8)).map(Client::new).collect();
    let is_small = rng.chance(3, 4);
    let limits = if is_small {
        (1 + rng.below(12) as usize, 8 * (1 + rng.below(20) as usize))
    } else {
        (1000, 10_000)
    };
    let table = || Table::with_limits(limits.0, limits.1);
    let steps = 50 + rng.below(400);
    let mut history = History {
        clients: &clients,
        wishes: Vec::new(),
        proposed: Vec::new(),
        answers: Vec::new(),
        log: Vec::new(),
        replicas: [(0, table()), (0, table())],
        is_small,
        copies_max: 1 + rng.below(30) as usize,
        rng,
    };
    for _ in 0..steps {
        history.step();
    }
    history.end();
    history.wishes.iter().filter(|wish| wish.applied.is_some()).count() as u64
}

impl History<'_> {
    fn step(&mut self) {
        match self.rng.below(20) {
            0..4 => self.wish(),
            4..6 => self.propose_again(),
            6..12 => self.append(),
            12..16 => self.answer(),
            16 => self.give_up(),
            17 => self.catch_up(),
            18 => self.restore(),
            _ => self.lose(),
        }
    }

    /// A client begins a request. The node that it asks may lag.
    fn wish(&mut self) {
        let Some(client) = self.rng.pick(self.clients) else { return };
        let node = self.rng.below(2) as usize;
        let request = client.begin(self.replicas[node].0 as u64);
        self.wishes.push(Wish { request: Some(request), ids: Vec::new(), applied: None, is_answered: false });
        self.propose(self.wishes.len() - 1);
    }

    fn propose(&mut self, number: usize) {
        let wish = &mut self.wishes[number];
        let Some(request) = &wish.request else { return };
        if !wish.ids.contains(&request.id()) {
            let other = "I21: two requests have the same id";
            assert!(self.proposed.iter().chain(&self.log).all(|(_, id)| *id != request.id()), "{other}");
            wish.ids.push(request.id());
        }
        self.proposed.push((number, request.id()));
    }

    /// The number of a random wish whose client waits for an answer.
    fn waiting(&mut self) -> Option<usize> {
        let waits = |(number, wish): (usize, &Wish<'_>)| wish.request.as_ref().map(|_| number);
        let waiting: Vec<usize> = self.wishes.iter().enumerate().filter_map(waits).collect();
        self.rng.pick(&waiting).copied()
    }

    /// A client got no answer in time, and proposes its request again.
    fn propose_again(&mut self) {
        let Some(number) = self.waiting() else { return };
        if let Some(request) = &mut self.wishes[number].request {
            request.unanswered();
        }
        self.propose(number);
    }

    /// A copy of a request reaches the log, in any order.
    fn append(&mut self) {
        if self.proposed.is_empty() {
            return;
        }
        let place = self.rng.below(self.proposed.len() as u64) as usize;
        let (number, id) = self.proposed.swap_remove(place);
        self.log.push((number, id));
        let index = self.log.len() as u64;
        let (end, table) = &mut self.replicas[0];
        *end = self.log.len();
        let answer = apply(table, index, id);
        let wish = &mut self.wishes[number];
        match answer {
            Answer::Response(response) if response == index => {
                assert_eq!(wish.applied, None, "I21: {id:?} is applied again at {index}");
                wish.applied = Some(index);
            }
            Answer::Response(response) => {
                assert_eq!(wish.applied, Some(response), "I21: {id:?} is answered for another request");
            }
            Answer::Expired(_) => {}
        }
        self.answers.push((number, answer));
    }

    /// An answer reaches its client.
    fn answer(&mut self) {
        if self.answers.is_empty() {
            return;
        }
        let place = self.rng.below(self.answers.len() as u64) as usize;
        let (number, answer) = self.answers.swap_remove(place);
        let wish = &mut self.wishes[number];
        let Some(request) = &mut wish.request else { return };
        match answer {
            Answer::Response(_) => {
                assert!(
                    wish.applied.is_some(),
                    "I21: a client is notified that a request is done, but it was not applied"
                );
                (wish.request, wish.is_answered) = (None, true);
            }
            Answer::Expired(index) => {
                assert!(self.is_small, "I21: a request expired although the table had capacity");
                if request.expired(index) {
                    assert_eq!(
                        wish.applied, None,
                        "I21: a request that was applied is proposed as a new one"
                    );
                    self.propose(number);
                } else {
                    wish.request = None;
                }
            }
        }
    }

    /// A client no longer waits for its answer.
    fn give_up(&mut self) {
        if let Some(number) = self.waiting() {
            self.wishes[number].request = None;
        }
    }

    /// A message is lost.
    fn lose(&mut self) {
        if self.proposed.len() > self.copies_max {
            let place = self.rng.below(self.proposed.len() as u64) as usize;
            self.proposed.swap_remove(place);
        }
        if !self.answers.is_empty() {
            let place = self.rng.below(self.answers.len() as u64) as usize;
            self.answers.swap_remove(place);
        }
    }

    /// The replica that lags applies some entries.
    fn catch_up(&mut self) {
        let (end, table) = &mut self.replicas[1];
        let upto = *end + self.rng.below((self.log.len() - *end) as u64 + 1) as usize;
        for (place, (_, id)) in self.log.iter().enumerate().take(upto).skip(*end) {
            apply(table, place as u64 + 1, *id);
        }
        *end = upto;
    }

    /// The replica that lags receives a snapshot, or the first one restarts from its own.
    fn restore(&mut self) {
        let (end, table) = &self.replicas[0];
        let restored: Table = decode(&encode(table).unwrap()).unwrap();
        assert_eq!(&restored, table, "I17: a table of sessions differs after a snapshot");
        let to = self.rng.below(2) as usize;
        self.replicas[to] = (*end, restored);
    }

    /// All messages arrive, and clients that still wait get an answer.
    fn end(&mut self) {
        for number in 0..self.wishes.len() {
            if let Some(request) = &mut self.wishes[number].request {
                request.unanswered();
            }
            self.propose(number);
        }
        while !self.proposed.is_empty() || !self.answers.is_empty() {
            self.append();
            self.answer();
        }
        assert_eq!(self.waiting(), None, "I21: a request is never answered");
        while self.replicas[1].0 < self.log.len() {
            self.catch_up();
        }
        assert_eq!(
            self.replicas[0].1, self.replicas[1].1,
            "I17: two replicas have different tables of sessions"
        );
        for wish in self.wishes.iter().filter(|wish| wish.is_answered) {
            assert!(wish.applied.is_some(), "I21: {:?} was answered, but not applied", wish.ids);
        }
    }
}

fn apply(table: &mut Table, index: u64, id: RequestId) -> Answer {
    match table.look_up(index, id) {
        Lookup::New(new) => {
            new.applied(index, size_of::<u64>());
            Answer::Response(index)
        }
        Lookup::Repeated(response) => Answer::Response(*response),
        Lookup::Expired => Answer::Expired(index),
    }
}
