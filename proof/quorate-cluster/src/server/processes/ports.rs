//! Ports of 127.0.0.1 that no other sequence uses.

use std::collections::VecDeque;
use std::io;
use std::net::{Ipv4Addr, TcpListener};

/// Ports to choose from: below those that the system assigns to outgoing connections, and beside those of other tests.
const PORTS: std::ops::Range<u16> = 30_000..32_700;

/// Ports of one sequence: those of the machines, some for machines that move, and one that guards them.
const BLOCK: u16 = 1 + 9 * MACHINE_PORTS;

/// Ports of one machine: for clients, for members, and for members behind a proxy.
const MACHINE_PORTS: u16 = 3;

/// The ports of one sequence. While a machine is down, no other gets its ports: every sequence of every process holds the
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
                Ok(guard) => {
                    return Ok(Self {
                        _guard: guard,
                        free: (begin + 1..begin + BLOCK).step_by(MACHINE_PORTS.into()).collect(),
                    });
                }
                Err(error) if error.kind() == io::ErrorKind::AddrInUse => {}
                Err(error) => return Err(error),
            }
        }
        Err(io::Error::other("all ports are in use"))
    }

    /// The first port for a machine, which gives back its `old` one.
    pub(crate) fn next(&mut self, old: Option<u16>) -> io::Result<u16> {
        self.free.extend(old);
        self.free.pop_front().ok_or_else(|| io::Error::other("there are too many machines"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sequences_have_ports_of_their_own() {
        let (mut one, mut other) = (Ports::take(7).unwrap(), Ports::take(7).unwrap());
        let mut last = one.next(None).unwrap();
        assert_ne!(last, other.next(None).unwrap());
        for _ in 0..50 {
            let next = one.next(Some(last)).unwrap();
            assert!(std::mem::replace(&mut last, next).abs_diff(next) >= MACHINE_PORTS);
        }
    }
}
