//! Rate-limits log lines per call site. In a flood the first lines are informative, and the rest hide everything else.

use std::{
    collections::HashMap,
    sync::{Mutex, PoisonError},
    time::{Duration, Instant},
};

use tracing::{Event, Level, Metadata, Subscriber};
use tracing_subscriber::{Layer, layer::Context};

crate::instruments! {
    /// Metrics of the logging subsystem.
    pub(super) table TABLE of "logs";

    /// Log lines suppressed by the rate limit of their call site.
    SUPPRESSED: Counter = "pflex.log.suppressed", "{line}", ["code.file.path", "code.line.number"];
}

/// Maximum number of lines per call site in one [`WINDOW`].
const MOST: u64 = 100;
const WINDOW: Duration = Duration::from_secs(10);

/// The `tracing` layer that suppresses the excess lines.
#[derive(Debug, Default)]
pub(super) struct Limit(Mutex<Sites>);

/// The current window of each call site that has logged.
#[derive(Debug, Default)]
struct Sites {
    windows: HashMap<Place, Window>,
    looked: Option<Instant>,
}

#[derive(Clone, Copy, Debug)]
struct Window {
    began: Instant,
    said: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
struct Place {
    file: &'static str,
    line: u32,
}

impl<S: Subscriber> Layer<S> for Limit {
    fn event_enabled(&self, event: &Event<'_>, _: Context<'_, S>) -> bool {
        let metadata = event.metadata();
        // Debug and trace lines are never limited: they appear only on request, and then all are wanted.
        if *metadata.level() > Level::INFO || metadata.target() == module_path!() {
            return true;
        }
        let place = Place::of(metadata);
        let (allowed, left_out) = {
            let mut sites = self.0.lock().unwrap_or_else(PoisonError::into_inner);
            let now = Instant::now();
            // Collect the expired windows first, because this call site's may be among them.
            let mut left_out = sites.left_out(now);
            let (allowed, before) = sites.says(place, now);
            left_out.extend(before.map(|lines| (place, lines)));
            (allowed, left_out)
        };
        for (Place { file, line }, lines) in left_out {
            tracing::warn!(
                lines,
                "log lines suppressed: {file}:{line} logged more than {MOST} lines in {} s",
                WINDOW.as_secs()
            );
        }
        if !allowed {
            SUPPRESSED.shared([&place.file, &place.line]).increment();
        }
        allowed
    }
}

impl Sites {
    /// Counts a line. Returns whether it may be logged and, if a window has just ended, how many lines that window
    /// suppressed.
    fn says(&mut self, place: Place, now: Instant) -> (bool, Option<u64>) {
        let new = Window { began: now, said: 0 };
        let window = self.windows.entry(place).or_insert(new);
        let is_over = now.duration_since(window.began) >= WINDOW;
        let before = is_over.then(|| std::mem::replace(window, new)).and_then(Window::left_out);
        window.said += 1;
        (window.said <= MOST, before)
    }

    /// Returns the number of lines suppressed in each expired window, once per window. Scans at most once a second.
    fn left_out(&mut self, now: Instant) -> Vec<(Place, u64)> {
        if self.looked.is_some_and(|at| now.duration_since(at) < Duration::from_secs(1)) {
            return Vec::new();
        }
        self.looked = Some(now);
        let over = self.windows.iter_mut().filter(|(_, window)| now.duration_since(window.began) >= WINDOW);
        let over = over.filter_map(|(place, window)| {
            let lines = window.left_out()?;
            window.said = 0;
            Some((*place, lines))
        });
        over.collect()
    }
}

impl Window {
    fn left_out(self) -> Option<u64> {
        self.said.checked_sub(MOST).filter(|lines| *lines > 0)
    }
}

impl Place {
    fn of(metadata: &Metadata<'static>) -> Self {
        Self { file: metadata.file().unwrap_or_else(|| metadata.target()), line: metadata.line().unwrap_or(0) }
    }
}

#[cfg(test)]
mod tests {
    use tracing_subscriber::layer::SubscriberExt as _;

    use super::*;

    #[test]
    fn a_place_says_so_many_lines_and_what_was_left_out_is_told_once() {
        let (one, other) = (Place { file: "a.rs", line: 1 }, Place { file: "a.rs", line: 2 });
        let (mut sites, start) = (Sites::default(), Instant::now());
        let said = (0..250).filter(|_| sites.says(one, start).0).count() as u64;
        assert_eq!((said, sites.left_out(start)), (MOST, vec![]));
        assert_eq!(sites.says(other, start), (true, None), "another place");
        let later = start + WINDOW;
        assert_eq!(sites.left_out(later), [(one, 150)]);
        assert_eq!(sites.says(one, later), (true, None));
        assert_eq!(sites.left_out(later + Duration::from_secs(2)), []);
    }

    #[test]
    fn a_flood_that_goes_on_is_told_with_each_window() {
        let place = Place { file: "a.rs", line: 1 };
        let (mut sites, start) = (Sites::default(), Instant::now());
        assert!((0..250).all(|n| sites.says(place, start) == (n < MOST, None)));
        assert_eq!(sites.says(place, start + WINDOW), (true, Some(150)));
        assert_eq!(sites.left_out(start + WINDOW), []);
    }

    #[test]
    fn only_a_flood_is_cut_short_and_details_never_are() {
        struct Lines(std::sync::Arc<Mutex<Vec<Level>>>);
        impl<S: Subscriber> Layer<S> for Lines {
            fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
                self.0.lock().unwrap().push(*event.metadata().level());
            }
        }
        let lines = std::sync::Arc::new(Mutex::new(Vec::new()));
        let subscriber = tracing_subscriber::registry().with(Limit::default()).with(Lines(lines.clone()));
        tracing::subscriber::with_default(subscriber, || {
            (0..150).for_each(|n| tracing::info!(target: "flood", n, "again"));
            (0..150).for_each(|n| tracing::debug!(target: "flood", n, "again"));
            tracing::info!(target: "flood", "something else");
        });
        let lines = lines.lock().unwrap();
        let of = |level| lines.iter().filter(|said| **said == level).count();
        assert_eq!((of(Level::INFO), of(Level::DEBUG), of(Level::WARN)), (101, 150, 0));
    }
}
