//! Simulated clients that watch v2 keys and move between members, and the check that they receive every event
//! exactly once, in order.
//!
//! A watcher resumes after its last event, first from the history and then from the hub, as `shared::handle`
//! does. If the history no longer reaches back that far, the watcher gets error 401 and restarts at the
//! current index. Only then may events be missing.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::sync::Arc;

use store::keyspace::v2::{Event, WatchRequest};

use crate::checks::Broken;
use crate::member::Body;
use crate::report::SimReport;
use crate::v3::Listener;

/// The capacity of a watcher's queue. It is small, so that slow watchers are disconnected.
const BACKLOG: usize = 12;

/// The queue into which the member's watch hub delivers a watcher's events.
#[derive(Debug, Clone, Default)]
pub(crate) struct Sink(Rc<RefCell<EventLine>>);

#[derive(Debug, Default)]
struct EventLine {
    events: VecDeque<Arc<Event>>,
    cut: bool,
}

impl store::keyspace::v2::EventSink for Sink {
    fn deliver(&self, event: &Arc<Event>) -> bool {
        let mut line = self.0.borrow_mut();
        if line.events.len() >= BACKLOG {
            line.cut = true;
            return false;
        }
        line.events.push_back(Arc::clone(event));
        true
    }
}

/// A sequence of received events that must have no gaps.
#[derive(Debug, Default)]
struct Stretch {
    /// The first index that the watcher requested.
    from: u64,
    events: Vec<Arc<Event>>,
}

pub(crate) struct SimWatcher {
    path: String,
    recursive: bool,
    line: Option<(u64, u64, Sink)>,
    since: u64,
    stretches: Vec<Stretch>,
    /// The same client's watch of the v3 keyspace, on the same member.
    pub(crate) v3: Listener,
}

impl SimWatcher {
    pub(crate) fn new(path: &str, recursive: bool) -> SimWatcher {
        SimWatcher {
            path: path.to_owned(),
            recursive,
            line: None,
            since: 1,
            stretches: vec![Stretch::default()],
            v3: Listener::default(),
        }
    }

    /// Returns the ID and incarnation of the member to which this watcher is connected.
    pub(crate) fn on(&self) -> Option<(u64, u64)> {
        self.line.as_ref().map(|(member, life, _)| (*member, *life))
    }

    /// Ends both watches.
    pub(crate) fn leave(&mut self) {
        self.line = None;
        self.v3.leave();
    }

    /// Starts watching on a member, and resumes after the last received event.
    pub(crate) fn watch(&mut self, (member, life): (u64, u64), body: &mut Body, report: &mut SimReport) {
        let (tree, path) = (&body.machine.tree, self.path.clone());
        loop {
            match tree.history().scan(&path, self.recursive, self.since, tree.index()) {
                Ok(Some(event)) => self.hear(event),
                Ok(None) => break,
                Err(_) => {
                    report.hit("watch: history cleared (401)");
                    self.since = tree.index() + 1;
                    self.stretches.push(Stretch { from: self.since, events: Vec::new() });
                }
            }
        }
        let request = WatchRequest { path, recursive: self.recursive, stream: true, since: self.since };
        let sink = Sink::default();
        body.hub.add(request, sink.clone());
        self.line = Some((member, life, sink));
        body.streams += 1;
        self.v3.begin(&mut body.watches, body.machine.keyspace.revision(), body.streams);
        report.hit("watch: begun");
    }

    /// Receives the queued events. Ends the watch if its queue has overflowed.
    pub(crate) fn drain(&mut self, report: &mut SimReport) {
        let Some((_, _, sink)) = &self.line else { return };
        let sink = sink.clone();
        let mut line = sink.0.borrow_mut();
        while let Some(event) = line.events.pop_front() {
            self.hear(event);
        }
        if line.cut {
            report.hit("watch: cut off, too slow");
            self.line = None;
        }
    }

    fn hear(&mut self, event: Arc<Event>) {
        self.since = self.since.max(event.index() + 1);
        if let Some(stretch) = self.stretches.last_mut() {
            stretch.events.push(event);
        }
    }

    /// Checks that this watcher has received every matching event exactly once and in order, up to the end of
    /// the run.
    pub(crate) fn check(
        &self,
        all: &BTreeMap<u64, Arc<Event>>,
        report: &mut SimReport,
    ) -> Result<(), Broken> {
        for (at, stretch) in self.stretches.iter().enumerate() {
            let is_last = at + 1 == self.stretches.len();
            let to = match stretch.events.last() {
                _ if is_last => u64::MAX,
                Some(event) => event.index(),
                None => continue,
            };
            let due =
                all.range(stretch.from..=to).map(|(_, event)| event).filter(|event| self.concerns(event));
            let due: Vec<u64> = due.map(|event| event.index()).collect();
            let heard: Vec<u64> = stretch.events.iter().map(|event| event.index()).collect();
            report.add("watch: events received", heard.len() as u64);
            if due != heard {
                let odd = due.iter().zip(&heard).find(|(due, heard)| due != heard);
                return Err(format!(
                    "a watcher of {} from {} received {} events, expected {}; the first that differs: {odd:?}",
                    self.path,
                    stretch.from,
                    heard.len(),
                    due.len()
                ));
            }
        }
        Ok(())
    }

    fn concerns(&self, event: &Event) -> bool {
        let key = &*event.node.path;
        let below = key.strip_prefix(self.path.as_str()).is_some_and(|rest| rest.starts_with('/'));
        !event.refresh && (key == self.path || (self.recursive && below))
    }
}
