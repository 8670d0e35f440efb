//! Rate-limits log lines per call site. In a flood the first lines are informative, and the rest hide everything else.

use std::{
    collections::HashMap,
    sync::{Mutex, PoisonError},
    time::{Duration, Instant},
};

use tracing::{Event, Level, Metadata, Subscriber};
use tracing_subscriber::{Layer, layer::Context};

use super::metrics::SUPPRESSED;

/// Maximum number of log lines per call site in one [`WINDOW`].
const MAX_LINES: u64 = 100;
const WINDOW: Duration = Duration::from_secs(10);

/// The `tracing` layer that suppresses log lines beyond their call site's rate limit.
#[derive(Debug, Default)]
pub(super) struct RateLimit(Mutex<Sites>);

/// The current rate-limit window of each call site that has logged.
#[derive(Debug, Default)]
struct Sites {
    windows: HashMap<CallSite, Window>,
    last_scan: Option<Instant>,
}

#[derive(Clone, Copy, Debug)]
struct Window {
    began: Instant,
    lines: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
struct CallSite {
    file: &'static str,
    line: u32,
}

impl<S: Subscriber> Layer<S> for RateLimit {
    fn event_enabled(&self, event: &Event<'_>, _: Context<'_, S>) -> bool {
        let metadata = event.metadata();
        // Debug and trace lines are never limited: they appear only on request, and then all are wanted.
        if *metadata.level() > Level::INFO || [module_path!(), super::AUDIT_TARGET].contains(&metadata.target()) {
            return true;
        }
        let site = CallSite::from_metadata(metadata);
        let (allowed, suppressed) = {
            let mut sites = self.0.lock().unwrap_or_else(PoisonError::into_inner);
            let now = Instant::now();
            // Collect the expired log rate-limit windows first, because this call site's may be among them.
            let mut suppressed = sites.take_suppressed(now);
            let (allowed, before) = sites.admit(site, now);
            suppressed.extend(before.map(|lines| (site, lines)));
            (allowed, suppressed)
        };
        for (CallSite { file, line }, lines) in suppressed {
            tracing::warn!(
                lines,
                "log lines suppressed: {file}:{line} logged more than {MAX_LINES} lines in {} s",
                WINDOW.as_secs()
            );
        }
        if !allowed {
            SUPPRESSED.shared([&site.file, &site.line]).increment();
        }
        allowed
    }
}

impl Sites {
    /// Counts a line. Returns whether it may be logged and, if a window has just ended, how many lines that window
    /// suppressed.
    fn admit(&mut self, site: CallSite, now: Instant) -> (bool, Option<u64>) {
        let new = Window { began: now, lines: 0 };
        let window = self.windows.entry(site).or_insert(new);
        let is_over = now.duration_since(window.began) >= WINDOW;
        let before = is_over.then(|| std::mem::replace(window, new)).and_then(Window::suppressed);
        window.lines += 1;
        (window.lines <= MAX_LINES, before)
    }

    /// Returns the number of lines suppressed in each expired window, once per window. Scans at most once a second.
    fn take_suppressed(&mut self, now: Instant) -> Vec<(CallSite, u64)> {
        if self.last_scan.is_some_and(|at| now.duration_since(at) < Duration::from_secs(1)) {
            return Vec::new();
        }
        self.last_scan = Some(now);
        let over = self.windows.iter_mut().filter(|(_, window)| now.duration_since(window.began) >= WINDOW);
        let over = over.filter_map(|(site, window)| {
            let lines = window.suppressed()?;
            window.lines = 0;
            Some((*site, lines))
        });
        over.collect()
    }
}

impl Window {
    fn suppressed(self) -> Option<u64> {
        self.lines.checked_sub(MAX_LINES).filter(|lines| *lines > 0)
    }
}

impl CallSite {
    fn from_metadata(metadata: &Metadata<'static>) -> Self {
        Self { file: metadata.file().unwrap_or_else(|| metadata.target()), line: metadata.line().unwrap_or(0) }
    }
}

#[cfg(test)]
mod tests {
    use tracing_subscriber::layer::SubscriberExt as _;

    use super::*;

    #[test]
    fn a_call_site_is_limited_and_suppressed_lines_are_reported_once() {
        let one = CallSite { file: "a.rs", line: 1 };
        let other = CallSite { file: "a.rs", line: 2 };
        let mut sites = Sites::default();
        let start = Instant::now();
        let logged = (0..250).filter(|_| sites.admit(one, start).0).count() as u64;
        assert_eq!((logged, sites.take_suppressed(start)), (MAX_LINES, vec![]));
        assert_eq!(sites.admit(other, start), (true, None), "another call site has its own limit");
        let later = start + WINDOW;
        assert_eq!(sites.take_suppressed(later), [(one, 150)]);
        assert_eq!(sites.admit(one, later), (true, None));
        assert_eq!(sites.take_suppressed(later + Duration::from_secs(2)), []);
    }

    #[test]
    fn a_continuing_flood_is_reported_in_each_window() {
        let site = CallSite { file: "a.rs", line: 1 };
        let mut sites = Sites::default();
        let start = Instant::now();
        assert!((0..250).all(|n| sites.admit(site, start) == (n < MAX_LINES, None)));
        assert_eq!(sites.admit(site, start + WINDOW), (true, Some(150)));
        assert_eq!(sites.take_suppressed(start + WINDOW), []);
    }

    #[test]
    fn only_floods_are_limited_and_debug_lines_never() {
        struct Lines(std::sync::Arc<Mutex<Vec<Level>>>);
        impl<S: Subscriber> Layer<S> for Lines {
            fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
                self.0.lock().unwrap().push(*event.metadata().level());
            }
        }
        let lines = std::sync::Arc::new(Mutex::new(Vec::new()));
        let subscriber = tracing_subscriber::registry().with(RateLimit::default()).with(Lines(lines.clone()));
        tracing::subscriber::with_default(subscriber, || {
            (0..150).for_each(|n| tracing::info!(target: "flood", n, "again"));
            (0..150).for_each(|n| tracing::debug!(target: "flood", n, "again"));
            tracing::info!(target: "flood", "something else");
        });
        let lines = lines.lock().unwrap();
        let of = |level| lines.iter().filter(|logged| **logged == level).count();
        assert_eq!((of(Level::INFO), of(Level::DEBUG), of(Level::WARN)), (101, 150, 0));
    }
}
