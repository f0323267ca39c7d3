//! Converts what build 650837d stored: data folders, saved snapshots, environment variables, selectors.
