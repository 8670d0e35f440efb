//! Fault injection: wraps any device and lets a test choose which operation fails, and how.

use std::sync::{Arc, Mutex, PoisonError};

use crate::device::{Completion, Device, DeviceError, DiskLayout, Done, Op, OpKind};

/// The effect of an injected fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FaultEffect {
    /// Injected fault: the device operation is not performed and reports an error.
    Error,
    /// Injected fault: the device operation is performed, but reports an error.
    ErrorAfterwards,
    /// Injected fault: the device read returns one flipped bit.
    FlipBit,
    /// Injected fault: the device operation waits until the test calls [`FaultyDevice::release`].
    Delay,
}

/// A fault: the `after`-th operation of `kind` from now (0 is the next) that touches `within`.
#[derive(Clone, Debug)]
pub struct Fault {
    /// The kind of device operation that the fault hits.
    pub kind: OpKind,
    /// The number of matching device operations to let through before the injected fault fires.
    pub after: u32,
    /// The byte range that a device operation must overlap to trigger the fault; `None` matches any.
    pub within: Option<std::ops::Range<u64>>,
    /// What the injected fault does to the device operation that it hits.
    pub effect: FaultEffect,
}

/// A device wrapper that injects faults on demand.
pub struct FaultyDevice {
    inner: Arc<dyn Device>,
    faults: Mutex<Vec<Fault>>,
    delayed: Mutex<Vec<(Op, Completion)>>,
}

impl FaultyDevice {
    /// Wraps the block device `inner` for fault injection, initially without faults.
    pub fn new(inner: Arc<dyn Device>) -> Arc<Self> {
        Arc::new(Self { inner, faults: Mutex::default(), delayed: Mutex::default() })
    }

    /// Schedules a fault for a later device operation. It fires once.
    pub fn inject(&self, fault: Fault) {
        self.faults.lock().unwrap_or_else(PoisonError::into_inner).push(fault);
    }

    /// Submits the device operations that an injected delay has held back.
    pub fn release(&self) {
        for (op, done) in std::mem::take(&mut *self.delayed.lock().unwrap_or_else(PoisonError::into_inner)) {
            self.inner.submit(op, done);
        }
    }

    fn next_fault(&self, op: &Op) -> Option<FaultEffect> {
        let (offset, length) = op.extent();
        let mut faults = self.faults.lock().unwrap_or_else(PoisonError::into_inner);
        let matches = |fault: &Fault| {
            fault.kind == op.kind()
                && fault.within.as_ref().is_none_or(|range| offset < range.end && offset + length > range.start)
        };
        let index = faults.iter().position(matches)?;
        if faults[index].after > 0 {
            faults[index].after -= 1;
            return None;
        }
        Some(faults.remove(index).effect)
    }
}

impl Device for FaultyDevice {
    fn capacity(&self) -> u64 {
        self.inner.capacity()
    }

    /// Always true, so that the store issues allocations, which tests can then fail.
    fn is_thin(&self) -> bool {
        true
    }

    fn disk_layout(&self) -> Option<DiskLayout> {
        self.inner.disk_layout()
    }

    fn submit(&self, op: Op, done: Completion) {
        let kind = op.kind();
        let (offset, length) = op.extent();
        let error =
            DeviceError::Io { kind, offset, length, error: std::io::ErrorKind::Other, message: "injected".into() };
        match self.next_fault(&op) {
            None => self.inner.submit(op, done),
            Some(FaultEffect::Error) => done(Err(error)),
            Some(FaultEffect::ErrorAfterwards) => self.inner.submit(op, Box::new(move |_| done(Err(error)))),
            Some(FaultEffect::FlipBit) => self.inner.submit(
                op,
                Box::new(move |outcome| {
                    done(outcome.map(|result| match result {
                        Done::Read(mut bytes) => {
                            if let Some(byte) = bytes.first_mut() {
                                *byte ^= 1;
                            }
                            Done::Read(bytes)
                        }
                        Done::Ok => Done::Ok,
                    }));
                }),
            ),
            Some(FaultEffect::Delay) => {
                self.delayed.lock().unwrap_or_else(PoisonError::into_inner).push((op, done));
            }
        }
    }
}
