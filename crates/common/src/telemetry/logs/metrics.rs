//! Counts the log lines that were not written.

crate::instruments! {
    /// Metrics of the logging subsystem.
    pub(super) table TABLE of "logs";

    /// Log lines suppressed by the rate limit of their call site.
    SUPPRESSED: Counter = "pflex.log.suppressed", "{line}", ["code.file.path", "code.line.number"];
    /// Log lines dropped because standard error was not read in time.
    DROPPED: Counter = "pflex.log.dropped", "{line}", [];
}
