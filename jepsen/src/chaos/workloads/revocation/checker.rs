//! Checks the IO of one round against the moment at which the revoking command returned.

/// A completed read or write of one block. Each block has one writer, whose values count up from 1.
#[derive(Clone, Copy, Debug)]
pub(super) struct Io {
    /// The journal index of the invocation.
    pub(super) invoked: u64,
    /// Whether the IO went through the SDC that loses its access, rather than through the witness.
    pub(super) by_victim: bool,
    pub(super) block: u64,
    pub(super) kind: IoKind,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum IoKind {
    Write {
        value: u64,
        acknowledged: bool,
    },
    /// `None` if the read failed.
    Read {
        value: Option<u64>,
    },
}

/// A round whose revoking command succeeded.
#[derive(Clone, Debug)]
pub(super) struct History {
    /// The journal index at which the command returned.
    pub(super) revoked_at: u64,
    /// Whether the victim lost only its write access.
    pub(super) may_read: bool,
    pub(super) ios: Vec<Io>,
}

impl History {
    /// Describes the first violation.
    pub(super) fn check(&self) -> Result<(), String> {
        for io in self.ios.iter().filter(|io| io.by_victim && io.invoked > self.revoked_at) {
            match io.kind {
                IoKind::Write { acknowledged: true, .. } => {
                    return Err(format!("the write at index {} succeeded", io.invoked));
                }
                IoKind::Read { value: Some(_) } if !self.may_read => {
                    return Err(format!("the read at index {} succeeded", io.invoked));
                }
                IoKind::Write { .. } | IoKind::Read { .. } => {}
            }
        }
        let is_victim_write = |io: &&Io| io.by_victim && matches!(io.kind, IoKind::Write { .. });
        let mut blocks: Vec<_> = self.ios.iter().filter(is_victim_write).map(|io| io.block).collect();
        blocks.sort_unstable();
        blocks.dedup();
        if blocks.is_empty() {
            return Err("the history has no write to check".to_owned());
        }
        blocks.into_iter().try_for_each(|block| self.check_content(block))
    }

    /// From the revocation on, the witness must always read the same value: the last acknowledged one, or that of a
    /// write that was in flight.
    fn check_content(&self, block: u64) -> Result<(), String> {
        let mut last_acknowledged = 0;
        let mut last_allowed = 0;
        let mut reads = Vec::new();
        for io in self.ios.iter().filter(|io| io.block == block) {
            let is_late = io.invoked > self.revoked_at;
            match io.kind {
                IoKind::Write { value, acknowledged } if !is_late => {
                    last_allowed = last_allowed.max(value);
                    last_acknowledged = last_acknowledged.max(if acknowledged { value } else { 0 });
                }
                IoKind::Read { value: Some(value) } if is_late && !io.by_victim => reads.push((io.invoked, value)),
                IoKind::Write { .. } | IoKind::Read { .. } => {}
            }
        }
        let Some(&(_, first)) = reads.iter().min() else {
            return Err(format!("block {block} was not read afterwards"));
        };
        for (index, value) in reads {
            let why = if value > last_allowed {
                "which was written after the revocation".to_owned()
            } else if value < last_acknowledged {
                format!("but {last_acknowledged} was acknowledged: that write was lost, or landed later")
            } else if value != first {
                format!("but the first read after the revocation found {first}")
            } else {
                continue;
            };
            return Err(format!("the read of block {block} at index {index} found {value}, {why}"));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const REVOKED_AT: u64 = 10;

    fn write(invoked: u64, value: u64, acknowledged: bool) -> Io {
        Io { invoked, by_victim: true, block: 0, kind: IoKind::Write { value, acknowledged } }
    }

    fn read(invoked: u64, by_victim: bool, value: Option<u64>) -> Io {
        Io { invoked, by_victim, block: 0, kind: IoKind::Read { value } }
    }

    fn witness(invoked: u64, value: u64) -> Io {
        read(invoked, false, Some(value))
    }

    /// Checks `ios` after an acknowledged write of 1.
    fn check(may_read: bool, ios: &[Io]) -> Result<(), String> {
        History { revoked_at: REVOKED_AT, may_read, ios: [&[write(1, 1, true)], ios].concat() }.check()
    }

    #[test]
    fn a_write_in_flight_may_have_landed_or_not() {
        for value in [1, 2] {
            let ios = [write(9, 2, false), witness(11, value), read(12, true, None), witness(13, value)];
            assert_eq!(check(false, &ios), Ok(()));
        }
    }

    #[test]
    fn io_that_succeeds_after_the_revocation_is_a_violation() {
        assert_eq!(check(true, &[write(11, 2, true), witness(12, 1)]).unwrap_err(), "the write at index 11 succeeded");
        let late_read = [read(11, true, Some(1)), witness(12, 1)];
        assert_eq!(check(false, &late_read).unwrap_err(), "the read at index 11 succeeded");
        assert_eq!(check(true, &late_read), Ok(()), "a read-only mapping allows reads");
    }

    #[test]
    fn a_write_that_lands_after_the_revocation_is_a_violation_even_if_it_failed() {
        let sent_late = check(false, &[write(11, 2, false), witness(12, 2)]).unwrap_err();
        assert!(sent_late.contains("written after the revocation"), "{sent_late}");
        let landed_late = check(false, &[write(9, 2, false), witness(11, 1), witness(12, 2)]).unwrap_err();
        assert!(landed_late.contains("the first read after the revocation found 1"), "{landed_late}");
    }

    #[test]
    fn a_lost_write_is_a_violation() {
        assert!(check(false, &[write(9, 2, true), witness(11, 1)]).unwrap_err().contains("2 was acknowledged"));
    }

    #[test]
    fn a_history_without_evidence_does_not_pass() {
        assert!(History { revoked_at: REVOKED_AT, may_read: false, ios: Vec::new() }.check().is_err());
        assert_eq!(check(false, &[witness(5, 1)]).unwrap_err(), "block 0 was not read afterwards");
    }
}
