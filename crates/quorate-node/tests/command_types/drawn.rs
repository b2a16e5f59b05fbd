//! Drawn changes of a command type, in a rolling upgrade and on the way back. Each works or is refused, and no member stops.

use std::marker::PhantomData;

use futures_util::future::LocalBoxFuture;
use quorate_node::{Builder, Node, ProposeError, StartError, StateMachine, StopReason};
use serde::{Deserialize, Serialize};

use crate::common::{Place, world};
use crate::generators::{Extended, First, Flattening, Meaning, Nested, Random, Renamed, Version};

/// What each command meant to this member.
#[derive(Clone, Serialize, Deserialize)]
struct Meanings<V>(Vec<String>, PhantomData<V>);

impl<V: Version> StateMachine for Meanings<V> {
    type Command = Nested<V>;
    type Response = ();

    fn apply(&mut self, _: u64, command: Nested<V>) {
        self.0.push(format!("{:?}", command.meanings()));
    }
}

trait Member {
    fn propose_drawn(
        &self,
        random: &mut Random,
    ) -> (Vec<Meaning>, LocalBoxFuture<'_, Result<(), ProposeError>>);
    /// Returns its last state.
    fn end(&self) -> LocalBoxFuture<'_, Vec<String>>;
}

impl<V: Version> Member for Node<Meanings<V>> {
    fn propose_drawn(
        &self,
        random: &mut Random,
    ) -> (Vec<Meaning>, LocalBoxFuture<'_, Result<(), ProposeError>>) {
        let command = Nested::draw_version(random);
        (command.meanings(), Box::pin(self.propose(command)))
    }

    fn end(&self) -> LocalBoxFuture<'_, Vec<String>> {
        Box::pin(async {
            let state = self.read(|state| state.0.clone()).await.unwrap();
            self.shutdown().await;
            state
        })
    }
}

struct Release {
    start: fn(Builder) -> LocalBoxFuture<'static, Result<Box<dyn Member>, StartError>>,
    holds: fn(&Meaning) -> bool,
    is_legal: bool,
}

fn release<V: Version>() -> Release {
    Release {
        start: |builder| {
            Box::pin(async {
                Ok(Box::new(builder.start(Meanings::<V>(Vec::new(), PhantomData)).await?) as _)
            })
        },
        holds: |meaning| V::nearest(*meaning).meaning() == *meaning,
        is_legal: V::IS_LEGAL,
    }
}

#[tokio::test(crate = "world")]
async fn a_drawn_change_works_or_is_refused() {
    let releases = [release::<First>(), release::<Extended>(), release::<Flattening>(), release::<Renamed>()];
    let (mut refused_starts, mut refused_commands) = (0, 0);
    for seed in 0..12 {
        let (place, random) = (Place::new(), &mut Random(seed as u64));
        let (old, new) = (&releases[seed % 4], &releases[(seed + 1 + seed / 4) % 4]);
        let must_work = |all: &[Meaning]| [old, new].iter().all(|it| it.is_legal && all.iter().all(it.holds));
        let one = (old.start)(place.builder(1).bootstrap()).await.unwrap();
        let two = (old.start)(place.builder(2).join(place.addr(1))).await.unwrap();
        let (mut members, mut accepted) = ([(one, old), (two, old)], Vec::new());
        for (at, next) in [(0, new), (1, new), (0, old), (1, old)] {
            for _ in 0..random.below(5) {
                let (meanings, result) = members[random.below(2)].0.propose_drawn(random);
                let may_wait = !must_work(&meanings) && !std::ptr::eq(members[0].1, members[1].1);
                match result.await {
                    Ok(()) => accepted.push(meanings),
                    Err(ProposeError::TooNew { .. }) if may_wait => refused_commands += 1,
                    Err(error) => panic!("seed {seed}, {meanings:?}: {error}"),
                }
            }
            let ((member, former), builder) = (&members[at], || place.builder(at as u64 + 1));
            assert_eq!(
                member.end().await,
                Vec::from_iter(accepted.iter().map(|all| format!("{all:?}"))),
                "seed {seed}"
            );
            members[at] = match (next.start)(builder()).await {
                Ok(member) => (member, next),
                Err(StartError::Stopped(StopReason::IncompatibleCommands { .. }))
                    if !must_work(&accepted.concat()) =>
                {
                    refused_starts += 1;
                    ((former.start)(builder()).await.unwrap(), *former)
                }
                Err(error) => panic!("seed {seed}: {error}"),
            };
        }
    }
    assert!(
        refused_starts > 0 && refused_commands > 0,
        "{refused_starts} starts, {refused_commands} commands"
    );
}
