//! A state with the mistakes that make replicas differ.

use std::collections::{HashMap, HashSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::SystemTime;

use quorate_node::StateMachine;
use serde::{Deserialize, Serialize};

/// A balance. `FEE` changes what a payment does.
#[derive(Debug, Default, Clone, PartialEq, Serialize, Deserialize)]
pub struct Account<const FEE: u64 = 0, const VERSION: u32 = 0> {
    pub balance: u64,
    tags: HashSet<u64>,
    payments: HashMap<u64, u64>,
    queue: Vec<u64>,
    pub memory: Flippable,
    /// Stands for a random number, or for the order of a small hash map.
    #[serde(skip)]
    pub luck: Flippable,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Flippable(AtomicU64);

impl Flippable {
    pub fn flip(&self) {
        self.0.fetch_xor(4, Ordering::Relaxed);
    }

    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

impl Clone for Flippable {
    fn clone(&self) -> Self {
        Self(self.get().into())
    }
}

impl PartialEq for Flippable {
    fn eq(&self, other: &Self) -> bool {
        self.get() == other.get()
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub enum Order {
    Pay(u64),
    PayQuietly(u64),
    Tag,
    QueueTags,
    ReadClock,
    Draw,
}

impl<const FEE: u64, const VERSION: u32> StateMachine for Account<FEE, VERSION> {
    type Command = Order;
    type Response = u64;
    const COMMAND_VERSION: u32 = VERSION;

    fn command_version(_: &Order) -> u32 {
        0
    }

    fn apply(&mut self, index: u64, order: Order) -> u64 {
        match order {
            Order::Pay(amount) => {
                self.payments.insert(index % 20, amount);
                self.balance += amount - FEE;
                return self.balance;
            }
            Order::PayQuietly(amount) => self.balance += amount - FEE,
            Order::Tag => self.tags.extend(0..30),
            Order::QueueTags => self.queue.extend(self.tags.iter().take(15)),
            Order::Draw => {
                self.queue.push(index * self.luck.get());
                return self.luck.get();
            }
            Order::ReadClock => {
                static LAST: AtomicU64 = AtomicU64::new(0);
                // A coarse clock must not make two members agree.
                self.balance = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs() << 16
                    | LAST.fetch_add(1, Ordering::Relaxed);
                return self.balance;
            }
        }
        0
    }
}
