//! Amounts of memory and CPU: what a task reserves, and what a machine has.

use crate::data::is_default;
use serde::{Deserialize, Serialize};

/// An amount of memory and CPU. In a machine's totals, 0 means unknown.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Resources {
    /// Bytes.
    #[serde(skip_serializing_if = "is_default")]
    pub memory: u64,
    /// Thousandths of a CPU.
    #[serde(skip_serializing_if = "is_default")]
    pub cpu: u32,
}

impl Resources {
    pub const fn is_zero(self) -> bool {
        self.memory == 0 && self.cpu == 0
    }

    pub const fn fits_in(self, available: Self) -> bool {
        self.memory <= available.memory && self.cpu <= available.cpu
    }

    #[must_use]
    pub const fn saturating_add(self, other: Self) -> Self {
        Self { memory: self.memory.saturating_add(other.memory), cpu: self.cpu.saturating_add(other.cpu) }
    }

    #[must_use]
    pub const fn saturating_sub(self, other: Self) -> Self {
        Self { memory: self.memory.saturating_sub(other.memory), cpu: self.cpu.saturating_sub(other.cpu) }
    }

    /// The larger amount of each resource.
    #[must_use]
    pub fn max(self, other: Self) -> Self {
        Self { memory: self.memory.max(other.memory), cpu: self.cpu.max(other.cpu) }
    }
}
