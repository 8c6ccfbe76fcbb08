//! Generates the life cycle of a TCP connection from a seed.

use weft_tests::rng::Rng;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum End {
    Client,
    Server,
}

impl End {
    pub(super) fn peer(self) -> Self {
        if self == Self::Client { Self::Server } else { Self::Client }
    }
}

/// An action of one end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    Send(usize),
    SendWithLoss,
    /// Waits until the flow entries have expired.
    Idle,
    /// Sends until the peer's window is closed.
    FillWindow,
    /// Sends data without waiting for its arrival.
    Write,
    /// Waits until the peer has read the data of `FillWindow` and `Write`.
    Drain,
    Shutdown,
    /// Waits until the peer has read the FIN.
    DeliverFin,
    Reset,
    /// The peer stops sending and receiving packets.
    PeerVanishes,
    /// Waits until retransmissions are several seconds apart.
    BackOff,
    PeerReturns,
    /// Opens a new connection with the same ports.
    Reconnect,
}

pub(super) type Phase = Vec<(End, Step)>;

/// Returns four phases, after each of which the connection is quiet. `number` selects the event that ends the
/// second phase, so that a run has each of them.
pub(super) fn generate(rng: &mut Rng, number: usize) -> [Phase; 4] {
    use Step::{BackOff, DeliverFin, Drain, FillWindow, PeerReturns, PeerVanishes, Reset, Shutdown, Write};

    let mut generator = Generator { rng, closed: None };
    let first = generator.traffic();
    let mut second = generator.traffic();

    let end = generator.open_end();
    let by_end = |steps: &[Step]| steps.iter().map(|step| (end, *step)).collect::<Phase>();
    // The event, and the steps after which the connection works again, if it ever does.
    let (event, recovery) = match number % 9 {
        0 => (Vec::new(), Some(Vec::new())),
        1 => (generator.half_close(), Some(Vec::new())),
        2 => (generator.close(), None),
        3 => (by_end(&[Reset]), None),
        4 => (by_end(&[PeerVanishes, Write, BackOff]), None),
        5 => (by_end(&[PeerVanishes, Write, BackOff]), Some(by_end(&[PeerReturns, Drain]))),
        6 => (by_end(&[FillWindow, PeerVanishes, BackOff]), None),
        7 => (by_end(&[PeerVanishes, Shutdown]), None),
        _ => (by_end(&[PeerVanishes, Shutdown, PeerReturns, DeliverFin]), None),
    };
    second.extend(event);

    let Some(mut third) = recovery else { return [first, second, Vec::new(), Vec::new()] };
    third.extend([generator.send(), generator.send()]);
    let mut fourth = generator.traffic();
    fourth.extend(generator.close());
    [first, second, third, fourth]
}

struct Generator<'r> {
    rng: &'r mut Rng,
    /// The end that has shut down its sending side.
    closed: Option<End>,
}

impl Generator<'_> {
    fn open_end(&mut self) -> End {
        self.closed.map_or_else(|| [End::Client, End::Server][self.rng.index(2)], End::peer)
    }

    fn send(&mut self) -> (End, Step) {
        (self.open_end(), Step::Send([1, 700, 30_000, 1 << 20][self.rng.index(4)]))
    }

    /// Returns steps after which at least one end can still send.
    fn traffic(&mut self) -> Phase {
        let mut steps = vec![self.send()];
        for _ in 0..self.rng.below(5) {
            let end = self.open_end();
            match self.rng.below(10) {
                0 | 1 => steps.push((end, Step::Idle)),
                2 => steps.push((end, Step::SendWithLoss)),
                3 => steps.extend([(end, Step::FillWindow), (end, Step::Drain)]),
                4 => steps.extend(self.reconnect()),
                _ => {}
            }
            steps.push(self.send());
        }

        if self.rng.below(6) == 0 {
            steps.extend(self.half_close());
        }
        steps
    }

    fn half_close(&mut self) -> Phase {
        if self.closed.is_some() {
            return Vec::new();
        }

        let end = self.open_end();
        self.closed = Some(end);
        vec![(end, Step::Shutdown), (end, Step::DeliverFin)]
    }

    fn close(&mut self) -> Phase {
        let mut steps = self.half_close();
        let end = self.open_end();
        steps.extend([(end, Step::Shutdown), (end, Step::DeliverFin)]);
        steps
    }

    fn reconnect(&mut self) -> Phase {
        let mut steps = if self.rng.below(2) == 0 { self.half_close() } else { Vec::new() };
        // A client that closes first would keep its port in TIME_WAIT.
        if self.closed == Some(End::Server) {
            steps.extend(self.close());
        } else {
            steps.push((self.open_end(), Step::Reset));
        }

        self.closed = None;
        steps.push((End::Client, Step::Reconnect));
        steps
    }
}
