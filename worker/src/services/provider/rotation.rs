//! Spreads the connections to each service evenly over its providers.

use std::collections::HashMap;
use std::sync::{Mutex, PoisonError};

/// Beyond this many services, all counts start again, which forgets the services that no longer exist.
const MAX_SERVICES: usize = 1024;

/// Counts connections by service. With a single count, a program that alternates between two services could reach
/// the same provider of each every time.
#[derive(Default)]
pub(crate) struct Rotation(Mutex<HashMap<String, usize>>);

impl Rotation {
    /// Moves the provider whose turn it is to the front.
    pub(crate) fn rotate<T>(&self, service: &str, providers: &mut [T]) {
        if providers.len() < 2 {
            return;
        }
        let mut counts = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if counts.len() > MAX_SERVICES {
            counts.clear();
        }
        let count = counts.entry(service.to_owned()).or_default();
        providers.rotate_left(*count % providers.len());
        *count = count.wrapping_add(1);
    }
}
