//! What commands say about flows and drains, on a machine with both roles and one more worker.
