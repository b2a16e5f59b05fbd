//! Ports of 127.0.0.1 that no other sequence uses.

use std::collections::VecDeque;
use std::io;
use std::net::{Ipv4Addr, TcpListener};

/// Ports to choose from: below those that the system assigns to outgoing connections, and beside those of other tests.
const PORTS: std::ops::Range<u16> = 30_000..32_700;

/// Ports of one sequence: two for each machine, some for machines that move, and one that guards them.
const BLOCK: u16 = 20;

/// The ports of one sequence. While a machine is down, nobody else gets its ports: every sequence of every process holds the
/// first port of its block.
#[derive(Debug)]
pub(crate) struct Ports {
    _guard: TcpListener,
    free: VecDeque<u16>,
}

impl Ports {
    /// Takes a block that no other sequence uses. `first` is where the search begins.
    pub(crate) fn take(first: u64) -> io::Result<Self> {
        let blocks = (PORTS.end - PORTS.start) / BLOCK;
        let start = u16::try_from(first % u64::from(blocks)).unwrap_or(0);
        for block in (0..blocks).map(|block| (start + block) % blocks) {
            let begin = PORTS.start + block * BLOCK;
            match TcpListener::bind((Ipv4Addr::LOCALHOST, begin)) {
                Ok(guard) => return Ok(Self { _guard: guard, free: (begin + 1..begin + BLOCK).collect() }),
                Err(error) if error.kind() == io::ErrorKind::AddrInUse => {}
                Err(error) => return Err(error),
            }
        }
        Err(io::Error::other("all ports are in use"))
    }

    /// Two ports for a machine, which gives back its `old` ones.
    pub(crate) fn pair(&mut self, old: &[u16]) -> io::Result<[u16; 2]> {
        let pair = self.free.pop_front().zip(self.free.pop_front());
        self.free.extend(old);
        pair.map(|(first, second)| [first, second])
            .ok_or_else(|| io::Error::other("there are too many machines"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sequences_have_ports_of_their_own() {
        let (mut one, mut other) = (Ports::take(7).unwrap(), Ports::take(7).unwrap());
        let first = one.pair(&[]).unwrap();
        assert_ne!(first, other.pair(&[]).unwrap());
        for _ in 0..50 {
            let next = one.pair(&first).unwrap();
            assert_ne!(next[0], next[1]);
        }
    }
}
