//! Where an event of a vnode comes from, in terms that are the same when another task reads the records again.

/// Identifies an event, or one step of it, across runs. Checkpoints store these, so the derivation must not change.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct RecordId {
    /// The record's partition, mixed with the steps that have led from the record to the event.
    pub(crate) lane: u32,
    pub(crate) offset: u64,
}

impl RecordId {
    pub(crate) const fn derive(self, step: u32) -> Self {
        Self { lane: (self.lane.wrapping_add(1).wrapping_mul(0x9e37_79b1)).rotate_left(13) ^ step, ..self }
    }

    /// The sum of these identifies a set of ids.
    pub(crate) const fn checksum(self) -> u32 {
        self.derive(self.offset as u32).derive(0).derive(0).lane
    }
}

#[derive(Clone, Copy, Default)]
pub(crate) struct Trace {
    pub(crate) id: RecordId,
    /// The topic's time at which windows count the event.
    pub(crate) time_ns: u64,
    /// Whether the event's effects were delivered before the last checkpoint. It then only rebuilds open windows.
    pub(crate) is_repeat: bool,
    /// Whether a window or a batch has emitted the event.
    pub(crate) is_result: bool,
}
