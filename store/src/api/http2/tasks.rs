//! Runs the requests of one HTTP/2 connection in the connection's own task.
//!
//! With a task for each request, every response would wake the connection and be sent alone, and threads
//! would contend for the connection's lock. Here all ready requests run first, and their responses are sent
//! together. A request must move long work to another thread, because the connection's other requests wait
//! for it.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicU8;
use std::sync::atomic::Ordering::SeqCst;
use std::task::{Context, Poll, Wake, Waker};

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use futures_util::task::AtomicWaker;
use parking_lot::Mutex;

/// How many times the requests and the connection are polled before the task yields to other connections.
const MAX_POLL_ROUNDS: usize = 8;

/// Set in [`Wakeups::state`] while the task is being polled. The task checks the other bits before it sleeps.
const RUNNING: u8 = 1;
/// Set when a request can make progress.
const REQUESTS: u8 = 2;
/// Set when the connection can make progress.
const CONNECTION: u8 = 4;

type RequestFuture = Pin<Box<dyn Future<Output = ()> + Send>>;

/// Collects the requests that are accepted while the connection is polled.
#[derive(Clone, Default)]
pub(super) struct NewRequests(Arc<Mutex<Vec<RequestFuture>>>);

impl NewRequests {
    pub(super) fn spawn(&self, request: impl Future<Output = ()> + Send + 'static) {
        self.0.lock().push(Box::pin(request));
    }
}

/// The pending wake-ups of a connection's task. The requests and the connection wake each other constantly,
/// and forwarding that to the runtime would needlessly wake another thread.
#[derive(Default)]
struct Wakeups {
    state: AtomicU8,
    task: AtomicWaker,
}

/// Sets one bit of [`Wakeups::state`].
struct BitWaker(Arc<Wakeups>, u8);

impl Wake for BitWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        let BitWaker(wakeups, bit) = &**self;
        if wakeups.state.fetch_or(*bit, SeqCst) & RUNNING == 0 {
            wakeups.task.wake();
        }
    }
}

/// The requests in progress on a connection. Dropping this cancels them.
pub(super) struct RequestTasks {
    new_requests: NewRequests,
    running: FuturesUnordered<RequestFuture>,
    wakeups: Arc<Wakeups>,
    requests_waker: Waker,
    connection_waker: Waker,
}

impl RequestTasks {
    /// Creates an empty set that runs the futures which are spawned on `new_requests`.
    pub(super) fn new_requests(new_requests: NewRequests) -> RequestTasks {
        let wakeups = Arc::<Wakeups>::default();
        let [requests_waker, connection_waker] =
            [REQUESTS, CONNECTION].map(|bit| Waker::from(Arc::new(BitWaker(Arc::clone(&wakeups), bit))));
        RequestTasks {
            new_requests,
            running: FuturesUnordered::new(),
            wakeups,
            requests_waker,
            connection_waker,
        }
    }

    /// Polls the requests and their connection until the connection ends.
    pub(super) fn poll_with<C: Future>(
        &mut self,
        mut connection: Pin<&mut C>,
        cx: &mut Context<'_>,
    ) -> Poll<C::Output> {
        self.wakeups.task.register(cx.waker());
        let state = &self.wakeups.state;
        let take = |bit: u8| state.fetch_and(!bit, SeqCst) & bit != 0;
        state.fetch_or(RUNNING | CONNECTION, SeqCst);
        for _ in 0..MAX_POLL_ROUNDS {
            if take(REQUESTS) {
                let mut cx = Context::from_waker(&self.requests_waker);
                while self.running.poll_next_unpin(&mut cx) == Poll::Ready(Some(())) {}
            }
            if take(CONNECTION) {
                let polled = connection.as_mut().poll(&mut Context::from_waker(&self.connection_waker));
                if polled.is_ready() {
                    return polled;
                }
                let new = std::mem::take(&mut *self.new_requests.0.lock());
                if !new.is_empty() {
                    self.running.extend(new);
                    state.fetch_or(REQUESTS, SeqCst);
                }
            }
            if state.compare_exchange(RUNNING, 0, SeqCst, SeqCst).is_ok() {
                return Poll::Pending;
            }
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::future::poll_fn;
    use std::pin::pin;
    use std::sync::atomic::AtomicUsize;

    use tokio::sync::oneshot;

    use super::*;

    #[derive(Default)]
    struct CountingWaker(AtomicUsize);

    impl Wake for CountingWaker {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, SeqCst);
        }
    }

    #[test]
    fn only_events_from_outside_wake_the_task() {
        let new = NewRequests::default();
        let wakes = Arc::<CountingWaker>::default();
        let mut tasks = RequestTasks::new_requests(new.clone());
        let (applied, outcome) = oneshot::channel();
        let mut connection = pin!(async {
            let (sender, receiver) = oneshot::channel();
            new.spawn(std::future::pending());
            new.spawn(async move { sender.send(outcome.await.unwrap()).unwrap() });
            receiver.await.unwrap()
        });
        let waker = Waker::from(Arc::clone(&wakes));
        let mut poll = || tasks.poll_with(connection.as_mut(), &mut Context::from_waker(&waker));
        assert_eq!((poll(), wakes.0.load(SeqCst)), (Poll::Pending, 0));
        applied.send(7).unwrap();
        assert_eq!(wakes.0.load(SeqCst), 1);
        assert_eq!((poll(), wakes.0.load(SeqCst)), (Poll::Ready(7), 1));
    }

    #[test]
    fn busy_connection_yields_to_other_tasks() {
        let wakes = Arc::<CountingWaker>::default();
        let busy = pin!(poll_fn(|cx| {
            cx.waker().wake_by_ref();
            Poll::<()>::Pending
        }));
        let waker = Waker::from(Arc::clone(&wakes));
        let polled = RequestTasks::new_requests(NewRequests::default())
            .poll_with(busy, &mut Context::from_waker(&waker));
        assert_eq!((polled, wakes.0.load(SeqCst)), (Poll::Pending, 1));
    }
}
